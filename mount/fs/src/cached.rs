//! Answers from the metadata cache alone. Nothing here sends a request, so it works during an outage, and for the
//! option `notify`, which must cause no request on the mount's session.

use crate::context::Context;
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::meta::{Bursts, Found, Meta};
use crate::stats::{Stat, Stats};
use crate::volume::Volume;
use bytes::Bytes;
use kfs_client::RecallCount;
use proto::message::{AclKind, Attr, FileKind, Lease, Refusal};
use proto::{Ino, Name};
use std::sync::Arc;
use std::time::Duration;

/// Bounds the walk to the root, because outdated parents can form a cycle.
const MAX_DEPTH: usize = 4096;

/// The most directories that a path can have.
pub const MAX_PATH_DIRS: usize = 2048;

/// The metadata that the mount has without asking the server.
pub struct CachedView {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    bursts: Arc<Bursts>,
    stats: Arc<Stats>,
}

impl CachedView {
    pub(crate) fn new(volume: &Volume) -> CachedView {
        let Volume { context, kernel, meta, bursts, stats, .. } = volume.clone();
        CachedView { context, kernel, meta, bursts, stats }
    }

    /// The last cached attributes, which may be outdated.
    pub fn last_stat(&self, ino: u64) -> Option<Stat> {
        self.stats.stale_stat(self.kernel.ino(ino))
    }

    /// The ACL in the last cached attributes, which may be outdated.
    pub fn last_acl(&self, ino: u64, which: AclKind) -> Option<Bytes> {
        self.stats.shown_acl(&self.meta.cache().last_attr(self.kernel.ino(ino))?, which).ok()
    }

    /// The inode under a name, if a lease covers that name.
    pub fn leased_inode(&self, dir: u64, name: &[u8]) -> Option<Ino> {
        match self.meta.cached_name(self.kernel.ino(dir), &Name::new(name).ok()?)? {
            Found::Entry(attr) => Some(attr.ino),
            Found::Inode(ino) => Some(ino),
            Found::Absent => None,
        }
    }

    /// Whether reads may return stale data right now.
    pub fn serves_stale(&self) -> bool {
        self.context.serves_stale()
    }

    /// Whether closing this filesystem would discard names that are kept for offline reads.
    pub fn has_offline_names(&self) -> bool {
        self.meta.cache().has_last_names()
    }

    pub async fn until_offline(&self) {
        self.context.until_offline().await;
    }

    pub fn last_root_stat(&self) -> Stat {
        self.stats.stored_stat(&self.stats.last_root_attr())
    }

    /// Stored attributes as this filesystem shows them, without a lease.
    pub fn stat_of(&self, attr: &Attr) -> Stat {
        self.stats.stored_stat(attr)
    }

    /// An inode's directory, as last cached.
    pub fn last_parent(&self, ino: Ino) -> Option<u64> {
        self.meta.cache().parent(ino).map(|dir| self.kernel.kernel_ino(dir))
    }

    /// The last known attributes for a name, for use when the server is unreachable. The result must not be cached.
    pub fn last_known(&self, dir: u64, name: &[u8]) -> Option<Stat> {
        let dir = self.kernel.ino(dir);
        let ino = self.meta.cache().last_inode(dir, &Name::new(name).ok()?)?;
        Some(Stat { covering: None, ..self.stats.stat(&self.meta.cache().last_attr(ino)?) })
    }

    /// Handles the kernel's `FORGET` of an inode.
    pub fn forgotten(&self, ino: u64) {
        let ino = self.kernel.ino(ino);
        self.meta.cache().forgotten(ino);
    }

    /// The last cached attributes of a removed inode.
    pub fn removed_stat(&self, ino: u64) -> Result<Stat, FsError> {
        let ino = self.kernel.ino(ino);
        let attr = self.meta.cache().last_attr(ino).ok_or(FsError::refused(Refusal::Stale))?;
        // A file was just found by its name, while a directory may be someone's working directory.
        let nlink = if attr.kind == FileKind::Dir { 0 } else { attr.nlink };
        Ok(Stat { nlink, covering: None, ..self.stats.stat(&attr) })
    }

    /// Fails with `NotFound` if a removed inode had extended attributes, which are gone with it.
    pub fn check_no_removed_xattrs(&self, ino: u64) -> Result<(), FsError> {
        let ino = self.kernel.ino(ino);
        let attr = self.meta.cache().last_attr(ino).filter(|attr| !attr.has_xattrs);
        attr.map(drop).ok_or(FsError::refused(Refusal::NotFound))
    }

    /// The inode and the directories above it, as last cached.
    pub fn last_ancestors(&self, ino: u64) -> impl Iterator<Item = Ino> {
        let parent = |ino: &Ino| self.meta.cache().parent(*ino).filter(|parent| parent != ino);
        std::iter::successors(Some(self.kernel.ino(ino)), parent).take(MAX_DEPTH)
    }

    /// The names by which a program last reached a directory, from its own up to the namespace's root.
    pub fn names_up_from(&self, dir: u64) -> Option<Vec<Name>> {
        let (mut dir, mut names) = (self.kernel.ino(dir), Vec::new());
        while dir != self.context.client().root() {
            let (parent, name) = self.context.client().names().get(dir).filter(|_| names.len() < MAX_PATH_DIRS)?;
            names.push(name);
            dir = parent;
        }
        Some(names)
    }

    /// How long the kernel may cache attributes that were read after `since`.
    pub(crate) fn attributes_ttl(&self, since: RecallCount, stat: &Stat) -> Duration {
        let ino = self.kernel.ino(stat.ino);
        let client = self.context.client();
        let Some(covering) = stat.covering else { return Duration::ZERO };
        if !self.kernel.is_attached() || self.meta.cache().is_changing(&covering) {
            return Duration::ZERO;
        }
        client.shown().attributes(client.promises(), since, covering, ino)
    }

    /// How long the kernel may cache a directory entry, or its absence, that was read after `since`.
    pub(crate) fn name_ttl(&self, since: RecallCount, dir: u64, name: &[u8]) -> Duration {
        let (dir, Ok(name)) = (self.kernel.ino(dir), Name::new(name)) else { return Duration::ZERO };
        let client = self.context.client();
        let forgets = self.kernel.forgets_names();
        // Expiring a name needs the directory's lock, so a recall would wait for one create per cached name.
        if !forgets || self.bursts.is_contested(dir) || self.meta.cache().is_changing(&Lease::Dir(dir)) {
            return Duration::ZERO;
        }
        client.shown().name(client.promises(), since, dir, &name)
    }
}
