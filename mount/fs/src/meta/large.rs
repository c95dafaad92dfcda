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
const MAX_COMING: usize = 2048;
/// A name follows the one before in the listing if about so many stand between them at most.
const NEAR_ENTRIES: u64 = 64;
/// What is counted for a large directory beside its fingerprints, in bytes: its series, and what is expected.
const LARGE_BYTES: usize = 4096 + MAX_COMING * size_of::<Ino>();

/// How a program has come to know about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Look {
    Known,
    /// The server was asked, which took so long, and it is there.
    There(Duration),
    /// The same, and it is not.
    Absent(Duration),
}

/// What is to be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Series,
    /// The entries behind this hash, where a program goes along the listing.
    Behind(u64),
    Fingerprints(u32),
    /// The next page of the whole listing.
    Listing,
}

impl Due {
    /// Whether it is a page of all that there is, and no guess at what comes next.
    fn is_of_all(self) -> bool {
        matches!(self, Due::Fingerprints(_) | Due::Listing)
    }
}

/// What is known of a large directory beside names, and how programs go through it. Pure.
#[derive(Debug, Default)]
pub struct Large {
    /// About how many it has.
    entries: u64,
    fingerprints: Fingerprints,
    /// Fingerprints were asked for since the cache has had all names that were made here: others might lack those.
    awaits_fingerprints: bool,
    series: Series,
    /// Misses of absent names, and of others since the last page.
    absent: u32,
    there: u32,
    /// The hash of the last of these, and how many in a row have followed each other in the listing.
    along: (u64, u32),
    /// How long misses are still to take before the next page of all fingerprints or entries.
    unpaid: Duration,
    /// What was asked for ahead, in the order in which it is expected.
    coming: VecDeque<Ino>,
}

impl Large {
    pub fn of(entries: u64) -> Box<Large> {
        Box::new(Large { entries, ..Large::default() })
    }

    /// Starts from the first page of fingerprints.
    pub fn with_fingerprints(page: &[u32], end: bool) -> Box<Large> {
        let span = page.last().filter(|_| !end).map_or(Cursor::END, |last| Cursor::first_with(*last));
        let mut large = Large::of(Cursor::END.checked_div(span / page.len().max(1) as u64).unwrap_or(0));
        large.fingerprints.page(page, end);
        large
    }

    /// About how many entries a directory has of which these come behind a hash: hashes are spread evenly.
    pub fn estimate(after: u64, page: &[Listed]) -> u64 {
        let span = page.last().map_or(0, |last| last.cursor().hash.saturating_sub(after));
        Cursor::END.checked_div(span / page.len().max(1) as u64).unwrap_or(0)
    }

    pub fn bytes(&self) -> usize {
        LARGE_BYTES + self.fingerprints.bytes()
    }

    /// Whether a name with this hash is absent, of which the cache has nothing else.
    pub fn lacks(&self, hash: u64) -> bool {
        self.fingerprints.lack(hash)
    }

    /// The cache has no room for so many names; see [`Fingerprints::take_over`].
    pub fn take_over(&mut self, names: usize, hashes: impl Iterator<Item = u64>, are_all: bool) {
        // It may have grown, and is not to be listed again and again.
        self.entries = self.entries.max(names as u64);
        self.awaits_fingerprints = false;
        self.fingerprints.take_over(hashes, are_all);
    }

    /// A page of fingerprints has come.
    pub fn learn(&mut self, page: &[u32], end: bool) {
        if std::mem::take(&mut self.awaits_fingerprints) {
            self.fingerprints.page(page, end);
        }
    }

    /// Up to so many of those that are expected behind one that is being opened; each is given once.
    pub fn coming_behind(&mut self, ino: Ino, wanted: usize) -> Vec<Ino> {
        let passed = self.coming.iter().position(|coming| *coming == ino).map_or(0, |place| place + 1);
        self.coming.drain(..self.coming.len().min(passed + wanted)).skip(passed).collect()
    }

    pub fn answered(&mut self, due: Due, outcome: &Outcome, took: Duration) {
        if due.is_of_all() {
            self.unpaid = took / 2;
        } else if let Outcome::Listing(Listing { entries, .. }) = outcome {
            self.coming.extend(entries.iter().map(|entry| entry.attr.ino));
            self.coming.drain(..self.coming.len().saturating_sub(MAX_COMING));
        }
    }

    pub fn looked(&mut self, name: &Name, look: Look, bounds: &DirBounds) -> Option<Due> {
        self.series.looked(name);
        if let Look::There(took) | Look::Absent(took) = look {
            self.unpaid = self.unpaid.saturating_sub(took);
        }
        let due = match look {
            Look::Known => None,
            Look::Absent(_) => {
                self.absent = self.absent.saturating_add(1);
                self.fingerprints.wanted().filter(|_| self.absent >= bounds.misses).map(Due::Fingerprints)
            }
            Look::There(_) => self.missed(name, bounds),
        };
        self.series
            .is_due(bounds.steps)
            .then_some(Due::Series)
            .or(due.filter(|due| !due.is_of_all() || self.unpaid.is_zero()))
    }

    fn missed(&mut self, name: &Name, bounds: &DirBounds) -> Option<Due> {
        let (hash, (before, steps)) = (Cursor::of(name).hash, self.along);
        let near = (Cursor::END / self.entries.max(1)).saturating_mul(NEAR_ENTRIES);
        let follows = hash > before && hash - before <= near;
        self.along = (hash, if follows { steps.saturating_add(1) } else { 0 });
        self.there = self.there.saturating_add(1);
        // With room to spare, since it is an estimate.
        let bytes = self.entries.saturating_mul((NAME_BYTES + name.as_bytes().len()) as u64 * 4 / 3);
        match self.along.1 >= bounds.steps {
            true => Some(Due::Behind(hash)),
            false => (self.there >= bounds.misses && bytes <= bounds.names_bytes as u64).then_some(Due::Listing),
        }
    }

    /// What is due is asked for. The listing is known up to the hash `listed`.
    pub fn ask(&mut self, dir: Ino, due: Due, listed: u64, bounds: &DirBounds) -> View {
        match due {
            Due::Series => View::Lookups { dir, names: self.series.ask() },
            Due::Behind(hash) => page_view(dir, hash, PAGE_ENTRIES),
            Due::Fingerprints(from) => {
                self.awaits_fingerprints = true;
                View::Fingerprints { dir, from, limit: bounds.fingerprints }
            }
            Due::Listing => {
                self.there = 0;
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
        let (mut large, name) = (Large::of(1_000_000), Name::new(b"absent").expect("a name"));
        let miss = Look::Absent(Duration::from_millis(50));
        let pages: Vec<u32> = (1..=50)
            .filter(|_| {
                let due = large.looked(&name, miss, &DirBounds::default());
                due.inspect(|due| large.answered(*due, &Outcome::Done, Duration::from_secs(1))).is_some()
            })
            .collect();
        assert_eq!(pages, [16, 26, 36, 46]);
    }
}
