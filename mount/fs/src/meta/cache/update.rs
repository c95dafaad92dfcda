//! What answers say, and what of it may be remembered.

use super::{CachedAttr, CachedDir, CachedMap, Inner, ListedRange, MAP_BYTES, Xattrs, covering_lease, has_same_names};
use crate::context::ExtentMap;
use crate::meta::large::LargeDir;
use crate::meta::lease_spans::LeaseSpan;
use foldhash::HashMap;
use kfs_client::Promises;
use proto::message::{Attr, Cursor, FileKind, Listed, Listing, Promise, StoredExtent};
use proto::{Ino, Name, Position, Time};

/// One answer on its way into the cache.
pub struct CacheUpdate<'a> {
    pub(super) at: Position,
    /// Of the request.
    pub(super) order: u64,
    pub(super) spans: HashMap<Promise, LeaseSpan>,
    pub(super) leases: &'a Promises,
    pub(super) inner: &'a mut Inner,
}

/// What the inode is by now that a lookup has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupResult {
    Entry(Attr),
    /// The name was taken away here since.
    Gone,
    /// An own change since has given it another name, or has taken this one away. As it was before.
    Outdated(Attr),
}

impl CacheUpdate<'_> {
    /// The inode's attributes as of this answer.
    pub fn attr(&mut self, attr: &Attr) {
        let known = self.inner.attrs.get(&attr.ino);
        // Or a change since has been put over what was known before.
        if known.as_ref().is_some_and(|k| k.at > self.at || k.attr.version > self.at) {
            return;
        }
        if known.is_none() && self.inner.pending.predates_acknowledged(self.at) {
            // What has been known of it since has been forgotten, or it is gone altogether.
            return;
        }
        let (mut attr, before) = (attr.clone(), known.and_then(|known| known.span));
        let is_overlaid = self.inner.pending.overlay(&mut attr, self.order);
        let lease = covering_lease(&attr);
        let span = match self.spans.get(&lease) {
            // What was known with that change goes on; in a later life others may have changed it since.
            None if is_overlaid => {
                self.inner.lease_spans.span(self.leases, &lease).filter(|span| before == Some((lease, *span)))
            }
            span => span.copied(),
        };
        self.inner.put_attr(CachedAttr { attr, at: self.at, span: span.map(|span| (lease, span)) });
    }

    /// The same; makes of them what they are by now, as far as that is known: the cache may not be allowed to say it.
    pub fn attr_and_refresh(&mut self, attr: &mut Attr) {
        self.attr(attr);
        match self.inner.attrs.get(&attr.ino).filter(|known| known.at > self.at) {
            // An own change that was under way has been answered since.
            Some(known) => *attr = known.attr.clone(),
            None => self.overlay(attr),
        }
    }

    /// Puts over what this answer says what was changed here since, unless the server has answered a change that stands between.
    fn overlay(&mut self, attr: &mut Attr) {
        let is_between = |known: &mut CachedAttr| known.at <= self.at && known.attr.version > self.at;
        if !self.inner.attrs.get(&attr.ino).is_some_and(is_between) {
            self.inner.pending.overlay(attr, self.order);
        }
    }

    /// A file that was made here, and is known as its maker knew it, is of the version that this answer tells. Gives the
    /// one before.
    pub fn set_initial_version(&mut self, attr: &Attr) -> Option<Position> {
        let span = self.inner.lease_spans.span(self.leases, &Promise::Content(attr.ino))?;
        let known = self.inner.maps.get(&attr.ino).filter(|known| known.span == span)?;
        (known.version == Position::default()).then(|| std::mem::replace(&mut known.version, attr.version))
    }

    /// The inode's attributes have changed, and the answer does not say how.
    pub fn attr_changed(&mut self, ino: Ino) {
        self.inner.update_last_names(|names| names.changed(ino, self.at));
        if let Some(known) = self.inner.attrs.get(&ino)
            && known.at < self.at
        {
            known.span = None;
        }
    }

    /// An own change has moved the directory's times, and its links by so many.
    pub fn dir_changed(&mut self, dir: Ino, time: Time, links: i32) {
        self.inner.update_last_names(|names| names.changed(dir, self.at));
        let lease = Promise::Dir(dir);
        let span = self.inner.lease_spans.span(self.leases, &lease).map(|span| (lease, span));
        if let Some(known) = self.inner.attrs.get(&dir)
            && known.at < self.at
        {
            let attr = &mut known.attr;
            if span.is_none() || known.span != span {
                // Others may have changed it between: it stays what it was once, and no answer from before this is kept.
                (known.span, attr.version) = (None, attr.version.max(self.at));
                return;
            }
            // Also if they stood in the future, where utimens(2) had put them.
            if attr.version < self.at {
                (attr.mtime, attr.ctime, attr.version) = (time, time, self.at);
            }
            attr.nlink = attr.nlink.saturating_add_signed(links);
        }
    }

    /// A new inode: a directory has no names yet, a file no content.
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

    /// The name is that inode now, or absent.
    pub fn name(&mut self, dir: Ino, name: &Name, target: Option<(Ino, FileKind)>) {
        let cursor = Cursor::of(name);
        let target = self.inner.pending.name_after(dir, &cursor, self.order).unwrap_or(target);
        self.inner.update_last_names(|names| names.set(dir, cursor.clone(), target));
        let Some(known) = self.dir(dir) else { return };
        known.put(cursor, target);
        self.inner.enforce_dir_limit(dir);
    }

    /// The name is that inode; gives what it is by now, with what was changed here since the request: the cache may not be
    /// allowed to say it.
    pub fn lookup_result(&mut self, dir: Ino, name: &Name, mut attr: Attr) -> LookupResult {
        self.attr(&attr);
        self.name(dir, name, Some((attr.ino, attr.kind)));
        match self.inner.pending.name_after(dir, &Cursor::of(name), self.order) {
            Some(None) => return LookupResult::Gone,
            // What stands there now was not looked at.
            Some(Some((ino, _))) if ino != attr.ino => return LookupResult::Outdated(attr),
            _ => {}
        }
        let known = self.inner.attrs.get(&attr.ino).filter(|known| known.at > self.at);
        match known.map(|known| known.attr.clone()) {
            // The same as for [`Lesson::seen`].
            Some(known) if has_same_names(&known, &attr) => LookupResult::Entry(known),
            known => {
                self.overlay(&mut attr);
                if known.is_some() { LookupResult::Outdated(attr) } else { LookupResult::Entry(attr) }
            }
        }
    }

    /// The lease on a directory, if this reply grants one.
    pub fn dir_lease(&self, dir: Ino) -> Option<LeaseSpan> {
        self.spans.get(&Promise::Dir(dir)).copied()
    }

    /// A page of a listing: all names after `after` up to the last one.
    pub fn page(&mut self, after: Option<&Cursor>, listing: &Listing) {
        let Listing { dir, entries, end } = listing;
        self.attr(dir);
        for entry in entries {
            self.attr(&entry.attr);
        }
        // It lacks what was changed here since, which counts, and would be taken for absent where it was made.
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

    /// Those of these names that are there.
    pub fn lookups(&mut self, names: &[Name], Listing { dir, entries, end }: &Listing) {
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

    /// The fingerprints that were asked for. Names that were made here since are known themselves.
    pub fn fingerprints(&mut self, dir: Ino, page: &[u32], end: bool) {
        if let Some(large) = self.dir(dir).and_then(|known| known.large.as_mut()) {
            large.add_fingerprints(page, end);
            self.inner.enforce_dir_limit(dir);
        }
    }

    /// The first page of fingerprints of a directory of any size.
    pub fn first_fingerprints(&mut self, dir: Ino, page: &[u32], end: bool) {
        // Without `large`, the cache has dropped no name that was created since the request.
        if let Some(known) = self.dir(dir).filter(|known| known.large.is_none() && known.listed != ListedRange::All) {
            known.large = Some(LargeDir::with_fingerprints(page, end));
            self.inner.enforce_dir_limit(dir);
        }
    }

    /// A part of a file's content map, from byte `from` on.
    pub fn extents(&mut self, attr: &Attr, from: u64, extents: &[StoredExtent], end: bool) {
        self.attr(attr);
        let at = self.at;
        let Some(known) = self.map(attr) else { return };
        if at >= known.version || attr.version == known.version {
            if attr.version != known.version {
                // An own change stands before it whose answer is still being taken in: it will not be put on this map.
                known.map = ExtentMap::default();
            }
            known.size = attr.size;
            known.version = attr.version;
            known.map.insert_page(from, extents, end);
        }
        self.enforce_map_limit(attr.ino);
    }

    /// An own write or truncation has been answered: `change` brings the map up to
    /// it. Gives the version before, if nobody else has changed the content since.
    pub fn content_changed(&mut self, attr: &Attr, change: impl FnOnce(&mut ExtentMap)) -> Option<Position> {
        self.attr(attr);
        if !self.inner.attrs.contains(&attr.ino) && !self.inner.maps.contains(&attr.ino) {
            // Nobody may be able to ask for it any more.
            return None;
        }
        let span = *self.spans.get(&Promise::Content(attr.ino))?;
        let before = self.inner.maps.get(&attr.ino).filter(|m| m.span == span).map(|m| m.version);
        let at = self.at;
        let known = self.map(attr)?;
        // A map from a later answer has this change already, and maybe more.
        if known.version <= at {
            change(&mut known.map);
            known.size = attr.size;
            known.version = attr.version;
        }
        self.enforce_map_limit(attr.ino);
        before
    }

    /// All extended attributes of an inode as of this answer, unless they may have changed here since.
    pub fn xattrs(&mut self, lease: Promise, ino: Ino, xattrs: Xattrs) {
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

    /// The directory's names, if this answer grants them.
    fn dir(&mut self, dir: Ino) -> Option<&mut CachedDir> {
        let span = *self.spans.get(&Promise::Dir(dir))?;
        if self.inner.dirs.get(&dir).is_none_or(|d| d.span != span) {
            if self.inner.pending.predates_acknowledged(self.at) {
                return None;
            }
            // Others may have changed the rest since.
            let since = self.inner.pending.names_of(dir, self.order);
            self.inner.begin_dir(dir, span, since);
        }
        self.inner.dirs.get(&dir).filter(|known| known.changed_at <= self.at)
    }

    fn map(&mut self, attr: &Attr) -> Option<&mut CachedMap> {
        let (lease, keeps_stale) = (self.spans.get(&Promise::Content(attr.ino)).copied(), self.inner.keeps_stale());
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
