//! Estimates how long a record waited in Kafka, although the broker's clock may differ from this machine's.

use proto::log::Record;
use std::time::Duration;

/// Compares each record of one partition with the one that arrived fastest.
///
/// If the broker's clock is set back, later records seem late. Callers must bound the harm of that.
#[derive(Clone, Debug, Default)]
pub struct Lag {
    least_difference_ms: Option<i64>,
}

impl Lag {
    /// `now_ms` is from a monotonic clock. A record without an append time has no lag.
    pub fn measure(&mut self, record: &Record, now_ms: u64) -> Duration {
        if record.append_time_ms <= 0 {
            return Duration::ZERO;
        }
        let difference_ms = (now_ms as i64).saturating_sub(record.append_time_ms);
        let least_ms = self.least_difference_ms.map_or(difference_ms, |least_ms| least_ms.min(difference_ms));
        self.least_difference_ms = Some(least_ms);
        Duration::from_millis(difference_ms.abs_diff(least_ms))
    }
}
