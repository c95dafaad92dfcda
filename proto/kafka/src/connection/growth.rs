//! Decides how many extra connections carry the content of one direction. It reads no clock and does no I/O.
//!
//! A broker's socket buffers let one connection move only about one buffer per round trip. Connections are added while
//! each of them keeps that pace, and closed once the peak rate no longer needs them. On a known link, a transfer
//! [resumes](Growth::resume) with the number that helped before.

use super::backoff::Backoff;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The limit on a process's connections to one broker.
pub const MAX_CONNECTIONS: usize = 16;

/// On a shorter round trip, even the default buffers carry 50 MB/s.
pub const MIN_ROUND_TRIP: Duration = Duration::from_millis(2);
/// The bytes per round trip at which buffers may be the limit. Kafka's default is 100 KiB, and Linux's default caps a
/// larger setting near twice that.
const BUFFER_BYTES: std::ops::Range<f64> = 64e3..320e3;
/// On a slower connection, a chunk takes so long that a lane would be given up.
const MIN_RATE: f64 = 128e3;
/// A shorter transfer would end before another connection is ready.
const MIN_TRANSFER_BYTES: u64 = 1 << 20;
/// A rate that rises faster between samples is still in TCP's slow start.
const MAX_RISE: f64 = 1.5;
/// Each step multiplies the number of connections by this.
const STEP: usize = 4;
/// The share of a single connection's rate that each must keep before more are added.
const MIN_EFFICIENCY: f64 = 0.65;
/// All connections together must beat a single one by this factor.
const MIN_GAIN: f64 = 1.25;
const REVIEW_INTERVAL: Duration = Duration::from_secs(8);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// The traffic of some connections in one direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flow {
    pub bytes: u64,
    /// The shortest round trip of the connection that moved the most.
    pub round_trip: Duration,
    /// Content was waiting for a connection.
    pub is_backlogged: bool,
    /// The round trip has grown, so the link itself is full.
    pub is_queueing: bool,
    pub has_loss: bool,
}

/// The connections that carried a [`Flow`].
#[derive(Clone, Copy)]
pub enum Carriers {
    /// More are being opened.
    Changing,
    Steady(usize),
}

/// What a transfer has shown about its link.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// The extra connections that help.
    pub extra: usize,
    /// The bytes per second of a single connection.
    pub single_rate: f64,
}

pub struct Growth {
    now: Duration,
    extra: usize,
    /// The bytes per second of one connection, measured before the others opened.
    single_rate: f64,
    /// A single connection has exceeded small buffers, so until then a low rate has another cause.
    large_buffers_until: Duration,
    period: Period,
    backoff: Backoff,
    not_before: Duration,
    finding: Option<Finding>,
}

/// The samples since the last decision.
#[derive(Default)]
struct Period {
    time: Duration,
    backlogged_time: Duration,
    bytes: u64,
    peak_rate: f64,
}

impl Growth {
    pub fn new(seed: u64) -> Growth {
        let (now, large_buffers_until, period, not_before) = Default::default();
        let backoff = Backoff::new(REVIEW_INTERVAL, MAX_BACKOFF, seed);
        Growth { now, extra: 0, single_rate: 0.0, large_buffers_until, period, backoff, not_before, finding: None }
    }

    /// How many extra connections are wanted.
    pub fn extra(&self) -> usize {
        self.extra
    }

    /// Whether one connection is busy with a transfer that could use more.
    pub fn has_large_transfer(&self) -> bool {
        self.extra == 0 && self.period.bytes >= MIN_TRANSFER_BYTES
    }

    /// Skips the measurements, and wants the connections of an earlier finding at once.
    pub fn resume(&mut self, known: Finding) {
        let may_grow = self.now >= self.not_before.max(self.large_buffers_until);
        // A single extra connection never leads to more, so measuring again is better.
        if may_grow && known.extra > self.extra.max(1) && known.single_rate >= MIN_RATE {
            self.single_rate = known.single_rate;
            self.set_extra(known.extra.min(MAX_CONNECTIONS - 1));
        }
    }

    /// The latest finding since the previous call.
    pub fn take_finding(&mut self) -> Option<Finding> {
        self.finding.take()
    }

    /// A sample should span several round trips, because a limited connection moves one burst in each.
    pub fn sample_time(round_trip: Duration) -> Duration {
        (4 * round_trip).clamp(Duration::from_millis(180), Duration::from_secs(4))
    }

