//! Decides when the consumer of `bulk` skips other clients' downloads. It reads no clock.
//!
//! A neighbour on a fast link can add minutes of traffic to the partition in a second. Skipping it also skips this
//! client's replies, which must then be requested again.

use kfs_kafka::connection::Lag;
use proto::log::Record;
use std::time::Duration;

/// Doubles with each skip, so that a client with a constantly busy neighbour still reaches its replies.
const FOREIGN_BYTES: u64 = 1 << 20;
const MIN_LAG: Duration = Duration::from_secs(5);

pub(super) struct Backlog {
    lag: Lag,
    /// Since this client's last record.
    foreign_bytes: u64,
    limit_bytes: u64,
}

impl Backlog {
    pub fn after(skips: u32) -> Backlog {
        Backlog { lag: Lag::default(), foreign_bytes: 0, limit_bytes: FOREIGN_BYTES << skips.min(20) }
    }

    pub fn should_skip(&mut self, record: &Record, is_own: bool, now_ms: u64) -> bool {
        self.foreign_bytes = if is_own { 0 } else { self.foreign_bytes + record.value.len() as u64 };
        self.lag.measure(record, now_ms) >= MIN_LAG && self.foreign_bytes >= self.limit_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::log::Topic;

    #[test]
    fn only_a_slow_run_of_foreign_chunks_is_skipped() {
        let value = vec![0; 512 << 10].into();
        let record = Record { topic: Topic::Bulk, partition: 0, offset: 0, append_time_ms: 1, value };
        let skips_at = |skips: u32, chunk_ms: u64, is_own: fn(u64) -> bool| {
            let mut backlog = Backlog::after(skips);
            (1..100).find(|chunk| backlog.should_skip(&record, is_own(*chunk), chunk * chunk_ms))
        };
        assert_eq!([0, 1, 2].map(|skips| skips_at(skips, 8000, |_| false)), [Some(2), Some(4), Some(8)]);
        assert_eq!(skips_at(0, 10, |_| false), None);
        assert_eq!(skips_at(0, 8000, |chunk| chunk % 2 == 0), None);
    }
}
