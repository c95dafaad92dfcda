//! Assigns offsets to a consumer's lanes, and puts their records back in order. It does no I/O.

use proto::log::{Record, Topic};
use std::collections::BTreeMap;
use std::ops::Range;

/// Beyond this, only the records that can be delivered at once are fetched.
const MAX_WAITING_BYTES: usize = 16 << 20;
/// Counted for each record besides its value.
const ENTRY_BYTES: usize = 256;

type PartitionId = (Topic, u32);

/// The offsets that one fetch is expected to bring. It starts at the first, but may bring more or fewer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    pub partition: PartitionId,
    pub offsets: Range<u64>,
}

pub struct Plan {
    partitions: BTreeMap<PartitionId, Partition>,
    /// The number of records in the latest fetch.
    stride: u64,
    waiting_bytes: usize,
}

struct Partition {
    /// The offset to deliver next.
    next: u64,
    /// The partition is known to reach this far. A fetch beyond it could be out of range.
    end: u64,
    waiting: BTreeMap<u64, (Record, super::Fingerprint)>,
}

impl Plan {
    pub fn new(positions: impl Iterator<Item = (PartitionId, u64)>) -> Plan {
        let partitions = positions.map(|(id, next)| (id, Partition { next, end: next, waiting: BTreeMap::new() }));
        Plan { partitions: partitions.collect(), stride: 1, waiting_bytes: 0 }
    }

    pub fn note_end(&mut self, partition: PartitionId, end: u64) {
        self.partitions.entry(partition).and_modify(|partition| partition.end = partition.end.max(end));
    }

    pub fn has_backlog(&self) -> bool {
        self.partitions.values().any(|partition| partition.next < partition.end)
    }

    /// The first free slice of the partition that has the fewest lanes. `taken` are the slices being fetched.
    pub fn free_slice(&self, taken: &[Slice]) -> Option<Slice> {
        // With a single partition, one lane can wait at the end for new records.
        let beyond_end = u64::from(self.partitions.len() == 1);
        let candidates = self.partitions.iter().filter_map(|(&id, partition)| {
            let taken = Vec::from_iter(taken.iter().filter(|slice| slice.partition == id).map(|slice| &slice.offsets));
            let limit = if self.waiting_bytes < MAX_WAITING_BYTES { u64::MAX } else { partition.next + 1 };
            let offset = (partition.next..limit.min(partition.end + beyond_end)).find(|offset| {
                !partition.waiting.contains_key(offset) && !taken.iter().any(|offsets| offsets.contains(offset))
            })?;
            Some((taken.len(), Slice { partition: id, offsets: offset..offset + self.stride }))
        });
        candidates.min_by_key(|(lanes, _)| *lanes).map(|(_, slice)| slice)
    }

    /// Adds the records of one fetch, and drops those that another has brought already.
    pub fn add(&mut self, records: Vec<(Record, super::Fingerprint)>) {
        self.stride = records.len().max(1) as u64;
        for (record, fingerprint) in records {
            let Some(partition) = self.partitions.get_mut(&(record.topic, record.partition)) else { continue };
            partition.end = partition.end.max(record.offset + 1);
            if record.offset >= partition.next && !partition.waiting.contains_key(&record.offset) {
                self.waiting_bytes += record.value.len() + ENTRY_BYTES;
                partition.waiting.insert(record.offset, (record, fingerprint));
            }
        }
    }

    /// The next record of any partition.
    pub fn pop(&mut self) -> Option<(Record, super::Fingerprint)> {
        let found = self.partitions.values_mut().find_map(|partition| {
            let found = partition.waiting.remove(&partition.next)?;
            partition.next += 1;
            Some(found)
        })?;
        self.waiting_bytes -= found.0.value.len() + ENTRY_BYTES;
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Fingerprint;
    use super::*;

    const ONE: PartitionId = (Topic::Chunks, 1);
    const TWO: PartitionId = (Topic::Chunks, 2);

    fn fetched(offsets: Range<u64>, bytes: usize) -> Vec<(Record, Fingerprint)> {
        let fingerprint = Fingerprint { time: rdkafka::Timestamp::NotAvailable, epoch: None };
        let value = bytes::Bytes::from(vec![0; bytes]);
        let record =
            |offset| Record { topic: ONE.0, partition: ONE.1, offset, append_time_ms: 0, value: value.clone() };
        offsets.map(|offset| (record(offset), fingerprint)).collect()
    }

    /// The partition and first offset of every slice that can be fetched at once.
    fn free_slices(plan: &Plan) -> Vec<(u32, u64)> {
        let mut taken = Vec::new();
        while let Some(slice) = plan.free_slice(&taken) {
            taken.push(slice);
        }
        taken.iter().map(|slice| (slice.partition.1, slice.offsets.start)).collect()
    }

    #[test]
    fn gaps_are_fetched_first_and_each_record_is_delivered_once() {
        let mut plan = Plan::new([(ONE, 10)].into_iter());
        plan.note_end(ONE, 17);
        plan.add(fetched(12..14, 1));
        assert_eq!(free_slices(&plan), [(1, 10), (1, 14), (1, 16)]);
        assert!(plan.pop().is_none());
        plan.add(fetched(9..13, 1));
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| Some(plan.pop()?.0.offset))), [10, 11, 12, 13]);
        assert_eq!((plan.waiting_bytes, plan.has_backlog()), (0, true));
    }

    #[test]
    fn partitions_take_turns_and_only_a_single_one_is_polled_at_its_end() {
        let mut plan = Plan::new([(ONE, 0), (TWO, 5)].into_iter());
        assert_eq!(free_slices(&plan), []);
        plan.note_end(ONE, 3);
        plan.note_end(TWO, 7);
        assert_eq!(free_slices(&plan), [(1, 0), (2, 5), (1, 1), (2, 6), (1, 2)]);
        assert_eq!(free_slices(&Plan::new([(ONE, 4)].into_iter())), [(1, 4)]);
    }

    #[test]
    fn a_late_record_bounds_the_memory_of_those_behind_it() {
        let mut plan = Plan::new([(ONE, 0)].into_iter());
        plan.note_end(ONE, 1000);
        (1..=32).for_each(|offset| plan.add(fetched(offset..offset + 1, 512 << 10)));
        assert_eq!(free_slices(&plan), [(1, 0)]);
    }
}
