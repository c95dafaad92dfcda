//! Decides whether a requested chunk is lost or only delayed. It reads no clock.
//!
//! Chunks arrive in request order, so a chunk is lost once a much later request is served. Silence is ambiguous: Kafka
//! delivers a fetch of up to 8 MiB at once, which takes seven seconds at 10 Mbit/s. So silence triggers only a small
//! probe, with backoff. If the rest was lost, the probe overtakes it; if not, little arrives twice. Compare RFC 5682.

use std::time::Duration;
use tokio::time::Instant;

/// The silence before the first probe. A chunk also counts as lost once a request this much later is served.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The longest interval between probes.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);
/// How many chunks a probe requests again.
pub(super) const PROBES: usize = 1;

#[derive(Default)]
pub(super) struct LossDetector {
    last: Option<Instant>,
    /// The latest request time among the chunks that have arrived.
    newest: Option<Instant>,
    /// The time of the last probe, and the number of probes since a chunk arrived.
    probed: Option<Instant>,
    probes: u32,
    slow_download_bytes: u64,
    link_busy_until: Option<Instant>,
}

impl LossDetector {
    pub fn note_arrival(&mut self, now: Instant, requested_at: Instant) {
        (self.last, self.probes) = (Some(now), 0);
        self.newest = self.newest.max(Some(requested_at));
    }

    /// Postpones probes while bytes arrive over a slow link, where a probe would only queue a duplicate.
    pub fn observe_link(&mut self, now: Instant, slow_download_bytes: u64) {
        if std::mem::replace(&mut self.slow_download_bytes, slow_download_bytes) != slow_download_bytes {
            self.link_busy_until = Some(now + RETRY_AFTER);
        }
    }

    /// Whether a chunk that was requested at this time is lost.
    pub fn is_overtaken(&self, requested_at: Instant) -> bool {
        self.newest.is_some_and(|newest| newest >= requested_at + RETRY_AFTER)
    }

    /// Whether to send a probe now, which then counts as sent. `first` is the time of the oldest outstanding request,
    /// and `expected` is how long all outstanding chunks should take.
    pub fn probe(&mut self, now: Instant, first: Instant, expected: Duration) -> bool {
        let since = [Some(first), self.last, self.probed].into_iter().flatten().max().unwrap_or(first);
        let expected = if self.link_busy_until > Some(now) { MAX_RETRY_AFTER } else { expected };
        let silence = expected.max(RETRY_AFTER).saturating_mul(1 << self.probes.min(4)).min(MAX_RETRY_AFTER);
        let is_silent = now >= since + silence;
        if is_silent {
            (self.probed, self.probes) = (Some(now), self.probes + 1);
        }
        is_silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Duration = Duration::ZERO;

    #[test]
    fn arriving_bytes_delay_a_probe_up_to_the_bound() {
        let (begun, mut loss) = (Instant::now(), LossDetector::default());
        let first_probe = (1..100).find(|second| {
            let now = begun + Duration::from_secs(*second);
            loss.observe_link(now, second * 60_000);
            loss.probe(now, begun, NONE)
        });
        assert_eq!(first_probe, Some(MAX_RETRY_AFTER.as_secs()));
    }

    #[test]
    fn probes_after_a_silence_back_off() {
        let begun = Instant::now();
        let at = |ms: u64| begun + Duration::from_millis(ms);
        let mut loss = LossDetector::default();
        assert!(!loss.probe(at(1999), at(0), NONE) && loss.probe(at(2000), at(0), NONE));
        assert!(!loss.probe(at(5999), at(0), NONE) && loss.probe(at(6000), at(0), NONE));
        loss.note_arrival(at(6700), at(0));
        assert!(!loss.probe(at(8699), at(0), NONE) && loss.probe(at(8700), at(0), NONE), "as at first");
        // A later request starts its own timer.
        loss.note_arrival(at(9000), at(0));
        assert!(!loss.probe(at(61_999), at(60_000), NONE) && loss.probe(at(62_000), at(60_000), NONE));
    }

    #[test]
    fn a_slow_link_delays_the_probe() {
        let begun = Instant::now();
        let at = |secs: u64| begun + Duration::from_secs(secs);
        let mut loss = LossDetector::default();
        loss.note_arrival(at(4), at(0));
        let expected = Duration::from_secs(13);
        assert!(!loss.probe(at(16), at(0), expected) && loss.probe(at(17), at(0), expected));
        assert!(!loss.probe(at(42), at(0), expected) && loss.probe(at(43), at(0), expected));
        assert!(loss.probe(at(73), at(0), Duration::MAX), "there is a bound");
    }

    #[test]
    fn a_chunk_is_lost_once_a_much_later_request_is_served() {
        let begun = Instant::now();
        let at = |ms: u64| begun + Duration::from_millis(ms);
        let mut loss = LossDetector::default();
        assert!(!loss.is_overtaken(at(0)));
        loss.note_arrival(at(3400), at(1900));
        assert!(!loss.is_overtaken(at(0)));
        loss.note_arrival(at(5000), at(2000));
        assert!(loss.is_overtaken(at(0)) && !loss.is_overtaken(at(1)));
    }
}
