//! Orders all downloads of a client, of whole chunks and of their blocks.
//!
//! * A chunk that a reader waits for goes before read-ahead, even if it was queued as read-ahead.
//! * Readers take turns, each in its own order, so none waits for all of the kernel's read-ahead for another.

use kfs_base::fair_queue::FairQueue;
use proto::chunk::{BlockSet, ChunkName};
use proto::log::Topic;
use std::collections::VecDeque;

/// Identifies the reader that waits for a chunk: a file handle's number, or 0 without a handle.
pub type Reader = u64;

/// A chunk, or some of its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wanted {
    pub name: ChunkName,
    /// Empty for the whole chunk.
    pub blocks: BlockSet,
}

impl From<ChunkName> for Wanted {
    fn from(name: ChunkName) -> Wanted {
        Wanted { name, blocks: BlockSet::default() }
    }
}

/// The chunks to request. The caller queues each chunk at most once, and bounds their number.
#[derive(Default)]
pub(super) struct Queue {
    waited: FairQueue<Reader, Wanted>,
    read_ahead: VecDeque<Wanted>,
}

impl Queue {
    pub fn push(&mut self, name: Wanted, reader: Option<Reader>) {
        match reader {
            Some(reader) => self.waited.push(reader, name),
            None => self.read_ahead.push_back(name),
        }
    }

    /// Moves a chunk from read-ahead to the queue of `reader`.
    pub fn prioritize(&mut self, name: Wanted, reader: Reader) {
        if self.remove_read_ahead(name) {
            self.push(name, Some(reader));
        }
    }

    /// Returns whether the chunk was queued as read-ahead.
    pub fn remove_read_ahead(&mut self, name: Wanted) -> bool {
        let index = self.read_ahead.iter().position(|queued| *queued == name);
        index.and_then(|index| self.read_ahead.remove(index)).is_some()
    }

    pub fn pop(&mut self) -> Option<Wanted> {
        self.waited.pop().or_else(|| self.read_ahead.pop_front())
    }

    pub fn len(&self) -> usize {
        self.read_ahead.len() + self.waited.len()
    }

    pub fn is_empty(&self) -> bool {
        self.read_ahead.is_empty() && self.waited.is_empty()
    }

    /// Whether the queue has only read-ahead of chunks that were small enough to be uploaded inline.
    pub fn is_small_read_ahead(&self) -> bool {
        !self.is_waited_for() && self.read_ahead.iter().all(|queued| queued.name.topic == Topic::Requests)
    }

    /// Whether a reader waits for the next chunk.
    pub fn is_waited_for(&self) -> bool {
        !self.waited.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(offset: u64) -> Wanted {
        let (epoch, session) = (proto::Epoch(1), proto::SessionId::default());
        ChunkName { topic: Topic::Chunks, epoch, partition: 0, offset, index: 0, session, hash: [0; 32] }.into()
    }

    #[test]
    fn readers_precede_read_ahead_and_take_turns() {
        let mut queue = Queue::default();
        (0..4).for_each(|offset| queue.push(name(offset), None));
        (10..13).for_each(|offset| queue.push(name(offset), Some(1)));
        queue.push(name(20), Some(2));
        queue.prioritize(name(2), 2);
        // A chunk that already has a reader, or is not queued, does not move.
        queue.prioritize(name(11), 2);
        queue.prioritize(name(99), 2);
        assert_eq!((queue.len(), queue.is_waited_for()), (8, true));
        let order: Vec<u64> = std::iter::from_fn(|| queue.pop()).map(|wanted| wanted.name.offset).collect();
        assert_eq!(order, [10, 20, 11, 2, 12, 0, 1, 3]);
        assert!(queue.is_empty() && !queue.is_waited_for());
    }
}