    pub fn observe(&mut self, elapsed: Duration, flow: Flow, carriers: Carriers) {
        self.now += elapsed;
        let rate = flow.bytes as f64 / elapsed.as_secs_f64();
        let earlier_peak = self.period.peak_rate;
        self.period.time += elapsed;
        self.period.bytes += flow.bytes;
        self.period.peak_rate = earlier_peak.max(rate);
        if flow.is_backlogged {
            self.period.backlogged_time += elapsed;
        }
        let may_grow = self.now >= self.not_before;
        let bytes_per_trip = rate * flow.round_trip.as_secs_f64();
        if self.extra == 0 && bytes_per_trip >= BUFFER_BYTES.end {
            self.large_buffers_until = self.now + MAX_BACKOFF;
        }
        match carriers {
            _ if self.extra == 0 && (!flow.is_backlogged || !may_grow) => self.period = Period::default(),
            _ if self.extra == 0 => {
                if self.period.bytes >= MIN_TRANSFER_BYTES
                    && rate <= MAX_RISE * earlier_peak
                    && rate >= MIN_RATE
                    && self.is_limited(flow, bytes_per_trip)
                {
                    self.single_rate = rate.max(self.period.mean_rate());
                    self.set_extra(STEP - 1);
                }
            }
            Carriers::Changing => self.period = Period::default(),
            Carriers::Steady(count) => {
                let keeps_pace = rate >= MIN_EFFICIENCY * count as f64 * self.single_rate && !flow.is_queueing;
                if may_grow && keeps_pace && count >= self.extra.max(2) && self.extra < MAX_CONNECTIONS - 1 {
                    self.set_extra(((self.extra + 1) * STEP).min(MAX_CONNECTIONS) - 1);
                }
                if self.period.time >= REVIEW_INTERVAL {
                    self.review();
                } else if rate >= MIN_GAIN * self.single_rate {
                    self.note_finding();
                }
            }
        }
    }

    /// Continues with only `remaining` extra connections for a while, because one was refused, lost or throttled.
    pub fn retreat(&mut self, remaining: usize) {
        if remaining < self.extra {
            self.finding = Some(Finding { extra: remaining, single_rate: self.single_rate });
        }
        self.set_extra(self.extra.min(remaining));
        if self.now >= self.not_before + MAX_BACKOFF {
            self.backoff.reset();
        }
        if self.now >= self.not_before {
            self.not_before = self.now + self.backoff.next_delay();
        }
    }

    /// The transfer has ended.
    pub fn stop(&mut self) {
        self.set_extra(0);
    }

    /// Whether round trips, rather than the link or the CPU, seem to limit a single connection.
    fn is_limited(&self, flow: Flow, bytes_per_trip: f64) -> bool {
        let by_buffers = BUFFER_BYTES.contains(&bytes_per_trip) && self.now >= self.large_buffers_until;
        let by_loss = flow.has_loss && !flow.is_queueing && bytes_per_trip < BUFFER_BYTES.start;
        flow.round_trip >= MIN_ROUND_TRIP && (by_buffers || by_loss)
    }

    /// Keeps twice the connections that the peak needed, so that the rest stay below [`MIN_EFFICIENCY`].
    fn review(&mut self) {
        let gain = self.period.peak_rate / self.single_rate;
        // Otherwise the caller has limited the rate, which says nothing about the link.
        let is_saturated = self.period.backlogged_time >= self.period.time / 2;
        if gain >= MIN_GAIN {
            self.set_extra(self.extra.min((2.0 * gain).ceil() as usize));
            if is_saturated {
                self.note_finding();
            }
        } else if is_saturated || self.period.mean_rate() >= self.single_rate / 2.0 {
            self.retreat(0);
        } else {
            self.stop();
        }
    }

    fn note_finding(&mut self) {
        self.finding = Some(Finding { extra: self.extra, single_rate: self.single_rate });
    }

    fn set_extra(&mut self, extra: usize) {
        (self.extra, self.period) = (extra, Period::default());
    }
}

