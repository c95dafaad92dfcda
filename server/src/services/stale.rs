//! Recognises logins and download requests that their sender has repeated or given up.
//!
//! After an outage, replies to that backlog would delay the requests that clients still wait for.

use kfs_kafka::connection::Lag;
use proto::log::Record;
use std::collections::BTreeMap;
use std::time::Duration;

/// While a backlog is skipped, the lag must fall by this many milliseconds in as many. Otherwise the records only look
/// old, because a broker's clock was set back.
const MAX_SKIPPING_MS: u64 = 900;

/// Detects the outdated records of one topic. It must see them in the order of their arrival.
pub(crate) struct StaleFilter {
    max_lag: Duration,
    partitions: BTreeMap<u32, Partition>,
}

#[derive(Default)]
struct Partition {
    lag: Lag,
    /// The time and the lag of the last progress through a backlog.
    skipping: Option<(u64, Duration)>,
}

impl StaleFilter {
    pub fn new(max_lag: Duration) -> StaleFilter {
        StaleFilter { max_lag, partitions: BTreeMap::new() }
    }

    /// Whether the record is too old to serve. `now_ms` is from a monotonic clock.
    pub fn is_stale(&mut self, record: &Record, now_ms: u64) -> bool {
        let partition = self.partitions.entry(record.partition).or_default();
        let lag = partition.lag.measure(record, now_ms);
        if lag <= self.max_lag {
            partition.skipping = None;
            return false;
        }
        partition.skipping.take_if(|(_, earlier)| lag + Duration::from_millis(MAX_SKIPPING_MS) <= *earlier);
        let is_backlog = now_ms < partition.skipping.get_or_insert((now_ms, lag)).0 + MAX_SKIPPING_MS;
        if !is_backlog {
            *partition = Partition::default();
        }
        is_backlog
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::log::Topic;

    /// Each record has a partition, the broker's time and the server's time, in seconds. Returns the stale ones' indexes.
    fn stale(records: &[(u32, i64, u64)]) -> Vec<usize> {
        let mut filter = StaleFilter::new(Duration::from_secs(10));
        let is_stale = |index: &usize| {
            let (partition, appended, now) = records[*index];
            let append_time_ms = appended * 1000;
            let record =
                Record { topic: Topic::Reads, partition, offset: 0, append_time_ms, value: Default::default() };
            filter.is_stale(&record, now * 1000)
        };
        (0..records.len()).filter(is_stale).collect()
    }

    #[test]
    fn the_old_part_of_a_backlog_is_skipped_whatever_the_clocks_show() {
        for start in [1, 5000, 1_800_000_000] {
            let records = [(0, 5000), (1, 5060), (49, 5060), (50, 5060), (61, 5061)];
            assert_eq!(stale(&records.map(|(appended, now)| (0, start + appended, now))), [1, 2]);
        }
    }

    #[test]
    fn a_backlog_that_arrives_slowly_is_skipped_too() {
        assert_eq!(stale(&[(0, 1, 1), (0, 2, 60), (0, 20, 62), (0, 40, 64), (0, 60, 66)]), [1, 2, 3]);
    }

    #[test]
    fn a_clock_that_is_set_back_costs_one_retry() {
        assert_eq!(stale(&[(0, 9000, 0), (0, 101, 1), (0, 102, 2), (0, 103, 3), (0, 104, 4)]), [1]);
    }

    #[test]
    fn brokers_may_disagree_or_give_no_time() {
        assert!(stale(&[(0, 9000, 0), (1, 100, 1), (2, 0, 2), (2, 0, 500)]).is_empty());
    }
}
