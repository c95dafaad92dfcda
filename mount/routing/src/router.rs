//! Decides which filesystem of a mount serves an inode, and joins them under `/Shared` and `.kfs-history`.
//!
//! Only lookups, calls on attributes and `opendir` open a share. One of those precedes any other call on a path.

use super::directory::{self, Directories, MAX_LINK_DEPTH, SHARED_DIR, is_virtual};
use super::folders::{Folders, Place, share_with_root};
use super::history::{HISTORY_DIR, HistoryDirs, is_past};
use super::shared_links::{SharedLinks, is_numbered};
use super::volumes::Volumes;
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use kfs_engines::remote::is_moved;
use kfs_engines::remote::place::{ALIAS, SHARED, is_link_target, is_visible, link_target};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, DirEntry, Fs, ROOT, Stat};
use kfs_sys::syscall;
use proto::message::{FileKind, Refusal, RenameHow, ShareInfo};
use proto::{Name, NamespaceId};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long the kernel caches virtual entries. A revoked share refuses access regardless.
const VIRTUAL_TTL: Duration = Duration::from_secs(1);
/// The place of `/Shared` in the root's listing: after the dots, before all real names.
const SHARED_DIR_OFFSET: u64 = 3;

pub struct Router {
    volumes: Arc<Volumes>,
    directories: Directories,
    history: HistoryDirs,
    links: SharedLinks,
    folders: Arc<Folders>,
    scope: Scope,
    /// The thread that has just removed `/Shared`; see [`Router::unlink`].
    remover: Mutex<Option<u32>>,
    /// For [`Scope::Linked`]: the shares whose link has been read.
    linked: Mutex<BTreeSet<NamespaceId>>,
}

/// Which shares a mount shows below `/Shared`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// Only shares whose links were read, because a mount of a subdirectory must not expose folders from outside it.
    Linked,
    /// No shares, as in a mount of a share or of the past.
    None,
}

/// The result of a lookup, and how long the kernel may cache it.
#[derive(Default)]
pub struct Entry {
    /// `None` if the name does not exist.
    pub stat: Option<Stat>,
    pub attr_ttl: Duration,
    pub name_ttl: Duration,
}

#[derive(Clone, Copy, Debug)]
pub enum RouteError {
    ReadOnly,
    Denied,
    /// The share was idle, and the kernel has to look the path up again.
    Closed,
    CrossShare,
}

impl Router {
    pub fn new(volumes: Arc<Volumes>) -> Router {
        let (root, client) = (volumes.root(), volumes.root().client());
        let scope = match root.is_whole_namespace() {
            _ if client.namespace().is_share() || client.requests().pinned().is_some() => Scope::None,
            true => Scope::All,
            false => Scope::Linked,
        };
        let directories = Directories::new(root.config().owners, client.now());
        let folders = Arc::new(Folders::new(volumes.clone()));
        Router {
            history: HistoryDirs::new(volumes.clone(), folders.clone()),
            links: SharedLinks::default(),
            folders,
            volumes,
            directories,
            scope,
            remover: Mutex::default(),
            linked: Mutex::default(),
        }
    }

    pub fn history(&self) -> &HistoryDirs {
        &self.history
    }

    pub fn readable(&self, ino: u64) -> Result<Fs, RouteError> {
        let namespace = self.volumes.namespace(ino);
        self.volumes.get(namespace).ok_or_else(|| {
            // The kernel's second attempt must open the share.
            self.folders.listing.end();
            if self.volumes.is_accessible(namespace) { RouteError::Closed } else { RouteError::Denied }
        })
    }

    /// The inode's filesystem. It opens a closed share.
    pub async fn open(&self, ino: u64, timeout: &WaitLimit) -> Result<Fs, FsError> {
        self.volumes.open(self.volumes.namespace(ino), timeout).await
    }

    /// Whether the inode has no extended attributes for the thread `tid`, and no open filesystem to say so.
    pub fn lacks_xattrs(&self, ino: u64, tid: u32) -> bool {
        is_virtual(ino) || self.folders.is_unopened(ino, tid)
    }

    pub fn writable(&self, ino: u64) -> Result<Fs, RouteError> {
        if is_virtual(ino) {
            return Err(RouteError::ReadOnly);
        }
        Some(self.readable(ino)?)
            .filter(|fs| !fs.client().namespace().is_share() || fs.client().role().can_write())
            .ok_or(RouteError::ReadOnly)
    }

