//! Directory listings, paged by cursor for each handle.
//!
//! An entry's offset is the hash of its name, so an entry that is neither added nor removed appears exactly once,
//! however the directory changes between calls. `.` and `..` have the offsets 1 and 2. A handle holds one page and
//! prefetches the next. It also remembers where the listing ended, so a listing returned in one call is consistent, and
//! the final empty call needs no request.
//!
//! When another mount changes the directory, a listing finishes its current page unchanged. Switching to newer entries
//! would lose one that was renamed to a position which the listing has passed.

mod scan;

pub use scan::unless_removed;

use crate::context::{Context, FailureCursor};
use crate::error::FsError;
use crate::handles::{HandleNumbers, Handles};
use crate::kernel::KernelCache;
use crate::lookahead::Lookahead;
use crate::meta::{CachedEntry, Changes, Found, Meta, PAGE_ENTRIES, Page};
use crate::names::Names;
use crate::stats::{Stat, Stats};
use crate::volume::Volume;
use crate::write::Writer;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use proto::Ino;
use proto::message::{Attr, Cursor, FileKind, Listed};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The entries taken from the cache per call. The kernel's buffer holds fewer.
const CACHED_ENTRIES: usize = 256;

/// One entry of a listing.
#[derive(Clone, Debug)]
pub struct DirEntry {
    pub name: Vec<u8>,
    pub ino: u64,
    pub kind: FileKind,
    /// The offset at which the listing continues after this entry.
    pub offset: u64,
    /// Set for every entry except `.` and `..`, if attributes were requested.
    pub stat: Option<Stat>,
}

/// An open directory.
struct DirHandle {
    dir: Ino,
    /// Tracks which refusals of locally completed changes this handle has reported.
    failure_cursor: FailureCursor,
    state: Mutex<ListingState>,
}

#[derive(Default)]
struct ListingState {
    page: Option<Arc<Page>>,
    /// The source of the last call's entries: `page`, or a copy from the cache.
    served: Option<Arc<Page>>,
    /// The offset at which this listing ended. It stays the end until a rewind, even if entries are added.
    end: Option<u64>,
    /// The time of the last readdir.
    read: Option<Instant>,
    /// The prefetch of the page after `page`.
    next_page: Option<tokio::task::JoinHandle<Result<Page, FsError>>>,
}

impl Drop for ListingState {
    fn drop(&mut self) {
        if let Some(next_page) = self.next_page.take() {
            next_page.abort();
        }
    }
}

/// The calls on open directories. Owns their handles.
pub struct Directories {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    writer: Arc<Writer>,
    lookahead: Arc<Lookahead>,
    stats: Arc<Stats>,
    names: Arc<Names>,
    handles: Handles<Arc<DirHandle>>,
}

impl Directories {
    pub(crate) fn new(volume: &Volume, names: Arc<Names>, numbers: HandleNumbers) -> Directories {
        let Volume { context, kernel, meta, changes, writer, lookahead, stats, .. } = volume.clone();
        Directories { context, kernel, meta, changes, writer, lookahead, stats, names, handles: Handles::new(numbers) }
    }

    pub fn opendir(&self, ino: u64) -> u64 {
        let dir = self.kernel.ino(ino);
        let failure_cursor = self.changes.refusals_seen(dir);
        self.handles.add(Arc::new(DirHandle { dir, failure_cursor, state: Mutex::default() }))
    }

    pub fn releasedir(&self, handle: u64) -> Result<(), FsError> {
        self.handles.remove(handle).map(drop)
    }

    /// Whether an open handle has read the directory within the given time.
    pub(crate) fn is_being_listed(&self, dir: Ino, within: Duration) -> bool {
        self.handles
            .any(|handle| handle.dir == dir && lock(&handle.state).read.is_some_and(|read| read.elapsed() < within))
    }

    /// The next entries after `offset`; none at the end. With `stats`, the entries include their attributes.
    pub async fn readdir(
        &self,
        handle: u64,
        offset: u64,
        stats: bool,
        timeout: &WaitLimit,
    ) -> Result<Vec<DirEntry>, FsError> {
        let handle = self.handles.get(handle)?;
        self.stats.record_access(handle.dir);
        {
            let mut state = lock(&handle.state);
            state.read = Some(Instant::now());
            if offset == 0 {
                state.end = None;
            }
            if state.end.is_some_and(|end| offset >= end) {
                return Ok(Vec::new());
            }
        }
        let mut out = Vec::new();
        if offset < 2 {
            self.dots(handle.dir, offset, &mut out);
        }
        let request = pin!(self.entries_after(&handle, offset, stats, timeout));
        let stale = || self.stale_entries(handle.dir, offset, CACHED_ENTRIES, stats).map(Ok);
        let (entries, is_end) = self.context.or_stale(request, stale).await?;
        // The kernel needs no lookup to use an entry that came with its attributes.
        for entry in entries.iter().filter(|_| stats) {
            self.context.client().names().note(handle.dir, &entry.name, self.kernel.ino(entry.ino), entry.kind);
        }
        out.extend(entries);
        if is_end {
            lock(&handle.state).end = Some(out.last().map_or(offset, |entry| entry.offset));
        }
        Ok(out)
    }

