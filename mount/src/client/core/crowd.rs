//! Requests that would only join a queue wait a moment for each other, and share a record; so do their answers then.
//!
//! A record costs the broker and its clients more than a request costs the server. As in RFC 896 nothing is held back while the
//! way is free; unlike there, never until an answer comes.

use super::{Core, Waiter};

/// So many requests that no answer has reached or passed are a queue.
pub(super) const QUEUE: usize = 16;

/// A request is held for this part of the time that the first one in the queue has waited, and so many milliseconds at most.
const PART: u64 = 32;
const HOLD_MS: u64 = 20;

impl<W: Waiter> Core<W> {
    /// Whether all that waits is held back, for more to come.
    pub(super) fn waits_in_crowd(&mut self, now_ms: u64) -> bool {
        self.crowd_leaves_ms = self.crowd_due_ms().filter(|due_ms| now_ms < *due_ms);
        self.crowd_leaves_ms.inspect(|due_ms| self.alarm.wake_at(*due_ms)).is_some()
    }

    fn crowd_due_ms(&self) -> Option<u64> {
        // What was answered here gathers by its own rule, and for what is owed other sessions wait.
        let first = self.waiting.front().filter(|first| !first.answered && first.order > self.owed)?;
        let mut queue = self.flight.range(self.acks.top().next()..).map(|(_, flight)| flight.first_sent_ms);
        let waited_ms = first.entered_ms.saturating_sub(queue.next()?);
        queue.nth(QUEUE - 2).map(|_| first.entered_ms + (waited_ms / PART).min(HOLD_MS))
    }
}
