//! Shows each share's folder, which the home stores as a symlink, as that share's root directory.
//!
//! * The kernel allows a directory one path. So `/Shared/OWNER/NAME` is a symlink to the folder, if the mount has it.
//! * Renaming or removing the directory changes only the link.

mod listing;
mod removal;

use super::directory::is_virtual;
use super::volumes::Volumes;
use futures_util::future::try_join_all;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use kfs_engines::history::is_internal;
use kfs_engines::remote::place::{is_folder, is_link_target, is_own, is_visible, link_target};
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Fs, MAX_PATH_DIRS, ROOT, Stat};
use listing::LastListing;
use lru::LruCache;
use proto::message::{Attr, FileKind, Folder, ShareInfo};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

const MAX_DANGLING: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// A directory and a name in it.
pub type Place<'a> = (u64, &'a [u8]);

pub struct Folders {
    volumes: Arc<Volumes>,
    shown: Mutex<BTreeMap<NamespaceId, Shown>>,
    /// How often a program has removed each share's folder through this mount.
    removals: Mutex<BTreeMap<NamespaceId, u64>>,
    /// Links that have already caused a refresh of the list of shares.
    dangling: Mutex<LruCache<Ino, ()>>,
    pub listing: LastListing,
}

/// A folder that the kernel has been told of.
struct Shown {
    link: Ino,
    /// Stands in for the root's attributes while the share is closed.
    root: Stat,
}

impl Folders {
    pub fn new(volumes: Arc<Volumes>) -> Folders {
        Folders {
            volumes,
            shown: Mutex::default(),
            removals: Mutex::default(),
            dangling: Mutex::new(LruCache::new(MAX_DANGLING)),
            listing: LastListing::default(),
        }
    }

    /// Whether the home may have a folder, now or in its past.
    pub fn may_exist(&self) -> bool {
        self.volumes.shares().iter().any(is_own)
    }

    /// The directory to show for a symlink. This opens no share, so the kernel must not cache the attributes.
    pub async fn root_at(
        &self,
        (dir, name): Place<'_>,
        ino: u64,
        timeout: &WaitLimit,
    ) -> Result<Option<Stat>, FsError> {
        let home = self.volumes.root();
        if !self.is_in_home(dir) || is_internal(&Name::new(name)?) {
            return Ok(None);
        }
        let link = home.directories().last_attr(ino, timeout).await?;
        let Some(link) = link.filter(|link| self.may_be_folder(link)) else { return Ok(None) };
        let target = home.directories().scan_link(ino, timeout).await?;
        let is_past = home.client().requests().pinned().is_some();
        let Some(share) = self.share_of(&link, &target, is_past, timeout).await? else { return Ok(None) };
        if self.shown_link(share) != Some(link.ino) {
            let (ino, stat) = (Ino::root(share).0, home.cached().stat_of(&link));
            let root = Stat { ino, kind: FileKind::Dir, mode: 0o700, size: Attr::DIR_BYTES, rdev: 0, ..stat };
            lock(&self.shown).insert(share, Shown { link: link.ino, root });
        }
        Ok(self.last_stat(share))
    }

    /// The share that an entry of the home's past shows as a directory.
    pub async fn share_in_past(
        &self,
        past: &Fs,
        attr: &Attr,
        timeout: &WaitLimit,
    ) -> Result<Option<NamespaceId>, FsError> {
        if !self.may_be_folder(attr) {
            return Ok(None);
        }
        self.share_of(attr, &past.names().readlink(attr.ino.0, timeout).await?, true, timeout).await
    }

    /// A folder's attributes, if its share need not be opened for them: during an outage, or right after the thread
    /// `tid` has listed it.
    pub async fn unopened_stat(&self, share: NamespaceId, tid: u32, timeout: &WaitLimit) -> Option<Stat> {
        let home = self.volumes.root();
        if home.cached().serves_stale() {
            return self.last_stat(share);
        }
        if self.volumes.get(share).is_some() {
            return None;
        }
        let root = self.listing.stat(home, share, tid, timeout).await?;
        lock(&self.shown).get_mut(&share)?.root = root.clone();
        Some(root)
    }

    /// Whether the inode is a closed folder, which [`Folders::unopened_stat`] shows without extended attributes.
    pub fn is_unopened(&self, ino: u64, tid: u32) -> bool {
        let Some(share) = share_with_root(ino).filter(|share| self.volumes.get(*share).is_none()) else { return false };
        self.volumes.root().cached().serves_stale() || self.listing.cached(share, tid).is_some()
    }

    pub fn adjust_stat(&self, stat: &mut Stat) {
        if stat.kind == FileKind::Dir && self.is_in_home(stat.ino) && self.may_exist() {
            hide_link_count(stat);
        }
    }

    /// Returns whether the entries include a folder.
    pub async fn adjust_listing(
        &self,
        dir: u64,
        entries: &mut [DirEntry],
        timeout: &WaitLimit,
    ) -> Result<bool, FsError> {
        let own_link = share_with_root(dir).and_then(|share| self.shown_link(share));
        let mut symlinks = Vec::new();
        for entry in entries {
            if let Some(stat) = &mut entry.stat {
                self.adjust_stat(stat);
            }
            if entry.kind == FileKind::Symlink {
                symlinks.push(self.adjust_symlink(dir, entry, timeout));
            } else if let Some(link) = own_link.filter(|_| entry.name == b"..") {
                entry.ino = self.volumes.root().cached().last_parent(link).unwrap_or(entry.ino);
            }
        }
        Ok(try_join_all(symlinks).await?.contains(&true))
    }

