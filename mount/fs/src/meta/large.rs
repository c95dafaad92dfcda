//! Decides what to prefetch in directories that are too large to list for a few lookups. The pattern of misses selects
//! the request:
//!
//! | Lookups | Prefetch |
//! |---|---|
//! | Numbered names | The next names of the series |
//! | Names in listing order | The page after the last name |
//! | Absent names, as before each create | Fingerprints of all names, page by page |
//! | Any existing names | The whole listing, page by page, if it fits the cache |
//!
//! A few misses on a slow link must not wait for megabytes. So a full scan fetches its next page only after misses have
//! taken half as long as the last page did.
//!
//! This state is cached with the directory's names and ends with their lease, so little is prefetched in a directory
//! that other clients keep changing. Each directory has at most one request in flight.

mod fingerprints;
mod series;

use super::cache::NAME_BYTES;
use super::listing::{PAGE_ENTRIES, page_view};
use crate::context::DirBounds;
use fingerprints::Fingerprints;
use proto::message::{Cursor, Listed, Listing, Outcome, View};
use proto::{Ino, Name};
use series::Series;
use std::collections::VecDeque;
use std::time::Duration;

/// The most files remembered as likely to be opened next.
const MAX_EXPECTED: usize = 2048;
/// Two lookups count as in listing order if at most about this many entries lie between them.
const NEAR_ENTRIES: u64 = 64;
/// Memory per large directory for its series and expected files, excluding fingerprints.
const LARGE_DIR_OVERHEAD_BYTES: usize = 4096 + MAX_EXPECTED * size_of::<Ino>();

/// How a lookup was resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupOutcome {
    Cached,
    /// The server found the name, after this wait.
    Present(Duration),
    /// The server did not find the name, after this wait.
    Absent(Duration),
}

/// The kind of prefetch that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefetch {
    Series,
    /// The entries after this hash, for lookups in listing order.
    PageAfter(u64),
    Fingerprints(u32),
    /// The next page of the whole listing.
    Listing,
}

impl Prefetch {
    /// Whether the prefetch is a page of a scan of the whole directory, rather than a prediction.
    fn is_full_scan(self) -> bool {
        matches!(self, Prefetch::Fingerprints(_) | Prefetch::Listing)
    }
}

/// A large directory's fingerprints and lookup patterns. No I/O.
#[derive(Debug, Default)]
pub struct LargeDir {
    /// The estimated number of entries.
    entries: u64,
    fingerprints: Fingerprints,
    /// Fingerprints were requested after the last eviction of names. An older page could lack locally created names.
    awaits_fingerprints: bool,
    series: Series,
    /// The misses on absent names. `present_misses` counts those on existing names since the last page.
    absent_misses: u32,
    present_misses: u32,
    /// The hash of the last miss on an existing name, and the number of consecutive misses in listing order.
    listing_streak: (u64, u32),
    /// The time that misses must still take before the next page of a full scan.
    scan_delay: Duration,
    /// The prefetched inodes, in the order in which they will probably be opened.
    expected: VecDeque<Ino>,
}

impl LargeDir {
    pub fn of(entries: u64) -> Box<LargeDir> {
        Box::new(LargeDir { entries, ..LargeDir::default() })
    }

    /// Starts from the first page of fingerprints.
    pub fn with_fingerprints(page: &[u32], end: bool) -> Box<LargeDir> {
        let span = page.last().filter(|_| !end).map_or(Cursor::END, |last| Cursor::first_with(*last));
        let mut large = LargeDir::of(Cursor::END.checked_div(span / page.len().max(1) as u64).unwrap_or(0));
        large.fingerprints.page(page, end);
        large
    }

    /// Estimates a directory's number of entries from the page after the hash `after`. Hashes are evenly distributed.
    pub fn estimate(after: u64, page: &[Listed]) -> u64 {
        let span = page.last().map_or(0, |last| last.cursor().hash.saturating_sub(after));
        Cursor::END.checked_div(span / page.len().max(1) as u64).unwrap_or(0)
    }

    pub fn bytes(&self) -> usize {
        LARGE_DIR_OVERHEAD_BYTES + self.fingerprints.bytes()
    }

    /// Whether the fingerprints prove that an uncached name with this hash is absent.
    pub fn is_absent(&self, hash: u64) -> bool {
        self.fingerprints.is_absent(hash)
    }

