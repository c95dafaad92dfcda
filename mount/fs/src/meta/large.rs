//! Directories that are too large to be listed for whoever looks at a few of their names. What is asked for ahead there follows from
//! what programs miss:
//!
//! | programs look at | asked for ahead |
//! |---|---|
//! | names that count up | the next ones of the series |
//! | names in the order of a listing | the page behind the last one |
//! | names that are absent, as before each create | fingerprints of all names, page by page |
//! | any names that are there | all of the listing, if it can be kept, page by page |
//!
//! Whoever misses only a few names on a slow link is not to wait for megabytes: the next of those pages is asked for when misses have
//! taken half as long as the last one did.
//!
//! All of it stands with the directory's names in the cache and ends with their promise, so little is asked for in a directory that
//! others keep changing. One request a directory is under way.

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

/// Files of which it is remembered that they are expected next.
const MAX_EXPECTED: usize = 2048;
/// A name follows the one before in the listing if about so many stand between them at most.
const NEAR_ENTRIES: u64 = 64;
/// What is counted for a large directory beside its fingerprints, in bytes: its series, and what is expected.
const LARGE_DIR_OVERHEAD_BYTES: usize = 4096 + MAX_EXPECTED * size_of::<Ino>();

/// How a program has come to know about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupOutcome {
    Cached,
    /// The server was asked, which took so long, and it is there.
    Present(Duration),
    /// The same, and it is not.
    Absent(Duration),
}

/// What is to be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefetch {
    Series,
    /// The entries behind this hash, where a program goes along the listing.
    PageAfter(u64),
    Fingerprints(u32),
    /// The next page of the whole listing.
    Listing,
}

impl Prefetch {
    /// Whether it is a page of all that there is, and no guess at what comes next.
    fn is_full_scan(self) -> bool {
        matches!(self, Prefetch::Fingerprints(_) | Prefetch::Listing)
    }
}

/// What is known of a large directory beside names, and how programs go through it. Pure.
#[derive(Debug, Default)]
pub struct LargeDir {
    /// About how many it has.
    entries: u64,
    fingerprints: Fingerprints,
    /// Fingerprints were asked for since the cache has had all names that were made here: others might lack those.
    awaits_fingerprints: bool,
    series: Series,
    /// Misses of absent names, and of others since the last page.
    absent_misses: u32,
    present_misses: u32,
    /// The hash of the last of these, and how many in a row have followed each other in the listing.
    listing_streak: (u64, u32),
    /// How long misses are still to take before the next page of all fingerprints or entries.
    scan_delay: Duration,
    /// What was asked for ahead, in the order in which it is expected.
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

    /// About how many entries a directory has of which these come behind a hash: hashes are spread evenly.
    pub fn estimate(after: u64, page: &[Listed]) -> u64 {
        let span = page.last().map_or(0, |last| last.cursor().hash.saturating_sub(after));
        Cursor::END.checked_div(span / page.len().max(1) as u64).unwrap_or(0)
    }

    pub fn bytes(&self) -> usize {
        LARGE_DIR_OVERHEAD_BYTES + self.fingerprints.bytes()
    }

    /// Whether a name with this hash is absent, of which the cache has nothing else.
    pub fn is_absent(&self, hash: u64) -> bool {
        self.fingerprints.is_absent(hash)
    }

    /// The cache has no room for so many names; see [`Fingerprints::take_over`].
    pub fn absorb_evicted(&mut self, names: usize, hashes: impl Iterator<Item = u64>, is_complete: bool) {
        // It may have grown, and is not to be listed again and again.
        self.entries = self.entries.max(names as u64);
        self.awaits_fingerprints = false;
        self.fingerprints.absorb_evicted(hashes, is_complete);
    }

    /// A page of fingerprints has come.
    pub fn add_fingerprints(&mut self, page: &[u32], end: bool) {
        if std::mem::take(&mut self.awaits_fingerprints) {
            self.fingerprints.page(page, end);
        }
    }

    /// Up to so many of those that are expected behind one that is being opened; each is given once.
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
        // With room to spare, since it is an estimate.
        let bytes = self.entries.saturating_mul((NAME_BYTES + name.as_bytes().len()) as u64 * 4 / 3);
        match self.listing_streak.1 >= bounds.steps {
            true => Some(Prefetch::PageAfter(hash)),
            false => (self.present_misses >= bounds.misses && bytes <= bounds.names_bytes as u64)
                .then_some(Prefetch::Listing),
        }
    }

    /// What is due is asked for. The listing is known up to the hash `listed`.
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
