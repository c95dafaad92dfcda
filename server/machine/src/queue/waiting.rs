//! Queues requests until other sessions have returned their delegations.
//!
//! * A read is not stored. Once unblocked, it completes with `Again` and its client retries.
//! * A change or lock request is stored whole. It runs at its own position, at the end of the transaction that unblocks
//!   it. If it then meets another delegation, it keeps waiting.
//! * A session's changes to the same inode stay in order. A mount therefore completes no change locally behind a change
//!   that may be queued.
//! * All later changes and reads of a session wait behind its replayed change (`tree/replay.rs`). The program has
//!   already continued, so any of them may depend on that change.
//! * Ready requests resume in order of arrival.

use super::{Queue, WaitReason};
use crate::command::ClientRequest;
use crate::rows::{Shared, Transaction};
use crate::sessions::{Acceptance, ReplyTo, Sessions};
use proto::message::{Lease, Op};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, NotificationNo, Position, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The limit on the encoded operations and payloads of all queued changes, in memory and in a dump.
const MAX_WAITING_BYTES: u64 = 64 << 20;
/// Each session may queue this much even if the queue is full, so that other sessions cannot force it to end.
const GUARANTEED_WAITING_BYTES: u64 = 256 << 10;

/// A request that waits for a recall or for earlier queued requests.
#[derive(Clone, Serialize, Deserialize)]
pub struct QueuedRequest {
    pub to: ReplyTo,
    /// The request to execute; `None` for a read, which its client retries.
    pub change: Option<ClientRequest>,
    /// The delegations that blocked the last attempt.
    pub leases: BTreeSet<Lease>,
    /// The queue numbers of earlier requests that must run first. They may have completed already.
    pub behind: BTreeSet<u64>,
    /// The size that counts against [`MAX_WAITING_BYTES`].
    pub bytes: u64,
}

/// Indexes derived from `QueueState::waiting`.
#[derive(Default, PartialEq, Eq)]
pub struct WaitIndex {
    /// The total size of the stored requests.
    pub bytes: u64,
    /// The session, inode and queue number for each inode that a queued change names.
    named: BTreeSet<(SessionId, Ino, u64)>,
    /// The session and queue number of each queued replay.
    replays: BTreeSet<(SessionId, u64)>,
}

impl Queue {
    /// Rebuilds the indexes after a checkpoint is loaded.
    pub(super) fn index_waiting(&mut self) {
        self.waits = WaitIndex::default();
        self.state.waiting.iter().for_each(|(order, waiting)| self.waits.insert(*order, waiting));
    }

    /// `Some` if a request has to queue behind its session's replay, or behind the listed changes.
    pub fn must_follow(&self, id: SessionId, request: &ClientRequest) -> Option<BTreeSet<u64>> {
        let earlier = self.behind(id, request);
        (!earlier.is_empty() || self.has_queued_replay(id) && request.must_follow_replay()).then_some(earlier)
    }

    /// The session's queued changes that `request` must follow: the last change for each inode that it names.
    fn behind(&self, id: SessionId, request: &ClientRequest) -> BTreeSet<u64> {
        if !request.op().is_some_and(is_stored_while_queued) || planted(Bug::WaitingOvertaken) {
            return BTreeSet::new();
        }
        request.ops().flat_map(Op::named).filter_map(|ino| self.waits.last(id, ino)).collect()
    }

    /// Whether a replayed change of the session is queued.
    pub fn has_queued_replay(&self, id: SessionId) -> bool {
        self.waits.first_replay(id).is_some()
    }

    /// Whether the queue can store `bytes` more for the session.
    pub fn has_capacity(&self, id: SessionId, bytes: u64) -> bool {
        let own =
            || self.waiting_of(id).filter_map(|order| self.state.waiting.get(&order)).map(|waiting| waiting.bytes);
        self.waits.bytes + bytes <= MAX_WAITING_BYTES || own().sum::<u64>() + bytes <= GUARANTEED_WAITING_BYTES
    }

