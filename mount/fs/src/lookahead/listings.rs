//! Directories whose listing is asked for before a program asks: each that it asks for itself costs a round trip.
//!
//! * A name that is looked for in a directory that is not known brings the first names of its listing along, the next one
//!   that is not among them more. So one directory costs two round trips, however many of its names are looked at.
//! * Who lists one directory of a tree after the other (find, ls -R, grep -r), or looks for names in one after the other
//!   (git status), finds the next ones listed, and what is below them: one answer brings hundreds of entries.
//! * Both only where the answer may be kept; all is bounded by the constants below and in `ahead/walk.rs`.

mod walk;

use super::{HIGH_LATENCY_MS, Lookahead};
use crate::error::FsError;
use crate::meta::{Coverage, page_view};
use bytes::Bytes;
use kfs_client::{Patience, Submitted};
use lru::LruCache;
use proto::message::{Op, Promise, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use walk::{MAX_CANDIDATES, Walk};

/// Names that each one but the first brings along.
const LATER_PAGE_ENTRIES: u32 = 1024;
/// So often one directory's names are asked for: enough for one that was taken for smaller than it is. For large ones see `large.rs`.
const MAX_PAGES: u32 = 12;
/// After this it may be tried again: promises have run out.
const RETRY_AFTER: Duration = Duration::from_secs(8);
/// The same where nothing was to be kept, which is so while another mount looks on or has just done so.
const UNLEASED_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Both times double up to this while the listings of a directory keep being wasted.
const MAX_BACKOFF: Duration = Duration::from_secs(32);
/// Directories of which is known how far they have been asked for.
const MAX_TRACKED_DIRS: usize = 1024;

/// The listings of a chain of directories end after this many entries. The last one is completed.
const CHAIN_ENTRIES: u32 = 32;

/// Entries that are asked for at once, for each directory that is due.
const ENTRIES_PER_DIR: usize = 16;

/// What is being asked for, so that nobody asks for it once more.
#[derive(Clone, Default)]
pub struct InFlight(Arc<Mutex<BTreeMap<Ino, watch::Receiver<()>>>>);

/// One of these. It is over when this is dropped, which is to be after the answer has been learnt.
pub struct RequestGuard {
    ino: Ino,
    all: InFlight,
    _done: watch::Sender<()>,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.all.table().remove(&self.ino);
    }
}

impl InFlight {
    fn table(&self) -> MutexGuard<'_, BTreeMap<Ino, watch::Receiver<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins it, unless it is under way.
    pub fn begin(&self, ino: Ino) -> Option<RequestGuard> {
        match self.table().entry(ino) {
            Entry::Occupied(_) => None,
            Entry::Vacant(free) => {
                let (done, requested) = watch::channel(());
                free.insert(requested);
                Some(RequestGuard { ino, all: self.clone(), _done: done })
            }
        }
    }

    /// How many are under way.
    pub fn count(&self) -> usize {
        self.table().len()
    }

    pub fn contains(&self, ino: Ino) -> bool {
        self.table().contains_key(&ino)
    }

    /// Waits for it, if it is under way. Whether it was.
    pub async fn wait(&self, ino: Ino, timeout: &Patience) -> Result<bool, FsError> {
        let requested = self.table().get(&ino).cloned();
        let Some(mut requested) = requested else { return Ok(false) };
        // Nothing is ever sent: it ends.
        let _ = timeout.wait(requested.changed()).await?;
        Ok(true)
    }
}

/// How far a directory's names have been asked for.
struct PageBudget {
    pages: u32,
    /// When it begins anew.
    until: Instant,
    /// The last page came without a lease, as during another mount's burst.
    is_unleased: bool,
    /// Consecutive earlier periods that used up their pages.
    failures: u32,
}

impl PageBudget {
    fn new(now: Instant, failures: u32) -> PageBudget {
        PageBudget { pages: 0, until: now + backoff(RETRY_AFTER, failures), is_unleased: false, failures }
    }

    fn restart(&mut self, now: Instant) {
        let has_failed = self.pages >= MAX_PAGES && now < self.until + RETRY_AFTER;
        // An early attempt, during a pause of a burst, does not lengthen the wait.
        let failures = if has_failed { self.failures.saturating_add(u32::from(now > self.until)) } else { 0 };
        *self = PageBudget::new(now, failures);
    }
}

fn backoff(first: Duration, failures: u32) -> Duration {
    first.saturating_mul(2u32.saturating_pow(failures)).min(MAX_BACKOFF)
}

pub struct ListingPrefetcher {
    budgets: Mutex<LruCache<Ino, PageBudget>>,
    walk: Mutex<Walk>,
    in_flight: InFlight,
}

