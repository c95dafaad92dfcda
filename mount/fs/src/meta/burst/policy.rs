//! Decides when a burst starts, pauses and ends, and when acquiring a directory is worthwhile. No clocks or I/O.

use proto::Ino;
use std::collections::VecDeque;

/// Creates in quick succession that start a burst, or make a time slice worthwhile.
const MIN_CREATES: u64 = 4;
/// The creates that start a burst under a delegation. There is no hurry then, and a handful of files should not keep
/// readers from caching.
const MIN_DELEGATED_CREATES: u64 = 16;
/// The longest gap between the creates that start a burst.
const START_GAP_MS: u64 = 50;
/// A burst ends after this long without a create.
const END_GAP_MS: u64 = 250;
/// The round trips per new file in a contended directory, which are added to [`START_GAP_MS`] and [`END_GAP_MS`].
const TRIPS_PER_FILE: u64 = 8;
/// The most creates between two attempts to acquire a directory's delegation.
const MAX_BACKOFF: u32 = 32;
/// Up to this many flush requests between two renewals never end a burst.
const MIN_FLUSHES: u64 = 4;
/// Readers count as busy if they cause this many flushes between two renewals, or wait this long for fewer.
const BUSY_FLUSHES: u64 = 8;
const BUSY_WAIT_MS: u64 = 300;
/// The writer pauses after this many renewals in a row with busy readers, which is about a second.
const MAX_BUSY_RENEWALS: u64 = 2;
/// Later pauses take one more renewal for each such part of their length, so that a distant writer keeps its speed.
const PAUSE_MS_PER_RENEWAL: u64 = 250;
/// A pause lets a reader such as `ls -l` recall and list the directory, and then finish from its cache.
const PAUSE_MS: u64 = 200;
const PAUSE_TRIPS: u64 = 10;
const MAX_PAUSE_MS: u64 = 750;
const MAX_MISSED: usize = 8;
/// An acquired directory is likely to be recalled within this time.
const CONTESTED_MS: u64 = 1_000;

#[derive(Default)]
pub struct Policy {
    /// No burst starts before this time; `None` disables bursts.
    allowed_from_ms: Option<u64>,
    /// During a burst, the directory of the latest create.
    current: Option<Ino>,
    creates: u64,
    streak: u64,
    active_ms: u64,
    /// The directories of the latest creates that had no delegation.
    missed: VecDeque<Ino>,
    /// The latest directory in `missed`, until its names are loaded.
    unloaded: Option<Ino>,
    backoff: u32,
    skips: u32,
    acquired: Option<(Ino, u64)>,
    paused_until_ms: Option<u64>,
}

impl Policy {
    /// Ends the current burst, and allows the next from this time on.
    pub fn restart_at(&mut self, from_ms: u64) {
        (self.allowed_from_ms, self.current, self.streak) = (Some(from_ms), None, 0);
    }

    pub fn creates(&self) -> u64 {
        self.creates
    }

    /// Counts a create. Returns whether it starts a burst.
    pub fn create(&mut self, now_ms: u64, trip_ms: u64, dir: Ino, is_delegated: bool) -> bool {
        let follows = now_ms <= self.active_ms + START_GAP_MS + TRIPS_PER_FILE * trip_ms;
        self.streak = if follows { self.streak + 1 } else { 1 };
        self.creates += 1;
        self.active_ms = now_ms;
        let needed = if is_delegated { MIN_DELEGATED_CREATES } else { MIN_CREATES };
        let qualifies = self.streak >= needed && self.allowed_from_ms.is_some_and(|from_ms| now_ms >= from_ms);
        (qualifies || self.current.is_some()) && self.current.replace(dir).is_none()
    }

    /// The burst's directory, or `None` once it is idle. Waiting for another mount is not idleness.
    pub fn poll(&mut self, now_ms: u64, trip_ms: u64, is_waiting: bool) -> Option<Ino> {
        if is_waiting {
            self.active_ms = now_ms;
        }
        self.current.filter(|_| now_ms <= self.active_ms + END_GAP_MS + TRIPS_PER_FILE * trip_ms)
    }

    /// Whether to request the delegation for a create that has none. A single create is cheaper on the server.
    pub fn should_acquire(&mut self, dir: Ino) -> bool {
        self.unloaded = Some(dir);
        if !self.missed.contains(&dir) {
            self.missed.push_front(dir);
            self.missed.truncate(MAX_MISSED);
            return false;
        }
        if self.current.is_none() || self.paused_until_ms.is_some() {
            return false;
        }
        let is_due = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        is_due
    }

    /// Whether a delegated create must fetch the directory's names first. True once after the server has granted the
    /// delegation unrequested.
    pub fn should_load(&mut self, dir: Ino) -> bool {
        self.current.is_some() && self.unloaded.take_if(|unloaded| *unloaded == dir).is_some()
    }

    /// Returns the end of the pause.
    pub fn start_pause(&mut self, now_ms: u64, trip_ms: u64) -> u64 {
        *self.paused_until_ms.insert(now_ms + pause_ms(trip_ms))
    }

    pub fn resume(&mut self, now_ms: u64) {
        (self.paused_until_ms, self.active_ms) = (None, now_ms);
    }

    /// During a pause, the burst's directory and the end of the pause.
    pub fn pause(&self) -> Option<(Ino, u64)> {
        self.current.zip(self.paused_until_ms)
    }

