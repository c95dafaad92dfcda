//! The metadata cache's interface to other components. Nothing here waits or sends a request.
//!
//! `cached_*` methods return only what a valid lease covers. `last_*` methods may return stale values.
//! [`Cache`](super::cache::Cache) documents each query.

use super::Meta;
use super::cache::{CachedEntry, Content, Coverage, Found};
use super::large::LargeDir;
use bytes::Bytes;
use proto::message::{Attr, Lease};
use proto::{Ino, Name, Position, Time};
use std::path::PathBuf;

impl Meta {
    pub fn cached_attr(&self, ino: Ino) -> Option<Attr> {
        self.cache.attr(self.context.leases(), ino)
    }

    pub fn cached_name(&self, dir: Ino, name: &Name) -> Option<Found> {
        self.cache.lookup(self.context.leases(), dir, name)
    }

    pub fn cached_listing(&self, dir: Ino, after: u64, limit: usize) -> Option<Vec<CachedEntry>> {
        self.cache.listing(self.context.leases(), dir, after, limit)
    }

    pub fn cached_coverage(&self, dir: Ino) -> Coverage {
        self.cache.coverage(self.context.leases(), dir)
    }

    pub fn cached_subdirs<T>(&self, dir: Ino, limit: usize, take: impl Fn(&Name, Ino) -> T) -> Vec<T> {
        self.cache.subdirs(self.context.leases(), dir, limit, take)
    }

    pub fn cached_content(&self, ino: Ino, from: u64, to: u64) -> Option<Content> {
        self.cache.content(self.context.leases(), ino, from, to)
    }

    pub fn last_attr(&self, ino: Ino) -> Option<Attr> {
        self.cache.last_attr(ino)
    }

    pub fn last_inode(&self, dir: Ino, name: &Name) -> Option<Ino> {
        self.cache.last_inode(dir, name)
    }

    pub fn last_path(&self, root: Ino, ino: Ino) -> Option<PathBuf> {
        self.cache.last_path(root, ino)
    }

    pub fn newest_attr(&self, found: &Attr) -> (Attr, bool) {
        self.cache.newest(self.context.leases(), found)
    }

    pub fn with_large_dir<T>(&self, dir: Ino, act: impl FnOnce(&mut LargeDir, u64) -> T) -> Option<T> {
        self.cache.large(self.context.leases(), dir, act)
    }

    pub fn is_changing(&self, lease: &Lease) -> bool {
        self.cache.is_changing(lease)
    }

    pub fn symlink_target(&self, ino: Ino) -> Option<Bytes> {
        self.cache.target(ino)
    }

    pub fn set_symlink_target(&self, ino: Ino, target: Bytes) {
        self.cache.set_target(ino, target);
    }

    pub fn set_atimes(&self, at: Position, inodes: &[(Ino, Time)]) {
        self.cache.accessed(at, inodes);
    }

    pub fn forget_extents(&self, ino: Ino) {
        self.cache.forget_extents(ino);
    }

    pub fn forget_inode(&self, ino: Ino) {
        self.cache.forgotten(ino);
    }

    /// An inode's directory. Of several, the one through which a program last reached it.
    pub fn dir_of(&self, attr: &Attr) -> Option<Ino> {
        attr.parent.or_else(|| Some(self.context.client().names().get(attr.ino)?.0))
    }

    pub fn parent(&self, dir: Ino) -> Option<Ino> {
        self.cache.last_attr(dir).and_then(|attr| attr.parent)
    }
}