    /// The filesystem for a link or copy. Both inodes must be in one namespace.
    pub fn writable_from(&self, from: u64, to: u64) -> Result<Fs, RouteError> {
        let fs = self.writable(to)?;
        if self.volumes.namespace(from) == self.volumes.namespace(to) { Ok(fs) } else { Err(RouteError::CrossShare) }
    }

    /// The filesystem for a rename. The source must be writable too, because `mv` answers `EXDEV` by copying it and
    /// then deleting what it can.
    pub fn for_rename(&self, from_dir: u64, to_dir: u64) -> Result<Fs, RouteError> {
        self.writable(from_dir)?;
        self.writable(to_dir)
    }

    /// The filesystem for a `mkdir`. Refuses the name of `/Shared` while the user has current or former shares, so that
    /// `mkdir -p` cannot rebuild a revoked share's path as a private directory.
    pub fn for_mkdir(&self, dir: u64, name: &[u8]) -> Result<Fs, RouteError> {
        let is_reserved = self.leads_to_shares(dir, name) && !self.volumes.shares().is_empty();
        if is_reserved { Err(RouteError::Denied) } else { self.writable(dir) }
    }

    /// The filesystem for a new symlink. Under [`Scope::Linked`], refuses a link to a share, which would expose that
    /// share.
    pub fn for_symlink(&self, dir: u64, target: &[u8]) -> Result<Fs, RouteError> {
        if self.scope == Scope::Linked && is_link_target(target) { Err(RouteError::Denied) } else { self.writable(dir) }
    }

    /// The inode's filesystem if that is open, else the mount's root, which knows none of its handles.
    pub fn nearest(&self, ino: u64) -> Fs {
        self.volumes.get(self.volumes.namespace(ino)).unwrap_or_else(|| self.volumes.root().clone())
    }

    /// Looks a name up for the thread `tid`; `real` does that in one filesystem.
    pub async fn lookup<F: Future<Output = Result<Stat, FsError>>>(
        &self,
        dir: u64,
        name: &[u8],
        tid: u32,
        real: impl FnOnce(Fs) -> F,
        timeout: &WaitLimit,
    ) -> Result<Entry, FsError> {
        // The rare paths are boxed to keep every lookup's future small.
        if is_past(dir) {
            return Box::pin(self.history.lookup(dir, name, tid, timeout)).await;
        }
        if is_virtual(dir) {
            return Box::pin(self.lookup_virtual(dir, &Name::new(name)?, tid, timeout)).await;
        }
        if self.is_virtual_name((dir, name), timeout).await? {
            return Box::pin(self.lookup_shared_dir(dir, name, tid, timeout)).await;
        }
        let fs = self.open(dir, timeout).await?;
        let kernel_ttl = fs.showing();
        let stat = found(real(fs).await)?;
        if stat.is_none() && name == HISTORY_DIR {
            return Box::pin(self.lookup_history(dir, tid, timeout)).await;
        }
        if let Some(Stat { kind: FileKind::Symlink, ino, .. }) = &stat
            && let Some(root) = Box::pin(self.folders.root_at((dir, name), *ino, timeout)).await?
        {
            let (root, attr_ttl) = Box::pin(self.folder_stat(root, tid, timeout)).await?;
            return Ok(Entry { stat: Some(root), attr_ttl, name_ttl: kernel_ttl.name(dir, name) });
        }
        let stat = stat.map(|stat| self.adjusted(stat));
        let attr_ttl = stat.as_ref().map_or(Duration::ZERO, |stat| kernel_ttl.attributes(stat));
        Ok(Entry { stat, attr_ttl, name_ttl: kernel_ttl.name(dir, name) })
    }

    /// The attributes of an inode outside `.kfs-history`, and how long the kernel may cache them.
    pub async fn getattr(&self, ino: u64, tid: u32, timeout: &WaitLimit) -> Result<(Stat, Duration), FsError> {
        if is_virtual(ino) {
            return Ok((self.virtual_stat(ino)?, VIRTUAL_TTL));
        }
        if let Some(share) = share_with_root(ino)
            && let Some(stat) = Box::pin(self.folders.unopened_stat(share, tid, timeout)).await
        {
            return Ok((stat, Duration::ZERO));
        }
        let fs = self.open(ino, timeout).await?;
        let kernel_ttl = fs.showing();
        let stat = match ino == ROOT || ino == fs.client().root().0 {
            true => fs.attributes().mountpoint(timeout).await?,
            false => fs.files().getattr_in_use(ino, timeout).await?,
        };
        let ttl = kernel_ttl.attributes(&stat);
        Ok((self.adjusted(stat), ttl))
    }

