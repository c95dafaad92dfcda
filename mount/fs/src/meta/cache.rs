//! The metadata cache: names, attributes, extent maps, extended attributes and symlink targets.
//!
//! * Each entry stores a [`LeaseSpan`], and is valid only while that span lasts. Every query checks this.
//! * A reply is cached only under the leases that it granted, and never replaces newer data.
//! * [`NAMES_BYTES`], [`ATTRS_BYTES`], [`MAPS_BYTES`] and [`VALUES_BYTES`] bound the memory.

mod last_names;
mod local;
mod paths;
mod stale;
mod unlinked;
mod update;

pub use local::LocalChange;
pub use update::{CacheUpdate, LookupResult};

use super::in_flight::ChangeScope;
use super::large::LargeDir;
use super::lease_spans::{LeaseSpan, LeaseSpans};
use super::pending::{Pending, Target, Touched};
use crate::context::{DirBounds, ExtentMap, NAMES_BYTES, Part};
use bytes::Bytes;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use kfs_client::{Grant, Leases, RenewedGrant, Reply};
use last_names::LastNames;
use proto::message::{Attr, Cursor, FileKind, Lease, Outcome, covering_lease};
use proto::planted::{Bug, planted};
use proto::{Ino, Name, Position, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

/// The most memory for attributes.
pub const ATTRS_BYTES: usize = 64 << 20;
/// The most memory for the extent maps of all files.
pub const MAPS_BYTES: usize = 64 << 20;
/// The most memory for one file's extent map. A larger map is cleared.
const MAP_BYTES: usize = MAPS_BYTES / 4;
/// The most memory for extended attributes and symlink targets.
pub const VALUES_BYTES: usize = 16 << 20;

/// Memory for one inode's attributes, including the cache entry.
const ATTR_BYTES: usize = 272;
/// Extra memory for an inode's ACLs, and for each user or group that they name.
const RIGHTS_BYTES: usize = 192;
const ACL_ENTRY_BYTES: usize = 8;
/// Memory per cached name, excluding the name's own bytes.
pub const NAME_BYTES: usize = 96;
/// The least memory per directory: the first B-tree node of its names has 11 slots.
const SMALL_DIR_BYTES: usize = 704;

/// Whether an inode's parent and number of names are unchanged. A directory has one name; its other links count
/// subdirectories.
fn has_same_names(now: &Attr, before: &Attr) -> bool {
    let links = |attr: &Attr| if attr.kind == FileKind::Dir { attr.nlink.min(1) } else { attr.nlink };
    (links(now), now.parent) == (links(before), before.parent)
}

/// The result of a lookup in the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    Entry(Attr),
    /// The name refers to this inode, whose attributes are not cached.
    Inode(Ino),
    Absent,
}

/// An entry of a fully cached directory, with its attributes if they are cached.
pub struct CachedEntry {
    pub name: Name,
    pub hash: u64,
    pub ino: Ino,
    pub kind: FileKind,
    pub attr: Option<Attr>,
}

/// How much of a directory's listing is cached without a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    Nothing,
    /// All names up to this hash.
    UpTo(u64),
    All,
}

/// A file's cached size and version, with the extents of a range or else the first offset that is not cached.
pub struct Content {
    pub size: u64,
    pub version: Position,
    pub parts: Result<Vec<Part>, u64>,
}

/// An inode's decrypted extended attributes.
pub type Xattrs = std::sync::Arc<Vec<(Vec<u8>, Bytes)>>;

pub struct Cache {
    offline_reads: bool,
    inner: Mutex<Inner>,
}

pub struct Inner {
    bounds: DirBounds,
    lease_spans: LeaseSpans,
    /// Locally completed changes that the server has not acknowledged.
    pending: Pending,
    /// Unlinked inodes that the kernel has forgotten. They are evicted once their pending changes are acknowledged.
    unlinked: BTreeSet<Ino>,
    /// The number of this mount's changes in flight that affect each lease.
    changing: BTreeMap<Lease, u32>,
    /// The number of this mount's changes in flight that affect an unknown inode.
    changing_any: u32,
    attrs: BytesLru<Ino, CachedAttr>,
    dirs: BytesLru<Ino, CachedDir>,
    /// The last known names, regardless of leases. Set with `offline_reads`.
    last_names: Option<LastNames>,
    maps: BytesLru<Ino, CachedMap>,
    xattrs: BytesLru<Ino, (Lease, LeaseSpan, Xattrs)>,
    /// Symlink targets. They need no lease: symlinks never change, and inode numbers are never reused.
    targets: BytesLru<Ino, Bytes>,
}