    pub fn slice_started(&mut self, now_ms: u64, dir: Ino) {
        self.acquired = Some((dir, now_ms));
        self.unloaded = None;
    }

    /// Backs off from acquiring directories if the last time slice had few creates, as when mounts wait for each
    /// other's files. A refused request counts as a slice without creates.
    pub fn slice_ended(&mut self, creates: u64) {
        (self.skips, self.backoff) =
            if creates >= MIN_CREATES { (0, 0) } else { (self.backoff, (2 * self.backoff).clamp(1, MAX_BACKOFF)) };
    }

    pub fn is_contested(&self, now_ms: u64, dir: Ino) -> bool {
        self.acquired.is_some_and(|(acquired, at_ms)| acquired == dir && now_ms < at_ms + CONTESTED_MS)
    }
}

/// Compares what a burst saves its writer with what it costs readers, which cannot cache meanwhile.
#[derive(Default)]
pub struct ReaderLoad {
    /// The creates and flushes at the last renewal.
    counted: Option<(u64, u64)>,
    busy_renewals: u64,
    extra_renewals: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Continue,
    /// The writer waits briefly, so that readers get leases and finish.
    Pause,
    /// The writer is slow enough to do without a delegation.
    End,
}

impl ReaderLoad {
    /// Takes the totals at a renewal.
    pub fn judge(&mut self, creates: u64, flushes: u64, trip_ms: u64) -> Verdict {
        let Some(before) = self.counted.replace((creates, flushes)) else { return Verdict::Continue };
        let (creates, flushes) = (creates - before.0, flushes - before.1);
        let is_busy = flushes >= BUSY_FLUSHES || flushes * 2 * trip_ms >= BUSY_WAIT_MS;
        self.busy_renewals = if is_busy { self.busy_renewals + 1 } else { 0 };
        if flushes > MIN_FLUSHES && flushes > 2 * creates {
            Verdict::End
        } else if self.busy_renewals >= MAX_BUSY_RENEWALS + self.extra_renewals {
            (self.busy_renewals, self.extra_renewals) = (0, pause_ms(trip_ms) / PAUSE_MS_PER_RENEWAL);
            Verdict::Pause
        } else {
            Verdict::Continue
        }
    }
}

fn pause_ms(trip_ms: u64) -> u64 {
    (PAUSE_MS + PAUSE_TRIPS * trip_ms).min(MAX_PAUSE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(1);

    fn starts(policy: &mut Policy, gap_ms: u64, trip_ms: u64) -> Vec<u64> {
        (1..10).filter(|number| policy.create(number * gap_ms, trip_ms, DIR, false)).collect()
    }

    fn enabled() -> Policy {
        Policy { allowed_from_ms: Some(0), ..Policy::default() }
    }

    #[test]
    fn a_burst_starts_once_and_only_at_speed() {
        assert_eq!(starts(&mut enabled(), 1, 0), [4]);
        assert_eq!(starts(&mut enabled(), 100, 20), [4]);
        assert!(starts(&mut enabled(), 100, 1).is_empty());
        assert!(starts(&mut Policy::default(), 1, 0).is_empty());
        let mut policy = enabled();
        assert_eq!((1..100).find(|now_ms| policy.create(*now_ms, 0, DIR, true)), Some(16));
    }

    #[test]
    fn a_burst_lasts_while_it_waits_for_another_mount() {
        let mut policy = enabled();
        starts(&mut policy, 1, 0);
        assert_eq!([policy.poll(1_000, 0, true), policy.poll(2_000, 0, false)], [Some(DIR), None]);
    }

    #[test]
    fn busy_readers_pause_a_fast_writer_and_end_a_slow_burst() {
        use Verdict::{Continue, End, Pause};
        let mut load = ReaderLoad::default();
        let totals = [(0, 0), (500, 30), (1000, 60), (1500, 90), (1501, 92), (1550, 122), (1554, 131)];
        let verdicts = totals.map(|(creates, flushes)| load.judge(creates, flushes, 0));
        assert_eq!(verdicts, [Continue, Continue, Pause, Continue, Continue, Continue, End]);
        let mut distant = ReaderLoad::default();
        let pauses = (0..13).filter(|n| distant.judge(500 * n, 2 * n, 100) == Pause);
        assert_eq!(Vec::from_iter(pauses), [2, 7, 12]);
    }

    #[test]
    fn a_burst_outlasts_its_pause_and_acquires_nothing_meanwhile() {
        let mut policy = enabled();
        starts(&mut policy, 1, 0);
        let until_ms = policy.start_pause(10, 1_000);
        assert_eq!(policy.pause(), Some((DIR, 10 + MAX_PAUSE_MS)));
        assert!((0..2).all(|_| !policy.should_acquire(DIR)));
        policy.resume(until_ms);
        assert_eq!((policy.pause(), policy.poll(until_ms, 0, false)), (None, Some(DIR)));
        assert!(policy.should_acquire(DIR));
    }

    #[test]
    fn useless_slices_become_rare() {
        let (mut policy, mut attempts) = (enabled(), Vec::new());
        starts(&mut policy, 1, 0);
        for number in 0..110 {
            if policy.should_acquire(DIR) {
                policy.slice_ended(1);
                attempts.push(number);
            }
        }
        assert_eq!(attempts, [1, 2, 4, 7, 12, 21, 38, 71, 104]);
        policy.slice_ended(MIN_CREATES);
        assert!(policy.should_acquire(DIR));
    }
}
