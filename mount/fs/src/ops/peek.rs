//! Reads the metadata cache for the option `notify`, which must cause no request on the mount's session.

use super::Stat;
use crate::Fs;
use crate::meta::Found;
use bytes::Bytes;
use proto::message::AclKind;
use proto::{Ino, Name};

impl Fs {
    pub fn mounted_dir(&self) -> Ino {
        self.inner.root
    }

    /// The last cached attributes, which may be outdated.
    pub fn last_stat(&self, ino: u64) -> Option<Stat> {
        self.stale_stat(self.ino(ino))
    }

    /// The ACL in the last cached attributes, which may be outdated.
    pub fn last_acl(&self, ino: u64, which: AclKind) -> Option<Bytes> {
        self.shown_acl(&self.volume().meta().last_attr(self.ino(ino))?, which).ok()
    }

    /// The inode under a name, if a lease covers that name.
    pub fn leased_inode(&self, dir: u64, name: &[u8]) -> Option<Ino> {
        match self.volume().meta().cached_name(self.ino(dir), &Name::new(name).ok()?)? {
            Found::Entry(attr) => Some(attr.ino),
            Found::Inode(ino) => Some(ino),
            Found::Absent => None,
        }
    }
}
