//! Measures the download rate of the link. It reads no clock.
//!
//! Kafka delivers chunks in batches, one per fetch. The wait for a batch, less a round trip, is its transfer time.

use std::time::Duration;
use tokio::time::Instant;

/// Below this many bytes per second and connection a link is *thin*: a wasted chunk costs more than an extra round trip.
/// A chunk travels on one connection, so more connections do not bring it sooner.
const THIN_RATE: u64 = 4 << 20;
/// The time allowed for the server and the broker, beyond the round trip.
const SERVICE_TIME: Duration = Duration::from_millis(10);
/// The wait for a smaller batch shows jitter rather than the rate.
const MIN_BATCH_BYTES: u64 = 128 << 10;
/// Limits the effect of an outage.
const MAX_WAIT: Duration = Duration::from_secs(4);
const MIN_TIME: Duration = Duration::from_millis(250);
/// Both totals are halved when one exceeds its limit, so the rate follows the link.
const MAX_TIME: Duration = Duration::from_secs(2);
const MAX_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, Default)]
pub struct LinkRate {
    /// `None` until downloads have had to wait for the link.
    pub bytes_per_second: Option<u64>,
    pub connections: usize,
}

impl LinkRate {
    pub fn is_thin(self) -> bool {
        self.bytes_per_second.is_some_and(|rate| rate < THIN_RATE * self.connections as u64)
    }

    pub fn bytes_in_ms(self, ms: u64) -> u64 {
        self.bytes_per_second.map_or(u64::MAX, |rate| rate.saturating_mul(ms) / 1000)
    }
}

#[derive(Default)]
pub struct RateMeter {
    last_arrival: Option<Instant>,
    /// The part of the latest batch that is not in the totals yet.
    batch: (u64, Duration),
    bytes: u64,
    time: Duration,
    connections: usize,
}

impl RateMeter {
    pub fn rate(&self) -> LinkRate {
        let bytes_per_second = (self.time >= MIN_TIME).then(|| (self.bytes as f64 / self.time.as_secs_f64()) as u64);
        LinkRate { bytes_per_second, connections: self.connections }
    }

    pub fn record(&mut self, started: Instant, now: Instant, round_trip: Duration, bytes: u64, connections: usize) {
        self.connections = connections;
        let since = self.last_arrival.replace(now).map_or(started, |last| last.max(started));
        let waited = (now - since).saturating_sub(round_trip + SERVICE_TIME).min(MAX_WAIT);
        self.batch = if waited.is_zero() { (self.batch.0 + bytes, self.batch.1) } else { (bytes, waited) };
        if self.batch.0 >= MIN_BATCH_BYTES {
            let (bytes, time) = std::mem::take(&mut self.batch);
            (self.bytes, self.time) = (self.bytes + bytes, self.time + time);
        }
        // Time decays only between batches, or the rest of this batch would count against half of its time.
        while self.bytes > MAX_BYTES || !waited.is_zero() && self.time > MAX_TIME + waited {
            (self.bytes, self.time) = (self.bytes / 2, self.time / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_link_and_ignores_idle_time_and_jitter() {
        let (mut meter, mut now, trip) = (RateMeter::default(), Instant::now(), Duration::from_millis(50));
        let mut fetch_pairs = |count: u32, bytes: u64, ms: u64| {
            for _ in 0..count {
                let started = now + Duration::from_secs(60);
                now = started + trip + Duration::from_millis(ms);
                (0..2).for_each(|_| meter.record(started, now, trip, bytes, 1));
            }
            meter.rate()
        };
        assert_eq!(fetch_pairs(100, 8000, 80).bytes_per_second, None);
        assert!((900_000..1_300_000).contains(&fetch_pairs(20, 500_000, 1000).bytes_in_ms(1000)));
        assert!(!fetch_pairs(12, 500_000, 12).is_thin());
        assert!(fetch_pairs(4, 500_000, 1000).is_thin());
        fetch_pairs(1, 500_000, 600_000);
        assert!(!fetch_pairs(30, 500_000, 2).is_thin(), "after an outage");
        assert!(LinkRate { bytes_per_second: Some(20 << 20), connections: 11 }.is_thin());
    }
}
