//! Prefetches directory listings, because each lookup or listing that misses the cache costs a round trip.
//!
//! * The first lookup miss in a directory fetches the start of its listing, and the next miss fetches more. So a
//!   typical directory costs two round trips, however many names are looked up.
//! * For a program that walks a tree with listings (find, ls -R, grep -r) or lookups (git status), the next directories
//!   and their subtrees are prefetched. One reply brings hundreds of entries.
//! * Both apply only where replies can be cached. The constants in `listings/` bound them.

mod plan;
mod walk;

use super::Lookahead;
use crate::error::FsError;
use crate::meta::{Coverage, LookupOutcome, page_view};
use kfs_base::mutex::lock;
use kfs_client::{Reply, Submitted, WaitLimit};
use plan::Planner;
use proto::message::{Lease, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::time::Instant;
use walk::MAX_CANDIDATES;

/// The entries prefetched by each lookup miss after the first.
const LATER_PAGE_ENTRIES: u32 = 1024;

/// A prefetch of nested single subdirectories stops after this many entries, but completes its last listing.
const CHAIN_ENTRIES: u32 = 32;

/// The entry limit of a batched request, per directory in the batch.
const ENTRIES_PER_DIR: usize = 16;

/// The inodes with a request in flight, to avoid duplicate requests.
#[derive(Clone, Default)]
pub struct InFlight(Arc<Mutex<BTreeMap<Ino, watch::Receiver<()>>>>);

/// An entry in [`InFlight`]. Dropping it wakes the waiters, so cache the reply first.
pub struct RequestGuard {
    ino: Ino,
    all: InFlight,
    _done: watch::Sender<()>,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        lock(&self.all.0).remove(&self.ino);
    }
}

impl InFlight {
    /// Registers a request. Returns `None` if the inode already has a request in flight.
    pub fn begin(&self, ino: Ino) -> Option<RequestGuard> {
        match lock(&self.0).entry(ino) {
            Entry::Occupied(_) => None,
            Entry::Vacant(free) => {
                let (done, completion) = watch::channel(());
                free.insert(completion);
                Some(RequestGuard { ino, all: self.clone(), _done: done })
            }
        }
    }

    pub fn count(&self) -> usize {
        lock(&self.0).len()
    }

    pub fn contains(&self, ino: Ino) -> bool {
        lock(&self.0).contains_key(&ino)
    }

    /// Waits for the inode's request in flight. Returns whether there was one.
    pub async fn wait(&self, ino: Ino, timeout: &WaitLimit) -> Result<bool, FsError> {
        let completion = lock(&self.0).get(&ino).cloned();
        let Some(mut completion) = completion else { return Ok(false) };
        // No value is ever sent; the wait ends when the guard drops the sender.
        let _ = timeout.wait(completion.changed()).await?;
        Ok(true)
    }
}

#[derive(Default)]
pub struct ListingPrefetcher {
    planner: Mutex<Planner>,
    in_flight: InFlight,
}

impl Lookahead {
    /// Prefetches a page of the directory after a lookup miss.
    ///
    /// If it requests a page, it also sends and returns the lookup. With high latency the two share a record, because a
    /// second reply would miss Kafka's fetch and cost a round trip. With low latency, the lookup does not wait for the
    /// page.
    pub(super) fn prefetch_listing(self: &Arc<Self>, dir: Ino, name: &Name) -> Option<Submitted> {
        if self.meta.with_large_dir(dir, |_, _| ()).is_some() {
            return None;
        }
        let after = match self.meta.cached_coverage(dir) {
            Coverage::All => return None,
            Coverage::UpTo(hash) => hash,
            Coverage::Nothing => 0,
        };
        // A mount that fills the directory pauses only briefly for readers, so retry as soon as there is a lease.
        let may_be_paused = self.context.config().bursts && self.meta.dir_lease(dir).is_some();
        let request_guard = self.listings.in_flight.begin(dir)?;
        let parent = self.meta.cache().parent(dir);
        let page = lock(&self.listings.planner).missed(dir, parent, may_be_paused, Instant::now())?;
        let limit = if page == 1 { self.context.config().dirs.first_entries } else { LATER_PAGE_ENTRIES };
        let is_chain = after == 0 && self.should_prefetch_chain(dir);
        let listing = match is_chain {
            true => View::Walk { dirs: vec![dir], limit: CHAIN_ENTRIES },
            false => page_view(dir, after, limit),
        };
        let (client, views) = (self.context.client(), [View::Lookup { dir, name: name.clone() }, listing]);
        let mut sent = match self.is_far() {
            true => client.requests().submit_all(views),
            false => views.map(|view| client.requests().submit(view)).into(),
        };
        let requested = sent.pop()?;
        self.context.on_background_reply(self, requested, move |lookahead, reply| {
            let is_unleased =
                reply.as_ref().is_some_and(|reply| reply.granted.iter().all(|(lease, _)| *lease != Lease::Dir(dir)));
            if let Some(reply) = reply {
                if is_chain {
                    lookahead.meta.cache_listings(&reply);
                } else if let Ok(reply) = reply.typed() {
                    lookahead.meta.cache_page(after, reply);
                }
                lookahead.continue_walk(dir);
            }
            if lookahead.meta.cached_coverage(dir) == Coverage::Nothing {
                lock(&lookahead.listings.planner).wasted(dir, is_unleased, Instant::now());
            }
            drop(request_guard);
        });
        sent.pop()
    }

