//! Estimates the server's time, which file timestamps use.
//!
//! * The local steady clock advances the time from the login. The error is up to half the login's duration, plus the
//!   skew between servers.
//! * The estimate is never before a change that this mount has seen. `make` relies on that, and the server would
//!   otherwise move a write's time forward, so that other clients would see another time than its writer.

use proto::Time;
use proto::message::{Attr, Listing, Outcome};
use std::sync::atomic::{AtomicI64, Ordering};

const NANOS_PER_MS: i64 = 1_000_000;

/// What one estimate of the server's time may differ from another by without a clock's having been set.
const CLOCK_SET_MS: u64 = 1_000;

/// The server lets requests be this far ahead of the log.
const AHEAD_OF_LOG_MS: i64 = 10_000;

pub struct ServerTime {
    /// What is added to this machine's steady time.
    ahead_ms: AtomicI64,
    /// When the latest change that was seen was made, since 1970.
    seen_nanos: AtomicI64,
}

impl ServerTime {
    pub fn new(ahead_ms: i64) -> ServerTime {
        ServerTime { ahead_ms: AtomicI64::new(ahead_ms), seen_nanos: AtomicI64::new(0) }
    }

    /// One of the clocks may have been set since. What estimates differ by of themselves moves nothing: times would go back.
    pub fn learn(&self, ahead_ms: i64) {
        let known_ms = self.ahead_ms.load(Ordering::Relaxed);
        if known_ms.abs_diff(ahead_ms) >= CLOCK_SET_MS {
            self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        }
    }

    /// An answer shows when something was changed; the log has put it in at `appended_ms`, or does not tell (0).
    /// The steady clock shows `steady_nanos` now.
    pub fn see(&self, outcome: &Outcome, appended_ms: i64, steady_nanos: i128) {
        let steady_ms = (steady_nanos / i128::from(NANOS_PER_MS)) as i64;
        if appended_ms > steady_ms + self.ahead_ms.load(Ordering::Relaxed) + AHEAD_OF_LOG_MS {
            // What is in the log has been put there by now: the server's clock was wrong at the login.
            self.ahead_ms.store(appended_ms - steady_ms, Ordering::Relaxed);
        }
        let Some(changed) = latest_change(outcome) else { return };
        // What is further ahead is of when the log's clock was wrong, and the server would correct whoever follows.
        if appended_ms > 0 && changed > Time::from_millis(appended_ms.saturating_add(AHEAD_OF_LOG_MS)) {
            return;
        }
        let nanos = changed.secs.saturating_mul(1_000 * NANOS_PER_MS).saturating_add(changed.nanos.into());
        self.seen_nanos.fetch_max(nanos, Ordering::Relaxed);
    }

    /// What it is when this machine's steady clock shows that.
    pub fn at(&self, steady_nanos: i128) -> Time {
        let at = |ahead_ms: i64| steady_nanos + i128::from(ahead_ms) * i128::from(NANOS_PER_MS);
        let ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        let behind = i128::from(self.seen_nanos.load(Ordering::Relaxed)) - at(ahead_ms);
        if behind <= 0 {
            return Time::from_nanos(at(ahead_ms));
        }
        // From now on: if only this time were later, many in a row would run ahead.
        let ahead_ms = ahead_ms + (behind / i128::from(NANOS_PER_MS)) as i64 + 1;
        self.ahead_ms.fetch_max(ahead_ms, Ordering::Relaxed);
        Time::from_nanos(at(ahead_ms))
    }
}

/// The latest change that an answer tells of.
fn latest_change(outcome: &Outcome) -> Option<Time> {
    let latest = |first: &Attr, others: &mut dyn Iterator<Item = &Attr>| {
        others.map(|attr| attr.ctime).fold(first.ctime, Time::max)
    };
    let listed = |listing: &Listing| latest(&listing.dir, &mut listing.entries.iter().map(|entry| &entry.attr));
    match outcome {
        Outcome::Entry(attr)
        | Outcome::Removed(attr)
        | Outcome::Extents { attr, .. }
        | Outcome::Cloned { to: attr, .. } => Some(attr.ctime),
        Outcome::Renamed { moved, other } => Some(latest(moved, &mut other.iter().map(|other| &**other))),
        Outcome::Each(results) => results.iter().flatten().filter_map(latest_change).max(),
        Outcome::Listing(listing) => Some(listed(listing)),
        Outcome::Listings { listings, .. } => listings.iter().map(listed).max(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_support::fixture;

    fn at_ms(ms: i64) -> i128 {
        i128::from(ms) * i128::from(NANOS_PER_MS)
    }

    fn changed(ctime: Time) -> Outcome {
        Outcome::Entry(fixture::file(ctime))
    }

    #[test]
    fn nothing_is_done_before_what_was_seen() {
        let time = ServerTime::new(5_000);
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(6_000));
        time.see(&changed(Time::from_millis(5_000)), 5_000, at_ms(1_000));
        assert_eq!(time.at(at_ms(1_001)), Time::from_millis(6_001));
        // By the clock of somebody whose login has taken longer.
        let other = Time::from_nanos(at_ms(9_000) + 7);
        time.see(&changed(other), 6_001, at_ms(1_001));
        let next = time.at(at_ms(1_002));
        assert!(next > other && next <= Time::from_millis(9_001), "{next:?}");
        // It goes on from there, and no faster.
        assert_eq!(time.at(at_ms(1_012)), Time::from_millis(9_011));
    }

    #[test]
    fn what_was_changed_while_the_logs_clock_was_wrong_is_not_followed() {
        let time = ServerTime::new(0);
        time.see(&changed(Time::from_millis(86_400_000)), 1_000, at_ms(1_000));
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(1_000));
        // But where the server's was, by which this mount went.
        time.see(&changed(Time::from_millis(86_400_000)), 86_401_000, at_ms(1_001));
        assert_eq!(time.at(at_ms(1_001)), Time::from_millis(86_401_000));
    }

    #[test]
    fn a_server_that_did_not_know_the_time_at_the_login_is_not_followed_for_ever() {
        let time = ServerTime::new(-86_400_000);
        time.see(&changed(Time::from_millis(1)), 5_000, at_ms(5_000));
        assert_eq!(time.at(at_ms(5_001)), Time::from_millis(5_001));
    }

    #[test]
    fn what_two_estimates_differ_by_moves_nothing() {
        let time = ServerTime::new(0);
        time.learn(-900);
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(1_000));
        time.learn(3_600_000);
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(3_601_000));
    }
}
