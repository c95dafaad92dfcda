//! Queries of the metadata cache that return only what a valid lease covers. Nothing here waits or sends a request.
//!
//! [`Cache`](super::cache::Cache) documents each query.

use super::Meta;
use super::cache::{CachedEntry, Content, Coverage, Found};
use super::large::LargeDir;
use proto::message::Attr;
use proto::{Ino, Name};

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

    pub fn newest_attr(&self, found: &Attr) -> (Attr, bool) {
        self.cache.newest(self.context.leases(), found)
    }

    pub fn with_large_dir<T>(&self, dir: Ino, act: impl FnOnce(&mut LargeDir, u64) -> T) -> Option<T> {
        self.cache.large(self.context.leases(), dir, act)
    }

    /// An inode's directory. Of several, the one through which a program last reached it.
    pub fn dir_of(&self, attr: &Attr) -> Option<Ino> {
        attr.parent.or_else(|| Some(self.context.client().names().get(attr.ino)?.0))
    }
}
