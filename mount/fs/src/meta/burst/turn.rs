//! Decides when a burst gives way to a reader such as `ls -l`, which needs a lease to finish. No clocks or I/O.
//!
//! A series of flush requests opens the readers' turn: the server may recall again. The writer pauses only once it
//! loses a directory that it is filling, and in the long run for at most a sixth of its time.

use proto::Ino;
use std::collections::VecDeque;

/// After this many flush requests in a row, readers may recall the delegation. A single `stat` or a plain listing
/// causes fewer.
const MIN_FLUSHES: u64 = 5;
/// The longest gap within a series of flushes.
const GAP_MS: u64 = 100;
const GAP_TRIPS: u64 = 3;
/// The parts of the writer's pause, which covers the recall, the listing's requests and a `stat` of each entry.
const PAUSE_MS: u64 = 50;
const PAUSE_TRIPS: u64 = 10;
const ENTRIES_PER_MS: u64 = 5;
const MAX_PAUSE_MS: u64 = 750;
/// A flush this soon after a pause comes from a reader that has not finished.
const RESUME_MS: u64 = 60;
const RESUME_TRIPS: u64 = 6;
/// How long the writer offers its delegation for recall, in addition to [`PAUSE_TRIPS`] round trips.
const OFFER_MS: u64 = 750;
/// Each millisecond of pause needs this many milliseconds of credit. Credit accrues with time, up to [`MAX_CREDIT_MS`].
const PAUSE_COST: u64 = 6;
const MAX_CREDIT_MS: u64 = 1_500;
const MAX_DIRS: usize = 16;

#[derive(Default)]
pub struct ReaderTurn {
    /// The creates in each recent directory, latest first.
    creates: VecDeque<(Ino, u64)>,
    /// The session's total of flush requests at the last poll.
    flushes: Option<u64>,
    series: u64,
    flushed_ms: u64,
    offered_until_ms: u64,
    /// A directory in which a create has had no delegation since recalls were last allowed.
    missed: Option<Ino>,
    pause: Option<Pause>,
    /// The shortest next pause. It rises while readers outlast the pauses: they may be distant, or the directory larger
    /// than it seems.
    min_pause_ms: u64,
    /// The earliest time at which readers may get another pause.
    earned_at_ms: u64,
}

#[derive(Clone, Copy)]
struct Pause {
    dir: Ino,
    length_ms: u64,
    until_ms: u64,
}

impl ReaderTurn {
    pub fn count_create(&mut self, dir: Ino, is_delegated: bool) {
        if !is_delegated {
            self.missed = Some(dir);
        }
        let index = self.creates.iter().position(|(known, _)| *known == dir);
        let before = index.and_then(|index| self.creates.remove(index)).map_or(0, |(_, count)| count);
        self.creates.push_front((dir, before + 1));
        self.creates.truncate(MAX_DIRS);
    }

    /// Whether readers may recall the delegation now. `flushes` is the session's total of flush requests.
    pub fn poll(&mut self, now_ms: u64, trip_ms: u64, flushes: u64) -> bool {
        let new = flushes - self.flushes.replace(flushes).unwrap_or(flushes);
        if new > 0 && !self.is_open(now_ms) {
            if let Some(pause) = self.pause.take() {
                let was_too_short = now_ms <= pause.until_ms + RESUME_MS + RESUME_TRIPS * trip_ms;
                self.min_pause_ms = if was_too_short { pause.length_ms * 3 / 2 } else { 0 };
            }
            let follows = now_ms <= self.flushed_ms + GAP_MS + GAP_TRIPS * trip_ms;
            self.series = if follows { self.series + new } else { new };
            self.flushed_ms = now_ms;
            if self.series >= MIN_FLUSHES && now_ms >= self.earned_at_ms {
                self.missed = None;
                (self.series, self.offered_until_ms) = (0, now_ms + OFFER_MS + PAUSE_TRIPS * trip_ms);
            }
        }
        self.is_open(now_ms)
    }

    /// How long the writer must wait after closing a file in `dir`.
    pub fn pause_ms(&mut self, now_ms: u64, trip_ms: u64, dir: Ino, is_delegated: bool) -> u64 {
        // A new subdirectory is delegated, but each `mkdir` invalidates the readers' listing of its parent.
        let recalled = if is_delegated { self.missed } else { Some(dir) };
        if now_ms < self.offered_until_ms
            && self.creates.front().is_some_and(|(filled, _)| *filled == dir)
            && let Some(&(_, entries)) = self.creates.iter().find(|(filled, _)| Some(*filled) == recalled)
        {
            let estimate_ms = PAUSE_MS + PAUSE_TRIPS * trip_ms + entries / ENTRIES_PER_MS;
            let length_ms = estimate_ms.max(self.min_pause_ms).min(MAX_PAUSE_MS);
            self.pause = Some(Pause { dir, length_ms, until_ms: now_ms + length_ms });
            self.earned_at_ms = self.earned_at_ms.max(now_ms.saturating_sub(MAX_CREDIT_MS)) + PAUSE_COST * length_ms;
            self.offered_until_ms = 0;
        }
        self.pause.filter(|pause| pause.dir == dir).map_or(0, |pause| pause.until_ms.saturating_sub(now_ms))
    }

    /// Whether readers may recall the delegation now.
    pub fn is_open(&self, now_ms: u64) -> bool {
        now_ms < self.offered_until_ms || self.is_paused(now_ms)
    }

    pub fn is_paused(&self, now_ms: u64) -> bool {
        self.pause.is_some_and(|pause| now_ms < pause.until_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(1);

    /// The start and length of each pause in a minute, beside a reader that never stops.
    fn pauses(flush_every_ms: u64, recalled: Ino) -> Vec<(u64, u64)> {
        let (mut turn, mut pauses) = (ReaderTurn::default(), Vec::new());
        (0..500).for_each(|_| turn.count_create(DIR, true));
        for now_ms in (0..60_000).step_by(25) {
            if turn.poll(now_ms, 0, now_ms / flush_every_ms) && !turn.is_paused(now_ms) {
                pauses.push((now_ms, turn.pause_ms(now_ms, 0, recalled, false)));
            }
        }
        pauses.retain(|(_, length_ms)| *length_ms > 0);
        pauses
    }

    #[test]
    fn a_busy_reader_gets_an_early_turn_and_then_a_sixth_of_the_time() {
        let pauses = pauses(20, DIR);
        assert_eq!(pauses[..4], [(100, 150), (900, 225), (2250, 337), (4275, 505)]);
        assert!(pauses.iter().map(|(_, length_ms)| length_ms).sum::<u64>() <= 10_000 + MAX_PAUSE_MS);
    }

    #[test]
    fn a_writer_of_subdirectories_pauses_for_readers_of_their_parent() {
        let mut turn = ReaderTurn::default();
        (0..499).for_each(|_| turn.count_create(DIR, false));
        assert!(!turn.poll(0, 0, 0) && turn.poll(1, 0, MIN_FLUSHES));
        turn.count_create(Ino(2), true);
        assert_eq!(turn.pause_ms(2, 0, Ino(2), true), 0);
        turn.count_create(DIR, false);
        turn.count_create(Ino(3), true);
        assert_eq!(turn.pause_ms(3, 0, Ino(3), true), PAUSE_MS + 500 / ENTRIES_PER_MS);
    }

    #[test]
    fn occasional_readers_and_those_of_other_directories_cause_no_pause() {
        assert!(pauses(200, DIR).is_empty());
        assert!(pauses(20, Ino(2)).is_empty());
    }
}