    /// Records a lookup. In a large directory, prefetches the names that are likely to miss next.
    pub(super) fn prefetch_in_large_dir(self: &Arc<Self>, dir: Ino, name: &Name, outcome: LookupOutcome) {
        let bounds = &self.context.config().dirs;
        let requested = self.meta.with_large_dir(dir, |large, listed| {
            let due = large.record_lookup(name, outcome, bounds)?;
            Some((self.begin_listing_request(dir)?, due, large.next_request(dir, due, listed, bounds)))
        });
        let Some((request_guard, due, mut view)) = requested.flatten() else { return };
        if let View::Lookups { names, .. } = &mut view {
            names.retain(|name| self.meta.cached_name(dir, name).is_none());
            if names.is_empty() {
                return;
            }
        }
        let submitted = self.context.client().requests().submit(view.clone());
        let sent = Instant::now();
        self.context.on_background_reply(self, submitted, move |lookahead, reply| {
            if let Some(reply) = reply {
                lookahead.meta.cache_prefetched(dir, &view, &reply);
                lookahead.meta.with_large_dir(dir, |large, _| large.record_reply(due, &reply.outcome, sent.elapsed()));
            }
            drop(request_guard);
        });
    }

    /// Whether a directory and its parent have one subdirectory each, as in `java/org/example`, so that the path
    /// probably continues downwards. With low latency, that guess is not worth the leases.
    fn should_prefetch_chain(&self, dir: Ino) -> bool {
        let has_one_subdir = |dir| self.meta.cache().last_attr(dir).is_some_and(|attr| attr.nlink == 3);
        has_one_subdir(dir)
            && self.meta.cache().parent(dir).is_some_and(|parent| parent != dir && has_one_subdir(parent))
            && self.is_far()
    }

    /// Registers a program's own listing request. Returns `None` if a listing of the directory is in flight.
    pub fn begin_listing_request(&self, dir: Ino) -> Option<RequestGuard> {
        self.listings.in_flight.begin(dir)
    }

    /// Waits for a listing of the directory in flight. Returns whether there was one.
    pub async fn wait_for_listing(&self, dir: Ino, timeout: &WaitLimit) -> Result<bool, FsError> {
        self.listings.in_flight.wait(dir, timeout).await
    }

    /// Records a lookup that hit the cache. A hit in a prefetched directory advances the tree walk.
    pub(super) fn record_lookup(self: &Arc<Self>, dir: Ino) {
        {
            let walk = &mut lock(&self.listings.planner).walk;
            if !walk.is_unread(dir) {
                return;
            }
            walk.record_lookup(dir, self.meta.cache().parent(dir));
        }
        self.continue_walk(dir);
    }

    /// Records that a program starts to list a directory, and prefetches the next directories of its tree walk.
    pub fn record_listing(self: &Arc<Self>, dir: Ino, was_known: bool) {
        {
            let walk = &mut lock(&self.listings.planner).walk;
            let parent = self.meta.cache().parent(dir);
            // A listing that was cached without a prefetch is no reason to prefetch more.
            if was_known && !walk.is_unread(dir) {
                walk.move_to(dir, parent);
                return;
            }
            walk.record_listing(dir, parent);
        }
        self.continue_walk(dir);
    }

