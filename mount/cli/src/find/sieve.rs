//! Turns the tests of `kfs find` into a sieve for the server. It passes every match, and the client tests those again.

use super::{FindArgs, Number};
use proto::Time;
use proto::message::{FileKind, Sieve};
use std::cmp::Ordering;
use std::ops::RangeInclusive;

const MINUTE_SECS: i128 = 60;
const DAY_SECS: i128 = 24 * 60 * MINUTE_SECS;
/// Beyond every size and time.
const UNBOUNDED: i128 = 1 << 100;

impl FindArgs {
    /// `None` if every file passes.
    pub(super) fn sieve(&self, newer: Option<Time>, now_nanos: i128) -> Option<Sieve> {
        if !self.kinds.is_empty() && !self.kinds.contains(&FileKind::File) {
            return Some(Sieve::totals_only());
        }
        if !self.picks_files() {
            return None;
        }
        let name_part = self.name.iter().map(|glob| glob.required()).max_by_key(|part| part.len()).unwrap_or_default();
        let sizes = self.size.iter().map(|(number, unit)| number.bounds((*unit).into()));
        let sizes = overlap(sizes.chain(self.empty.then_some(0..=0)));
        let days = self.mtime.iter().map(|number| number.bounds(DAY_SECS));
        let ages = overlap(days.chain(self.mmin.iter().map(|number| number.bounds(MINUTE_SECS))));
        let now_secs = now_nanos.div_euclid(1_000_000_000);
        // The margins are for the fractions of both times.
        let oldest = (now_secs - ages.end() - 1).max(newer.map_or(-UNBOUNDED, |time| time.secs.into()));
        let newest = now_secs - ages.start() + 1;
        let size = |bytes: i128| bytes.clamp(0, u64::MAX.into()) as u64;
        let time = |secs: i128| secs.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        Some(Sieve {
            name_part: name_part.to_vec(),
            sizes: size(*sizes.start())..size(sizes.end() + 1),
            mtime_secs: time(oldest)..time(newest + 1),
        })
    }
}

impl Number {
    /// The values that can pass, however they are rounded to `unit`.
    fn bounds(self, unit: i128) -> RangeInclusive<i128> {
        let Number(order, count) = self;
        match order {
            Ordering::Less => -UNBOUNDED..=count * unit,
            Ordering::Equal => (count - 1) * unit..=(count + 1) * unit,
            Ordering::Greater => count * unit..=UNBOUNDED,
        }
    }
}

fn overlap(ranges: impl Iterator<Item = RangeInclusive<i128>>) -> RangeInclusive<i128> {
    ranges.fold(-UNBOUNDED..=UNBOUNDED, |all, next| *all.start().max(next.start())..=*all.end().min(next.end()))
}

#[test]
fn the_bounds_hold_every_value_that_passes() {
    for number in ["0", "+0", "-1", "3", "+3", "-3"].map(|text| text.parse::<Number>().unwrap()) {
        for value in -300..=400_i128 {
            let passes = number.accepts_minutes(value * 1_000_000_000) || number.accepts((value + 59).div_euclid(60));
            assert!(!passes || number.bounds(MINUTE_SECS).contains(&value), "{value}");
            assert!(!number.accepts_days(value * 1_440_000_000_000) || number.bounds(60).contains(&value), "{value}");
        }
    }
}
