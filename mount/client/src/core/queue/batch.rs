//! How long requests wait for each other, and which changes may share one request.
//!
//! A record costs the broker and its clients more than a request costs the server. As in RFC 896, a request that a caller
//! waits for is delayed only behind a backlog. Unlike there, the delay never depends on a reply.

use crate::core::Entry;
use proto::frame::GROUP_BYTES;
use proto::message::Request;
use std::collections::VecDeque;

/// A batch leaves after this pause, which is longer than a busy program takes between calls.
pub const BATCH_IDLE_MS: u64 = 10;
/// The longest time for which a batch is held back.
const HOLD_MS: u64 = 250;

/// This many requests that the server has not reached are a backlog.
pub const BACKLOG_REQUESTS: usize = 16;
/// Behind a backlog, a request waits for the backlog's age divided by this, up to [`BACKLOG_HOLD_MS`].
const BACKLOG_DIVISOR: u64 = 32;
const BACKLOG_HOLD_MS: u64 = 20;

/// When the batch from `first` to `last` leaves, if it is held back.
pub(super) fn due_ms<W>(first: &Entry<W>, last: &Entry<W>) -> Option<u64> {
    may_hold(first).then(|| (first.submitted_ms + HOLD_MS).min(last.submitted_ms + BATCH_IDLE_MS))
}

/// When `first` leaves, if the requests that were sent at these times are a backlog.
pub(super) fn backlog_due_ms<W>(first: &Entry<W>, mut sent_ms: impl Iterator<Item = u64>) -> Option<u64> {
    let age_ms = first.submitted_ms.saturating_sub(sent_ms.next()?);
    sent_ms.nth(BACKLOG_REQUESTS - 2).map(|_| first.submitted_ms + (age_ms / BACKLOG_DIVISOR).min(BACKLOG_HOLD_MS))
}

/// Moves the following queued changes into the request of `entry`, while they are eligible and fit.
pub(super) fn join<W>(entry: &mut Entry<W>, waiting: &mut VecDeque<Entry<W>>) {
    // Two kinds of change need their own request: one whose chunks may have to be uploaded again, and a carried-over
    // one, which the server checks against its own `seen` position.
    let may_share = |entry: &Entry<W>| {
        let is_plain = !entry.is_retry && !entry.is_carried_over && entry.only_in.is_none();
        entry.local && may_hold(entry) && is_plain && entry.op.may_share()
    };
    // A value of an extended attribute can be as large as a payload.
    let bytes_of = |entry: &Entry<W>| entry.op.bytes() + entry.payload.len();
    if !may_share(entry) || !waiting.front().is_some_and(may_share) {
        return;
    }
    let mut bytes = bytes_of(entry);
    let fits = |next: &Entry<W>, bytes: &mut usize| {
        *bytes = bytes.saturating_add(if may_share(next) { bytes_of(next) } else { usize::MAX });
        *bytes <= GROUP_BYTES
    };
    while entry.batched.len() < Request::MAX_THEN
        && waiting.front().is_some_and(|next| fits(next, &mut bytes))
        && let Some(next) = waiting.pop_front()
    {
        entry.batched.push(next);
    }
}

/// Whether the request may be held back, because no caller waits for it.
pub(super) fn may_hold<W>(entry: &Entry<W>) -> bool {
    entry.is_completed && entry.journaled.is_some() || entry.is_local_lock()
}
