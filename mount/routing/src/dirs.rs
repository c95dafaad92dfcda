//! The option `share_dirs`: shows the owner's link to a share as that share's root directory.
//!
//! * The kernel allows a directory one path. So one link per share is chosen, and `/Shared/OWNER/NAME` leads to it.
//! * Only links in the home count, because members can write those in a share.
//! * Renaming or removing the directory changes only the link.

mod choice;
mod links;
mod redirects;
mod search;

pub use links::{Links, SearchRange};
pub use redirects::is_redirect;

use super::directory::is_virtual;
use super::volumes::Volumes;
use bytes::Bytes;
use choice::Link;
use futures_util::future::try_join_all;
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Stat, unless_removed};
use proto::message::{Attr, FileKind, Refusal, RenameHow};
use proto::mutex::lock;
use proto::{Ino, Name, NamespaceId};
use redirects::Redirects;
use std::sync::{Arc, Mutex};

/// A directory and a name in it.
pub type Place<'a> = (u64, &'a [u8]);

pub struct ShareDirs {
    volumes: Arc<Volumes>,
    links: Arc<Links>,
    redirects: Mutex<Redirects>,
}

impl ShareDirs {
    /// The root of `volumes` must be in the user's home.
    pub fn new(volumes: Arc<Volumes>, links: Arc<Links>) -> ShareDirs {
        ShareDirs { volumes, links, redirects: Mutex::default() }
    }

    /// Whether this name was a share's directory when it was last seen.
    pub fn is_at(&self, (dir, name): Place<'_>) -> bool {
        self.links.last_at(dir, name).is_some()
    }

    /// Runs `lookup`, but falls back to the last known link to a share during an outage. After a failed lookup, the
    /// kernel would detach everything below the share's directory.
    pub async fn or_last_known(
        &self,
        (dir, name): Place<'_>,
        lookup: impl Future<Output = Result<Stat, FsError>>,
    ) -> Result<Stat, FsError> {
        let Some(link) = self.links.last_at(dir, name) else { return lookup.await };
        tokio::select! {
            biased;
            found = lookup => found.or_else(|error| if error.is_silence() { Ok(link.stat) } else { Err(error) }),
            () = self.volumes.root().until_offline() => Ok(link.stat),
        }
    }

    /// The directory to show for a symlink. This opens no share, so the kernel must not cache the attributes.
    pub async fn directory_for(
        &self,
        (dir, name): Place<'_>,
        ino: u64,
        timeout: &WaitLimit,
    ) -> Result<Option<Stat>, FsError> {
        if !is_in_home(dir) {
            return Ok(None);
        }
        Ok(self.links.resolve(dir, name, ino, timeout).await?.map(|link| self.last_stat(link)))
    }

    /// The last known attributes of a share's root during an outage, so that `ls -l` of its parent can finish.
    pub fn offline_stat(&self, ino: u64) -> Option<Stat> {
        let share = share_with_root(ino).filter(|_| self.volumes.root().serves_stale())?;
        let link = self.links.choices().get(share)?;
        Some(self.last_stat(link))
    }

    pub fn adjust_stat(&self, stat: &mut Stat) {
        if is_in_home(stat.ino) {
            self.links.hide_link_count(stat);
        }
    }

    pub async fn adjust_listing(&self, dir: u64, entries: &mut [DirEntry], timeout: &WaitLimit) -> Result<(), FsError> {
        let own_link = share_with_root(dir).and_then(|share| self.links.choices().get(share));
        let mut symlinks = Vec::new();
        for entry in entries {
            if let Some(stat) = &mut entry.stat {
                self.adjust_stat(stat);
            }
            if entry.kind == FileKind::Symlink {
                symlinks.push(self.adjust_symlink(dir, entry, timeout));
            } else if let Some(link) = own_link.as_ref().filter(|_| entry.name == b"..") {
                entry.ino = link.dir;
            }
        }
        try_join_all(symlinks).await.map(drop)
    }

    /// The symlink that stands for `ino` in `/Shared/OWNER`, if that is a share with a directory elsewhere.
    pub async fn redirect(&self, ino: u64, reach: SearchRange, timeout: &WaitLimit) -> Result<Option<u64>, FsError> {
        let Some(share) = share_with_root(ino) else { return Ok(None) };
        let Some(link) = self.links.locate(share, reach, timeout).await? else { return Ok(None) };
        let target = redirects::target_for(self.volumes.root(), &link, timeout).await?;
        Ok(target.map(|target| lock(&self.redirects).number(share, target)))
    }

