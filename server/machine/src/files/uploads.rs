//! Which chunks that nothing refers to may still be quoted.
//!
//! Content travels apart from the log, so the machine never knows what has been
//! uploaded; it decides what may be quoted. A chunk of a session may be quoted by
//! that session while it lives, and by its successors until 24 h of log time
//! after its end, unless it has been referred to before and no longer is: what has once been
//! freed is dead for good. With an epoch ends what has been uploaded in it and is not yet
//! referred to: the log that held it may be lost. So a server can drop what has been freed, and what was
//! never referred to once its session's time is over, and nothing will ask for it.
//!
//! A chunk is only ever referred to in its session's own namespace. Were content to
//! be quoted across namespaces, a freed reference would no longer mean a dead chunk.

use crate::limits::limits;
use crate::rows::{RequestContext, Transaction, freed_key, freed_prefix};
use crate::sessions::{MAX_ENDED, Sessions};
use proto::log::Topic;
use proto::{LogTime, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Marks of freed chunks that one tick takes away.
const MARKERS_PER_TICK: usize = 256;

/// The ended sessions whose uploads a successor may still reference.
#[derive(Default)]
pub struct Uploads {
    state: UploadsState,
    /// Ended sessions that may be quoted from, by when that ends; follows from [`UploadsState::deadlines`].
    expiry_order: BTreeSet<(LogTime, SessionId)>,
}

/// The part of [`Uploads`] that checkpoints store.
#[derive(Clone, Default)]
pub struct UploadsState {
    /// Until when sessions that have ended may be quoted from by their successors.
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

    /// Which of the sessions that `id` follows, itself included, it may quote from.
    pub fn referenceable_sessions(&self, now: LogTime, id: SessionId, lineage: &[SessionId]) -> Vec<SessionId> {
        let in_time = |ended: &SessionId| self.state.deadlines.get(ended).is_some_and(|until| now < *until);
        lineage.iter().filter(|of| **of == id || in_time(of)).copied().collect()
    }

    /// A session has ended: its successors may quote its chunks for a while.
    /// Returns the session that had to make way.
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

    /// Marks what this record has freed, as long as somebody might quote it again.
    pub fn mark_freed(&mut self, txn: &mut Transaction, sessions: &Sessions) {
        for name in std::mem::take(&mut txn.results.freed) {
            if name.topic == Topic::Chunks
                && (sessions.live().contains_key(&name.session) || self.state.deadlines.contains_key(&name.session))
            {
                txn.rows.put(&freed_key(&name), &());
            }
        }
    }

    /// Takes away the marks of a session whose time is over, some at a time.
    /// Returns that session after its last mark.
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

    /// After a restore.
    fn index_deadlines(&mut self) {
        self.expiry_order = self.state.deadlines.iter().map(|(id, until)| (*until, *id)).collect();
    }
}

/// When, in log time, a session that has been seen to be over may be quoted from no more.
pub fn quotes_over(seen: LogTime) -> LogTime {
    seen.plus_ms(limits().quote_ms)
}