    /// The next entries after `offset`, without `.` and `..`, and whether they are the last.
    async fn entries_after(
        &self,
        handle: &DirHandle,
        offset: u64,
        stats: bool,
        timeout: &WaitLimit,
    ) -> Result<(Vec<DirEntry>, bool), FsError> {
        let begins = offset == 0;
        let mut offset = if offset < Cursor::FIRST { 0 } else { offset };
        let (mut was_known, mut request_guard) = (true, None);
        let served = lock(&handle.state).served.take();
        if offset == 0 {
            // A rewind must not reuse the old page.
            lock(&handle.state).page = None;
        } else if let Some(page) = served.filter(|page| self.meta.is_outdated(handle.dir, page))
            && let Some(entries) = self.page_entries(handle, &page, offset, stats)
        {
            return Ok(entries);
        }
        loop {
            if let Some(cached) = self.cached_entries(handle, offset, stats) {
                if begins {
                    self.lookahead.record_listing(handle.dir, was_known);
                }
                return Ok(cached);
            }
            if request_guard.is_some() || !was_known {
                break;
            }
            request_guard = self.lookahead.begin_listing_request(handle.dir);
            // Wait for another request only once. If its reply could not be cached, fetch the page below.
            if request_guard.is_none() {
                was_known = !self.lookahead.wait_for_listing(handle.dir, timeout).await?;
            }
        }
        loop {
            let page = self.page(handle, offset, timeout).await?;
            drop(request_guard.take());
            if begins {
                self.lookahead.record_listing(handle.dir, false);
            }
            // Prefer the cache: it has the local changes since the request, and later calls will read from it too.
            if let Some(cached) = self.cached_entries(handle, offset, stats) {
                return Ok(cached);
            }
            if let Some(entries) = self.page_entries(handle, &page, offset, stats) {
                return Ok(entries);
            }
            match page.next().filter(|next| *next > offset) {
                Some(next) => offset = next,
                None => return Ok((Vec::new(), page.is_last())),
            }
        }
    }

    /// The entries of a page after `offset`, and whether they are the last. `None` if another page is needed.
    fn page_entries(
        &self,
        handle: &DirHandle,
        page: &Arc<Page>,
        offset: u64,
        stats: bool,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let entry = |listed| self.listed_entry(handle.dir, page, listed, stats);
        let shown: Vec<DirEntry> = page.entries_after(offset)?.iter().filter_map(entry).collect();
        lock(&handle.state).served = Some(page.clone());
        // The kernel takes an empty reply for the end of the directory.
        (!shown.is_empty() || page.is_last()).then_some((shown, page.is_last()))
    }

    /// An entry of a page, updated with this mount's changes since. Another mount's renames are not applied,
    /// because the page lacks the new names.
    fn listed_entry(&self, dir: Ino, page: &Page, listed: &Listed, stats: bool) -> Option<DirEntry> {
        let is_own_change = || !self.meta.is_outdated(dir, page);
        let is_deleted = || self.meta.cache().last_attr(listed.attr.ino).is_some_and(|attr| attr.nlink == 0);
        let stat = match self.meta.cached_name(dir, &listed.name) {
            Some(Found::Entry(attr)) if attr.ino == listed.attr.ino || is_own_change() => self.listed_stat(&attr),
            Some(Found::Absent) if is_own_change() || is_deleted() => return None,
            // Without a lease, the kernel does not cache the attributes.
            _ => Stat { covering: None, ..self.stats.stat(&listed.attr) },
        };
        Some(DirEntry {
            name: listed.name.as_bytes().to_vec(),
            ino: stat.ino,
            kind: stat.kind,
            offset: listed.cursor().hash,
            stat: stats.then_some(stat),
        })
    }

    /// The attributes for a listed entry. If they depend on the reply to a write, the kernel must not cache them.
    fn listed_stat(&self, attr: &Attr) -> Stat {
        match self.writer.in_doubt(attr) {
            Some(_) => Stat { covering: None, ..self.stats.stat(attr) },
            None => self.stats.stat(attr),
        }
    }

    fn dots(&self, dir: Ino, offset: u64, out: &mut Vec<DirEntry>) {
        let dot = |name: &[u8], ino, offset| DirEntry {
            name: name.to_vec(),
            ino: self.kernel.kernel_ino(ino),
            kind: FileKind::Dir,
            offset,
            stat: None,
        };
        if offset < 1 {
            out.push(dot(b".", dir, 1));
        }
        let parent = match dir == self.context.root() {
            true => dir,
            false => self.meta.cache().last_attr(dir).and_then(|attr| attr.parent).unwrap_or(dir),
        };
        out.push(dot(b"..", parent, 2));
    }