impl Default for ListingPrefetcher {
    fn default() -> ListingPrefetcher {
        let budgets = LruCache::new(NonZeroUsize::new(MAX_TRACKED_DIRS).expect("the bound is not zero"));
        ListingPrefetcher { budgets: Mutex::new(budgets), walk: Mutex::default(), in_flight: InFlight::default() }
    }
}

impl ListingPrefetcher {
    fn budgets(&self) -> MutexGuard<'_, LruCache<Ino, PageBudget>> {
        self.budgets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn walk(&self) -> MutexGuard<'_, Walk> {
        self.walk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lookahead {
    /// A name of the directory was not known: the next ones shall be.
    ///
    /// If it requests a listing, it also sends and returns the lookup. At a distance they share a record, because a
    /// second reply would miss Kafka's fetch and cost a round trip. Nearby, the lookup does not wait for the listing.
    pub(super) fn prefetch_listing(self: &Arc<Self>, dir: Ino, name: &Name) -> Option<Submitted> {
        if self.meta.with_large_dir(dir, |_, _| ()).is_some() {
            return None;
        }
        let after = match self.meta.cached_coverage(dir) {
            Coverage::All => return None,
            Coverage::UpTo(hash) => hash,
            Coverage::Nothing => 0,
        };
        // A burst pauses only briefly for its readers.
        let may_be_paused = self.meta.has_bursts() && self.meta.dir_lease(dir).is_some();
        let (limit, request_guard) = {
            let mut budgets = self.listings.budgets();
            let now = Instant::now();
            let budget = budgets.get_or_insert_mut(dir, || PageBudget::new(now, 0));
            let has_expired = now > budget.until || (budget.is_unleased && may_be_paused);
            if budget.pages >= MAX_PAGES && !has_expired {
                return None;
            }
            let request_guard = self.listings.in_flight.begin(dir)?;
            self.listings.walk().record_lookup(dir, self.meta.parent(dir));
            if has_expired {
                budget.restart(now);
            }
            budget.pages += 1;
            (
                if budget.pages == 1 { self.context.config().dirs.first_entries } else { LATER_PAGE_ENTRIES },
                request_guard,
            )
        };
        let is_chain = after == 0 && self.should_prefetch_chain(dir);
        let listing = match is_chain {
            true => View::Walk { dirs: vec![dir], limit: CHAIN_ENTRIES },
            false => page_view(dir, after, limit),
        };
        let (client, views) = (self.context.client(), [View::Lookup { dir, name: name.clone() }, listing]);
        let mut sent = match client.trips().least_ms >= HIGH_LATENCY_MS {
            true => client.look_ahead(views.into()),
            false => views.map(|view| client.submit(Op::View(view), Bytes::new())).into(),
        };
        let requested = sent.pop()?;
        self.context.on_background_reply(self, requested, move |lookahead, reply| {
            let is_unleased =
                reply.as_ref().is_some_and(|reply| reply.granted.iter().all(|(lease, _)| *lease != Promise::Dir(dir)));
            if let Some(reply) = reply {
                if is_chain {
                    lookahead.meta.cache_listings(&reply);
                } else {
                    let _ = lookahead.meta.cache_page(after, reply);
                }
                lookahead.continue_walk(dir);
            }
            let is_cached = !matches!(lookahead.meta.cached_coverage(dir), Coverage::Nothing);
            if !is_cached && let Some(budget) = lookahead.listings.budgets().get_mut(&dir) {
                let until = Instant::now() + backoff(UNLEASED_RETRY_AFTER, budget.failures);
                *budget = PageBudget { pages: MAX_PAGES, until, is_unleased, ..*budget };
            }
            drop(request_guard);
        });
        sent.pop()
    }

    /// Whether a directory and its parent have one subdirectory each, as in `java/org/example`. A path probably goes on
    /// there. Near the server, that guess is not worth the leases.
    fn should_prefetch_chain(&self, dir: Ino) -> bool {
        let has_one_subdir = |dir| self.meta.last_attr(dir).is_some_and(|attr| attr.nlink == 3);
        has_one_subdir(dir)
            && self.meta.parent(dir).is_some_and(|parent| parent != dir && has_one_subdir(parent))
            && self.context.client().trips().least_ms >= HIGH_LATENCY_MS
    }

    /// A program asks for a directory's listing itself, unless it has been asked for already.
    pub fn begin_listing_request(&self, dir: Ino) -> Option<RequestGuard> {
        self.listings.in_flight.begin(dir)
    }

    /// Waits for a listing that has been asked for, if it is under way. Whether it was.
    pub async fn wait_for_listing(&self, dir: Ino, timeout: &Patience) -> Result<bool, FsError> {
        self.listings.in_flight.wait(dir, timeout).await
    }

    /// A program looks for a name in a directory that is known: it may have been asked for ahead.
    pub(super) fn record_lookup(self: &Arc<Self>, dir: Ino) {
        {
            let mut walk = self.listings.walk();
            if !walk.is_unread(dir) {
                return;
            }
            walk.record_lookup(dir, self.meta.parent(dir));
        }
        self.continue_walk(dir);
    }

    /// A program begins to list a directory: who follows it through the tree is to find the next ones listed.
    pub fn record_listing(self: &Arc<Self>, dir: Ino, was_known: bool) {
        {
            let mut walk = self.listings.walk();
            let parent = self.meta.parent(dir);
            // What was known all along needs nobody's help.
            if was_known && !walk.is_unread(dir) {
                walk.move_to(dir, parent);
                return;
            }
            walk.record_listing(dir, parent);
        }
        self.continue_walk(dir);
    }

    /// The directory is known: those in it may be next.
    fn continue_walk(self: &Arc<Self>, dir: Ino) {
        self.queue_subdirs(dir);
        self.prefetch_due();
    }

    fn queue_subdirs(&self, dir: Ino) {
        let dirs = self.meta.cached_subdirs(dir, MAX_CANDIDATES, |_, ino| ino);
        self.listings.walk().add_subdirs(dir, &dirs);
    }

    /// Asks for what is due.
    fn prefetch_due(self: &Arc<Self>) {
        loop {
            let due = self.listings.walk().take_due();
            if due.is_empty() {
                return;
            }
            // First it begins: a program that asks itself meanwhile has learnt the answer by the time that it begins.
            let begin = |dir: &Ino| Some((*dir, self.listings.in_flight.begin(*dir)?));
            let (known, unknown): (Vec<_>, Vec<_>) =
                due.iter().filter_map(begin).partition(|(dir, _)| self.is_listed(*dir));
            self.listings.walk().finish_requests(due.len() - unknown.len());
            // Nobody will miss these; what is below may be.
            known.iter().for_each(|(dir, _)| self.queue_subdirs(*dir));
            if !unknown.is_empty() {
                return self.prefetch_listings(unknown);
            }
        }
    }

    /// Asks for the listings of these directories, in the way that has shown to be the quicker one.
    fn prefetch_listings(self: &Arc<Self>, requested: Vec<(Ino, RequestGuard)>) {
        let is_shared = self.listings.walk().is_shared;
        if is_shared { self.list_each(requested) } else { self.list_together(requested) }
    }

    /// Asks for the listings of these directories and of what is below them. Those that somebody has to be waited for are then
    /// asked for by themselves.
    fn list_together(self: &Arc<Self>, requested: Vec<(Ino, RequestGuard)>) {
        let dirs = requested.iter().map(|(dir, _)| *dir).collect();
        let limit = (self.listings.walk().batch * ENTRIES_PER_DIR) as u32;
        let submitted = self.context.client().submit(Op::View(View::Walk { dirs, limit }), Bytes::new());
        self.context.on_background_reply(self, submitted, move |lookahead, reply| {
            let (listed, busy) = reply.map(|reply| lookahead.meta.cache_listings(&reply)).unwrap_or_default();
            let (busy, done): (Vec<_>, Vec<_>) = requested.into_iter().partition(|(dir, _)| busy.contains(dir));
            let done: Vec<Ino> = done.into_iter().map(|(dir, _)| dir).collect();
            // Those above others come first.
            for dir in &listed {
                lookahead.listings.walk().set_prefetched(*dir, true);
                lookahead.queue_subdirs(*dir);
            }
            {
                let mut walk = lookahead.listings.walk();
                if !listed.is_empty() {
                    // There was no room for the others.
                    done.iter().filter(|dir| !listed.contains(dir)).for_each(|dir| walk.set_prefetched(*dir, false));
                }
                walk.is_shared |= listed.is_empty() && !busy.is_empty();
                walk.finish_requests(done.len());
            }
            lookahead.list_each(busy);
            lookahead.prefetch_due();
        });
    }

    /// Asks for the listing of each of these, in as few records as they fit in.
    fn list_each(self: &Arc<Self>, requested: Vec<(Ino, RequestGuard)>) {
        let views = requested.iter().map(|(dir, _)| page_view(*dir, 0, LATER_PAGE_ENTRIES)).collect();
        let submitted = self.context.client().look_ahead(views);
        for ((dir, request_guard), submitted) in requested.into_iter().zip(submitted) {
            self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                let _ = reply.map(|reply| lookahead.meta.cache_page(0, reply));
                drop(request_guard);
                lookahead.listings.walk().finish_requests(1);
                lookahead.continue_walk(dir);
            });
        }
    }

    fn is_listed(&self, dir: Ino) -> bool {
        matches!(self.meta.cached_coverage(dir), Coverage::All)
    }
}
