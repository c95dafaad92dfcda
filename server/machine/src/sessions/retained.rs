//! Bounds the memory of unacknowledged replies and unconfirmed results.
//!
//! Their number is bounded per session, but batches of changes to inodes with long ACLs have large results: a few MiB
//! of requests can produce a GiB. Their total size is therefore limited too (`limits.rs`). A single mount stays below
//! the limit even with a full window of record-sized replies. Over the limit, the session with the most bytes ends; its
//! successor needs only a summary.

use super::{CachedReply, Session, Sessions};
use crate::effect::result_bytes;
use crate::limits::limits;
use proto::SessionId;
use proto::message::{Notification, Outcome, Refusal};
use std::collections::BTreeMap;

/// Smaller results are not counted, because their number is bounded.
const MIN_COUNTED_BYTES: u64 = 4096;

/// The size of the retained replies, per session and in total. Derived from the sessions.
#[derive(Default, PartialEq, Eq)]
pub struct RetainedBytes {
    sessions: BTreeMap<SessionId, u64>,
    bytes: u64,
}

impl Sessions {
    /// Recomputes the sizes after a checkpoint is loaded.
    pub(super) fn index_retained(&mut self) {
        for (id, session) in &self.state.live {
            self.retained.add(*id, session.retained_bytes());
        }
    }

    /// The session with the most retained replies, if all together exceed the limit.
    pub fn over_budget(&self) -> Option<SessionId> {
        if self.retained.bytes > limits().kept_bytes { self.retained.largest_session() } else { None }
    }
}

impl RetainedBytes {
    pub fn add(&mut self, id: SessionId, bytes: u64) {
        if bytes > 0 {
            *self.sessions.entry(id).or_default() += bytes;
            self.bytes += bytes;
        }
    }

    pub fn remove(&mut self, id: SessionId, bytes: u64) {
        if let Some(of) = self.sessions.get_mut(&id).filter(|_| bytes > 0) {
            *of -= bytes;
            self.bytes -= bytes;
            if *of == 0 {
                self.sessions.remove(&id);
            }
        }
    }

    /// Stops counting an ended session.
    pub fn forget(&mut self, id: SessionId) {
        self.bytes -= self.sessions.remove(&id).unwrap_or(0);
    }

    /// The session with the most retained bytes.
    fn largest_session(&self) -> Option<SessionId> {
        self.sessions.iter().max_by_key(|(_, bytes)| **bytes).map(|(id, _)| *id)
    }
}

impl Session {
    fn retained_bytes(&self) -> u64 {
        let notifications = self.pending.values().map(|pending| notification_weight(&pending.body.push));
        self.reply_cache.values().map(CachedReply::weight).chain(notifications).sum()
    }
}

/// The approximate size of a result in bytes, or 0 if it is too small to count.
pub(super) fn weight(result: &Result<Outcome, Refusal>) -> u64 {
    let bytes = result_bytes(result);
    if bytes < MIN_COUNTED_BYTES { 0 } else { bytes }
}

/// The counted size of a notification. Only the result of a queued request has any.
pub(super) fn notification_weight(notification: &Notification) -> u64 {
    match notification {
        Notification::Outcome { result, .. } => weight(result),
        _ => 0,
    }
}
