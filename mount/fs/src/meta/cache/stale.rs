//! Keeps and reads cached metadata regardless of leases, for use during an outage.

use super::{Cache, CachedEntry, Found, Inner, LastNames, Xattrs};
use crate::context::Part;
use crate::meta::LeaseSpan;
use crate::meta::pending::Target;
use proto::message::Cursor;
use proto::{Ino, Name, Position};
use std::ops::Range;

impl Cache {
    pub fn has_last_names(&self) -> bool {
        self.inner().last_names.as_ref().is_some_and(|names| !names.is_empty())
    }

    pub fn last_name(&self, dir: Ino, name: &Name) -> Option<Found> {
        let target = self.inner().last_target(dir, name)?;
        Some(target.map_or(Found::Absent, |(ino, _)| self.last_attr(ino).map_or(Found::Inode(ino), Found::Entry)))
    }

    /// Up to `limit` entries after a hash, without attributes, if the whole directory is cached.
    pub fn last_listing(&self, dir: Ino, after: u64, limit: usize) -> Option<Vec<CachedEntry>> {
        let mut inner = self.inner();
        match &mut inner.last_names {
            Some(names) => names.entries(dir, after, limit),
            None => inner.dirs.get(&dir)?.entries(after, limit),
        }
    }

    pub fn last_xattrs(&self, ino: Ino) -> Option<Xattrs> {
        if !self.last_attr(ino)?.has_xattrs {
            return Some(Xattrs::default());
        }
        self.inner().xattrs.get(&ino).map(|(_, _, xattrs)| xattrs.clone())
    }

    /// A file's size and the extents of `from..to`. An extent map that is older than the attributes is not used,
    /// nor one that `lacks_change`.
    pub(in crate::meta) fn last_content(
        &self,
        ino: Ino,
        from: u64,
        to: u64,
        lacks_change: impl FnOnce() -> bool,
    ) -> Option<(u64, Vec<Part>)> {
        let attr = self.last_attr(ino)?;
        let to = to.min(attr.size);
        if from >= to {
            return Some((attr.size, Vec::new()));
        }
        if lacks_change() {
            return None;
        }
        let mut inner = self.inner();
        let known = inner.maps.get(&ino).filter(|known| (known.version, known.size) == (attr.version, attr.size))?;
        Some((attr.size, known.map.parts(from, to).ok()?))
    }

    /// From the first byte that the cached extent map lacks to the end of the file. Empty if the map is complete.
    pub(in crate::meta) fn unmapped(&self, ino: Ino) -> Option<Range<u64>> {
        self.inner().maps.peek(&ino).map(|known| known.map.known_to(0)..known.size)
    }

    /// The version of a file whose complete extent map is kept for offline reads.
    pub(in crate::meta) fn mapped_version(&self, ino: Ino) -> Option<Position> {
        let inner = self.offline_reads.then(|| self.inner())?;
        let known = inner.maps.peek(&ino)?;
        (known.map.known_to(0) >= known.size.max(1)).then_some(known.version)
    }

    /// The latest version of a file's content that the cache has seen.
    pub(in crate::meta) fn newest_version(&self, ino: Ino) -> Option<Position> {
        let of_attr = self.last_attr(ino).map(|attr| attr.version);
        self.inner().maps.peek(&ino).map(|known| known.version).max(of_attr)
    }
}

impl Inner {
    /// Whether entries are kept without a lease, for `offline_reads`.
    pub(super) fn keeps_stale(&self) -> bool {
        self.last_names.is_some()
    }

    pub(super) fn update_last_names(&mut self, update: impl FnOnce(&mut LastNames)) {
        if let Some(names) = &mut self.last_names {
            update(names);
        }
    }

    pub(super) fn last_target(&mut self, dir: Ino, name: &Name) -> Option<Target> {
        let name = Cursor::of(name);
        let last = self.last_names.as_mut().and_then(|names| names.target(dir, &name));
        // Only `dirs` knows absent names outside the listed range.
        last.or_else(|| self.dirs.get(&dir)?.target(name))
    }

    /// Marks an inode's cached attributes, extent map and xattrs as stale, but keeps them for offline reads.
    pub(super) fn expire(&mut self, ino: Ino) {
        if let Some(known) = self.attrs.get(&ino) {
            known.span = None;
        }
        if let Some(known) = self.maps.get(&ino) {
            known.span = LeaseSpan::ENDED;
        }
        if let Some((_, span, _)) = self.xattrs.get(&ino) {
            *span = LeaseSpan::ENDED;
        }
    }
}
