//! Owns the requests that wait for a lock, a recall, a flush or the change feed, and the bursts that postpone recalls.
//!
//! A queued request gets the reply `Waiting` at once. Its result is a notification, which is held like any reply and
//! repeated until the client confirms it. The queue is bounded and executes nothing: `apply` takes the ready requests
//! from it.

mod burst;
mod flush;
mod waiting;

pub(super) use burst::Bursts;
pub(super) use flush::{DeferredView, Flushes};
pub(super) use waiting::{QueuedRequest, is_stored_while_queued};

use super::rows::{Shared, Transaction};
use super::sessions::{ReplyTo, Sessions};
use crate::history::folder_feeds::including_home;
use proto::message::{Lease, Outcome, Refusal};
use proto::{Ino, NamespaceId, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use waiting::WaitIndex;

/// The most requests per session that are queued or have an unconfirmed result. Further requests are refused.
const MAX_QUEUED: usize = 1024;

const FIRST: RequestNo = RequestNo(0);
const LAST: RequestNo = RequestNo(u64::MAX);

/// The requests that wait for a lock, a recall or the change feed.
#[derive(Default)]
pub struct Queue {
    state: QueueState,
    waits: WaitIndex,
    /// Whether this transaction may have unblocked a queued request.
    may_have_ready: bool,
}

/// The part of [`Queue`] that checkpoints store.
#[derive(Clone, Default)]
pub struct QueueState {
    /// All queued requests, by session and request number.
    pub queued: BTreeMap<(SessionId, RequestNo), WaitReason>,
    /// The queued requests that wait for a recall, in order of arrival.
    pub waiting: BTreeMap<u64, Shared<QueuedRequest>>,
    pub next_waiting: u64,
    /// Whether more requests were ready than the last transaction could resume.
    pub has_more_ready: bool,
    pub watchers: Watchers,
}

/// The reason why a request is queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitReason {
    /// A lock on this inode.
    Lock(Ino),
    /// The recall of other sessions' delegations. The number is the request's key in `QueueState::waiting`.
    Delegation(u64),
}

/// Each session's request that waits for the change feed. Ended sessions are dropped when the next request is queued.
pub type Watchers = BTreeMap<NamespaceId, BTreeMap<SessionId, RequestNo>>;

impl Queue {
    pub fn restore(state: QueueState) -> Queue {
        let mut queue = Queue { state, ..Queue::default() };
        queue.index_waiting();
        queue
    }

    pub fn state(&self) -> &QueueState {
        &self.state
    }

    pub fn queued(&self) -> &BTreeMap<(SessionId, RequestNo), WaitReason> {
        &self.state.queued
    }

    pub fn waiting(&self) -> &BTreeMap<u64, Shared<QueuedRequest>> {
        &self.state.waiting
    }

    pub fn waits(&self) -> &WaitIndex {
        &self.waits
    }

    /// Whether one more request of the session may wait.
    pub fn can_queue(&self, sessions: &Sessions, id: SessionId) -> bool {
        let unconfirmed = sessions.live().get(&id).map_or(0, |session| sessions.outcomes(id, session).count());
        self.queued_of(id).count() + unconfirmed < MAX_QUEUED
    }

    /// Registers an admitted request as queued. The caller must reply `Waiting`.
    pub fn add_waiter(&mut self, to: ReplyTo, reason: WaitReason) {
        self.state.queued.insert((to.session, to.number), reason);
    }

    /// A session's waiting requests, by their numbers.
    fn queued_of(&self, id: SessionId) -> impl Iterator<Item = (RequestNo, WaitReason)> + '_ {
        self.state.queued.range((id, FIRST)..=(id, LAST)).map(|((_, number), reason)| (*number, *reason))
    }

    /// Completes a queued request. Its result is held until the invalidations of `reads` are confirmed.
    pub fn complete(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        id: SessionId,
        number: RequestNo,
        result: Result<Outcome, Refusal>,
        reads: &[Lease],
    ) {
        self.state.queued.remove(&(id, number));
        let waits = sessions.blocking_notifications(reads, id);
        // The result is sent as a notification, so it needs no request hash.
        let to = ReplyTo { session: id, number, request: [0; 32] };
        sessions.hold_or_notify(txn, to, result, waits);
    }

    /// Drops the queued requests of an ended session, without sending results.
    pub fn remove_session(&mut self, id: SessionId) {
        let queued: Vec<(RequestNo, WaitReason)> = self.queued_of(id).collect();
        for (number, reason) in queued {
            self.state.queued.remove(&(id, number));
            if let WaitReason::Delegation(order) = reason {
                self.stop_waiting(order);
            }
        }
    }

    /// Tells the waiting readers of the namespace's feed, and of a home's feed that includes it, to retry.
    pub fn wake_watchers(&mut self, txn: &mut Transaction, sessions: &mut Sessions) {
        if self.state.watchers.is_empty() {
            return;
        }
        for namespace in [txn.ctx.namespace].into_iter().chain(including_home(txn)) {
            for (session, number) in self.state.watchers.remove(&namespace).unwrap_or_default() {
                self.complete(txn, sessions, session, number, Err(Refusal::Again), &[]);
            }
        }
    }

    pub fn queue_watcher(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        to: ReplyTo,
    ) -> Result<Outcome, Refusal> {
        if !self.can_queue(sessions, to.session) {
            return Err(Refusal::Again);
        }
        let watchers = self.state.watchers.entry(txn.ctx.namespace).or_default();
        watchers.retain(|session, _| sessions.live().contains_key(session));
        if let Some(previous) = watchers.insert(to.session, to.number).filter(|number| *number != to.number) {
            // A resent request may have been renumbered, so its old number can be unknown to the client.
            self.complete(txn, sessions, to.session, previous, Err(Refusal::Cancelled), &[]);
        }
        Ok(Outcome::Waiting)
    }

    /// Invalidates other sessions' leases on everything that the request has changed. Returns those leases.
    pub fn invalidate_changed(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        initiator: SessionId,
    ) -> BTreeSet<Lease> {
        let changes: BTreeSet<Lease> = std::mem::take(&mut txn.results.changes).into_iter().collect();
        if !changes.is_empty() {
            sessions.invalidate_leases(txn, initiator, &changes);
            self.wake_watchers(txn, sessions);
        }
        changes
    }

    /// The files on which a session's requests wait for locks.
    pub fn waits_for_locks(&self, id: SessionId) -> impl Iterator<Item = Ino> + '_ {
        self.queued_of(id).filter_map(|(_, queued)| match queued {
            WaitReason::Lock(ino) => Some(ino),
            WaitReason::Delegation(_) => None,
        })
    }
}
