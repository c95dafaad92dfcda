//! What is kept for sessions that may not have heard it: answers that they have not acknowledged, and outcomes that they
//! have not confirmed. How many that are is bounded for each session; those of many changes, to inodes with long
//! access control lists, can be large, and a session needs no more than a few MiB of requests to have a GiB of them.
//!
//! So their bytes are bounded for all sessions together (`limits.rs`). No mount comes to that alone: as many requests as it may
//! have under way, each with as much of an answer as fits a record, are less. Beyond it the session ends for which most is kept,
//! as one does that is not heard of: what its successor needs to know is little.

use super::{CachedReply, Session, Sessions};
use crate::effect::result_bytes;
use crate::limits::limits;
use proto::SessionId;
use proto::message::{Outcome, Push, Refusal};
use std::collections::BTreeMap;

/// Results of fewer bytes are not counted: their number is bounded.
const MIN_COUNTED_BYTES: u64 = 4096;

/// By session, of those that have any. Follows from the sessions.
#[derive(Default, PartialEq, Eq)]
pub struct RetainedBytes {
    sessions: BTreeMap<SessionId, u64>,
    bytes: u64,
}

impl Sessions {
    /// Makes the index anew after a restore.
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

    /// The session has ended.
    pub fn forget(&mut self, id: SessionId) {
        self.bytes -= self.sessions.remove(&id).unwrap_or(0);
    }

    /// For whom most is kept.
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

/// About how many bytes a result takes; none if it is small.
pub(super) fn weight(result: &Result<Outcome, Refusal>) -> u64 {
    let bytes = result_bytes(result);
    if bytes < MIN_COUNTED_BYTES { 0 } else { bytes }
}

/// The same of a push, which has one if it tells how a request has ended.
pub(super) fn notification_weight(notification: &Push) -> u64 {
    match notification {
        Push::Outcome { result, .. } => weight(result),
        _ => 0,
    }
}
