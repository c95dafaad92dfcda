//! Estimates the server's time, which file timestamps use.
//!
//! * The local steady clock advances the time from the login. The error is up to half the login's duration, plus the
//!   skew between servers.
//! * The estimate is never before a change that this mount has seen. `make` relies on that, and the server would
//!   otherwise move a write's time forward, so that other clients would see another time than its writer.
//! * The estimate follows a broker whose clock is far ahead of the server's, but only until they agree again.

use proto::Time;
use proto::message::{Attr, Listing, Outcome};
use std::sync::atomic::{AtomicI64, Ordering};

const NANOS_PER_MS: i64 = 1_000_000;

/// Two estimates that differ by this much show that a clock was set.
const CLOCK_SET_MS: u64 = 1_000;

/// The server lets requests be this far ahead of the log.
const AHEAD_OF_LOG_MS: i64 = 10_000;

pub struct ServerTime {
    /// The estimate minus this machine's steady time.
    ahead_ms: AtomicI64,
    /// The value of `ahead_ms` that the last login measured.
    login_ahead_ms: AtomicI64,
    /// The Unix time of the latest change that a reply has shown.
    seen_nanos: AtomicI64,
}

impl ServerTime {
    pub fn new(ahead_ms: i64) -> ServerTime {
        ServerTime { ahead_ms: ahead_ms.into(), login_ahead_ms: ahead_ms.into(), seen_nanos: 0.into() }
    }

    /// Takes the estimate of a new login. Ignores a small difference, which would make times go back.
    pub fn learn(&self, ahead_ms: i64) {
        self.login_ahead_ms.store(ahead_ms, Ordering::Relaxed);
        let known_ms = self.ahead_ms.load(Ordering::Relaxed);
        if known_ms.abs_diff(ahead_ms) >= CLOCK_SET_MS {
            self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        }
    }

    /// Updates the estimate from a reply. `appended_ms` is the reply's append time, or 0 if the log has none.
    pub fn see(&self, outcome: &Outcome, appended_ms: i64, steady_nanos: i128) {
        let steady_ms = (steady_nanos / i128::from(NANOS_PER_MS)) as i64;
        let limit_ms = appended_ms.saturating_add(AHEAD_OF_LOG_MS);
        let (ahead_ms, login_ahead_ms) =
            (self.ahead_ms.load(Ordering::Relaxed), self.login_ahead_ms.load(Ordering::Relaxed));
        let agrees_with_login = appended_ms.abs_diff(steady_ms + login_ahead_ms) < AHEAD_OF_LOG_MS as u64;
        let latest_ms = (steady_ms + ahead_ms).max(self.seen_nanos.load(Ordering::Relaxed) / NANOS_PER_MS);
        if agrees_with_login && latest_ms > limit_ms.max(steady_ms + login_ahead_ms + AHEAD_OF_LOG_MS) {
            // The broker's clock was corrected, so the times learnt from it are wrong.
            self.seen_nanos.store(0, Ordering::Relaxed);
            self.ahead_ms.store(login_ahead_ms, Ordering::Relaxed);
        }
        if appended_ms > steady_ms + self.ahead_ms.load(Ordering::Relaxed) + AHEAD_OF_LOG_MS {
            // The server's clock may have been behind at the login.
            self.ahead_ms.store(appended_ms - steady_ms, Ordering::Relaxed);
        }
        let Some(changed) = latest_change(outcome) else { return };
        // Such a change was dated by a wrong clock. The server would correct a request that followed it.
        if appended_ms > 0 && changed > Time::from_millis(limit_ms) {
            return;
        }
        let nanos = changed.secs.saturating_mul(1_000 * NANOS_PER_MS).saturating_add(changed.nanos.into());
        self.seen_nanos.fetch_max(nanos, Ordering::Relaxed);
    }

    /// The server's time at this reading of the steady clock.
    pub fn at(&self, steady_nanos: i128) -> Time {
        let at = |ahead_ms: i64| steady_nanos + i128::from(ahead_ms) * i128::from(NANOS_PER_MS);
        let ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        let behind = i128::from(self.seen_nanos.load(Ordering::Relaxed)) - at(ahead_ms);
        if behind <= 0 {
            return Time::from_nanos(at(ahead_ms));
        }
        // Move the estimate itself, so that later calls continue from here at the normal rate.
        let ahead_ms = ahead_ms + (behind / i128::from(NANOS_PER_MS)) as i64 + 1;
        self.ahead_ms.fetch_max(ahead_ms, Ordering::Relaxed);
        Time::from_nanos(at(ahead_ms))
    }
}

/// The time of the latest change that a reply shows.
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
    fn the_estimate_is_after_every_seen_change() {
        let time = ServerTime::new(5_000);
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(6_000));
        time.see(&changed(Time::from_millis(5_000)), 5_000, at_ms(1_000));
        assert_eq!(time.at(at_ms(1_001)), Time::from_millis(6_001));
        // Dated by a client whose login took longer.
        let other = Time::from_nanos(at_ms(9_000) + 7);
        time.see(&changed(other), 6_001, at_ms(1_001));
        let next = time.at(at_ms(1_002));
        assert!(next > other && next <= Time::from_millis(9_001), "{next:?}");
        // The estimate continues at the normal rate.
        assert_eq!(time.at(at_ms(1_012)), Time::from_millis(9_011));
    }

    #[test]
    fn a_change_far_ahead_of_the_log_is_ignored() {
        let time = ServerTime::new(0);
        time.see(&changed(Time::from_millis(86_400_000)), 1_000, at_ms(1_000));
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(1_000));
        // The change counts once the log's time agrees with it.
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
    fn the_estimate_returns_when_the_brokers_clock_is_corrected() {
        let (time, misdated) = (ServerTime::new(0), changed(Time::from_millis(3_601_000)));
        time.see(&misdated, 3_601_000, at_ms(1_000));
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(3_601_000));
        time.see(&misdated, 30_000, at_ms(30_000));
        assert_eq!(time.at(at_ms(31_000)), Time::from_millis(31_000));
    }

    #[test]
    fn a_small_difference_between_logins_is_ignored() {
        let time = ServerTime::new(0);
        time.learn(-900);
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(1_000));
        time.learn(3_600_000);
        assert_eq!(time.at(at_ms(1_000)), Time::from_millis(3_601_000));
    }
}
