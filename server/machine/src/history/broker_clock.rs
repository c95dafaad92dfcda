//! Records jumps of the brokers' clock, which dates marks. A new leader can have another clock.
//!
//! Marks keep their dates, because clients hold copies of them. Dates are in order between two set-backs, so a time
//! first selects one of those periods, and then a mark in it.

use super::marks::{HOUR_MS, MAX_SKEW_MS, split_marks};
use crate::features::Feature;
use crate::rows::{Transaction, next_position, table};
use proto::{LogTime, Position, Time};
use serde::{Deserialize, Serialize};

const KEY: [u8; 2] = [table::TIMELINE, 0];
const MAX_SET_BACKS: usize = 64;
const MAX_LEAPS: usize = 16;
/// A longer leap is trusted only after [`DOUBT_MS`] of log time.
const TRUSTED_LEAP_MS: u64 = 24 * HOUR_MS as u64;
const DOUBT_MS: u64 = HOUR_MS as u64;

/// One row per partition.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct BrokerClock {
    /// A recent append time and its log time. Without a jump, only changes update it, so that ticks write nothing.
    reading: Option<(i64, LogTime)>,
    leaps: Vec<Leap>,
    set_backs: Vec<SetBack>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Jump {
    from_ms: i64,
    to_ms: i64,
}

/// A jump forward. An idle partition makes one too, because its log time stands still.
#[derive(Serialize, Deserialize)]
struct Leap {
    jump: Jump,
    then: LogTime,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct SetBack {
    jump: Jump,
    at: Position,
    /// Whether the jump corrected the clock. It counts as a correction while that is unknown.
    is_correction: Option<bool>,
}

/// Separates the trees that existed by some time from the later ones.
pub(super) struct Cutoff {
    time: Time,
    period_start: Position,
    period_end: Option<Position>,
}

/// Records a jump that the current record shows.
pub fn note_clock_jump(txn: &mut Transaction) {
    if let Some((clock, true)) = BrokerClock::advanced(txn) {
        clock.store(txn);
    }
}

/// The brokers' time before a recent leap, which may come from a wrong clock.
pub(super) fn before_recent_leap_ms(txn: &mut Transaction) -> Option<i64> {
    let leaps = BrokerClock::advanced(txn)?.0.leaps;
    let is_doubted = |leap: &&Leap| leap.jump.size_ms() > TRUSTED_LEAP_MS && txn.ctx.now < leap.then.plus_ms(DOUBT_MS);
    leaps.iter().filter(is_doubted).map(|leap| leap.jump.from_ms).min()
}

impl BrokerClock {
    /// The clock as of the current record, and whether it has just jumped.
    pub fn advanced(txn: &mut Transaction) -> Option<(BrokerClock, bool)> {
        let to_ms = txn.ctx.append_ms.filter(|_| txn.ctx.has(Feature::ClockJumps))?;
        let mut clock: BrokerClock = txn.rows.get(&KEY).unwrap_or_default();
        let Some((from_ms, then)) = clock.reading.replace((to_ms, txn.ctx.now)) else { return Some((clock, true)) };
        let expected_ms = from_ms.saturating_add_unsigned(txn.ctx.now.0.saturating_sub(then.0));
        if to_ms > expected_ms.saturating_add(MAX_SKEW_MS) {
            clock.add_leap(Jump { from_ms: expected_ms, to_ms }, txn.ctx.now);
        } else if to_ms < from_ms.saturating_sub(MAX_SKEW_MS) {
            clock.add_set_back(Jump { from_ms: expected_ms, to_ms }, txn.ctx.at);
        } else {
            return Some((clock, false));
        }
        Some((clock, true))
    }

    pub fn store(&self, txn: &mut Transaction) {
        txn.rows.put(&KEY, self);
    }

    pub fn went_back_after(&self, at: Position) -> bool {
        self.set_backs.last().is_some_and(|set_back| set_back.at > at)
    }

    fn add_leap(&mut self, jump: Jump, then: LogTime) {
        let is_undone = |last: &&mut SetBack| {
            last.is_correction.is_none()
                && jump.from_ms < last.jump.from_ms
                && jump.size_ms().abs_diff(last.jump.size_ms()) < last.jump.size_ms() / 10
        };
        match self.set_backs.last_mut().filter(is_undone) {
            Some(last) => last.is_correction = Some(false),
            None => push_bounded(&mut self.leaps, Leap { jump, then }, MAX_LEAPS),
        }
    }

    fn add_set_back(&mut self, jump: Jump, at: Position) {
        let is_undone = |leap: &Leap| (leap.jump.from_ms..leap.jump.to_ms).contains(&jump.to_ms);
        let is_correction = self.leaps.iter().any(is_undone).then_some(true);
        push_bounded(&mut self.set_backs, SetBack { jump, at, is_correction }, MAX_SET_BACKS);
    }
}

fn push_bounded<T>(list: &mut Vec<T>, item: T, max_items: usize) {
    list.push(item);
    list.drain(..list.len().saturating_sub(max_items));
}

impl Jump {
    fn size_ms(self) -> u64 {
        self.from_ms.abs_diff(self.to_ms)
    }
}

impl SetBack {
    /// When the set-back happened, by the clock that was right.
    fn time(self) -> Time {
        Time::from_millis(if self.is_correction == Some(false) { self.jump.from_ms } else { self.jump.to_ms })
    }

    /// The current namespace's marks before the returned position show trees from before this set-back.
    fn boundary(self, txn: &mut Transaction) -> Position {
        if txn.timeline().newest_at < self.at {
            return next_position(txn.ctx.at);
        }
        // The first change after a set-back always sets a mark, but that mark may have expired.
        let latest = Time::from_millis(self.jump.from_ms.saturating_add(2 * MAX_SKEW_MS));
        let first = split_marks(txn, |mark| mark.at < self.at).1.filter(|mark| mark.time <= latest);
        first.map_or(self.at, |mark| next_position(mark.at))
    }
}

impl Cutoff {
    pub fn at(txn: &mut Transaction, time: Time) -> Cutoff {
        let set_backs = BrokerClock::advanced(txn).map(|(clock, _)| clock.set_backs).unwrap_or_default();
        let last = set_backs.iter().rposition(|set_back| set_back.time() <= time);
        let period_start = last.map(|index| set_backs[index].boundary(txn)).unwrap_or_default();
        let period_end = set_backs.get(last.map_or(0, |index| index + 1)).map(|next| next.boundary(txn));
        Cutoff { time, period_start, period_end }
    }

    /// Whether the tree at `at`, whose last change has the date `changed`, existed by the cutoff.
    pub fn includes(&self, at: Position, changed: Time) -> bool {
        at < self.period_start || changed <= self.time && self.period_end.is_none_or(|end| at < end)
    }
}
