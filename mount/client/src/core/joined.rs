//! Joins the independent requests of a job into a [`Batch`], and takes its reply apart again.
//!
//! The server can leave items unexecuted. They return to the queue, and an item that has to wait comes again alone.

use super::{Action, Core, Entry, Waiter};
use crate::types::CallError;
use proto::frame::GROUP_BYTES;
use proto::message::{Assumptions, Batch, BatchItem, Op, Outcome, Refusal, View, encoded_bytes};
use std::collections::VecDeque;

/// From this much content, a job's changes are spread over several connections.
const UNORDERED_BYTES: usize = 16 << 10;

/// An executed request, with its number within its frame.
pub(super) type Executed<W> = (u8, Entry<W>, Result<Outcome, Refusal>);

impl<W> Entry<W> {
    pub(super) fn is_joined(&self) -> bool {
        self.max_joined > 0 && !self.batched.is_empty()
    }

    /// Whether this is one of the changes or content reads of a job, whose rate the window limits.
    pub(super) fn is_paced(&self) -> bool {
        self.max_joined > 0 && (self.op.is_change() || self.reads_content())
    }

    pub(super) fn has_content(&self) -> bool {
        !self.payload.is_empty() || self.reads_content()
    }

    pub(super) fn is_unordered(&self) -> bool {
        self.max_joined > 0 && self.all().map(|entry| entry.payload.len()).sum::<usize>() >= UNORDERED_BYTES
    }

    pub(super) fn batch(&self) -> Batch {
        let mut items = Vec::with_capacity(1 + self.batched.len());
        let mut previous = &None;
        for entry in self.all() {
            let is_repeated = entry.assumes == *previous;
            previous = &entry.assumes;
            items.push(BatchItem {
                op: entry.op.clone(),
                extension: entry.extension.as_deref().cloned(),
                assumes: if is_repeated { None } else { Some(entry.assumes.clone().unwrap_or_default()) },
                time: entry.time,
                payload_bytes: entry.payload.len() as u32,
            });
        }
        Batch::new(&items)
    }

    fn reads_content(&self) -> bool {
        matches!(self.op, Op::View(View::Extents { .. }))
    }

    /// A request from an earlier session is checked against its own `seen` position, and so travels alone.
    fn may_join(&self) -> bool {
        self.max_joined > 1 && !self.is_carried_over && Batch::accepts(&self.op, self.extension.as_deref())
    }

    fn item_bytes(&self) -> usize {
        let assumptions = self.assumes.as_deref().map_or(0, Assumptions::bytes);
        self.op.bytes() + encoded_bytes(&self.extension) + assumptions + self.payload.len()
    }
}

/// Moves the following requests of the same kind into the frame of `entry`, while they fit.
pub(super) fn join<W: Waiter>(entry: &mut Entry<W>, waiting: &mut VecDeque<Entry<W>>) {
    if !entry.may_join() || waiting.is_empty() {
        return;
    }
    let mut bytes = entry.item_bytes();
    while entry.batched.len() + 1 < entry.max_joined
        && let Some(next) = waiting.front()
    {
        let is_alike = next.op.is_change() == entry.op.is_change() && next.lender == entry.lender;
        if !is_alike || !next.may_join() || next.is_dropped() {
            break;
        }
        bytes += next.item_bytes();
        if bytes > GROUP_BYTES {
            break;
        }
        entry.batched.extend(waiting.pop_front());
    }
}

impl<W: Waiter> Core<W> {
    /// Pairs the items of a batch with their results, and queues the others again.
    pub(super) fn take_apart(
        &mut self,
        batch: Entry<W>,
        result: Result<Outcome, Refusal>,
        out: &mut Vec<Action<W>>,
    ) -> Vec<Executed<W>> {
        let results = match result {
            Ok(Outcome::Each(results)) => results,
            // Another record has this number, and may be the batch itself.
            Err(Refusal::NumberReused) => vec![Ok(Outcome::Done); batch.all().count()],
            _ => Vec::new(),
        };
        let fitting = results.len().max(1);
        let mut results = results.into_iter();
        let mut executed = Vec::new();
        let mut unexecuted = Vec::new();
        for (number, entry) in (0..).zip(batch.unbatch()) {
            match results.next() {
                None => unexecuted.push(Entry { max_joined: fitting, ..entry }),
                Some(Err(Refusal::Again)) => unexecuted.push(Entry { max_joined: 1, ..entry }),
                // The result is unknown, as when the server has dropped it with an ended session.
                Some(Ok(Outcome::Done)) => out.push(Action::Done { entry, result: Err(CallError::SessionLost) }),
                Some(result) => executed.push((number, entry, result)),
            }
        }
        for mut entry in unexecuted.into_iter().rev() {
            if let Some(session) = self.window.session() {
                entry.attempts.withdraw(session);
            }
            self.queue.put_back(entry);
        }
        executed
    }
}
