//! Measures how long Kafka keeps records that the server has read, whatever prevents their deletion.

use proto::log::Topic;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// For each partition, the offset that its start must reach, and since when.
#[derive(Default)]
pub(super) struct Trimming(BTreeMap<(Topic, u32), Option<(u64, Instant)>>);

impl Trimming {
    /// `read` is the range of offsets that the server has read and Kafka still has.
    pub fn observe(&mut self, partition: (Topic, u32), read: Range<u64>, now: Instant) {
        let awaited = self.0.entry(partition).or_default();
        // A trim keeps the last record.
        let newest = (read.end.saturating_sub(1), now);
        *awaited = awaited.take().into_iter().chain([newest]).find(|(offset, _)| read.start < *offset);
    }

    /// The longest wait in each topic.
    pub fn waits(&self, now: Instant) -> BTreeMap<Topic, Duration> {
        let mut waits = BTreeMap::new();
        for ((topic, _), awaited) in &self.0 {
            let longest = waits.entry(*topic).or_insert(Duration::ZERO);
            *longest = awaited.map_or(Duration::ZERO, |(_, since)| now - since).max(*longest);
        }
        waits
    }
}

#[test]
fn the_wait_grows_until_a_trim_catches_up() {
    let (mut trimming, start) = (Trimming::default(), Instant::now());
    // At second 3, retention has deleted only a few old records.
    for (second, read, wait) in
        [(0, 0..1, 0), (1, 0..9, 0), (2, 0..20, 1), (3, 2..30, 2), (4, 29..30, 0), (9, 29..30, 0)]
    {
        let now = start + Duration::from_secs(second);
        trimming.observe((Topic::Chunks, 0), read, now);
        assert_eq!(trimming.waits(now)[&Topic::Chunks].as_secs(), wait, "second {second}");
    }
}
