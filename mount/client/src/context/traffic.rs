//! Counts the bytes that a home and its shares exchange with Kafka, in total and over the last seconds.

use kfs_base::mutex::lock;
use std::sync::Mutex;

/// Rates are averages over this time, because one chunk takes several seconds on a slow link.
pub const RATE_SECONDS: u64 = 10;

#[derive(Default)]
pub struct Traffic {
    pub up: Meter,
    pub down: Meter,
}

#[derive(Default)]
pub struct Meter(Mutex<Tally>);

#[derive(Default)]
struct Tally {
    total_bytes: u64,
    /// A ring with one slot per second.
    recent: [Slot; RATE_SECONDS as usize],
}

#[derive(Default)]
struct Slot {
    second: u64,
    bytes: u64,
}

impl Meter {
    pub fn add(&self, now_ms: u64, bytes: usize) {
        let (mut tally, second) = (lock(&self.0), now_ms / 1000);
        tally.total_bytes += bytes as u64;
        let slot = &mut tally.recent[(second % RATE_SECONDS) as usize];
        if slot.second != second {
            *slot = Slot { second, bytes: 0 };
        }
        slot.bytes += bytes as u64;
    }

    pub fn total_bytes(&self) -> u64 {
        lock(&self.0).total_bytes
    }

    pub fn bytes_per_second(&self, now_ms: u64) -> u64 {
        let tally = lock(&self.0);
        let recent = tally.recent.iter().filter(|slot| slot.second + RATE_SECONDS > now_ms / 1000);
        let span_ms = (RATE_SECONDS - 1) * 1000 + now_ms % 1000;
        recent.map(|slot| slot.bytes).sum::<u64>() * 1000 / span_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_recent_traffic_and_the_total_stays() {
        let meter = Meter::default();
        (0..305).for_each(|tenth| meter.add(tenth * 100, 50));
        assert_eq!([30_500, 35_000, 40_000].map(|now_ms| meter.bytes_per_second(now_ms)), [500, 250, 0]);
        assert_eq!(meter.total_bytes(), 305 * 50);
    }
}
