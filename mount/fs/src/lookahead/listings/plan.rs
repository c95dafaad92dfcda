//! Decides which pages and directories to list. It does no I/O and reads no clock.
//!
//! A lookup miss earns its directory one more page, and a tree walk the next directories. A large directory's patterns
//! end with its lease, so they are cached beside its names, in `meta/large.rs`.

use super::walk::Walk;
use lru::LruCache;
use proto::Ino;
use std::num::NonZeroUsize;
use std::time::Duration;
use tokio::time::Instant;

/// The most pages prefetched per directory and period, enough for a directory whose size was underestimated. `meta/large.rs`
/// handles large directories.
const MAX_PAGES: u32 = 12;
/// A directory's page budget resets after this time, when its leases have expired.
const RETRY_AFTER: Duration = Duration::from_secs(8);
/// Replaces [`RETRY_AFTER`] if a page could not be cached because another mount uses the directory.
const UNLEASED_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Both retry delays double up to this while the listings of a directory keep being wasted.
const MAX_BACKOFF: Duration = Duration::from_secs(32);
/// The most directories with a [`PageBudget`].
const MAX_TRACKED_DIRS: usize = 1024;

pub struct Planner {
    pub walk: Walk,
    budgets: LruCache<Ino, PageBudget>,
}

impl Default for Planner {
    fn default() -> Planner {
        let budgets = LruCache::new(NonZeroUsize::new(MAX_TRACKED_DIRS).expect("the bound is not zero"));
        Planner { walk: Walk::default(), budgets }
    }
}

impl Planner {
    /// Records a lookup miss. Returns the number, from 1, of the page to request. `has_lease` retries a page that came
    /// without one.
    pub fn missed(&mut self, dir: Ino, parent: Option<Ino>, has_lease: bool, now: Instant) -> Option<u32> {
        let budget = self.budgets.get_or_insert_mut(dir, || PageBudget::new(now, 0));
        if now > budget.until || budget.is_unleased && has_lease {
            budget.restart(now);
        }
        if budget.pages >= MAX_PAGES {
            return None;
        }
        self.walk.record_lookup(dir, parent);
        budget.pages += 1;
        Some(budget.pages)
    }

    /// Records that a page could not be cached, which pauses the directory's prefetches.
    pub fn wasted(&mut self, dir: Ino, is_unleased: bool, now: Instant) {
        if let Some(budget) = self.budgets.get_mut(&dir) {
            let until = now + backoff(UNLEASED_RETRY_AFTER, budget.failures);
            *budget = PageBudget { pages: MAX_PAGES, until, is_unleased, ..*budget };
        }
    }
}

/// Counts the pages prefetched for one directory in the current period.
struct PageBudget {
    pages: u32,
    /// The end of the period.
    until: Instant,
    /// The last page came without a lease, as when another mount is filling the directory.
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
        // An early attempt, while another mount's creates are paused, does not lengthen the wait.
        let failures = if has_failed { self.failures.saturating_add(u32::from(now > self.until)) } else { 0 };
        *self = PageBudget::new(now, failures);
    }
}

fn backoff(first: Duration, failures: u32) -> Duration {
    first.saturating_mul(2u32.saturating_pow(failures)).min(MAX_BACKOFF)
}
