//! Holding back what nobody waits for, so that it leaves together: many changes go in one request, which is sealed,
//! numbered and answered once.
//!
//! Only what has been answered and stands in the journal is held back, and only until somebody waits for anything, another
//! session is interested in the place, or time is up. The order of all that was entered stays.

use super::{Action, Core, Entry, Waiter};
use proto::frame::GROUP_BYTES;
use proto::message::Request;
use std::collections::VecDeque;

/// How long it is held back while nothing comes behind it, in milliseconds: longer than a busy program takes from one call to
/// the next.
const IDLE_MS: u64 = 10;

/// How long it is held back at most. What a program does in that time takes as long as the mount takes for it, whatever the
/// way to the log is like and whoever else has work for the same processors.
const HOLD_MS: u64 = 250;

/// Whether nobody waits for it.
fn may_gather<W>(entry: &Entry<W>) -> bool {
    entry.answered && entry.journaled.is_some()
}

/// Lets what waits right behind an entry share its request, as far as it may.
pub(super) fn join<W>(entry: &mut Entry<W>, waiting: &mut VecDeque<Entry<W>>) {
    // Content that was uploaded by itself may have to be uploaded again before it can be quoted; and what was done in an earlier
    // session is judged by what was known then.
    let may = |entry: &Entry<W>| {
        let is_plain = !entry.asked_again && !entry.of_earlier && entry.only_in.is_none();
        entry.local && may_gather(entry) && is_plain && entry.op.may_share()
    };
    // A value of an extended attribute can be as large as a payload.
    let bytes_of = |entry: &Entry<W>| entry.op.bytes() + entry.payload.len();
    if !may(entry) || !waiting.front().is_some_and(may) {
        return;
    }
    let mut bytes = bytes_of(entry);
    let fits = |next: &Entry<W>, bytes: &mut usize| {
        *bytes = bytes.saturating_add(if may(next) { bytes_of(next) } else { usize::MAX });
        *bytes <= GROUP_BYTES
    };
    while entry.then.len() < Request::MAX_THEN
        && waiting.front().is_some_and(|next| fits(next, &mut bytes))
        && let Some(next) = waiting.pop_front()
    {
        entry.then.push(next);
    }
}

impl<W: Waiter> Core<W> {
    /// Lets all that waits leave at once if somebody waits for an entry that comes behind it.
    pub(super) fn hurry_for(&mut self, entry: &Entry<W>) {
        if !may_gather(entry) {
            self.hurried = entry.order;
        }
    }

    /// Somebody waits: nothing that has been entered is held back.
    pub(crate) fn hurry(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.hurried = self.entered;
        self.pump(now_ms, out);
    }

    /// Whether what waits first is held back, for more to come.
    pub(super) fn gathers(&mut self, now_ms: u64) -> bool {
        let due_ms = self.gathered_ms();
        if due_ms <= now_ms {
            self.hurried = self.entered;
        } else if due_ms < u64::MAX {
            self.alarm.wake_at(due_ms);
        }
        now_ms < due_ms && due_ms < u64::MAX
    }

    /// When that is over; never, if nothing is held back.
    pub(super) fn gathered_ms(&self) -> u64 {
        let (Some(first), Some(last)) = (self.waiting.front(), self.waiting.back()) else { return u64::MAX };
        if !may_gather(first) || first.order <= self.hurried.max(self.owed) {
            return u64::MAX;
        }
        (first.entered_ms + HOLD_MS).min(last.entered_ms + IDLE_MS)
    }
}
