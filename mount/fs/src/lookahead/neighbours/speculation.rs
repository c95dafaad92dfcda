//! Decides when a miss prefetches the other files of its directory. No I/O.
//!
//! Interpreters, compilers and `git status` open many files of a directory in an unpredictable order. With high
//! latency, one round trip takes as long as transferring dozens of small files. Speculation stops when few guessed
//! files are opened, or when the link is congested.

use crate::lookahead::HIGH_LATENCY_MS;
use kfs_client::RoundTrips;
use lru::LruCache;
use proto::Ino;
use std::num::NonZeroUsize;

/// The most files guessed per miss.
const MAX_BATCH: usize = 64;
/// The size limits of a guessed file and of a batch.
pub const FILE_BYTES: u64 = 128 << 10;
pub const BATCH_BYTES: u64 = 2 << 20;
/// This many misses in quick succession indicate a program rather than a person.
const MIN_MISSES: u32 = 3;
const MAX_MISS_GAP_MS: u64 = 1000;
/// Bounds wasted guesses: each guess costs one credit. A hit earns [`CREDIT_PER_HIT`], and every [`MISSES_PER_CREDIT`]
/// misses earn one, so that speculation can restart.
const MAX_CREDIT: usize = 256;
const CREDIT_PER_HIT: usize = 8;
const MISSES_PER_CREDIT: u32 = 4;
/// A reply that takes this much longer than twice the minimum round trip indicates congestion.
const CONGESTION_MS: u64 = 100;
/// The most guessed files that are remembered.
const MAX_GUESSED: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Debug)]
pub struct Speculation {
    /// Guessed files that have not been opened.
    guessed: LruCache<Ino, ()>,
    credit: usize,
    /// The batch size. Congestion halves it, and each miss without congestion adds one.
    batch: usize,
    /// The number of misses in quick succession. `missed_ms` is the time of the last.
    misses: u32,
    missed_ms: u64,
}

impl Default for Speculation {
    fn default() -> Speculation {
        Speculation {
            guessed: LruCache::new(MAX_GUESSED),
            credit: MAX_CREDIT,
            batch: MAX_BATCH,
            misses: 0,
            missed_ms: 0,
        }
    }
}

impl Speculation {
    /// Records an open. Returns whether the file was guessed.
    pub fn opened(&mut self, ino: Ino) -> bool {
        let was_guessed = self.guessed.pop(&ino).is_some();
        if was_guessed {
            self.credit = (self.credit + CREDIT_PER_HIT).min(MAX_CREDIT);
        }
        was_guessed
    }

    /// Records an open that no prefetch predicted. Returns how many other files of its directory to prefetch.
    pub fn missed(&mut self, now_ms: u64, trips: RoundTrips) -> usize {
        let is_soon = now_ms <= self.missed_ms + MAX_MISS_GAP_MS + trips.last_ms;
        (self.misses, self.missed_ms) = (if is_soon { self.misses.wrapping_add(1) } else { 1 }, now_ms);
        self.credit = (self.credit + usize::from(self.misses.is_multiple_of(MISSES_PER_CREDIT))).min(MAX_CREDIT);
        if trips.last_ms > 2 * trips.least_ms + CONGESTION_MS {
            self.batch /= 2;
            return 0;
        }
        self.batch = (self.batch + 1).min(MAX_BATCH);
        if trips.least_ms < HIGH_LATENCY_MS || self.misses < MIN_MISSES { 0 } else { self.batch.min(self.credit) }
    }

    /// Records guessed files and charges their credit.
    pub fn mark_requested(&mut self, inos: &[Ino]) {
        self.credit = self.credit.saturating_sub(inos.len());
        for ino in inos {
            self.guessed.put(*ino, ());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: RoundTrips = RoundTrips { least_ms: 20, last_ms: 25 };

    /// Simulates `times` misses, `every_ms` apart, and opens every `hit`th guessed file. Returns each batch's size.
    fn miss(speculation: &mut Speculation, times: u64, every_ms: u64, trips: RoundTrips, hit: usize) -> Vec<usize> {
        let mut next = 0;
        let once = |_| {
            let guessed = speculation.missed(speculation.missed_ms + every_ms, trips);
            let inos: Vec<Ino> = (next..next + guessed as u64).map(Ino).collect();
            next += guessed as u64;
            speculation.mark_requested(&inos);
            assert!(inos.iter().skip(hit - 1).step_by(hit).all(|ino| speculation.opened(*ino)));
            guessed
        };
        (0..times).map(once).collect()
    }

    #[test]
    fn speculation_needs_rapid_misses_and_high_latency() {
        assert_eq!(miss(&mut Speculation::default(), 4, 30, FAR, 4), [0, 0, MAX_BATCH, MAX_BATCH]);
        assert_eq!(miss(&mut Speculation::default(), 4, 3000, FAR, 4), [0; 4]);
        assert_eq!(miss(&mut Speculation::default(), 4, 30, RoundTrips { least_ms: 1, last_ms: 2 }, 4), [0; 4]);
    }

    #[test]
    fn guesses_go_on_as_long_as_some_are_right() {
        assert_eq!(miss(&mut Speculation::default(), 1000, 30, FAR, CREDIT_PER_HIT).last(), Some(&MAX_BATCH));
        let wasted: usize = miss(&mut Speculation::default(), 10_000, 30, FAR, usize::MAX).iter().sum();
        assert!(wasted <= MAX_CREDIT + 2500, "{wasted}");
    }

    #[test]
    fn congestion_stops_speculation_and_shrinks_the_batch() {
        let mut speculation = Speculation::default();
        assert_eq!(miss(&mut speculation, 4, 30, RoundTrips { last_ms: 900, ..FAR }, 4), [0; 4]);
        assert_eq!(miss(&mut speculation, 2, 30, FAR, 4), [5, 6]);
    }
}
