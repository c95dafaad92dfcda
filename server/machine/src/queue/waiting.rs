//! Requests that wait until what others are delegated is given back. They are parked: answered `Waiting` at once, and
//! how they end is a push.
//!
//! * A view is not kept. When nothing stands in its way any more it ends with `Again`, and its client asks again.
//! * A change, or a request about locks, is kept whole and is executed when nothing stands in its way any more, at the end of
//!   the turn that saw to that, at a position of its own. It may meet something else that is delegated by then, and waits on.
//! * Changes of one session that name the same inode stay in order: the later one waits for the earlier one. So a mount does
//!   not answer for a change itself behind one that may have to wait.
//! * Behind a change that is entered again (`tree/replay.rs`) all later changes and views of its session wait: its program has
//!   gone on, and nobody knows what relies on it.
//! * Those that are free go on in the order of their coming.

use super::{Queue, WaitReason};
use crate::command::ClientRequest;
use crate::rows::{Shared, Transaction};
use crate::sessions::{Acceptance, ReplyTo, Sessions};
use proto::message::{Op, Promise};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, Position, PushNo, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What changes that wait may take in memory and in a dump, all together: operations, encoded, and payloads.
const MAX_WAITING_BYTES: u64 = 64 << 20;
/// What those of one session may take however much others' do: nobody's session ends for what others let wait.
const GUARANTEED_WAITING_BYTES: u64 = 256 << 10;

/// A request that waits.
#[derive(Clone, Serialize, Deserialize)]
pub struct QueuedRequest {
    pub to: ReplyTo,
    /// The whole request, of a change.
    pub change: Option<ClientRequest>,
    /// What was delegated to others when it was last looked at.
    pub leases: BTreeSet<Promise>,
    /// Earlier ones that it must not overtake; they may have gone by now.
    pub behind: BTreeSet<u64>,
    /// What it takes of [`MAX_WAITING_BYTES`].
    pub bytes: u64,
}

/// Who waits. Follows from `QueueState::waiting`.
#[derive(Default, PartialEq, Eq)]
pub struct WaitIndex {
    /// What of requests that wait is kept, in bytes.
    pub bytes: u64,
    /// The inodes that changes of each session name, with the changes' places among those that wait.
    named: BTreeSet<(SessionId, Ino, u64)>,
    /// What of each session is entered again.
    replays: BTreeSet<(SessionId, u64)>,
}

impl Queue {
    /// Makes the index anew after a restore.
    pub(super) fn index_waiting(&mut self) {
        self.waits = WaitIndex::default();
        self.state.waiting.iter().for_each(|(order, waiting)| self.waits.insert(*order, waiting));
    }

    /// `Some` if a request has to queue behind its session's replay, or behind the listed changes.
    pub fn must_follow(&self, id: SessionId, request: &ClientRequest) -> Option<BTreeSet<u64>> {
        let earlier = self.behind(id, request);
        (!earlier.is_empty() || self.has_queued_replay(id) && request.must_follow_replay()).then_some(earlier)
    }

    /// The changes of a session that wait and that this one must not overtake: the last for each inode that it names.
    fn behind(&self, id: SessionId, request: &ClientRequest) -> BTreeSet<u64> {
        if !request.op().is_some_and(is_stored_while_queued) || planted(Bug::WaitingOvertaken) {
            return BTreeSet::new();
        }
        request.ops().flat_map(Op::named).filter_map(|ino| self.waits.last(id, ino)).collect()
    }

    /// Whether something waits that a session has entered again.
    pub fn has_queued_replay(&self, id: SessionId) -> bool {
        self.waits.first_replay(id).is_some()
    }

    /// Whether there is room for a change of the session that is to wait.
    pub fn has_capacity(&self, id: SessionId, bytes: u64) -> bool {
        let own =
            || self.waiting_of(id).filter_map(|order| self.state.waiting.get(&order)).map(|waiting| waiting.bytes);
        self.waits.bytes + bytes <= MAX_WAITING_BYTES || own().sum::<u64>() + bytes <= GUARANTEED_WAITING_BYTES
    }

    /// The request waits no longer; whoever must not overtake it may be free by that.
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

    /// Whether nothing stands in its way that is known of.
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