    /// Keeps fingerprints of names that no longer fit the cache; see [`Fingerprints::absorb_evicted`].
    pub fn absorb_evicted(&mut self, names: usize, hashes: impl Iterator<Item = u64>, is_complete: bool) {
        // The directory may have grown. A low estimate would have it listed repeatedly.
        self.entries = self.entries.max(names as u64);
        self.awaits_fingerprints = false;
        self.fingerprints.absorb_evicted(hashes, is_complete);
    }

    /// Adds a page of fingerprints, unless names were evicted since its request.
    pub fn add_fingerprints(&mut self, page: &[u32], end: bool) {
        if std::mem::take(&mut self.awaits_fingerprints) {
            self.fingerprints.page(page, end);
        }
    }

    /// Removes and returns up to `wanted` files that are expected to be opened after `ino`.
    pub fn take_expected_after(&mut self, ino: Ino, wanted: usize) -> Vec<Ino> {
        let passed = self.expected.iter().position(|expected| *expected == ino).map_or(0, |place| place + 1);
        self.expected.drain(..self.expected.len().min(passed + wanted)).skip(passed).collect()
    }

    pub fn record_reply(&mut self, due: Prefetch, outcome: &Outcome, took: Duration) {
        if due.is_full_scan() {
            self.scan_delay = took / 2;
        } else if let Outcome::Listing(Listing { entries, .. }) = outcome {
            self.expected.extend(entries.iter().map(|entry| entry.attr.ino));
            self.expected.drain(..self.expected.len().saturating_sub(MAX_EXPECTED));
        }
    }

    pub fn record_lookup(&mut self, name: &Name, outcome: LookupOutcome, bounds: &DirBounds) -> Option<Prefetch> {
        self.series.record_lookup(name);
        if let LookupOutcome::Present(took) | LookupOutcome::Absent(took) = outcome {
            self.scan_delay = self.scan_delay.saturating_sub(took);
        }
        let due = match outcome {
            LookupOutcome::Cached => None,
            LookupOutcome::Absent(_) => {
                self.absent_misses = self.absent_misses.saturating_add(1);
                self.fingerprints
                    .next_page_start()
                    .filter(|_| self.absent_misses >= bounds.misses)
                    .map(Prefetch::Fingerprints)
            }
            LookupOutcome::Present(_) => self.record_miss(name, bounds),
        };
        self.series
            .is_due(bounds.steps)
            .then_some(Prefetch::Series)
            .or(due.filter(|due| !due.is_full_scan() || self.scan_delay.is_zero()))
    }

    fn record_miss(&mut self, name: &Name, bounds: &DirBounds) -> Option<Prefetch> {
        let (hash, (before, steps)) = (Cursor::of(name).hash, self.listing_streak);
        let near = (Cursor::END / self.entries.max(1)).saturating_mul(NEAR_ENTRIES);
        let follows = hash > before && hash - before <= near;
        self.listing_streak = (hash, if follows { steps.saturating_add(1) } else { 0 });
        self.present_misses = self.present_misses.saturating_add(1);
        // Add a third as a margin, because the number of entries is an estimate.
        let bytes = self.entries.saturating_mul((NAME_BYTES + name.as_bytes().len()) as u64 * 4 / 3);
        match self.listing_streak.1 >= bounds.steps {
            true => Some(Prefetch::PageAfter(hash)),
            false => (self.present_misses >= bounds.misses && bytes <= bounds.names_bytes as u64)
                .then_some(Prefetch::Listing),
        }
    }

    /// Builds the request for a prefetch. The listing is cached up to the hash `listed`.
    pub fn next_request(&mut self, dir: Ino, due: Prefetch, listed: u64, bounds: &DirBounds) -> View {
        match due {
            Prefetch::Series => View::Lookups { dir, names: self.series.next_request() },
            Prefetch::PageAfter(hash) => page_view(dir, hash, PAGE_ENTRIES),
            Prefetch::Fingerprints(from) => {
                self.awaits_fingerprints = true;
                View::Fingerprints { dir, from, limit: bounds.fingerprints }
            }
            Prefetch::Listing => {
                self.present_misses = 0;
                page_view(dir, listed, PAGE_ENTRIES)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_slow_link_pages_take_no_more_than_twice_as_long_as_misses() {
        let (mut large, name) = (LargeDir::of(1_000_000), Name::new(b"absent").expect("a name"));
        let miss = LookupOutcome::Absent(Duration::from_millis(50));
        let pages: Vec<u32> = (1..=50)
            .filter(|_| {
                let due = large.record_lookup(&name, miss, &DirBounds::default());
                due.inspect(|due| large.record_reply(*due, &Outcome::Done, Duration::from_secs(1))).is_some()
            })
            .collect();
        assert_eq!(pages, [16, 26, 36, 46]);
    }
}