    /// Removes a request from the recall queue, which may unblock the requests behind it.
    pub fn stop_waiting(&mut self, order: u64) {
        if let Some(waiting) = self.state.waiting.remove(&order) {
            self.waits.remove(order, &waiting);
            self.may_have_ready = true;
        }
    }

    pub fn next_ready(&self, sessions: &Sessions, from: u64) -> Option<u64> {
        self.state
            .waiting
            .range(from..)
            .find(|(order, waiting)| self.is_ready(sessions, **order, waiting))
            .map(|(order, _)| *order)
    }

    /// Whether no known delegation or earlier request blocks this request.
    pub fn is_ready(&self, sessions: &Sessions, order: u64, waiting: &QueuedRequest) -> bool {
        let id = waiting.to.session;
        let is_delegated = |lease| sessions.delegated().holder(lease).is_some_and(|holder| holder != id);
        let is_behind_replay = || {
            self.waits.first_replay(id).is_some_and(|first| first < order)
                && waiting.change.as_ref().is_none_or(ClientRequest::must_follow_replay)
        };
        let is_behind = |order: &u64| self.state.waiting.contains_key(order);
        !(waiting.leases.iter().any(is_delegated) || waiting.behind.iter().any(is_behind) || is_behind_replay())
    }

    /// The queue numbers of a session's requests that wait for a recall.
    fn waiting_of(&self, id: SessionId) -> impl Iterator<Item = u64> + '_ {
        self.queued_of(id).filter_map(|(_, queued)| match queued {
            WaitReason::Delegation(order) => Some(order),
            WaitReason::Lock(_) => None,
        })
    }

    /// The delegations that a session's queued requests wait for.
    fn awaited(&self, id: SessionId) -> impl Iterator<Item = &Lease> + '_ {
        self.waiting_of(id).filter_map(|order| self.state.waiting.get(&order)).flat_map(|waiting| &waiting.leases)
    }

    /// The operations of a session's queued changes.
    pub fn waiting_changes(&self, id: SessionId) -> impl Iterator<Item = &ClientRequest> + '_ {
        self.waiting_of(id).filter_map(|order| self.state.waiting.get(&order)?.change.as_ref())
    }

    /// Whether the frame at `at` holds a queued change, whose inline content is not stored yet.
    pub fn is_waiting(&self, at: Position) -> bool {
        self.waiting_frames().any(|request_at| request_at == at.frame_start())
    }

    /// The frame positions of all queued changes.
    pub fn waiting_frames(&self) -> impl Iterator<Item = Position> + '_ {
        self.state.waiting.values().filter_map(|waiting| Some(waiting.change.as_ref()?.request_at))
    }

    /// The request numbers of a session's queued changes, which have not run yet.
    pub fn unexecuted(&self, id: SessionId) -> impl Iterator<Item = RequestNo> + '_ {
        self.queued_of(id).filter_map(|(number, queued)| match queued {
            WaitReason::Delegation(order) => {
                self.state.waiting.get(&order).is_some_and(|waiting| waiting.change.is_some()).then_some(number)
            }
            WaitReason::Lock(_) => None,
        })
    }

    /// Confirms a notification, but defers the return of inherited delegations while the session's replay is queued, at
    /// most until the recall's deadline. Another session could otherwise take a name that a program has already
    /// created.
    pub fn confirm_or_defer(
        &self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        id: SessionId,
        number: NotificationNo,
    ) {
        if self.has_queued_replay(id) && sessions.defer_confirmation(id, number) {
            self.confirm_deferred(txn, sessions, id);
        } else {
            sessions.confirm(txn, id, number);
        }
    }

    /// Applies a session's deferred confirmations if they are due. Returns whether it did.
    pub fn confirm_deferred(&self, txn: &mut Transaction, sessions: &mut Sessions, id: SessionId) -> bool {
        let has_deferred =
            |id| sessions.live().get(&id).is_some_and(|session| !session.delegations.deferred_confirmations.is_empty());
        // Two sessions that wait for each other's inherited delegations would block until their deadlines.
        let may_deadlock = || {
            self.awaited(id)
                .filter_map(|lease| sessions.delegated().holder(lease))
                .any(|holder| holder != id && has_deferred(holder))
        };
        // A fenced session keeps the delegations: its successor needs them to replay the refused changes.
        let is_due = has_deferred(id) && !sessions.is_fenced(id) && (!self.has_queued_replay(id) || may_deadlock());
        if is_due {
            sessions.confirm_all_deferred(txn, id);
        }
        is_due
    }

    /// Whether a request waits for `lease`, or has waited for it recently.
    pub fn is_contended(&self, sessions: &Sessions, now: LogTime, lease: &Lease) -> bool {
        let lately = sessions.was_contended(now, lease);
        lately || self.state.waiting.values().any(|waiting| waiting.leases.contains(lease))
    }

    /// Whether the session's locally completed changes take effect as soon as they are in the log.
    pub fn can_flush(&self, sessions: &Sessions, id: SessionId) -> bool {
        sessions.live().get(&id).is_some_and(|session| session.delegations.acceptance == Acceptance::All)
            && !self.has_queued_replay(id)
    }

    pub fn enqueue(&mut self, waiting: QueuedRequest) {
        let order = self.state.next_waiting;
        self.state.next_waiting += 1;
        let to = waiting.to;
        self.waits.insert(order, &waiting);
        self.state.waiting.insert(order, Shared::new(waiting));
        self.add_waiter(to, WaitReason::Delegation(order));
    }

    /// Records that other delegations now block a resumed request. It keeps its place in the queue.
    pub fn wait_again(&mut self, order: u64, leases: BTreeSet<Lease>) {
        if let Some(waiting) = self.state.waiting.get_mut(&order) {
            waiting.leases = leases;
        }
    }

    /// Makes the end of this transaction look for ready requests.
    pub fn resume_soon(&mut self) {
        self.may_have_ready = true;
    }

    /// Whether a queued request may have become ready.
    pub fn begin_resuming(&self, sessions: &mut Sessions) -> bool {
        sessions.take_ended_delegation() || self.may_have_ready || self.state.has_more_ready
    }

    /// Ends a pass over the ready requests. With `has_more`, the next transaction continues it.
    pub fn end_resuming(&mut self, sessions: &mut Sessions, has_more: bool) {
        // This pass has covered the delegations that ended during it.
        sessions.take_ended_delegation();
        (self.state.has_more_ready, self.may_have_ready) = (has_more, false);
    }
}

