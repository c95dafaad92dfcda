//! Buffers a standby's replies until the active server reports them as sent, so that the standby can send the rest
//! after a failover.
//!
//! The buffer is bounded. If a reply is dropped, the client retries and gets the stored result.

use std::collections::{BTreeMap, VecDeque};

/// The buffer's limits, over all partitions.
const MAX_ENTRIES: usize = 65_536;
const MAX_BYTES: usize = 32 << 20;

/// Unsent replies and notifications, each with the offset of the record that caused it.
pub struct ReplyBuffer<T> {
    partitions: BTreeMap<u32, VecDeque<Entry<T>>>,
    entries: usize,
    bytes: usize,
    next: u64,
    dropped: u64,
}

struct Entry<T> {
    order: u64,
    offset: u64,
    bytes: usize,
    item: T,
}

impl<T> Default for ReplyBuffer<T> {
    fn default() -> ReplyBuffer<T> {
        ReplyBuffer { partitions: BTreeMap::new(), entries: 0, bytes: 0, next: 0, dropped: 0 }
    }
}

impl<T> ReplyBuffer<T> {
    /// Buffers an item of about `bytes`, dropping the oldest ones beyond the limits. A partition's offsets must not
    /// decrease.
    pub fn keep(&mut self, partition: u32, offset: u64, bytes: usize, item: T) {
        let order = self.next;
        self.next += 1;
        self.entries += 1;
        self.bytes += bytes;
        self.partitions.entry(partition).or_default().push_back(Entry { order, offset, bytes, item });
        while self.entries > MAX_ENTRIES || self.bytes > MAX_BYTES {
            self.pop();
            self.dropped += 1;
        }
    }

    /// Drops the items before this offset, because another server has sent them.
    pub fn answered(&mut self, partition: u32, before: u64) {
        let Some(queue) = self.partitions.get_mut(&partition) else { return };
        while queue.front().is_some_and(|entry| entry.offset < before)
            && let Some(entry) = queue.pop_front()
        {
            self.entries -= 1;
            self.bytes -= entry.bytes;
        }
    }

    /// Removes the oldest item, and returns it with its partition.
    pub fn pop(&mut self) -> Option<(u32, T)> {
        let fronts = self.partitions.iter().filter_map(|(partition, queue)| Some((queue.front()?.order, *partition)));
        let (_, partition) = fronts.min()?;
        let entry = self.partitions.get_mut(&partition)?.pop_front()?;
        self.entries -= 1;
        self.bytes -= entry.bytes;
        Some((partition, entry.item))
    }

    pub fn len(&self) -> usize {
        self.entries
    }

    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// The total number of items that were dropped because the buffer was full.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    pub fn clear(&mut self) {
        self.partitions.clear();
        (self.entries, self.bytes) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sent_replies_are_dropped_and_the_rest_stay_in_order() {
        let mut reply_buffer = ReplyBuffer::default();
        for (partition, offset) in [(1, 5), (2, 1), (1, 6), (1, 6), (2, 9)] {
            reply_buffer.keep(partition, offset, 10, (partition, offset));
        }
        reply_buffer.answered(1, 6);
        reply_buffer.answered(7, 100);
        let rest: Vec<_> = std::iter::from_fn(|| reply_buffer.pop().map(|(_, item)| item)).collect();
        assert_eq!(rest, [(2, 1), (1, 6), (1, 6), (2, 9)]);
        assert_eq!((reply_buffer.len(), reply_buffer.dropped(), reply_buffer.bytes), (0, 0, 0));
    }

    #[test]
    fn it_is_bounded_and_drops_the_oldest() {
        let mut reply_buffer = ReplyBuffer::default();
        for offset in 0..(MAX_ENTRIES as u64 + 10) {
            reply_buffer.keep((offset % 3) as u32, offset, 1, offset);
        }
        assert_eq!((reply_buffer.len(), reply_buffer.dropped()), (MAX_ENTRIES, 10));
        assert_eq!(reply_buffer.pop().map(|(_, item)| item), Some(10));
        reply_buffer.keep(0, u64::MAX, MAX_BYTES, 7);
        assert_eq!(reply_buffer.pop(), Some((0, 7)));
        assert_eq!(reply_buffer.bytes, 0);
    }
}