    /// The directories and names from the mount's root to a share's folder. Empty if the mount does not show one.
    pub async fn path(&self, share: NamespaceId, timeout: &WaitLimit) -> Result<Vec<(u64, Name)>, FsError> {
        let (home, shown) = (self.volumes.root(), self.shown_link(share));
        // The list of shares lags behind the tree, and an unseen link is out of reach during an outage.
        let listed = self.volumes.share(share).and_then(|share| share.folder.link());
        let listed = listed.filter(|link| Some(*link) != shown && !home.cached().serves_stale());
        for link in [shown, listed].into_iter().flatten() {
            let Some((dir, name)) = home.directories().find_entry(link.0, timeout).await? else { continue };
            let root = self.root_at((dir, name.as_bytes()), link.0, timeout).await?;
            if root.is_some_and(|root| root.ino == Ino::root(share).0) {
                return self.path_to(dir, name, timeout).await;
            }
        }
        Ok(Vec::new())
    }

    /// The inode's FUSE generation, which rises each time a share's folder is removed. The kernel marks a removed
    /// directory as dead, but a share's root lives on and needs a new kernel inode.
    pub fn generation(&self, ino: u64) -> u64 {
        share_with_root(ino).and_then(|share| lock(&self.removals).get(&share).copied()).unwrap_or_default()
    }

    async fn path_to(&self, mut dir: u64, name: Name, timeout: &WaitLimit) -> Result<Vec<(u64, Name)>, FsError> {
        let mut path = vec![(dir, name)];
        while dir != ROOT {
            let above = self.volumes.root().directories().find_entry(dir, timeout).await?;
            let Some(above) = above.filter(|_| path.len() < MAX_PATH_DIRS) else { return Ok(Vec::new()) };
            dir = above.0;
            path.push(above);
        }
        path.reverse();
        Ok(path)
    }

    /// Judges without the target, so that other symlinks cost no request.
    fn may_be_folder(&self, link: &Attr) -> bool {
        let may_have_it =
            |share: &ShareInfo| share.folder == Folder::At(link.ino) || self.volumes.is_unregistered(share);
        let is_tagged = link.folder_of().is_some() || link.mode == Folder::LINK_MODE;
        link.kind == FileKind::Symlink && (is_tagged || self.volumes.shares().iter().any(may_have_it))
    }

    /// The share whose folder a symlink of the home is.
    async fn share_of(
        &self,
        link: &Attr,
        target: &[u8],
        is_past: bool,
        timeout: &WaitLimit,
    ) -> Result<Option<NamespaceId>, FsError> {
        // A share that awaits its registration has only the mode of its link, like those of the past.
        let matches = |share: &ShareInfo| is_folder(link, target, share, is_past || share.folder == Folder::Unknown);
        if !is_link_target(target) {
            return Ok(None);
        }
        // After a transfer, the old list would show the new owner's files as this user's folder.
        timeout.clone().without_timeout().wait(Box::pin(self.volumes.follow_announcement())).await?;
        if !self.volumes.shares().iter().any(matches) {
            Box::pin(self.catch_up(link.ino, target, timeout)).await?;
        }
        Ok(self.volumes.shares().iter().find(|share| matches(share)).map(|share| share.namespace))
    }

    /// Updates the list of shares, if that may turn a link into a folder. A backup must not take it for a symlink.
    async fn catch_up(&self, link: Ino, target: &[u8], timeout: &WaitLimit) -> Result<(), FsError> {
        let shares = self.volumes.shares();
        let share = shares.iter().find(|share| is_visible(share) && link_target(share) == target);
        // The link of a new share can arrive before its announcement.
        if share.is_none() && !lock(&self.dangling).contains(&link) {
            self.volumes.refresh().await;
            lock(&self.dangling).put(link, ());
        } else if share.is_some_and(|share| self.volumes.is_unregistered(share)) {
            // Each request of the search has its own timeout.
            timeout.clone().without_timeout().wait(self.volumes.register_folders()).await?;
            timeout.renew();
        }
        Ok(())
    }

    async fn adjust_symlink(&self, dir: u64, entry: &mut DirEntry, timeout: &WaitLimit) -> Result<bool, FsError> {
        let Some(stat) = self.root_at((dir, &entry.name), entry.ino, timeout).await? else { return Ok(false) };
        (entry.ino, entry.kind, entry.stat) = (stat.ino, stat.kind, Some(stat));
        Ok(true)
    }

    /// The last known attributes of a folder's directory.
    fn last_stat(&self, share: NamespaceId) -> Option<Stat> {
        let closed = lock(&self.shown).get(&share)?.root.clone();
        Some(self.volumes.get(share).map_or(closed, |fs| fs.cached().last_root_stat()))
    }

    fn shown_link(&self, share: NamespaceId) -> Option<Ino> {
        lock(&self.shown).get(&share).map(|shown| shown.link)
    }

    /// Only the home has folders, because members can write the links in a share.
    fn is_in_home(&self, ino: u64) -> bool {
        !is_virtual(ino) && !self.volumes.namespace(ino).is_share()
    }
}

/// Caps a directory's link count at 1, which tells programs not to rely on it. The stored count omits folders.
pub fn hide_link_count(dir: &mut Stat) {
    dir.nlink = dir.nlink.min(1);
}

pub fn share_with_root(ino: u64) -> Option<NamespaceId> {
    Some(Ino(ino).namespace()).filter(|namespace| namespace.is_share() && Ino::root(*namespace).0 == ino)
}
