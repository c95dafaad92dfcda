//! Reads that leave a delegation with its holder: the holder's flushes, and the views of a client that follows the feed.

use super::{Action, Core, Entry, Waiter};
use proto::message::{Extension, Op, SessionOp};

/// Without a pause, a reader that calls in a loop would break every batch into single files.
const FLUSH_INTERVAL_MS: u64 = 15;
/// The servers may have been upgraded by then.
const UNSUPPORTED_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Readers {
    flushes: u64,
    next_flush_ms: u64,
    /// From this time on, views carry [`Extension::NoRecall`].
    no_recall_from_ms: Option<u64>,
}

impl Readers {
    /// Whether this is a burst's background request. Its reply shows nothing, so it may overtake that of a change.
    pub fn is_burst_upkeep<W>(&self, entry: &Entry<W>) -> bool {
        match entry.extension.as_deref() {
            Some(Extension::Burst(_)) => entry.op == Extension::CARRIER,
            _ => matches!(entry.op, Op::Session(SessionOp::Confirm { .. })) && self.flushes > 0,
        }
    }

    pub fn mark_view<W>(&self, now_ms: u64, entry: &mut Entry<W>) {
        if matches!(entry.op, Op::View(_)) && self.no_recall_from_ms.is_some_and(|from_ms| now_ms >= from_ms) {
            entry.extension.get_or_insert_with(|| Box::new(Extension::NoRecall));
        }
    }
}

impl<W: Waiter> Core<W> {
    /// How often this client has flushed for a reader.
    pub(crate) fn flushes(&self) -> u64 {
        self.readers.flushes
    }

    /// Whether a request is queued on the server for another session's delegation.
    pub(crate) fn awaits_recall(&self) -> bool {
        self.parked.entries().any(|entry| !matches!(entry.op, Op::Lock(_)))
    }

    /// Returns the previous setting.
    pub(crate) fn skip_recalls_from(&mut self, from_ms: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.readers.no_recall_from_ms, from_ms)
    }

    /// Sends a view again after a server before machine version 3 has refused its modifier.
    pub(super) fn retry_with_recall(&mut self, now_ms: u64, entry: Entry<W>, out: &mut Vec<Action<W>>) {
        self.readers.no_recall_from_ms = Some(now_ms + UNSUPPORTED_MS);
        self.queue.retry(Entry { extension: None, ..entry }, self.session(), out);
    }

    pub(super) fn flush_due_ms(&self) -> Option<u64> {
        self.pushes.has_flush_requests().then_some(self.readers.next_flush_ms)
    }

    pub(super) fn confirm_flush_requests(&mut self, now_ms: u64) {
        let Some(due_ms) = self.flush_due_ms() else { return };
        if now_ms < due_ms && !self.queue.is_empty() {
            return self.alarm.wake_at(due_ms);
        }
        self.pushes.release_flush_requests();
        self.readers.flushes += 1;
        self.readers.next_flush_ms = now_ms + FLUSH_INTERVAL_MS;
    }
}
