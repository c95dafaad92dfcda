//! Listings: handle-local paging by cursor.
//!
//! An entry's place is a hash of its name, so entries that are neither added nor
//! removed meanwhile appear exactly once, however often the directory changes
//! between two calls. Offsets 1 and 2 stand behind `.` and `..`; every other
//! offset is the hash of the entry before it. A handle holds one page, and the
//! next one while it is on its way. It also knows where it has been told that
//! nothing follows: a listing that was given at once shows one moment, and its
//! last call, which finds nothing, costs nothing.
//!
//! When another mount changes the directory, a listing finishes its current page unchanged. Switching to newer
//! entries would lose one that was renamed to a position which the listing has passed.

use super::attrs::Stat;
use crate::Fs;
use crate::context::FailureCursor;
use crate::error::FsError;
use crate::meta::{CachedEntry, Found, PAGE_ENTRIES, Page};
use kfs_client::Patience;
use proto::Ino;
use proto::message::{Attr, Cursor, FileKind, Listed};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Entries given from the cache at once; the kernel's buffer takes fewer.
const CACHED_ENTRIES: usize = 256;

/// One entry of a listing.
#[derive(Clone, Debug)]
pub struct DirEntry {
    pub name: Vec<u8>,
    pub ino: u64,
    pub kind: FileKind,
    /// What to ask with to go on behind this entry.
    pub offset: u64,
    /// Known for every entry that is not `.` or `..`, if attributes were asked for.
    pub stat: Option<Stat>,
}

/// An open directory.
pub struct DirHandle {
    pub dir: Ino,
    /// Of changes that were answered here and refused.
    pub failure_cursor: FailureCursor,
    state: Mutex<ListingState>,
}

#[derive(Default)]
struct ListingState {
    page: Option<Arc<Page>>,
    /// The source of the last call's entries: `page`, or a copy from the cache.
    served: Option<Arc<Page>>,
    /// Where a listing that goes through the handle has been told that nothing follows: it says so again, whatever has
    /// come since, until it begins anew.
    end: Option<u64>,
    /// When entries were last asked for.
    read: Option<Instant>,
    /// The page after that one.
    next_page: Option<tokio::task::JoinHandle<Result<Page, FsError>>>,
}

impl Drop for ListingState {
    fn drop(&mut self) {
        if let Some(next_page) = self.next_page.take() {
            next_page.abort();
        }
    }
}

impl DirHandle {
    fn state(&self) -> std::sync::MutexGuard<'_, ListingState> {
        // Pages are replaced whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Fs {
    pub fn opendir(&self, ino: u64) -> u64 {
        let dir = self.ino(ino);
        let failure_cursor = self.volume(dir).meta().refusals_seen(dir);
        self.inner.handles.add_dir(DirHandle { dir, failure_cursor, state: Mutex::default() })
    }

    pub fn releasedir(&self, handle: u64) -> Result<(), FsError> {
        self.inner.handles.remove_dir(handle).map(drop)
    }

    /// Whether a directory is open, and entries of it were asked for within that time.
    pub(super) fn is_being_listed(&self, dir: Ino, within: Duration) -> bool {
        let handles = self.inner.handles.of_dir(dir);
        handles.iter().any(|handle| handle.state().read.is_some_and(|read| read.elapsed() < within))
    }