impl WaitIndex {
    fn insert(&mut self, order: u64, waiting: &QueuedRequest) {
        self.bytes += waiting.bytes;
        if waiting.change.as_ref().is_some_and(|change| change.seen.is_some()) {
            self.replays.insert((waiting.to.session, order));
        }
        self.named.extend(waiting.names().map(|ino| (waiting.to.session, ino, order)));
    }

    fn remove(&mut self, order: u64, waiting: &QueuedRequest) {
        self.bytes -= waiting.bytes;
        self.replays.remove(&(waiting.to.session, order));
        for ino in waiting.names() {
            self.named.remove(&(waiting.to.session, ino, order));
        }
    }

    /// The queue number of the session's last change that names `ino`.
    fn last(&self, id: SessionId, ino: Ino) -> Option<u64> {
        self.named.range((id, ino, 0)..=(id, ino, u64::MAX)).next_back().map(|(.., order)| *order)
    }

    /// The queue number of the session's first replayed change.
    fn first_replay(&self, id: SessionId) -> Option<u64> {
        self.replays.range((id, 0)..=(id, u64::MAX)).next().map(|(_, order)| *order)
    }
}

impl QueuedRequest {
    /// The inodes that the request names, if it is a change.
    pub fn names(&self) -> impl Iterator<Item = Ino> + '_ {
        self.change.iter().flat_map(ClientRequest::ops).flat_map(Op::named)
    }
}

/// Whether the queue stores this operation to run it later. Clients retry all other operations.
pub fn is_stored_while_queued(op: &Op) -> bool {
    matches!(op, Op::Upload(_) | Op::Delete(_) | Op::Lock(_))
}
