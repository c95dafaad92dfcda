//! Inodes that nobody here can ask for any more: without a name, and let go of by the kernel, which no program can reach them
//! without. What is known of them goes at once, instead of driving out what is still used.

use super::{Cache, Inner};
use proto::Ino;

impl Cache {
    /// The kernel does not know an inode any more.
    pub fn forgotten(&self, ino: Ino) {
        let mut inner = self.inner();
        if inner.attrs.peek(&ino).is_none_or(|known| known.attr.nlink > 0) {
            return;
        }
        // The answers to own changes would bring it back.
        match inner.pending.has_touched(ino, 0) {
            true => drop(inner.unlinked.insert(ino)),
            false => inner.evict_inode(ino),
        }
    }
}

impl Inner {
    /// Own changes to these have been answered for.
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
            // Another mount has removed it, and offline listings still show it.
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