    /// Some entries behind `offset`; none at the end. With `stats` every entry
    /// brings its attributes.
    pub async fn readdir(
        &self,
        handle: u64,
        offset: u64,
        stats: bool,
        timeout: &Patience,
    ) -> Result<Vec<DirEntry>, FsError> {
        let handle = self.inner.handles.dir(handle)?;
        self.record_access(handle.dir);
        {
            let mut state = handle.state();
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
        let (entries, is_end) = self.volume(handle.dir).context().or_stale(request, stale).await?;
        // The kernel needs no lookup to use an entry that came with its attributes.
        for entry in entries.iter().filter(|_| stats) {
            self.volume(handle.dir).client().names().note(handle.dir, &entry.name, self.ino(entry.ino), entry.kind);
        }
        out.extend(entries);
        if is_end {
            handle.state().end = Some(out.last().map_or(offset, |entry| entry.offset));
        }
        Ok(out)
    }

    /// Some entries of the directory behind `offset`, without dots, and whether nothing follows them.
    async fn entries_after(
        &self,
        handle: &DirHandle,
        offset: u64,
        stats: bool,
        timeout: &Patience,
    ) -> Result<(Vec<DirEntry>, bool), FsError> {
        let begins = offset == 0;
        let mut offset = if offset < Cursor::FIRST { 0 } else { offset };
        let (mut was_known, mut request_guard) = (true, None);
        let volume = self.volume(handle.dir);
        let served = handle.state().served.take();
        if offset == 0 {
            // A fresh start sees the directory afresh.
            handle.state().page = None;
        } else if let Some(page) = served.filter(|page| volume.meta().is_outdated(handle.dir, page))
            && let Some(entries) = self.page_entries(handle, &page, offset, stats)
        {
            return Ok(entries);
        }
        loop {
            if let Some(cached) = self.cached_entries(handle, offset, stats) {
                if begins {
                    volume.lookahead().record_listing(handle.dir, was_known);
                }
                return Ok(cached);
            }
            if request_guard.is_some() || !was_known {
                break;
            }
            request_guard = volume.lookahead().begin_listing_request(handle.dir);
            // Whoever has waited once, and still does not know it, asks as well: it is not to be kept.
            if request_guard.is_none() {
                was_known = !volume.lookahead().wait_for_listing(handle.dir, timeout).await?;
            }
        }
        loop {
            let page = self.page(handle, offset, timeout).await?;
            drop(request_guard.take());
            if begins {
                volume.lookahead().record_listing(handle.dir, false);
            }
            // The page may lack what was done here since it was asked for; and what follows will come from there as well.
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
        handle.state().served = Some(page.clone());
        // The kernel takes an empty reply for the end of the directory.
        (!shown.is_empty() || page.is_last()).then_some((shown, page.is_last()))
    }

    /// An entry of a page, updated with this mount's changes since. Another mount's renames are not applied,
    /// because the page lacks the new names.
    fn listed_entry(&self, dir: Ino, page: &Page, listed: &Listed, stats: bool) -> Option<DirEntry> {
        let meta = self.volume(dir).meta();
        let is_own_change = || !meta.is_outdated(dir, page);
        let is_deleted = || meta.last_attr(listed.attr.ino).is_some_and(|attr| attr.nlink == 0);
        let stat = match meta.cached_name(dir, &listed.name) {
            Some(Found::Entry(attr)) if attr.ino == listed.attr.ino || is_own_change() => self.listed_stat(&attr),
            Some(Found::Absent) if is_own_change() || is_deleted() => return None,
            // The kernel is to ask for it again.
            _ => Stat { covering: None, ..self.stat(&listed.attr) },
        };
        Some(DirEntry {
            name: listed.name.as_bytes().to_vec(),
            ino: stat.ino,
            kind: stat.kind,
            offset: listed.cursor().hash,
            stat: stats.then_some(stat),
        })
    }

    /// What is listed of an inode with its name. What an answer has to be waited for is asked for again when it is needed.
    fn listed_stat(&self, attr: &Attr) -> Stat {
        match self.volume(attr.ino).writer().in_doubt(attr) {
            Some(_) => Stat { covering: None, ..self.stat(attr) },
            None => self.stat(attr),
        }
    }

    fn dots(&self, dir: Ino, offset: u64, out: &mut Vec<DirEntry>) {
        let dot = |name: &[u8], ino, offset| DirEntry {
            name: name.to_vec(),
            ino: self.inner.kernel.kernel_ino(ino),
            kind: FileKind::Dir,
            offset,
            stat: None,
        };
        if offset < 1 {
            out.push(dot(b".", dir, 1));
        }
        let parent = match dir == self.inner.root {
            true => dir,
            false => self.volume(dir).meta().last_attr(dir).and_then(|attr| attr.parent).unwrap_or(dir),
        };
        out.push(dot(b"..", parent, 2));
    }

    /// From the cache, if the directory is known as a whole; and whether nothing follows.
    fn cached_entries(&self, handle: &DirHandle, offset: u64, stats: bool) -> Option<(Vec<DirEntry>, bool)> {
        let meta = self.volume(handle.dir).meta();
        // Read first: if the lease ends in between, the entries count as outdated.
        let lease = meta.dir_lease(handle.dir);
        let entries = meta.cached_listing(handle.dir, offset, CACHED_ENTRIES)?;
        if stats && entries.iter().any(|e| e.attr.is_none()) {
            return None;
        }
        let shown = |e: &CachedEntry| DirEntry {
            ino: self.inner.kernel.kernel_ino(e.ino),
            kind: e.kind,
            offset: e.hash,
            stat: e.attr.as_ref().filter(|_| stats).map(|attr| self.listed_stat(attr)),
            name: e.name.as_bytes().to_vec(),
        };
        let is_end = entries.len() < CACHED_ENTRIES;
        let shown = entries.iter().map(shown).collect();
        handle.state().served = meta.page_of(offset, entries, is_end, lease).map(Arc::new);
        Some((shown, is_end))
    }

    /// The page that has what is behind `offset`.
    async fn page(&self, handle: &DirHandle, offset: u64, timeout: &Patience) -> Result<Arc<Page>, FsError> {
        let next_page = {
            let mut state = handle.state();
            match &state.page {
                Some(page) if page.entries_after(offset).is_some() => return Ok(page.clone()),
                // The very end of this page is where the next one begins.
                Some(page) if page.next() == Some(offset) => state.next_page.take(),
                _ => {
                    if let Some(other) = state.next_page.take() {
                        other.abort();
                    }
                    None
                }
            }
        };
        let volume = self.volume(handle.dir);
        let page = match next_page {
            // One that was given up (the timeout of its own) is asked for again.
            Some(next_page) => match volume.client().wait(next_page, timeout).await? {
                Ok(Ok(page)) => page,
                _ => volume.meta().fetch_page(handle.dir, offset, PAGE_ENTRIES, timeout).await?,
            },
            None => volume.meta().fetch_page(handle.dir, offset, PAGE_ENTRIES, timeout).await?,
        };
        let page = Arc::new(page);
        let mut state = handle.state();
        state.page = Some(page.clone());
        if let Some(next) = page.next() {
            let (meta, dir) = (volume.meta().clone(), handle.dir);
            let timeout = Patience::within(self.config().close_timeout);
            let fetch = async move { meta.fetch_page(dir, next, PAGE_ENTRIES, &timeout).await };
            state.next_page = Some(proto::task::spawn_on(volume.context().runtime(), fetch));
        }
        Ok(page)
    }
}