    pub fn redirect_target(&self, ino: u64) -> Result<Bytes, FsError> {
        lock(&self.redirects).target(ino).ok_or(FsError::refused(Refusal::Stale))
    }

    /// The inode's FUSE generation, which rises each time a share's directory is removed. The kernel marks a removed
    /// directory as dead, but a share's root lives on and needs a new kernel inode.
    pub fn generation(&self, ino: u64) -> u64 {
        share_with_root(ino).map_or(0, |share| self.links.choices().removals(share))
    }

    pub async fn rmdir(&self, place: Place<'_>, timeout: &WaitLimit) -> Result<(), FsError> {
        let _guard = self.links.lock_changes(timeout).await?;
        self.remove_dir(place, timeout).await
    }

    /// Renames an entry where either name may be a share's directory. The future `rename` renames the stored entries.
    pub async fn rename(
        &self,
        [from, to]: [Place<'_>; 2],
        how: RenameHow,
        rename: impl Future<Output = Result<(), FsError>>,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let _guard = self.links.lock_changes(timeout).await?;
        let (source, target) = (self.link_at(from, timeout).await?, self.link_at(to, timeout).await?);
        // The server would not replace a directory with a link, or the reverse, nor check that a share is empty.
        if how == RenameHow::Replace && (source.is_some() || target.is_some()) {
            if source.is_none() && self.volumes.root().lookup(from.0, from.1, timeout).await?.kind != FileKind::Dir {
                return Err(FsError::refused(Refusal::IsDirectory));
            }
            if unless_removed(self.volumes.root().lookup(to.0, to.1, timeout).await)?.is_some() {
                self.remove_dir(to, timeout).await?;
            }
        }
        rename.await?;
        for (link, (dir, name)) in [(source, to), (target.filter(|_| how == RenameHow::Exchange), from)] {
            if let Some(link) = link {
                self.links.choices().place(Link { dir, name: Name::new(name)?, ..link });
            }
        }
        Ok(())
    }

    /// Removes an empty directory, or the link to an empty share. A file that a member adds meanwhile stays in the
    /// share.
    async fn remove_dir(&self, place @ (dir, name): Place<'_>, timeout: &WaitLimit) -> Result<(), FsError> {
        let home = self.volumes.root();
        let Some(link) = self.link_at(place, timeout).await? else { return home.rmdir(dir, name, timeout).await };
        let share = self.volumes.open(link.share, timeout).await?;
        if !share.scan(Ino::root(link.share).0, 0, 1, timeout).await?.entries.is_empty() {
            return Err(FsError::refused(Refusal::NotEmpty));
        }
        // Another client may have put a file there during that wait.
        self.link_at(place, timeout).await?.ok_or(FsError::refused(Refusal::NotFound))?;
        home.unlink(dir, name, timeout).await?;
        self.links.choices().remove(link.share);
        Ok(())
    }

    async fn link_at(&self, (dir, name): Place<'_>, timeout: &WaitLimit) -> Result<Option<Link>, FsError> {
        let Some(link) = self.links.last_at(dir, name) else { return Ok(None) };
        let is_current = self.volumes.root().has_entry(dir, &link.name, link.stat.ino, timeout).await?;
        Ok(is_current.then_some(link))
    }

    async fn adjust_symlink(&self, dir: u64, entry: &mut DirEntry, timeout: &WaitLimit) -> Result<(), FsError> {
        if let Some(stat) = self.directory_for((dir, &entry.name), entry.ino, timeout).await? {
            (entry.ino, entry.kind, entry.stat) = (stat.ino, stat.kind, Some(stat));
        }
        Ok(())
    }

    /// The last known attributes of a share's root. For a closed share, the link supplies the owner and the times.
    fn last_stat(&self, Link { share, stat, .. }: Link) -> Stat {
        let ino = Ino::root(share).0;
        let closed = Stat { ino, kind: FileKind::Dir, mode: 0o700, size: Attr::DIR_BYTES, covering: None, ..stat };
        self.volumes.get(share).map_or(closed, |fs| fs.last_root_stat())
    }
}

fn is_in_home(ino: u64) -> bool {
    !is_virtual(ino) && !Ino(ino).namespace().is_share()
}

fn share_with_root(ino: u64) -> Option<NamespaceId> {
    Some(Ino(ino).namespace()).filter(|namespace| namespace.is_share() && Ino::root(*namespace).0 == ino)
}