    /// One filesystem's attributes, as the mount shows them.
    pub fn adjusted(&self, mut stat: Stat) -> Stat {
        self.folders.adjust_stat(&mut stat);
        stat
    }

    pub fn generation(&self, ino: u64) -> u64 {
        self.folders.generation(ino)
    }

    /// Removing `/Shared` succeeds, so that a mirror of the root does. It stays, except in that thread's next lookup,
    /// because `tar` removes a name until it can create it.
    pub async fn unlink(&self, fs: &Fs, place: Place<'_>, tid: u32, timeout: &WaitLimit) -> Result<(), FsError> {
        if self.is_virtual_name(place, timeout).await? {
            *lock(&self.remover) = Some(tid);
            return Ok(());
        }
        fs.names().unlink(place.0, place.1, timeout).await
    }

    pub async fn rmdir(&self, fs: &Fs, place: Place<'_>, timeout: &WaitLimit) -> Result<(), FsError> {
        self.folders.rmdir(fs, place, timeout).await
    }

    /// Renames an entry, which may be a folder. `whiteout` owns the inode that `RENAME_WHITEOUT` creates.
    pub async fn rename(
        &self,
        fs: &Fs,
        [from, to]: [Place<'_>; 2],
        how: RenameHow,
        whiteout: Option<Caller>,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        if self.is_virtual_name(from, timeout).await? {
            return Err(FsError::refused(Refusal::NotPermitted));
        }
        if self.volumes.namespace(from.0) != self.volumes.namespace(to.0) {
            Box::pin(self.folders.check_removable(from, timeout)).await?;
            return Err(FsError::refused(Refusal::CrossNamespace));
        }
        if how == RenameHow::Replace {
            Box::pin(self.folders.clear_target(fs, [from, to], timeout)).await?;
        }
        match whiteout {
            Some(who) => fs.names().rename_with_whiteout(who, from, to, how, timeout).await,
            None => fs.names().rename(from, to, how, timeout).await,
        }
    }

    /// Whether a `Stale` reply about these inodes means an ordinary deletion. Files that have moved into a share, an
    /// expired past and a lost mount root must not look like an empty directory, which a mirror would copy.
    pub async fn were_deleted(&self, inos: &[u64]) -> bool {
        let fs = self.nearest(inos[0]);
        let is_root = |ino: &u64| *ino == ROOT || *ino == fs.client().root().0;
        let is_lost = |ino: &u64| is_virtual(*ino) || fs.files().is_open_file(*ino);
        if fs.client().requests().pinned().is_some() || inos.iter().all(is_root) || inos.iter().any(is_lost) {
            return false;
        }
        self.volumes.refresh().await;
        let origins = BTreeSet::from_iter(self.volumes.shares().iter().map(|share| share.origin));
        !inos.iter().flat_map(|ino| fs.cached().last_ancestors(*ino)).any(|ino| origins.contains(&ino))
    }

    pub async fn readlink(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        if is_past(ino) {
            return Box::pin(self.history.readlink(ino, timeout)).await;
        }
        if is_numbered(ino) {
            return self.links.target(ino)?.ok_or(FsError::refused(Refusal::IsDirectory));
        }
        if let Some(target) = directory::target(ino) {
            return Ok(target.into());
        }
        let namespace = self.volumes.namespace(ino);
        let target = self.volumes.open(namespace, timeout).await?.names().readlink(ino, timeout).await?;
        if self.scope == Scope::Linked && !namespace.is_share() && is_link_target(&target) {
            self.volumes.refresh().await;
            let shares = self.volumes.shares();
            lock(&self.linked)
                .extend(shares.iter().filter(|share| link_target(share) == target).map(|share| share.namespace));
        }
        Ok(target)
    }

    pub async fn readdir(
        &self,
        open: (u64, u64),
        mut offset: u64,
        stats: bool,
        tid: u32,
        timeout: &WaitLimit,
    ) -> Result<Vec<DirEntry>, FsError> {
        loop {
            let mut entries = match self.all_entries(open, offset, stats, tid, timeout).await {
                Err(error) if error.is(Refusal::Stale) && Box::pin(self.were_deleted(&[open.0])).await => Vec::new(),
                entries => entries?,
            };
            let last = entries.last().map(|entry| entry.offset);
            entries.retain(|entry| !is_moved(&entry.name));
            match last {
                // The kernel takes an empty reply for the end of the directory.
                Some(last) if entries.is_empty() => offset = last,
                _ => return Ok(entries),
            }
        }
    }

    /// Syncs a directory. On the mount's root this covers the whole mount, because it is the call that `sync
    /// MOUNTPOINT` makes.
    pub async fn fsyncdir(&self, (dir, handle): (u64, u64), timeout: &WaitLimit) -> Result<(), FsError> {
        let fs = self.nearest(dir);
        if dir != ROOT {
            return fs.directories().fsyncdir(handle, timeout).await;
        }
        self.volumes.fsync_all(timeout).await?;
        fs.directories().report_refusals(handle)
    }

    pub async fn syncfs(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        self.volumes.fsync_all(timeout).await
    }

    async fn all_entries(
        &self,
        (dir, handle): (u64, u64),
        offset: u64,
        stats: bool,
        tid: u32,
        timeout: &WaitLimit,
    ) -> Result<Vec<DirEntry>, FsError> {
        if is_past(dir) {
            return Box::pin(self.history.readdir((dir, handle), offset, timeout)).await;
        }
        if is_virtual(dir) {
            if offset == 0 {
                self.volumes.refresh().await;
            }
            return Box::pin(self.list_virtual(dir, offset, timeout)).await;
        }
        let fs = self.open(dir, timeout).await?;
        let mut entries = fs.directories().readdir(handle, offset, stats, timeout).await?;
        let has_folders = Box::pin(self.folders.adjust_listing(dir, &mut entries, timeout)).await?;
        if has_folders && fs.client().requests().pinned().is_none() {
            self.folders.listing.note(tid, offset);
        }
        if dir == ROOT
            && offset < SHARED_DIR_OFFSET
            && !self.shown().is_empty()
            && self.is_virtual_name((ROOT, SHARED.as_bytes()), timeout).await?
        {
            let top = self.directories.entry(SHARED.as_bytes(), directory::link(0), SHARED_DIR_OFFSET);
            entries.insert(entries.partition_point(|entry| entry.offset < SHARED_DIR_OFFSET), top);
        }
        Ok(entries)
    }

    /// A folder's attributes, or `last` during an outage, because a failed lookup would make the kernel drop the entry.
    async fn folder_stat(&self, last: Stat, tid: u32, timeout: &WaitLimit) -> Result<(Stat, Duration), FsError> {
        let current = tokio::select! {
            biased;
            current = self.getattr(last.ino, tid, timeout) => Some(current),
            () = self.volumes.root().cached().until_offline() => None,
        };
        current
            .filter(|current| !current.as_ref().is_err_and(FsError::is_silence))
            .unwrap_or(Ok((last, Duration::ZERO)))
    }

    async fn list_virtual(&self, dir: u64, offset: u64, timeout: &WaitLimit) -> Result<Vec<DirEntry>, FsError> {
        if is_numbered(dir) {
            return self.links.list(dir, offset, &self.directories, &self.shown());
        }
        let mut entries = self.directories.list(dir, offset, &self.shown());
        for entry in &mut entries {
            // A walk of the mount must not enter a share here that it will meet again.
            if let Some(stat) = self.redirect(entry.ino, timeout).await? {
                (entry.ino, entry.kind, entry.stat) = (stat.ino, stat.kind, Some(stat));
            }
        }
        Ok(entries)
    }

    /// The symlink that stands for `ino` in `/Shared/OWNER`, if that is a share with a folder in this mount.
    async fn redirect(&self, ino: u64, timeout: &WaitLimit) -> Result<Option<Stat>, FsError> {
        let Some(share) = share_with_root(ino) else { return Ok(None) };
        let path = self.folders.path(share, timeout).await?;
        timeout.renew();
        self.links.link_to(&path).map(|link| self.virtual_stat(link)).transpose()
    }

    fn virtual_stat(&self, ino: u64) -> Result<Stat, FsError> {
        if is_numbered(ino) { self.links.stat(ino, &self.directories) } else { Ok(self.directories.stat(ino)) }
    }

    /// Whether the name stands for `/Shared`, provided that no real entry has it.
    fn leads_to_shares(&self, dir: u64, name: &[u8]) -> bool {
        match self.scope {
            Scope::None => false,
            Scope::All if dir == ROOT && name == SHARED.as_bytes() => true,
            _ => name == ALIAS.as_bytes() && !self.volumes.namespace(dir).is_share(),
        }
    }

    async fn is_virtual_name(&self, (dir, name): Place<'_>, timeout: &WaitLimit) -> Result<bool, FsError> {
        Ok(self.leads_to_shares(dir, name) && !Box::pin(self.is_real(dir, name, timeout)).await?)
    }

    /// Whether a stored entry has this name, and so hides the virtual one.
    async fn is_real(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<bool, FsError> {
        let root = self.volumes.root();
        if root.client().health().is_offline() {
            return Ok(self.shown().is_empty() || root.cached().last_known(dir, name).is_some());
        }
        Ok(found(root.names().lookup_on_the_way(dir, name, timeout).await)?.is_some())
    }

    async fn lookup_shared_dir(&self, dir: u64, name: &[u8], tid: u32, timeout: &WaitLimit) -> Result<Entry, FsError> {
        let was_removed = lock(&self.remover).take_if(|remover| *remover == tid).is_some();
        if was_removed || self.find(|shares| shares.first().map(|_| SHARED_DIR)).await.is_none() {
            return Ok(Entry::default());
        }
        let ino = match self.volumes.root().directories().depth(dir, MAX_LINK_DEPTH, timeout).await? {
            0 if name == ALIAS.as_bytes() => SHARED_DIR,
            depth => directory::link(depth),
        };
        // Any other directory can be moved to another depth.
        let name_ttl = if dir == ROOT { VIRTUAL_TTL } else { Duration::ZERO };
        Ok(Entry { stat: Some(self.directories.stat(ino)), attr_ttl: VIRTUAL_TTL, name_ttl })
    }

    /// Looks up the virtual `.kfs-history`. It is absent for a call that creates this name, because the kernel creates
    /// only names that a lookup has not found. It is also absent in a mount of the past, which must not show later
    /// states.
    async fn lookup_history(&self, dir: u64, tid: u32, timeout: &WaitLimit) -> Result<Entry, FsError> {
        if self.volumes.root().client().requests().pinned().is_some() || syscall::creates(tid, HISTORY_DIR).await {
            return Ok(Entry::default());
        }
        self.history.history_dir(self.volumes.namespace(dir), dir, timeout).await
    }

    async fn lookup_virtual(&self, dir: u64, name: &Name, tid: u32, timeout: &WaitLimit) -> Result<Entry, FsError> {
        if is_numbered(dir) {
            return self.uncached(self.links.lookup(dir, name, &self.directories, &self.shown())?);
        }
        if name.as_bytes() == HISTORY_DIR && !self.directories.children(dir, &self.shown()).contains_key(name) {
            return self.uncached(Some(self.links.history_dir(dir)));
        }
        let Some(ino) = self.find(|shares| self.directories.children(dir, shares).remove(name)).await else {
            return Ok(Entry::default());
        };
        if let Some(stat) = self.redirect(ino, timeout).await? {
            // Any rename on the way to the directory changes the target.
            return Ok(Entry { stat: Some(stat), attr_ttl: VIRTUAL_TTL, name_ttl: Duration::ZERO });
        }
        let (stat, attr_ttl) = self.getattr(ino, tid, timeout).await?;
        Ok(Entry { stat: Some(stat), attr_ttl, name_ttl: VIRTUAL_TTL })
    }

    fn uncached(&self, virtual_ino: Option<u64>) -> Result<Entry, FsError> {
        Ok(Entry { stat: virtual_ino.map(|ino| self.virtual_stat(ino)).transpose()?, ..Entry::default() })
    }

    /// Searches the visible shares. Asks the server after a miss, because the announcement of a new share may be late
    /// or lost.
    async fn find(&self, search: impl Fn(&[ShareInfo]) -> Option<u64>) -> Option<u64> {
        if let Some(ino) = search(&self.shown()) {
            return Some(ino);
        }
        self.volumes.refresh().await;
        search(&self.shown())
    }

    /// The shares that this mount lists.
    fn shown(&self) -> Vec<ShareInfo> {
        let is_in_scope = |share: &ShareInfo| self.scope == Scope::All || lock(&self.linked).contains(&share.namespace);
        self.volumes.shares().iter().filter(|share| is_visible(share) && is_in_scope(share)).cloned().collect()
    }
}

fn found(result: Result<Stat, FsError>) -> Result<Option<Stat>, FsError> {
    match result {
        Err(error) if error.is(Refusal::NotFound) => Ok(None),
        result => result.map(Some),
    }
}
