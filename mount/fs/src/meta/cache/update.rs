//! Applies replies to the metadata cache, without overwriting newer data or pending local changes.

use super::{CachedAttr, CachedDir, CachedMap, Inner, ListedRange, MAP_BYTES, Xattrs, has_same_names};
use crate::context::ExtentMap;
use crate::meta::large::LargeDir;
use crate::meta::lease_spans::LeaseSpan;
use foldhash::HashMap;
use kfs_client::Leases;
use proto::message::{Attr, Cursor, FileKind, Lease, Listed, Listing, StoredExtent, covering_lease};
use proto::{Ino, Name, Position, Time};

/// Write access to the cache for one reply.
pub struct CacheUpdate<'a> {
    pub(super) at: Position,
    /// The request's sequence number among this mount's requests.
    pub(super) order: u64,
    pub(super) spans: HashMap<Lease, LeaseSpan>,
    pub(super) leases: &'a Leases,
    pub(super) inner: &'a mut Inner,
}

/// A lookup's result, adjusted for this mount's changes since the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupResult {
    Entry(Attr),
    /// This mount has removed the name since.
    Gone,
    /// This mount has changed the inode's names since. Holds the attributes from before that change.
    Outdated(Attr),
}

impl CacheUpdate<'_> {
    /// Caches an inode's attributes from this reply.
    pub fn attr(&mut self, attr: &Attr) {
        let known = self.inner.attrs.get(&attr.ino);
        // The cached attributes come from a later reply, or a later change has been applied to them.
        if known.as_ref().is_some_and(|k| k.at > self.at || k.attr.version > self.at) {
            return;
        }
        if known.is_none() && self.inner.pending.predates_acknowledged(self.at) {
            // Newer attributes may have been evicted, or the inode may have been deleted.
            return;
        }
        let (mut attr, before) = (attr.clone(), known.and_then(|known| known.span));
        let is_overlaid = self.inner.pending.overlay(&mut attr, self.order);
        let lease = covering_lease(&attr);
        let span = match self.spans.get(&lease) {
            // Keep the span in which the pending change was made. In a later span, another client may have changed the
            // inode.
            None if is_overlaid => {
                self.inner.lease_spans.span(self.leases, &lease).filter(|span| before == Some((lease, *span)))
            }
            span => span.copied(),
        };
        self.inner.put_attr(CachedAttr { attr, at: self.at, span: span.map(|span| (lease, span)) });
    }

    /// Like [`Self::attr`], and also brings `attr` up to date. The caller cannot query the cache for that, because the
    /// entry may have no lease.
    pub fn attr_and_refresh(&mut self, attr: &mut Attr) {
        self.attr(attr);
        match self.inner.attrs.get(&attr.ino).filter(|known| known.at > self.at) {
            // The reply to a later change by this mount has been processed already.
            Some(known) => *attr = known.attr.clone(),
            None => self.overlay(attr),
        }
    }

    /// Overlays pending changes on `attr`, unless an acknowledged change lies between this reply and them.
    fn overlay(&mut self, attr: &mut Attr) {
        let is_between = |known: &mut CachedAttr| known.at <= self.at && known.attr.version > self.at;
        if !self.inner.attrs.get(&attr.ino).is_some_and(is_between) {
            self.inner.pending.overlay(attr, self.order);
        }
    }

    /// Replaces the placeholder version of a locally created file with the server's version. Returns the placeholder.
    pub fn set_initial_version(&mut self, attr: &Attr) -> Option<Position> {
        let span = self.inner.lease_spans.span(self.leases, &Lease::Content(attr.ino))?;
        let known = self.inner.maps.get(&attr.ino).filter(|known| known.span == span)?;
        (known.version == Position::default()).then(|| std::mem::replace(&mut known.version, attr.version))
    }

    /// Invalidates attributes that have changed but are not in the reply.
    pub fn attr_changed(&mut self, ino: Ino) {
        self.inner.update_last_names(|names| names.changed(ino, self.at));
        if let Some(known) = self.inner.attrs.get(&ino)
            && known.at < self.at
        {
            known.span = None;
        }
    }

    /// Applies this mount's change of an entry to the directory: sets its times, and adds `links` to its link count.
    pub fn dir_changed(&mut self, dir: Ino, time: Time, links: i32) {
        self.inner.update_last_names(|names| names.changed(dir, self.at));
        let lease = Lease::Dir(dir);
        let span = self.inner.lease_spans.span(self.leases, &lease).map(|span| (lease, span));
        if let Some(known) = self.inner.attrs.get(&dir)
            && known.at < self.at
        {
            let attr = &mut known.attr;
            if span.is_none() || known.span != span {
                // Another client may have changed the directory meanwhile. Keep the attributes as stale, and reject
                // older replies.
                (known.span, attr.version) = (None, attr.version.max(self.at));
                return;
            }
            // This also replaces future times that utimens(2) has set.
            if attr.version < self.at {
                (attr.mtime, attr.ctime, attr.version) = (time, time, self.at);
            }
            attr.nlink = attr.nlink.saturating_add_signed(links);
        }
    }

    /// Caches a new inode as an empty directory or file.
    pub fn created(&mut self, attr: &Attr) {
        self.attr(attr);
        match attr.kind {
            FileKind::Dir => {
                self.inner.update_last_names(|names| names.created(attr.ino));
                if let Some(known) = self.dir(attr.ino)
                    && known.names.is_empty()
                    && known.large.is_none()
                {
                    known.listed = ListedRange::All;
                }
            }
            FileKind::File => {
                self.map(attr);
            }
            _ => {}
        }
    }

    /// Caches a name's target; `None` means absent.
    pub fn name(&mut self, dir: Ino, name: &Name, target: Option<(Ino, FileKind)>) {
        let cursor = Cursor::of(name);
        let target = self.inner.pending.target_set_after(dir, &cursor, self.order).unwrap_or(target);
        self.inner.update_last_names(|names| names.set(dir, cursor.clone(), target));
        let Some(known) = self.dir(dir) else { return };
        known.put(cursor, target);
        self.inner.enforce_dir_limit(dir);
    }

    /// Caches a successful lookup, and returns it adjusted for this mount's changes since the request. The caller
    /// cannot query the cache for that, because the entry may have no lease.
    pub fn lookup_result(&mut self, dir: Ino, name: &Name, mut attr: Attr) -> LookupResult {
        self.attr(&attr);
        self.name(dir, name, Some((attr.ino, attr.kind)));
        match self.inner.pending.target_set_after(dir, &Cursor::of(name), self.order) {
            Some(None) => return LookupResult::Gone,
            // The name now refers to an inode that this reply does not describe.
            Some(Some((ino, _))) if ino != attr.ino => return LookupResult::Outdated(attr),
            _ => {}
        }
        let known = self.inner.attrs.get(&attr.ino).filter(|known| known.at > self.at);
        match known.map(|known| known.attr.clone()) {
            // As in `attr_and_refresh`, a later reply has been processed already.
            Some(known) if has_same_names(&known, &attr) => LookupResult::Entry(known),
            known => {
                self.overlay(&mut attr);
                if known.is_some() { LookupResult::Outdated(attr) } else { LookupResult::Entry(attr) }
            }
        }
    }

    /// The lease on a directory, if this reply grants one.
    pub fn dir_lease(&self, dir: Ino) -> Option<LeaseSpan> {
        self.spans.get(&Lease::Dir(dir)).copied()
    }

    /// Caches a page of a listing: all names from `after` to the page's last entry.
    pub fn page(&mut self, after: Option<&Cursor>, listing: &Listing) {
        let Listing { dir, entries, end, .. } = listing;
        self.attr(dir);
        for entry in entries {
            self.attr(&entry.attr);
        }
        // The page lacks later local changes. Without them, a newly created name would count as absent.
        let since = self.inner.pending.names_of(dir.ino, self.order);
        self.inner.update_last_names(|names| {
            names.set_page(after.map_or(0, |after| after.hash), listing, self.at);
            since.iter().for_each(|(name, target)| names.set(dir.ino, name.clone(), *target));
        });
        let large_above = self.inner.bounds.large_above;
        let Some(known) = self.dir(dir.ino) else { return };
        if !end && known.large.is_none() {
            let estimate = LargeDir::estimate(after.map_or(0, |after| after.hash), entries);
            known.large = (estimate > large_above).then(|| LargeDir::of(estimate));
        }
        let listed = entries.iter().map(|entry| (entry.cursor(), Some((entry.attr.ino, entry.attr.kind))));
        listed.chain(since).for_each(|(name, target)| known.put(name, target));
        let joins = match (&known.listed, after) {
            (ListedRange::All, _) => true,
            (_, None) => true,
            (ListedRange::UpTo(known), Some(after)) => known.hash >= after.hash,
            (ListedRange::Nothing, Some(_)) => false,
        };
        if joins && known.listed != ListedRange::All {
            known.listed = match (*end, entries.last()) {
                (true, _) => ListedRange::All,
                (false, Some(last)) => ListedRange::UpTo(last.cursor()),
                (false, None) => ListedRange::Nothing,
            };
        }
        self.inner.enforce_dir_limit(dir.ino);
    }

    /// Caches a batched lookup. The listing holds those `names` that exist.
    pub fn lookups(&mut self, names: &[Name], Listing { dir, entries, end, .. }: &Listing) {
        let mut entries = entries.iter().peekable();
        for name in names {
            match entries.next_if(|entry| entry.name == *name) {
                Some(Listed { attr, .. }) => {
                    self.attr(attr);
                    self.name(dir.ino, name, Some((attr.ino, attr.kind)));
                }
                None if *end => self.name(dir.ino, name, None),
                None => {}
            }
        }
    }

    /// Caches a page of fingerprints. Names created locally since the request are cached in full.
    pub fn fingerprints(&mut self, dir: Ino, page: &[u32], end: bool) {
        if let Some(large) = self.dir(dir).and_then(|known| known.large.as_mut()) {
            large.add_fingerprints(page, end);
            self.inner.enforce_dir_limit(dir);
        }
    }

    /// Caches the first page of name fingerprints, even if the directory is not large.
    pub fn first_fingerprints(&mut self, dir: Ino, page: &[u32], end: bool) {
        // Without `large`, the cache has dropped no name that was created since the request.
        if let Some(known) = self.dir(dir).filter(|known| known.large.is_none() && known.listed != ListedRange::All) {
            known.large = Some(LargeDir::with_fingerprints(page, end));
            self.inner.enforce_dir_limit(dir);
        }
    }

    /// Caches a page of a file's extent map that starts at byte `from`.
    pub fn extents(&mut self, attr: &Attr, from: u64, extents: &[StoredExtent], end: bool) {
        self.attr(attr);
        let at = self.at;
        let Some(known) = self.map(attr) else { return };
        if at >= known.version || attr.version == known.version {
            if attr.version != known.version {
                // The page follows a change by this mount whose reply is still being processed, and will skip this map.
                known.map = ExtentMap::default();
            }
            known.size = attr.size;
            known.version = attr.version;
            known.map.insert_page(from, extents, end);
        }
        self.enforce_map_limit(attr.ino);
    }

    /// Applies an acknowledged write or truncation to the extent map through `change`. Returns the previous version,
    /// unless another client may have changed the content since.
    pub fn content_changed(&mut self, attr: &Attr, change: impl FnOnce(&mut ExtentMap)) -> Option<Position> {
        self.attr(attr);
        if !self.inner.attrs.contains(&attr.ino) && !self.inner.maps.contains(&attr.ino) {
            // The inode may have been unlinked and evicted, so do not cache it again.
            return None;
        }
        let span = *self.spans.get(&Lease::Content(attr.ino))?;
        let before = self.inner.maps.get(&attr.ino).filter(|m| m.span == span).map(|m| m.version);
        let at = self.at;
        let known = self.map(attr)?;
        // A map from a later reply already includes this change.
        if known.version <= at {
            change(&mut known.map);
            known.size = attr.size;
            known.version = attr.version;
        }
        self.enforce_map_limit(attr.ino);
        before
    }

    /// Caches an inode's extended attributes, unless this mount may have changed them since the request.
    pub fn xattrs(&mut self, lease: Lease, ino: Ino, xattrs: Xattrs) {
        let inner = &mut *self.inner;
        let is_late = inner.attrs.get(&ino).is_none_or(|known| known.at > self.at)
            || inner.pending.has_touched(ino, self.order)
            || inner.pending.predates_acknowledged(self.at);
        if let Some(span) = self.spans.get(&lease).filter(|_| !is_late) {
            inner.put_xattrs(ino, (lease, *span), xattrs);
        } else if inner.keeps_stale() && !(is_late && inner.xattrs.contains(&ino)) {
            inner.put_xattrs(ino, (lease, LeaseSpan::ENDED), xattrs);
        }
    }

    pub fn xattrs_changed(&mut self, ino: Ino) {
        self.inner.xattrs.remove(&ino);
    }

    /// The directory's cached names, if this reply grants their lease and is not outdated.
    fn dir(&mut self, dir: Ino) -> Option<&mut CachedDir> {
        let span = *self.spans.get(&Lease::Dir(dir))?;
        if self.inner.dirs.get(&dir).is_none_or(|d| d.span != span) {
            if self.inner.pending.predates_acknowledged(self.at) {
                return None;
            }
            // Keep only changes made after the request. Other clients may have changed all other names.
            let since = self.inner.pending.names_of(dir, self.order);
            self.inner.begin_dir(dir, span, since);
        }
        self.inner.dirs.get(&dir).filter(|known| known.changed_at <= self.at)
    }

    fn map(&mut self, attr: &Attr) -> Option<&mut CachedMap> {
        let (lease, keeps_stale) = (self.spans.get(&Lease::Content(attr.ino)).copied(), self.inner.keeps_stale());
        let mut span = lease.or(keeps_stale.then_some(LeaseSpan::ENDED))?;
        let maps = &mut self.inner.maps;
        if let Some(known) = maps.get(&attr.ino).filter(|_| keeps_stale) {
            if known.version == attr.version {
                // The content is unchanged, so the pages from earlier leases are still right.
                span = lease.unwrap_or(known.span);
                known.span = span;
            } else if lease.is_none() && known.version > attr.version {
                return None;
            }
        }
        if maps.get(&attr.ino).is_none_or(|m| m.span != span) {
            let fresh = CachedMap {
                span,
                size: attr.size,
                version: attr.version,
                map: if attr.allocated == 0 { ExtentMap::empty_file() } else { ExtentMap::default() },
            };
            let bytes = fresh.map.bytes();
            maps.insert(attr.ino, fresh, bytes);
        }
        maps.get(&attr.ino)
    }

    fn enforce_map_limit(&mut self, ino: Ino) {
        let Some(known) = self.inner.maps.get(&ino) else { return };
        if known.map.bytes() > MAP_BYTES {
            known.map = ExtentMap::default();
        }
        let bytes = known.map.bytes();
        self.inner.maps.resize(&ino, bytes);
    }
}