    /// Adds a cached directory's subdirectories to the walk, and prefetches those that are due.
    fn continue_walk(self: &Arc<Self>, dir: Ino) {
        self.queue_subdirs(dir);
        self.prefetch_due();
    }

    fn queue_subdirs(&self, dir: Ino) {
        let dirs = self.meta.cached_subdirs(dir, MAX_CANDIDATES, |_, ino| ino);
        lock(&self.listings.planner).walk.add_subdirs(dir, &dirs);
    }

    /// Requests the listings that the walk will need next.
    fn prefetch_due(self: &Arc<Self>) {
        loop {
            let due = lock(&self.listings.planner).walk.take_due();
            if due.is_empty() {
                return;
            }
            // Register before checking the cache: a program's concurrent request is then either in flight or cached.
            let begin = |dir: &Ino| Some((*dir, self.listings.in_flight.begin(*dir)?));
            let (known, unknown): (Vec<_>, Vec<_>) =
                due.iter().filter_map(begin).partition(|(dir, _)| self.is_listed(*dir));
            lock(&self.listings.planner).walk.finish_requests(due.len() - unknown.len());
            // These directories are cached, but their subdirectories may not be.
            known.iter().for_each(|(dir, _)| self.queue_subdirs(*dir));
            if !unknown.is_empty() {
                return self.prefetch_listings(unknown);
            }
        }
    }

    /// Requests listings together, or separately if they are likely to wait for another mount.
    fn prefetch_listings(self: &Arc<Self>, requested: Vec<(Ino, RequestGuard)>) {
        let is_shared = lock(&self.listings.planner).walk.is_shared;
        if is_shared { self.list_each(requested) } else { self.list_together(requested) }
    }

    /// Fetches these directories and their subtrees with one request. Directories that need a recall are then requested
    /// separately.
    fn list_together(self: &Arc<Self>, requested: Vec<(Ino, RequestGuard)>) {
        let dirs = requested.iter().map(|(dir, _)| *dir).collect();
        let limit = (lock(&self.listings.planner).walk.batch * ENTRIES_PER_DIR) as u32;
        let submitted = self.context.client().requests().submit(View::Walk { dirs, limit });
        self.context.on_background_reply(self, submitted, move |lookahead, reply| {
            let (listed, busy) = reply.map(|reply| lookahead.meta.cache_listings(&reply)).unwrap_or_default();
            let (busy, done): (Vec<_>, Vec<_>) = requested.into_iter().partition(|(dir, _)| busy.contains(dir));
            let done: Vec<Ino> = done.into_iter().map(|(dir, _)| dir).collect();
            // The reply has parents before their children.
            for dir in &listed {
                lock(&lookahead.listings.planner).walk.set_prefetched(*dir, true);
                lookahead.queue_subdirs(*dir);
            }
            {
                let walk = &mut lock(&lookahead.listings.planner).walk;
                if !listed.is_empty() {
                    // The other directories did not fit the reply, so they are due again.
                    done.iter().filter(|dir| !listed.contains(dir)).for_each(|dir| walk.set_prefetched(*dir, false));
                }
                walk.is_shared |= listed.is_empty() && !busy.is_empty();
                walk.finish_requests(done.len());
            }
            lookahead.list_each(busy);
            lookahead.prefetch_due();
        });
    }

    /// Sends one listing request per directory, in as few Kafka records as possible.
    fn list_each(self: &Arc<Self>, requested: Vec<(Ino, RequestGuard)>) {
        let views = requested.iter().map(|(dir, _)| page_view(*dir, 0, LATER_PAGE_ENTRIES));
        let submitted = self.context.client().requests().submit_all(views);
        for ((dir, request_guard), submitted) in requested.into_iter().zip(submitted) {
            self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                if let Some(Ok(reply)) = reply.map(Reply::typed) {
                    lookahead.meta.cache_page(0, reply);
                }
                drop(request_guard);
                lock(&lookahead.listings.planner).walk.finish_requests(1);
                lookahead.continue_walk(dir);
            });
        }
    }

    fn is_listed(&self, dir: Ino) -> bool {
        matches!(self.meta.cached_coverage(dir), Coverage::All)
    }
}
