//! Orders the chunks to download.
//!
//! * A chunk that a reader waits for goes before read-ahead, even if it was queued as read-ahead.
//! * Readers take turns, each in its own order, so none waits for all of the kernel's read-ahead for another.

use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::turns::Turns;
use std::collections::VecDeque;

/// Who waits for content: a handle's number, or 0 for who has none.
pub type Reader = u64;

/// Each name is in it once at most; how many there are is the caller's business.
#[derive(Default)]
pub(super) struct Queue {
    waited: Turns<Reader, ChunkName>,
    read_ahead: VecDeque<ChunkName>,
}

impl Queue {
    pub fn push(&mut self, name: ChunkName, reader: Option<Reader>) {
        match reader {
            Some(reader) => self.waited.push(reader, name),
            None => self.read_ahead.push_back(name),
        }
    }

    /// Somebody waits for what may stand here as something to be read ahead.
    pub fn prioritize(&mut self, name: ChunkName, reader: Reader) {
        let before = self.read_ahead.len();
        self.read_ahead.retain(|queued| *queued != name);
        if self.read_ahead.len() < before {
            self.push(name, Some(reader));
        }
    }

    pub fn pop(&mut self) -> Option<ChunkName> {
        self.waited.pop().or_else(|| self.read_ahead.pop_front())
    }

    pub fn len(&self) -> usize {
        self.read_ahead.len() + self.waited.len()
    }

    pub fn is_empty(&self) -> bool {
        self.read_ahead.is_empty() && self.waited.is_empty()
    }

    /// Whether all of it is read ahead, and was small enough to travel in requests.
    pub fn is_small_read_ahead(&self) -> bool {
        !self.is_waited_for() && self.read_ahead.iter().all(|name| name.topic == Topic::Requests)
    }

    /// Whether somebody waits for what is next.
    pub fn is_waited_for(&self) -> bool {
        !self.waited.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(offset: u64) -> ChunkName {
        let (epoch, session) = (proto::Epoch(1), proto::SessionId::default());
        ChunkName { topic: Topic::Chunks, epoch, partition: 0, offset, index: 0, session, hash: [0; 32] }
    }

    #[test]
    fn readers_precede_read_ahead_and_take_turns() {
        let mut queue = Queue::default();
        (0..4).for_each(|offset| queue.push(name(offset), None));
        (10..13).for_each(|offset| queue.push(name(offset), Some(1)));
        queue.push(name(20), Some(2));
        queue.prioritize(name(2), 2);
        // That is waited for already, or is on its way.
        queue.prioritize(name(11), 2);
        queue.prioritize(name(99), 2);
        assert_eq!((queue.len(), queue.is_waited_for()), (8, true));
        let order: Vec<u64> = std::iter::from_fn(|| queue.pop()).map(|name| name.offset).collect();
        assert_eq!(order, [10, 20, 11, 2, 12, 0, 1, 3]);
        assert!(queue.is_empty() && !queue.is_waited_for());
    }
}
