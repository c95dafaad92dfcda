//! Decides which unreferenced chunks a write may still reference.
//!
//! Chunks travel outside the request log, so the machine does not know which were uploaded. It applies these rules:
//!
//! * A live session may reference its own chunks. Its successors may do so for 24 h of log time after its end.
//! * A chunk that has lost its last reference can never be referenced again.
//! * Unreferenced chunks expire with their epoch, because the log that held them may be lost.
//! * A chunk is referenced only in its session's namespace. Otherwise a count of zero would not prove it unused.
//!
//! A server can therefore delete a freed chunk, and also an unreferenced chunk once its session's deadline has passed.

use crate::limits::limits;
use crate::rows::{RequestContext, Transaction, freed_key, freed_prefix};
use crate::sessions::{MAX_ENDED, Sessions};
use proto::log::Topic;
use proto::{LogTime, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The most freed-chunk markers that one tick deletes.
const MARKERS_PER_TICK: usize = 256;

/// The ended sessions whose uploads a successor may still reference.
#[derive(Default)]
pub struct Uploads {
    state: UploadsState,
    /// An index of [`UploadsState::deadlines`], ordered by deadline.
    expiry_order: BTreeSet<(LogTime, SessionId)>,
}

/// The part of [`Uploads`] that checkpoints store.
#[derive(Clone, Default)]
pub struct UploadsState {
    /// For each ended session: until when its successors may reference its uploads.
    pub deadlines: BTreeMap<SessionId, LogTime>,
}

impl Uploads {
    pub fn restore(state: UploadsState) -> Uploads {
        let mut uploads = Uploads { state, ..Uploads::default() };
        uploads.index_deadlines();
        uploads
    }

    pub fn state(&self) -> &UploadsState {
        &self.state
    }

    pub fn deadlines(&self) -> &BTreeMap<SessionId, LogTime> {
        &self.state.deadlines
    }

    pub fn expiry_order(&self) -> &BTreeSet<(LogTime, SessionId)> {
        &self.expiry_order
    }

    /// The sessions in `lineage` whose uploads session `id` may reference, including itself.
    pub fn referenceable_sessions(&self, now: LogTime, id: SessionId, lineage: &[SessionId]) -> Vec<SessionId> {
        let in_time = |ended: &SessionId| self.state.deadlines.get(ended).is_some_and(|until| now < *until);
        lineage.iter().filter(|of| **of == id || in_time(of)).copied().collect()
    }

    /// Starts the period in which successors may reference an ended session's uploads. Returns the session that was
    /// evicted to stay within the limit.
    #[must_use]
    pub fn retain_for_successor(&mut self, ctx: &RequestContext, id: SessionId) -> Option<SessionId> {
        let until = ctx.now.plus_ms(limits().quote_ms);
        self.state.deadlines.insert(id, until);
        self.expiry_order.insert((until, id));
        if self.state.deadlines.len() > MAX_ENDED
            && let Some((_, first)) = self.expiry_order.pop_first()
        {
            self.state.deadlines.remove(&first);
            return Some(first);
        }
        None
    }

    /// Writes a marker for each chunk that this record has freed, if a session could otherwise reference it again.
    pub fn mark_freed(&mut self, txn: &mut Transaction, sessions: &Sessions) {
        for name in std::mem::take(&mut txn.results.freed) {
            if name.topic == Topic::Chunks
                && (sessions.live().contains_key(&name.session) || self.state.deadlines.contains_key(&name.session))
            {
                txn.rows.put(&freed_key(&name), &());
            }
        }
    }

    /// Deletes a batch of the freed-chunk markers of an expired session. Returns that session once all are gone.
    #[must_use]
    pub fn expire_uploads(&mut self, txn: &mut Transaction) -> Option<SessionId> {
        let (until, id) = self.expiry_order.first().copied()?;
        if txn.ctx.now < until {
            return None;
        }
        let markers: Vec<(Vec<u8>, ())> = txn.rows.list(&freed_prefix(id), MARKERS_PER_TICK);
        let last = markers.len() < MARKERS_PER_TICK;
        for (key, ()) in markers {
            txn.rows.delete(&key);
        }
        if last {
            self.expiry_order.remove(&(until, id));
            self.state.deadlines.remove(&id);
        }
        last.then_some(id)
    }

    /// Rebuilds the expiry index after a checkpoint is loaded.
    fn index_deadlines(&mut self) {
        self.expiry_order = self.state.deadlines.iter().map(|(id, until)| (*until, *id)).collect();
    }
}

/// The log time at which a session's unreferenced uploads have expired, if it had ended by `seen`.
pub fn quotes_over(seen: LogTime) -> LogTime {
    seen.plus_ms(limits().quote_ms)
}