    /// The entries after `offset` and whether they are the last, if the whole directory is cached.
    fn cached_entries(&self, handle: &DirHandle, offset: u64, stats: bool) -> Option<(Vec<DirEntry>, bool)> {
        // Read first: if the lease ends in between, the entries count as outdated.
        let lease = self.meta.dir_lease(handle.dir);
        let entries = self.meta.cached_listing(handle.dir, offset, CACHED_ENTRIES)?;
        if stats && entries.iter().any(|e| e.attr.is_none()) {
            return None;
        }
        let shown = |e: &CachedEntry| DirEntry {
            ino: self.kernel.kernel_ino(e.ino),
            kind: e.kind,
            offset: e.hash,
            stat: e.attr.as_ref().filter(|_| stats).map(|attr| self.listed_stat(attr)),
            name: e.name.as_bytes().to_vec(),
        };
        let is_end = entries.len() < CACHED_ENTRIES;
        let shown = entries.iter().map(shown).collect();
        lock(&handle.state).served = self.meta.page_of(offset, entries, is_end, lease).map(Arc::new);
        Some((shown, is_end))
    }

    /// Returns the page with the entries after `offset`, and prefetches the next page.
    async fn page(&self, handle: &DirHandle, offset: u64, timeout: &WaitLimit) -> Result<Arc<Page>, FsError> {
        let next_page = {
            let mut state = lock(&handle.state);
            match &state.page {
                Some(page) if page.entries_after(offset).is_some() => return Ok(page.clone()),
                // The prefetched page starts exactly at this offset.
                Some(page) if page.next() == Some(offset) => state.next_page.take(),
                _ => {
                    if let Some(other) = state.next_page.take() {
                        other.abort();
                    }
                    None
                }
            }
        };
        let page = match next_page {
            // If the prefetch has failed or timed out, fetch the page again.
            Some(next_page) => match self.context.client().requests().wait(next_page, timeout).await? {
                Ok(Ok(page)) => page,
                _ => self.meta.fetch_page(handle.dir, offset, PAGE_ENTRIES, timeout).await?,
            },
            None => self.meta.fetch_page(handle.dir, offset, PAGE_ENTRIES, timeout).await?,
        };
        let page = Arc::new(page);
        let mut state = lock(&handle.state);
        state.page = Some(page.clone());
        if let Some(next) = page.next() {
            let (meta, dir) = (self.meta.clone(), handle.dir);
            let timeout = WaitLimit::within(self.context.config().close_timeout);
            let fetch = async move { meta.fetch_page(dir, next, PAGE_ENTRIES, &timeout).await };
            state.next_page = Some(proto::task::spawn_on(self.context.runtime(), fetch));
        }
        Ok(page)
    }

    /// Up to `limit` entries after `offset`, and whether they are the last.
    fn stale_entries(&self, dir: Ino, offset: u64, limit: usize, stats: bool) -> Option<(Vec<DirEntry>, bool)> {
        let entries = self.meta.cache().last_listing(dir, offset, limit)?;
        let is_end = entries.len() < limit;
        let shown = |CachedEntry { name, hash, ino, kind, .. }| {
            let stat = if stats { Some(self.stats.stale_stat(ino)?) } else { None };
            Some(DirEntry {
                name: name.as_bytes().to_vec(),
                ino: self.kernel.kernel_ino(ino),
                kind,
                offset: hash,
                stat,
            })
        };
        Some((entries.into_iter().map(shown).collect::<Option<_>>()?, is_end))
    }

    pub fn is_open_dir(&self, ino: u64) -> bool {
        let dir = self.kernel.ino(ino);
        self.handles.any(|handle| handle.dir == dir)
    }

    /// Makes locally completed changes durable; all other changes to a directory are acknowledged already. Fails once
    /// per handle if the server has refused a change in this directory.
    pub async fn fsyncdir(&self, handle: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        let handle = self.handles.get(handle)?;
        if !self.context.client().durability().stored(timeout).await? {
            self.changes.wait_all_acknowledged(timeout).await?;
        }
        self.changes.report_refusals(handle.dir, &handle.failure_cursor)?;
        Ok(self.context.client().durability().sync(timeout).await?)
    }

    /// Fails once for each open directory in which the server has refused a locally completed change.
    pub fn report_refusals(&self, handle: u64) -> Result<(), FsError> {
        let handle = self.handles.get(handle)?;
        self.changes.report_refusals(handle.dir, &handle.failure_cursor)
    }

    pub(crate) fn has_handles(&self) -> bool {
        !self.handles.is_empty()
    }
}
