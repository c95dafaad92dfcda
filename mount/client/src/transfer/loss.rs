//! Decides whether a requested chunk is lost or only delayed. It reads no clock.
//!
//! Chunks arrive in request order, so a chunk is lost once a much later request is served. Silence is ambiguous: Kafka
//! delivers a fetch of up to 8 MiB at once, which takes seven seconds at 10 Mbit/s. So silence triggers only a small
//! probe, with backoff. If the rest was lost, the probe overtakes it; if not, little arrives twice. Compare RFC 5682.

use std::time::Duration;
use tokio::time::Instant;

/// Silence after which something is asked for again; and how much later something else must have been asked for that has
/// come.
const ASK_AGAIN: Duration = Duration::from_secs(2);
/// The longest silence between two of these.
const ASK_AGAIN_MAX: Duration = Duration::from_secs(30);
/// Chunks that are asked for again after a silence.
pub(super) const PROBES: usize = 1;

#[derive(Default)]
pub(super) struct LossDetector {
    last: Option<Instant>,
    /// When the latest was asked for of what has come.
    newest: Option<Instant>,
    /// When something was last asked for again after a silence, and how often since something came.
    probed: Option<Instant>,
    probes: u32,
    slow_download_bytes: u64,
    link_busy_until: Option<Instant>,
}

impl LossDetector {
    /// Something has come that was asked for then.
    pub fn came(&mut self, now: Instant, asked: Instant) {
        (self.last, self.probes) = (Some(now), 0);
        self.newest = self.newest.max(Some(asked));
    }

    /// While bytes arrive over a slow link, a probe would only add a duplicate to its queue.
    pub fn observe_link(&mut self, now: Instant, slow_download_bytes: u64) {
        if std::mem::replace(&mut self.slow_download_bytes, slow_download_bytes) != slow_download_bytes {
            self.link_busy_until = Some(now + ASK_AGAIN);
        }
    }

    /// Whether what was asked for then is lost.
    pub fn is_overtaken(&self, asked: Instant) -> bool {
        self.newest.is_some_and(|newest| newest >= asked + ASK_AGAIN)
    }

    /// Whether to ask for a little again: nothing has come for longer than it should take, `expected` being what all takes
    /// that was asked for, `first` at the earliest. If so, that counts as done.
    pub fn probe(&mut self, now: Instant, first: Instant, expected: Duration) -> bool {
        let since = [Some(first), self.last, self.probed].into_iter().flatten().max().unwrap_or(first);
        let expected = if self.link_busy_until > Some(now) { ASK_AGAIN_MAX } else { expected };
        let silence = expected.max(ASK_AGAIN).saturating_mul(1 << self.probes.min(4)).min(ASK_AGAIN_MAX);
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
        assert_eq!(first_probe, Some(ASK_AGAIN_MAX.as_secs()));
    }

    #[test]
    fn after_a_silence_a_little_is_asked_for_again_and_less_and_less_often() {
        let begun = Instant::now();
        let at = |ms: u64| begun + Duration::from_millis(ms);
        let mut loss = LossDetector::default();
        assert!(!loss.probe(at(1999), at(0), NONE) && loss.probe(at(2000), at(0), NONE));
        assert!(!loss.probe(at(5999), at(0), NONE) && loss.probe(at(6000), at(0), NONE));
        loss.came(at(6700), at(0));
        assert!(!loss.probe(at(8699), at(0), NONE) && loss.probe(at(8700), at(0), NONE), "as at first");
        // What is asked for later has its own time.
        loss.came(at(9000), at(0));
        assert!(!loss.probe(at(61_999), at(60_000), NONE) && loss.probe(at(62_000), at(60_000), NONE));
    }

    #[test]
    fn a_link_that_is_known_to_be_slow_has_its_time() {
        let begun = Instant::now();
        let at = |secs: u64| begun + Duration::from_secs(secs);
        let mut loss = LossDetector::default();
        loss.came(at(4), at(0));
        let expected = Duration::from_secs(13);
        assert!(!loss.probe(at(16), at(0), expected) && loss.probe(at(17), at(0), expected));
        assert!(!loss.probe(at(42), at(0), expected) && loss.probe(at(43), at(0), expected));
        assert!(loss.probe(at(73), at(0), Duration::MAX), "there is a bound");
    }

    #[test]
    fn what_was_asked_for_much_earlier_than_what_has_come_is_lost() {
        let begun = Instant::now();
        let at = |ms: u64| begun + Duration::from_millis(ms);
        let mut loss = LossDetector::default();
        assert!(!loss.is_overtaken(at(0)));
        loss.came(at(3400), at(1900));
        assert!(!loss.is_overtaken(at(0)));
        loss.came(at(5000), at(2000));
        assert!(loss.is_overtaken(at(0)) && !loss.is_overtaken(at(1)));
    }
}
