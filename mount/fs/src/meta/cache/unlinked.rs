//! Evicts unlinked inodes that the kernel has forgotten. No program can reach them, so they must not displace entries
//! that are in use.

use super::{Cache, Inner};
use proto::Ino;

impl Cache {
    /// Handles the kernel's `FORGET` of an inode.
    pub fn forgotten(&self, ino: Ino) {
        let mut inner = self.inner();
        if inner.attrs.peek(&ino).is_none_or(|known| known.attr.nlink > 0) {
            return;
        }
        // Defer the eviction while changes are pending, because their replies would cache the inode again.
        match inner.pending.has_touched(ino, 0) {
            true => drop(inner.unlinked.insert(ino)),
            false => inner.evict_inode(ino),
        }
    }
}

impl Inner {
    /// Carries out the deferred evictions of those `inodes` that have no pending change left.
    pub(super) fn evict_unlinked(&mut self, inodes: &[Ino]) {
        for ino in inodes {
            if self.unlinked.contains(ino) && !self.pending.has_touched(*ino, 0) {
                self.unlinked.remove(ino);
                self.evict_inode(*ino);
            }
        }
    }

    fn evict_inode(&mut self, ino: Ino) {
        if self.last_names.as_ref().is_some_and(|names| names.refers_to(ino)) {
            // Another mount has removed the inode, but offline listings still show it.
            return;
        }
        self.update_last_names(|names| names.remove_dir(ino));
        self.attrs.remove(&ino);
        self.dirs.remove(&ino);
        self.maps.remove(&ino);
        self.xattrs.remove(&ino);
        self.targets.remove(&ino);
    }
}
