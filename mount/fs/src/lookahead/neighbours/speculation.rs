//! Reading around a file. Interpreters, compilers and `git status` open many files of a directory, in an order that nothing
//! foretells. Far from the server one round trip takes as long as dozens of small files do, so whoever has to wait for one gets
//! the others of its directory too. Pure.
//!
//! Guessing stops where it does not pay: where few of these files are opened, and where answers begin to stand in queues.

use crate::lookahead::HIGH_LATENCY_MS;
use kfs_client::Trips;
use lru::LruCache;
use proto::Ino;
use std::num::NonZeroUsize;

/// Files that are asked for with one that is waited for, at most.
const MAX_BATCH: usize = 64;
/// A larger file is not guessed at, and a batch ends at so much content; in bytes.
pub const FILE_BYTES: u64 = 128 << 10;
pub const BATCH_BYTES: u64 = 2 << 20;
/// Who has waited for so many files, each within so many milliseconds of the one before, is a program and no person.
const MIN_MISSES: u32 = 3;
const MAX_MISS_GAP_MS: u64 = 1000;
/// Files that may be asked for in vain, at first and at most. Each that is opened pays for [`HIT`] more, and each
/// [`MISSES_FOR_ONE`] that are waited for pay for one, so that guessing can begin again.
const MAX_CREDIT: usize = 256;
const CREDIT_PER_HIT: usize = 8;
const MISSES_PER_CREDIT: u32 = 4;
/// An answer that took twice the way's own time and so many milliseconds more stood in a queue.
const CONGESTION_MS: u64 = 100;
/// Files that are remembered to have been guessed.
const MAX_GUESSED: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Debug)]
pub struct Speculation {
    /// Asked for, and not opened since.
    guessed: LruCache<Ino, ()>,
    credit: usize,
    /// What the way takes at once: halved by a queue, and one more with each wait that met none.
    batch: usize,
    /// Files waited for one after the other, and when the last one was.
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
    /// A file is opened. Whether it was guessed.
    pub fn opened(&mut self, ino: Ino) -> bool {
        let was_guessed = self.guessed.pop(&ino).is_some();
        if was_guessed {
            self.credit = (self.credit + CREDIT_PER_HIT).min(MAX_CREDIT);
        }
        was_guessed
    }

    /// A file is waited for that nobody had thought of. How many others of its directory should be asked for.
    pub fn missed(&mut self, now_ms: u64, trips: Trips) -> usize {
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

    /// These are asked for.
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

    const FAR: Trips = Trips { least_ms: 20, last_ms: 25 };

    /// Waits for so many files, one every `every_ms`, and opens each `hit`th of those that are guessed. Gives how many each
    /// wait has brought.
    fn miss(speculation: &mut Speculation, times: u64, every_ms: u64, trips: Trips, hit: usize) -> Vec<usize> {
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
        assert_eq!(miss(&mut Speculation::default(), 4, 30, Trips { least_ms: 1, last_ms: 2 }, 4), [0; 4]);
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
        assert_eq!(miss(&mut speculation, 4, 30, Trips { last_ms: 900, ..FAR }, 4), [0; 4]);
        assert_eq!(miss(&mut speculation, 2, 30, FAR, 4), [5, 6]);
    }
}