struct CachedAttr {
    attr: Attr,
    /// The log position of the reply that supplied the attributes.
    at: Position,
    /// The lease under which the attributes are valid. With `None`, only callers that accept stale attributes get them.
    span: Option<(Lease, LeaseSpan)>,
}

struct CachedDir {
    span: LeaseSpan,
    /// In listing order: by hash, then name. `None` is a name known to be absent.
    names: BTreeMap<(u64, Name), Option<(Ino, FileKind)>>,
    /// The log position of the last acknowledged local change. Names from older replies are ignored.
    changed_at: Position,
    /// The part of the listing that is cached without a gap.
    listed: ListedRange,
    /// Prefetch state, set once the directory turns out to be large.
    large: Option<Box<LargeDir>>,
    /// The memory that `names` takes.
    bytes: usize,
}

/// Like [`Coverage`], with the full cursor of the last listed name.
#[derive(PartialEq, Eq)]
enum ListedRange {
    Nothing,
    UpTo(Cursor),
    All,
}

struct CachedMap {
    span: LeaseSpan,
    size: u64,
    version: Position,
    map: ExtentMap,
}

impl Cache {
    pub fn new(bounds: DirBounds, offline_reads: bool) -> Cache {
        Cache {
            offline_reads,
            inner: Mutex::new(Inner {
                bounds,
                lease_spans: LeaseSpans::default(),
                pending: Pending::default(),
                unlinked: BTreeSet::new(),
                changing: BTreeMap::new(),
                changing_any: 0,
                attrs: BytesLru::new(ATTRS_BYTES),
                dirs: BytesLru::new(NAMES_BYTES),
                last_names: offline_reads.then(|| LastNames::new(NAMES_BYTES)),
                maps: BytesLru::new(MAPS_BYTES),
                xattrs: BytesLru::new(VALUES_BYTES / 2),
                targets: BytesLru::new(VALUES_BYTES / 2),
            }),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        // Entries are replaced whole, so a panic in between leaves only valid ones.
        lock(&self.inner)
    }

    /// The attributes, if a valid lease covers them.
    pub(super) fn attr(&self, leases: &Leases, ino: Ino) -> Option<Attr> {
        if planted(Bug::AttributesForEver) {
            return self.last_attr(ino);
        }
        self.inner().attr(leases, ino)
    }

    /// The attributes as they were last seen.
    pub fn last_attr(&self, ino: Ino) -> Option<Attr> {
        self.inner().attrs.get(&ino).map(|k| k.attr.clone())
    }

    /// An inode's directory as it was last seen.
    pub fn parent(&self, ino: Ino) -> Option<Ino> {
        self.last_attr(ino)?.parent
    }

    /// Refreshes the attributes from a lookup, and returns whether a valid lease covers the result.
    ///
    /// If the inode's names have changed since, only a file's size, version and times are refreshed. The other fields
    /// would contradict the name that was looked up, and a directory's times must match its link count.
    pub(super) fn newest(&self, leases: &Leases, found: &Attr) -> (Attr, bool) {
        let mut inner = self.inner();
        let known = match inner.attr(leases, found.ino) {
            Some(known) if has_same_names(&known, found) => return (known, true),
            Some(known) => Some(known),
            None => {
                let last = inner.attrs.get(&found.ino).map(|known| &known.attr);
                last.filter(|known| known.version > found.version).cloned()
            }
        };
        let mut attr = found.clone();
        if let Some(known) = known.filter(|_| found.kind == FileKind::File) {
            (attr.size, attr.allocated, attr.version) = (known.size, known.allocated, known.version);
            // The cached ctime may come from the link or unlink, so use only the time of the write.
            (attr.mtime, attr.ctime) = (known.mtime, attr.ctime.max(known.mtime.min(known.ctime)));
        }
        (attr, false)
    }

    /// The inode that a name last referred to. It may be stale.
    pub fn last_inode(&self, dir: Ino, name: &Name) -> Option<Ino> {
        self.inner().last_target(dir, name)?.map(|(ino, _)| ino)
    }

    /// The inode that a name refers to under a valid lease.
    ///
    /// Ignores changes in flight in other directories, even to unknown inodes. Otherwise each such change would make
    /// the next change's inode unknown, and the cache would be bypassed for as long as they overlap.
    pub(super) fn leased_inode(&self, leases: &Leases, dir: Ino, name: &Name) -> Option<Ino> {
        let (cursor, lease) = (Cursor::of(name), Lease::Dir(dir));
        let mut inner = self.inner();
        let span = inner.lease_spans.span(leases, &lease).filter(|_| !inner.changing.contains_key(&lease))?;
        let known = inner.dirs.get(&dir).filter(|known| known.span == span)?;
        known.names.get(&(cursor.hash, cursor.name))?.map(|(ino, _)| ino)
    }

    /// Stops serving the names, attributes and content in `scope` from the cache.
    pub(super) fn begin_change(&self, scope: &ChangeScope) {
        let mut inner = self.inner();
        inner.changing_any += u32::from(scope.any_inode);
        for lease in &scope.affected {
            *inner.changing.entry(*lease).or_default() += 1;
        }
    }

    /// Undoes one call of [`Self::begin_change`].
    pub(super) fn end_change(&self, scope: &ChangeScope) {
        let mut inner = self.inner();
        inner.changing_any -= u32::from(scope.any_inode);
        for lease in &scope.affected {
            if let Some(count) = inner.changing.get_mut(lease) {
                *count -= 1;
                if *count == 0 {
                    inner.changing.remove(lease);
                }
            }
        }
    }

    /// Whether this mount has a change in flight that may affect data under the lease.
    pub fn is_changing(&self, lease: &Lease) -> bool {
        self.inner().is_changing(lease)
    }

    pub(super) fn lookup(&self, leases: &Leases, dir: Ino, name: &Name) -> Option<Found> {
        self.inner().lookup(leases, dir, name)
    }

    /// Up to `limit` entries after the hash `after`, if the whole directory is cached. Fewer only at its end.
    pub(super) fn listing(&self, leases: &Leases, dir: Ino, after: u64, limit: usize) -> Option<Vec<CachedEntry>> {
        let mut inner = self.inner();
        let mut entries = inner.dir(leases, dir)?.entries(after, limit)?;
        for entry in &mut entries {
            entry.attr = inner.attr(leases, entry.ino);
        }
        Some(entries)
    }

    pub(super) fn coverage(&self, leases: &Leases, dir: Ino) -> Coverage {
        let mut inner = self.inner();
        match inner.dir(leases, dir).map(|known| &known.listed) {
            None | Some(ListedRange::Nothing) => Coverage::Nothing,
            Some(ListedRange::UpTo(cursor)) => Coverage::UpTo(cursor.hash),
            Some(ListedRange::All) => Coverage::All,
        }
    }

    /// If the directory is large and partly cached, calls `act` with its state and the hash that its listing has
    /// reached.
    pub(super) fn large<T>(&self, leases: &Leases, dir: Ino, act: impl FnOnce(&mut LargeDir, u64) -> T) -> Option<T> {
        let mut inner = self.inner();
        // Fast path: every lookup gets here, and few directories are large.
        inner.dirs.peek(&dir)?.large.as_ref()?;
        let known = inner.dir(leases, dir)?;
        let listed = match &known.listed {
            ListedRange::Nothing => 0,
            ListedRange::UpTo(cursor) => cursor.hash,
            ListedRange::All => return None,
        };
        Some(act(known.large.as_mut()?, listed))
    }

    /// Up to `limit` cached subdirectories in listing order, each mapped by `take`.
    pub(super) fn subdirs<T>(&self, leases: &Leases, dir: Ino, limit: usize, take: impl Fn(&Name, Ino) -> T) -> Vec<T> {
        let mut inner = self.inner();
        let Some(known) = inner.dir(leases, dir) else { return Vec::new() };
        let dirs = known.names.iter().filter_map(|((_, name), target)| match target {
            Some((ino, FileKind::Dir)) => Some(take(name, *ino)),
            _ => None,
        });
        dirs.take(limit).collect()
    }

    /// The cached extents of `from..to`, clamped to the file's size.
    pub(super) fn content(&self, leases: &Leases, ino: Ino, from: u64, to: u64) -> Option<Content> {
        self.inner().content(leases, ino, from, to)
    }

    /// Clears a file's extent map, so that the next read fetches it.
    pub fn forget_extents(&self, ino: Ino) {
        if let Some(known) = self.inner().maps.get(&ino) {
            known.map = ExtentMap::default();
        }
    }

    /// Identifies the current uninterrupted period of the lease on a file's content.
    pub(super) fn content_span(&self, leases: &Leases, ino: Ino) -> Option<LeaseSpan> {
        self.inner().lease_spans.span(leases, &Lease::Content(ino))
    }

    /// Identifies the current uninterrupted period of the lease on a directory.
    pub(super) fn dir_lease(&self, leases: &Leases, dir: Ino) -> Option<LeaseSpan> {
        self.inner().lease_spans.span(leases, &Lease::Dir(dir))
    }

    /// An inode's extended attributes, if a valid lease covers them. `attr` must be current.
    pub(super) fn xattrs(&self, leases: &Leases, attr: &Attr) -> Option<Xattrs> {
        self.inner().xattrs(leases, attr)
    }

    pub fn target(&self, ino: Ino) -> Option<Bytes> {
        self.inner().targets.get(&ino).cloned()
    }

    pub fn set_target(&self, ino: Ino, target: Bytes) {
        let bytes = target.len() + NAME_BYTES;
        self.inner().targets.insert(ino, target, bytes);
    }

    /// Applies access times as of log position `at`, except where a pending local change sets the atime.
    pub fn accessed(&self, at: Position, inodes: &[(Ino, Time)]) {
        let mut inner = self.inner();
        for (ino, time) in inodes {
            if !inner.pending.sets_atime(*ino)
                && let Some(known) = inner.attrs.get(ino).filter(|known| known.at < at)
            {
                known.attr.atime = known.attr.atime.max(*time);
            }
        }
    }

    /// Records a reply's leases, and lets `apply` cache its data under them.
    pub(super) fn update<T>(&self, leases: &Leases, reply: &Reply<T>, apply: impl FnOnce(&mut CacheUpdate<'_>)) {
        self.update_from(leases, reply.at, reply.order, &reply.granted, &reply.continued, apply);
    }

    pub(super) fn update_from(
        &self,
        leases: &Leases,
        at: Position,
        order: u64,
        granted: &[(Lease, Grant)],
        continued: &[RenewedGrant],
        apply: impl FnOnce(&mut CacheUpdate<'_>),
    ) {
        let mut inner = self.inner();
        for c in continued {
            inner.lease_spans.continue_span(c);
        }
        let spans = granted
            .iter()
            .filter_map(|(lease, grant)| Some((*lease, inner.lease_spans.granted(leases, *lease, *grant)?)))
            .collect();
        apply(&mut CacheUpdate { at, order, spans, leases, inner: &mut inner });
    }

    /// Handles the acknowledgement of a locally completed change. `apply` caches the rest of the reply.
    pub(super) fn complete_change(
        &self,
        leases: &Leases,
        order: u64,
        reply: &Reply,
        touched: &Touched,
        apply: impl FnOnce(&mut CacheUpdate<'_>),
    ) {
        // The server corrects a time that is ahead of the log's.
        let time = match &reply.outcome {
            Outcome::Entry(attr) | Outcome::Removed(attr) => Some(attr.ctime),
            Outcome::Renamed { moved, .. } => Some(moved.ctime),
            _ => None,
        };
        self.update(leases, reply, |update| {
            let (at, inner) = (update.at, &mut *update.inner);
            inner.pending.complete_change(touched, order, Some(at));
            for (dir, _) in &touched.names {
                inner.update_last_names(|names| names.changed(*dir, at));
                if let Some(known) = inner.dirs.get(dir) {
                    known.changed_at = known.changed_at.max(at);
                }
                if let Some(known) = inner.attrs.get(dir)
                    && known.at < at
                {
                    (known.at, known.attr.version) = (at, at);
                    if let Some(time) = time.filter(|_| !inner.pending.has_touched(*dir, order)) {
                        (known.attr.mtime, known.attr.ctime) = (time, time);
                    }
                }
            }
            apply(update);
            update.inner.evict_unlinked(&touched.inodes);
        });
    }

    /// Removes a pending change that failed or has no usable reply, and invalidates everything that it touched.
    pub(super) fn discard_change(&self, order: u64, touched: &Touched) {
        let mut inner = self.inner();
        inner.pending.complete_change(touched, order, None);
        inner.evict_unlinked(&touched.inodes);
        for ino in &touched.inodes {
            if inner.keeps_stale() {
                inner.expire(*ino);
                continue;
            }
            inner.attrs.remove(ino);
            inner.maps.remove(ino);
            inner.xattrs.remove(ino);
        }
        for (dir, _) in &touched.names {
            inner.dirs.remove(dir);
        }
    }

    /// Runs `act` under the cache's lock, so that validating and applying a local change is atomic.
    pub(super) fn locally<T>(&self, leases: &Leases, act: impl FnOnce(&mut LocalChange<'_>) -> T) -> T {
        act(&mut LocalChange { leases, inner: &mut self.inner(), delegations: Vec::new() })
    }
}

impl Inner {
    fn lookup(&mut self, leases: &Leases, dir: Ino, name: &Name) -> Option<Found> {
        let cursor = Cursor::of(name);
        if planted(Bug::AbsentForEver)
            && let Some(None) = self.dirs.get(&dir).and_then(|d| d.names.get(&(cursor.hash, cursor.name.clone())))
        {
            return Some(Found::Absent);
        }
        let Some((ino, _)) = self.dir(leases, dir)?.target(cursor)? else { return Some(Found::Absent) };
        Some(self.attr(leases, ino).map_or(Found::Inode(ino), Found::Entry))
    }

    fn attr(&mut self, leases: &Leases, ino: Ino) -> Option<Attr> {
        let known = self.attrs.get(&ino)?;
        let (lease, span) = known.span?;
        let attr = known.attr.clone();
        (self.inode_span(leases, ino, &lease) == Some(span)).then_some(attr)
    }

    fn xattrs(&mut self, leases: &Leases, attr: &Attr) -> Option<Xattrs> {
        if !attr.has_xattrs {
            return Some(Xattrs::default());
        }
        let (lease, span, xattrs) = self.xattrs.get(&attr.ino)?;
        let (lease, span, xattrs) = (*lease, *span, xattrs.clone());
        (self.inode_span(leases, attr.ino, &lease) == Some(span) || planted(Bug::XattrsForEver)).then_some(xattrs)
    }

    fn content(&mut self, leases: &Leases, ino: Ino, from: u64, to: u64) -> Option<Content> {
        let span = self.lease_spans.span(leases, &Lease::Content(ino));
        let known = self.maps.get(&ino).filter(|m| Some(m.span) == span || planted(Bug::ContentForEver))?;
        // Other mounts may already have read the result of this mount's change in flight.
        if self.changing.contains_key(&Lease::Content(ino)) {
            return None;
        }
        let to = to.min(known.size);
        let parts = if from < to { known.map.parts(from, to) } else { Ok(Vec::new()) };
        Some(Content { size: known.size, version: known.version, parts })
    }

    /// A directory's cached names, if they are valid.
    fn dir(&mut self, leases: &Leases, dir: Ino) -> Option<&mut CachedDir> {
        let span = self.span(leases, &Lease::Dir(dir))?;
        self.dirs.get(&dir).filter(|known| known.span == span)
    }

    /// The lease's current [`LeaseSpan`], or `None` while a change in flight affects the lease.
    fn span(&self, leases: &Leases, lease: &Lease) -> Option<LeaseSpan> {
        if self.is_changing(lease) { None } else { self.lease_spans.span(leases, lease) }
    }

    /// Like [`Self::span`], for the lease that covers an inode. Also checks for changes to the inode itself, which may
    /// have moved under another lease since the change was sent.
    fn inode_span(&self, leases: &Leases, ino: Ino, covering: &Lease) -> Option<LeaseSpan> {
        self.span(leases, covering).filter(|_| !self.is_changing(&Lease::Inode(ino)))
    }

    fn is_changing(&self, lease: &Lease) -> bool {
        self.changing_any > 0 || self.changing.contains_key(lease)
    }
}

impl Inner {
    fn put_attr(&mut self, known: CachedAttr) {
        // Once the inode moves under another lease, the old lease no longer protects its extended attributes.
        let (ino, lease) = (known.attr.ino, covering_lease(&known.attr));
        if let Some((_, span, _)) = self.xattrs.get(&ino).filter(|(cached, _, _)| *cached != lease) {
            *span = LeaseSpan::ENDED;
        }
        if self.keeps_stale()
            && known.attr.has_xattrs
            && !self.xattrs.contains(&ino)
            && self.attrs.peek(&ino).is_some_and(|before| !before.attr.has_xattrs)
        {
            // The last known set is the empty one.
            self.put_xattrs(ino, (lease, LeaseSpan::ENDED), Xattrs::default());
        }
        let rights = known.attr.rights.as_ref();
        let bytes = ATTR_BYTES + rights.map_or(0, |rights| RIGHTS_BYTES + rights.named() * ACL_ENTRY_BYTES);
        self.attrs.insert(known.attr.ino, known, bytes);
    }

    fn put_xattrs(&mut self, ino: Ino, (lease, span): (Lease, LeaseSpan), xattrs: Xattrs) {
        let bytes: usize = xattrs.iter().map(|(name, value)| name.len() + value.len() + NAME_BYTES).sum();
        self.xattrs.insert(ino, (lease, span, xattrs), bytes.max(NAME_BYTES));
    }

    /// Replaces a directory's cached names with `names`.
    fn begin_dir(&mut self, dir: Ino, span: LeaseSpan, names: Vec<(Cursor, Target)>) {
        let mut known = CachedDir {
            span,
            names: BTreeMap::new(),
            changed_at: Position::default(),
            listed: ListedRange::Nothing,
            large: None,
            bytes: NAME_BYTES,
        };
        names.into_iter().for_each(|(name, target)| known.put(name, target));
        let bytes = known.memory_bytes();
        self.dirs.insert(dir, known, bytes);
    }

    fn enforce_dir_limit(&mut self, dir: Ino) {
        let Some(known) = self.dirs.get(&dir) else { return };
        let (bytes, span, changed_at) = (known.memory_bytes(), known.span, known.changed_at);
        if known.bytes <= self.bounds.names_bytes {
            return self.dirs.resize(&dir, bytes);
        }
        // Keep the names with pending changes, but with their cached targets: another client may have changed them
        // since.
        let mut changed = self.pending.names_of(dir, 0);
        changed.retain_mut(|(name, target)| {
            let now = known.names.get(&(name.hash, name.name.clone()));
            now.map(|now| *target = *now).is_some()
        });
        let mut large = known.large.take().unwrap_or_default();
        let present = known.names.iter().filter(|(_, target)| target.is_some());
        large.absorb_evicted(known.names.len(), present.map(|((hash, _), _)| *hash), known.listed == ListedRange::All);
        self.begin_dir(dir, span, changed);
        if let Some(known) = self.dirs.get(&dir) {
            (known.changed_at, known.large) = (changed_at, Some(large));
            let bytes = known.memory_bytes();
            self.dirs.resize(&dir, bytes);
        }
    }
}

impl CachedDir {
    /// A name's target, or `None` if the cache cannot tell.
    fn target(&self, cursor: Cursor) -> Option<Target> {
        match self.names.get(&(cursor.hash, cursor.name)) {
            Some(target) => Some(*target),
            None if self.listed == ListedRange::All => Some(None),
            None => self.large.as_ref()?.is_absent(cursor.hash).then_some(None),
        }
    }

    /// Up to `limit` entries after a hash, without attributes, if the whole directory is known.
    fn entries(&self, after: u64, limit: usize) -> Option<Vec<CachedEntry>> {
        let first = (after.saturating_add(1), Name::new(b"\x01").expect("one byte is a name"));
        let entries =
            self.names.range((Bound::Included(first), Bound::Unbounded)).filter_map(|((hash, name), target)| {
                target.map(|(ino, kind)| CachedEntry { name: name.clone(), hash: *hash, ino, kind, attr: None })
            });
        (self.listed == ListedRange::All).then(|| entries.take(limit).collect())
    }

    fn memory_bytes(&self) -> usize {
        self.bytes.max(SMALL_DIR_BYTES) + self.large.as_ref().map_or(0, |large| large.bytes())
    }

    fn put(&mut self, cursor: Cursor, target: Option<(Ino, FileKind)>) {
        let len = cursor.name.as_bytes().len();
        if self.names.insert((cursor.hash, cursor.name), target).is_none() {
            self.bytes += NAME_BYTES + len;
        }
    }
}

#[cfg(test)]
mod tests;
