//! Reads the metadata cache regardless of leases, for use during an outage.

use super::{CachedEntry, Found, Xattrs};
use crate::fs::context::Part;
use crate::fs::meta::Meta;
use proto::message::Cursor;
use proto::{Ino, Name};

impl Meta {
    pub fn last_name(&self, dir: Ino, name: &Name) -> Option<Found> {
        let target = self.cache.inner().dirs.get(&dir)?.target(Cursor::of(name))?;
        Some(target.map_or(Found::Absent, |(ino, _)| self.last_attr(ino).map_or(Found::Inode(ino), Found::Entry)))
    }

    /// Up to `limit` entries after a hash, without attributes, if the whole directory is cached.
    pub fn last_listing(&self, dir: Ino, after: u64, limit: usize) -> Option<Vec<CachedEntry>> {
        self.cache.inner().dirs.get(&dir)?.entries(after, limit)
    }

    pub fn last_xattrs(&self, ino: Ino) -> Option<Xattrs> {
        if !self.last_attr(ino)?.has_xattrs {
            return Some(Xattrs::default());
        }
        self.cache.inner().xattrs.get(&ino).map(|(_, _, xattrs)| xattrs.clone())
    }

    /// A file's size and the extents of `from..to`. An extent map that is older than the attributes is not used.
    pub fn last_content(&self, ino: Ino, from: u64, to: u64) -> Option<(u64, Vec<Part>)> {
        let attr = self.last_attr(ino)?;
        let to = to.min(attr.size);
        if from >= to {
            return Some((attr.size, Vec::new()));
        }
        if self.last_reshaped(ino).is_some() {
            return None;
        }
        let mut inner = self.cache.inner();
        let known = inner.maps.get(&ino).filter(|known| (known.version, known.size) == (attr.version, attr.size))?;
        Some((attr.size, known.map.parts(from, to).ok()?))
    }
}
