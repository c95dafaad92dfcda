//! A round-robin queue, so that one key's backlog does not delay the other keys (J. Nagle's fair queueing, RFC 970).

use std::collections::VecDeque;

/// One FIFO queue per key, served in rotation. The caller must bound the number of items.
#[derive(Debug)]
pub struct FairQueue<K, T> {
    /// No queue is empty. The first queue is served next.
    queues: VecDeque<(K, VecDeque<T>)>,
}

impl<K, T> Default for FairQueue<K, T> {
    fn default() -> FairQueue<K, T> {
        FairQueue { queues: VecDeque::new() }
    }
}

impl<K: PartialEq, T> FairQueue<K, T> {
    /// Appends an item to the queue of `key`.
    pub fn push(&mut self, key: K, item: T) {
        match self.queues.iter_mut().find(|(queue_key, _)| *queue_key == key) {
            Some((_, items)) => items.push_back(item),
            None => self.queues.push_back((key, VecDeque::from([item]))),
        }
    }

    /// Takes the oldest item of the next key in the rotation.
    pub fn pop(&mut self) -> Option<T> {
        let (key, mut items) = self.queues.pop_front()?;
        let item = items.pop_front();
        if !items.is_empty() {
            self.queues.push_back((key, items));
        }
        item
    }

    pub fn len(&self) -> usize {
        self.queues.iter().map(|(_, items)| items.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_rotate_and_each_keeps_its_order() {
        let mut queue = FairQueue::default();
        for item in ["a1", "a2", "a3"] {
            queue.push('a', item);
        }
        queue.push('b', "b1");
        queue.push('c', "c1");
        assert_eq!(queue.pop(), Some("a1"));
        queue.push('b', "b2");
        queue.push('d', "d1");
        assert_eq!((queue.len(), queue.is_empty()), (6, false));
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, ["b1", "c1", "a2", "d1", "b2", "a3"]);
        assert!(queue.is_empty());
    }
}
