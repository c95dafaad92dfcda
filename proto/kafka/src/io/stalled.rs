//! Detects partitions that librdkafka has stopped fetching although they have unread records. It does no I/O.
//!
//! librdkafka 2.12.1 can stop silently after a broker restart (confluentinc/librdkafka#5593, among others). A partition
//! has stalled if it had unread records at one check and has not advanced by the next. The consumer must also have
//! drained its queue in between, or it may only be slow.

use proto::log::Topic;
use std::collections::BTreeMap;

/// The result of the previous stall check.
#[derive(Default)]
pub(crate) struct StallDetector {
    /// The position and the end offset of each partition with unread records.
    behind: BTreeMap<(Topic, u32), (u64, u64)>,
    drained: bool,
}

impl StallDetector {
    /// Records that a poll found the queue empty.
    pub(crate) fn drained(&mut self) {
        self.drained = true;
    }

    /// Compares the positions with the end offsets. Returns a stalled partition, its position and its previous end
    /// offset.
    pub(crate) fn check(
        &mut self,
        next: impl Iterator<Item = ((Topic, u32), u64)>,
        ends: &BTreeMap<(Topic, u32), u64>,
    ) -> Option<((Topic, u32), u64, u64)> {
        let drained = std::mem::take(&mut self.drained);
        let mut stalled = None;
        let mut behind = BTreeMap::new();
        for (partition, next) in next {
            let Some(end) = ends.get(&partition).filter(|end| **end > next) else { continue };
            if let Some((position, end)) = self.behind.get(&partition)
                && *position == next
                && drained
            {
                stalled = Some((partition, next, *end));
            }
            behind.insert(partition, (next, *end));
        }
        self.behind = behind;
        stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: (Topic, u32) = (Topic::Requests, 1);
    const TWO: (Topic, u32) = (Topic::Requests, 2);

    /// Runs one check. `dry` says whether the consumer drained its queue before it.
    fn stall_check(
        stalled: &mut StallDetector,
        dry: bool,
        next: [u64; 2],
        ends: [u64; 2],
    ) -> Option<((Topic, u32), u64, u64)> {
        if dry {
            stalled.drained();
        }
        stalled.check([(ONE, next[0]), (TWO, next[1])].into_iter(), &BTreeMap::from([(ONE, ends[0]), (TWO, ends[1])]))
    }

    #[test]
    fn a_partition_that_stops_before_its_end_has_stalled() {
        let mut stalled = StallDetector::default();
        assert_eq!(stall_check(&mut stalled, true, [5, 7], [6, 7]), None, "it may come yet");
        assert_eq!(stall_check(&mut stalled, true, [5, 9], [8, 9]), Some((ONE, 5, 6)));
    }

    #[test]
    fn an_advancing_or_fully_read_partition_has_not_stalled() {
        let mut stalled = StallDetector::default();
        for next in [5, 6, 7] {
            assert_eq!(stall_check(&mut stalled, true, [next, 7], [100, 7]), None);
        }
    }

    #[test]
    fn a_reader_that_never_drains_its_queue_is_only_slow() {
        let mut stalled = StallDetector::default();
        assert_eq!(stall_check(&mut stalled, false, [5, 0], [6, 0]), None);
        assert_eq!(stall_check(&mut stalled, false, [5, 0], [6, 0]), None);
        assert_eq!(stall_check(&mut stalled, true, [5, 0], [6, 0]), Some((ONE, 5, 6)));
    }

    #[test]
    fn a_partition_whose_end_is_not_known_is_left_alone() {
        let mut stalled = StallDetector::default();
        for _ in 0..3 {
            stalled.drained();
            assert_eq!(stalled.check([(ONE, 5)].into_iter(), &BTreeMap::new()), None);
        }
    }
}