    /// The orders of what of a session waits for a delegation.
    fn waiting_of(&self, id: SessionId) -> impl Iterator<Item = u64> + '_ {
        self.queued_of(id).filter_map(|(_, queued)| match queued {
            WaitReason::Delegation(order) => Some(order),
            WaitReason::Lock(_) => None,
        })
    }

    /// What others were delegated that requests of a session wait for.
    fn awaited(&self, id: SessionId) -> impl Iterator<Item = &Promise> + '_ {
        self.waiting_of(id).filter_map(|order| self.state.waiting.get(&order)).flat_map(|waiting| &waiting.leases)
    }

    /// The changes of a session that wait.
    pub fn waiting_changes(&self, id: SessionId) -> impl Iterator<Item = &Op> + '_ {
        self.waiting_of(id)
            .filter_map(|order| self.state.waiting.get(&order)?.change.as_ref())
            .flat_map(ClientRequest::ops)
    }

    /// Whether the request in this frame is a change that waits: what came with it is not kept yet.
    pub fn is_waiting(&self, at: Position) -> bool {
        self.waiting_frames().any(|request_at| request_at == at.frame_start())
    }

    /// The frames of all such requests.
    pub fn waiting_frames(&self) -> impl Iterator<Item = Position> + '_ {
        self.state.waiting.values().filter_map(|waiting| Some(waiting.change.as_ref()?.request_at))
    }

    /// The changes of a session that wait, by their numbers, and so have not been executed.
    pub fn unexecuted(&self, id: SessionId) -> impl Iterator<Item = RequestNo> + '_ {
        self.queued_of(id).filter_map(|(number, queued)| match queued {
            WaitReason::Delegation(order) => {
                self.state.waiting.get(&order).is_some_and(|waiting| waiting.change.is_some()).then_some(number)
            }
            WaitReason::Lock(_) => None,
        })
    }

    /// The session confirms a push. What it has inherited it keeps, until that push's deadline at most, while something waits that
    /// it has entered again: who comes first in its place may take a name that a program has been given.
    pub fn confirm_or_defer(&self, txn: &mut Transaction, sessions: &mut Sessions, id: SessionId, number: PushNo) {
        if self.has_queued_replay(id) && sessions.defer_confirmation(id, number) {
            self.confirm_deferred(txn, sessions, id);
        } else {
            sessions.confirm(txn, id, number);
        }
    }

    /// Lets confirmations count that were put off, if their time has come; whether there were any.
    pub fn confirm_deferred(&self, txn: &mut Transaction, sessions: &mut Sessions, id: SessionId) -> bool {
        let has_deferred =
            |id| sessions.live().get(&id).is_some_and(|session| !session.delegations.deferred_confirmations.is_empty());
        // Two that wait for each other would do so until their deadlines.
        let may_deadlock = || {
            self.awaited(id)
                .filter_map(|lease| sessions.delegated().holder(lease))
                .any(|holder| holder != id && has_deferred(holder))
        };
        // What has been refused for a forfeit its successor enters again, and inherits these for.
        let is_due = has_deferred(id) && !sessions.is_fenced(id) && (!self.has_queued_replay(id) || may_deadlock());
        if is_due {
            sessions.confirm_all_deferred(txn, id);
        }
        is_due
    }

    /// Whether somebody waits for it, be it for something else as well, or has had to lately.
    pub fn is_contended(&self, sessions: &Sessions, now: LogTime, lease: &Promise) -> bool {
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

    /// A resumed request has met further delegations, and keeps its place.
    pub fn wait_again(&mut self, order: u64, leases: BTreeSet<Promise>) {
        if let Some(waiting) = self.state.waiting.get_mut(&order) {
            waiting.leases = leases;
        }
    }

    /// Makes the end of this turn look for free requests.
    pub fn resume_soon(&mut self) {
        self.may_have_ready = true;
    }

    /// Whether a queued request may have become free.
    pub fn begin_resuming(&self, sessions: &mut Sessions) -> bool {
        sessions.take_ended_delegation() || self.may_have_ready || self.state.has_more_ready
    }

    /// With `has_more`, the next turn continues.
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

    /// The last change of a session that names an inode.
    fn last(&self, id: SessionId, ino: Ino) -> Option<u64> {
        self.named.range((id, ino, 0)..=(id, ino, u64::MAX)).next_back().map(|(.., order)| *order)
    }

    /// The first change of a session that is entered again.
    fn first_replay(&self, id: SessionId) -> Option<u64> {
        self.replays.range((id, 0)..=(id, u64::MAX)).next().map(|(_, order)| *order)
    }
}

impl QueuedRequest {
    /// The inodes that it names, if it is a change.
    pub fn names(&self) -> impl Iterator<Item = Ino> + '_ {
        self.change.iter().flat_map(ClientRequest::ops).flat_map(Op::named)
    }
}

/// Whether it is kept while it waits.
pub fn is_stored_while_queued(op: &Op) -> bool {
    matches!(op, Op::Upload(_) | Op::Delete(_) | Op::Lock(_))
}
