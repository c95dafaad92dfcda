//! Detects partitions that librdkafka has stopped fetching although they have unread records. It does no I/O.
//!
//! librdkafka 2.12.1 can stop silently after a broker restart (confluentinc/librdkafka#5593, among others). A partition
//! has stalled if it had unread records at one check and has not advanced by the next. The consumer must also have
//! drained its queue in between, or it may only be slow.

use crate::log::Topic;
use std::collections::BTreeMap;

/// The result of the previous stall check.
#[derive(Default)]
pub(super) struct Stalled {
    /// The position and the end offset of each partition with unread records.
    behind: BTreeMap<(Topic, u32), (u64, u64)>,
    ran_dry: bool,
}

impl Stalled {
    /// Records that a poll found the queue empty.
    pub(super) fn ran_dry(&mut self) {
        self.ran_dry = true;
    }

    /// Compares the positions with the end offsets. Returns a stalled partition, its position and its previous end
    /// offset.
    pub(super) fn look(
        &mut self,
        next: impl Iterator<Item = ((Topic, u32), u64)>,
        ends: &BTreeMap<(Topic, u32), u64>,
    ) -> Option<((Topic, u32), u64, u64)> {
        let ran_dry = std::mem::take(&mut self.ran_dry);
        let mut stalled = None;
        let mut behind = BTreeMap::new();
        for (partition, next) in next {
            let Some(end) = ends.get(&partition).filter(|end| **end > next) else { continue };
            if let Some((stood, end)) = self.behind.get(&partition)
                && *stood == next
                && ran_dry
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
    fn look(stalled: &mut Stalled, dry: bool, next: [u64; 2], ends: [u64; 2]) -> Option<((Topic, u32), u64, u64)> {
        if dry {
            stalled.ran_dry();
        }
        stalled.look([(ONE, next[0]), (TWO, next[1])].into_iter(), &BTreeMap::from([(ONE, ends[0]), (TWO, ends[1])]))
    }

    #[test]
    fn what_stands_still_before_the_end_has_stalled() {
        let mut stalled = Stalled::default();
        assert_eq!(look(&mut stalled, true, [5, 7], [6, 7]), None, "it may come yet");
        assert_eq!(look(&mut stalled, true, [5, 9], [8, 9]), Some((ONE, 5, 6)));
    }

    #[test]
    fn what_moves_or_has_nothing_to_read_has_not() {
        let mut stalled = Stalled::default();
        for next in [5, 6, 7] {
            assert_eq!(look(&mut stalled, true, [next, 7], [100, 7]), None);
        }
    }

    #[test]
    fn a_reader_that_never_runs_dry_is_slow() {
        let mut stalled = Stalled::default();
        assert_eq!(look(&mut stalled, false, [5, 0], [6, 0]), None);
        assert_eq!(look(&mut stalled, false, [5, 0], [6, 0]), None);
        assert_eq!(look(&mut stalled, true, [5, 0], [6, 0]), Some((ONE, 5, 6)));
    }

    #[test]
    fn a_partition_whose_end_is_not_known_is_left_alone() {
        let mut stalled = Stalled::default();
        for _ in 0..3 {
            stalled.ran_dry();
            assert_eq!(stalled.look([(ONE, 5)].into_iter(), &BTreeMap::new()), None);
        }
    }
}