impl Period {
    fn mean_rate(&self) -> f64 {
        self.bytes as f64 / self.time.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_BUFFER: f64 = 100e3;

    /// Transfers for some seconds over a link of `link_rate` bytes per second. Returns the extra connections after
    /// each sample.
    fn transfer(growth: &mut Growth, seconds: u64, round_trip_ms: u64, buffer: f64, link_rate: f64) -> Vec<usize> {
        let round_trip = Duration::from_micros(100 + 1000 * round_trip_ms);
        let elapsed = Growth::sample_time(round_trip);
        let sample = |_| {
            let count = growth.extra() + 1;
            let rate = link_rate.min(count as f64 * buffer / round_trip.as_secs_f64());
            let bytes = (rate * elapsed.as_secs_f64()) as u64;
            let flow = Flow { bytes, round_trip, is_backlogged: bytes > 0, ..Flow::default() };
            growth.observe(elapsed, flow, Carriers::Steady(count));
            growth.extra()
        };
        (0..seconds * 1000 / elapsed.as_millis() as u64).map(sample).collect()
    }

    fn steps(mut counts: Vec<usize>) -> Vec<usize> {
        counts.dedup();
        counts
    }

    #[test]
    fn connections_grow_in_steps_on_a_long_link_and_close_when_idle() {
        let mut growth = Growth::new(0);
        assert_eq!(steps(transfer(&mut growth, 30, 50, DEFAULT_BUFFER, 1e9)), [0, 3, 15]);
        assert_eq!(steps(transfer(&mut growth, 17, 50, DEFAULT_BUFFER, 0.0)), [15, 0]);
        assert_eq!(steps(transfer(&mut growth, 2, 50, DEFAULT_BUFFER, 1e9)), [0, 3, 15], "idling causes no backoff");
    }

    #[test]
    fn growth_ends_at_the_rate_of_the_link() {
        assert_eq!(steps(transfer(&mut Growth::new(0), 60, 20, DEFAULT_BUFFER, 12e6)), [0, 3]);
        assert_eq!(steps(transfer(&mut Growth::new(0), 60, 50, DEFAULT_BUFFER, 8e6)), [0, 3, 15, 9]);
    }

    #[test]
    fn loopback_a_thin_link_and_large_buffers_get_no_connection() {
        for (round_trip_ms, buffer, link_rate) in [(0, DEFAULT_BUFFER, 1e9), (50, DEFAULT_BUFFER, 1e6), (50, 4e6, 1e9)]
        {
            assert_eq!(steps(transfer(&mut Growth::new(0), 60, round_trip_ms, buffer, link_rate)), [0]);
        }
    }

    #[test]
    fn a_connection_that_was_fast_is_not_limited_by_its_buffers() {
        let mut growth = Growth::new(0);
        transfer(&mut growth, 1, 50, 4e6, 1e9);
        assert_eq!(steps(transfer(&mut growth, 60, 50, 4e6, 3e6)), [0]);
    }

    #[test]
    fn connections_that_do_not_help_are_tried_ever_more_rarely() {
        let tries = steps(transfer(&mut Growth::new(0), 3600, 50, DEFAULT_BUFFER, 2e6));
        assert!(tries.iter().all(|extra| *extra <= 3) && (6..30).contains(&tries.len()), "{tries:?}");
    }

    /// The finding of a first transfer at 50 ms.
    fn finding(link_rate: f64) -> Finding {
        let mut growth = Growth::new(0);
        transfer(&mut growth, 20, 50, DEFAULT_BUFFER, link_rate);
        transfer(&mut growth, 20, 50, DEFAULT_BUFFER, 0.0);
        growth.take_finding().unwrap()
    }

    #[test]
    fn a_known_link_needs_no_steps_and_idling_forgets_nothing() {
        for (link_rate, extra) in [(1e9, 15), (8e6, 9)] {
            let mut growth = Growth::new(0);
            growth.resume(finding(link_rate));
            assert_eq!(steps(transfer(&mut growth, 30, 50, DEFAULT_BUFFER, link_rate)), [extra]);
        }
    }

    #[test]
    fn a_finding_of_one_connection_does_not_stop_growth() {
        let mut growth = Growth::new(0);
        growth.resume(Finding { extra: 1, ..finding(1e9) });
        assert_eq!(steps(transfer(&mut growth, 5, 50, DEFAULT_BUFFER, 1e9)), [0, 3, 15]);
    }

    #[test]
    fn a_link_that_has_changed_is_learnt_again() {
        for (before, now, extra) in [(1e9, 8e6, 9), (1e9, 5e5, 0), (8e6, 1e9, 15)] {
            let mut growth = Growth::new(0);
            growth.resume(finding(before));
            transfer(&mut growth, 9, 50, DEFAULT_BUFFER, now);
            assert_eq!(growth.take_finding().map(|finding| finding.extra), Some(extra), "{before} to {now}");
        }
    }

    #[test]
    fn a_refused_connection_pauses_growth() {
        let mut growth = Growth::new(0);
        transfer(&mut growth, 5, 50, DEFAULT_BUFFER, 1e9);
        growth.retreat(5);
        growth.resume(finding(1e9));
        assert_eq!(growth.take_finding().map(|finding| finding.extra), Some(5));
        assert_eq!(steps(transfer(&mut growth, 3, 50, DEFAULT_BUFFER, 1e9)), [5]);
        assert_eq!(steps(transfer(&mut growth, 6, 50, DEFAULT_BUFFER, 1e9)), [5, 15]);
    }
}
