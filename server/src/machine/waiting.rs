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

use super::Machine;
use super::command::Asked;
use super::park::Parked;
use super::rows::{Shared, Turn};
use super::sessions::To;
use crate::limits::limits;
use bytes::Bytes;
use proto::message::{Op, Outcome, Promise, Refusal};
use proto::planted::{Bug, planted};
use proto::{Ino, Position, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What changes that wait may take in memory and in a dump, all together: operations, encoded, and payloads.
const MAX_WAITING_BYTES: u64 = 64 << 20;
/// What those of one session may take however much others' do: nobody's session ends for what others let wait.
const OWN_WAITING_BYTES: u64 = 256 << 10;

/// A request that waits.
#[derive(Clone, Serialize, Deserialize)]
pub struct Waiting {
    pub to: To,
    /// The whole request, of a change.
    pub change: Option<Asked>,
    /// What was delegated to others when it was last looked at.
    pub things: BTreeSet<Promise>,
    /// Earlier ones that it must not overtake; they may have gone by now.
    pub behind: BTreeSet<u64>,
    /// What it takes of [`MAX_WAITING_BYTES`].
    pub bytes: u64,
}

/// Who waits. Follows from `QueueState::waiting`.
#[derive(Default, PartialEq, Eq)]
pub struct Waits {
    /// What of requests that wait is kept, in bytes.
    pub bytes: u64,
    /// The inodes that changes of each session name, with the changes' places among those that wait.
    named: BTreeSet<(SessionId, Ino, u64)>,
    /// What of each session is entered again.
    again: BTreeSet<(SessionId, u64)>,
}

impl Machine {
    /// Makes the index anew after a restore.
    pub(super) fn index_waiting(&mut self) {
        self.clients.queue.waits = Waits::default();
        self.clients
            .queue
            .state
            .waiting
            .iter()
            .for_each(|(order, waiting)| self.clients.queue.waits.insert(*order, waiting));
    }

    /// `Some` if a request has to queue behind its session's replay, or behind the listed changes.
    pub(super) fn must_follow(&self, id: SessionId, asked: &Asked) -> Option<BTreeSet<u64>> {
        let earlier = self.behind(id, asked);
        (!earlier.is_empty() || self.has_waiting_again(id) && asked.follows_again()).then_some(earlier)
    }

    /// The changes of a session that wait and that this one must not overtake: the last for each inode that it names.
    fn behind(&self, id: SessionId, asked: &Asked) -> BTreeSet<u64> {
        if !asked.op().is_some_and(is_kept) || planted(Bug::WaitingOvertaken) {
            return BTreeSet::new();
        }
        asked.ops().flat_map(Op::named).filter_map(|ino| self.clients.queue.waits.last(id, ino)).collect()
    }

    /// Whether something waits that a session has entered again.
    pub(super) fn has_waiting_again(&self, id: SessionId) -> bool {
        self.clients.queue.waits.first_again(id).is_some()
    }

    /// Whether there is room for a change of the session that is to wait.
    fn may_keep(&self, id: SessionId, bytes: u64) -> bool {
        let own = || {
            self.waiting_of(id)
                .filter_map(|order| self.clients.queue.state.waiting.get(&order))
                .map(|waiting| waiting.bytes)
        };
        self.clients.queue.waits.bytes + bytes <= MAX_WAITING_BYTES || own().sum::<u64>() + bytes <= OWN_WAITING_BYTES
    }

    /// Lets a request wait until these things are given back and those before it have gone.
    pub(super) fn wait(
        &mut self,
        turn: &mut Turn,
        to: To,
        asked: Asked,
        things: BTreeSet<Promise>,
        behind: BTreeSet<u64>,
    ) {
        turn.results.touch_nothing();
        // A barrier does not use what it recalls, so the holder may have it back at once.
        if !asked.is_barrier() {
            self.clients.sessions.note_contended(self.cluster.now(), &things);
        }
        self.recall_for(turn, to.session, &asked, &things);
        let is_change = asked.is_change();
        let copied = |mut asked: Asked| {
            asked.own_payloads();
            asked
        };
        let change =
            (asked.is_barrier() || asked.is_acquire() || asked.op().is_some_and(is_kept)).then(|| copied(asked));
        let bytes = change.as_ref().map_or(0, Asked::bytes);
        if !self.may_park(to.session) || !self.may_keep(to.session, bytes) {
            let refusal = match change.as_ref().and_then(Asked::op) {
                // What comes behind it may name the same. So nothing does, until a successor enters all of it again in its order.
                Some(Op::Upload(_) | Op::Delete(_)) => {
                    self.clients.sessions.break_off(to.session);
                    Refusal::NotDelegated
                }
                // As if it had waited already: that is no program's business, and what it asks for is being given back.
                _ => Refusal::Again,
            };
            return self.answer(turn, to, Err(refusal), Bytes::new(), is_change);
        }
        #[cfg(feature = "simulation")]
        if let Some(asked) = &change {
            asked.tell_waits();
        }
        self.enqueue(Waiting { to, change, things, behind, bytes });
        // Remembered for views too: a repeat must not begin anew what has an outcome by then.
        self.answer(turn, to, Ok(Outcome::Waiting), Bytes::new(), true);
    }

    /// The request waits no longer; whoever must not overtake it may be free by that.
    pub(super) fn stop_waiting(&mut self, order: u64) {
        if let Some(waiting) = self.clients.queue.state.waiting.remove(&order) {
            self.clients.queue.waits.remove(order, &waiting);
            self.clients.queue.is_freed = true;
        }
    }

    /// Ends a turn: if something was given back in it, whoever waits for nothing more goes on.
    pub(super) fn go_on(&mut self, turn: &mut Turn) {
        if !self.begin_resuming() {
            return;
        }
        self.end_given_back(turn);
        let (mut from, mut left) = (0, limits().waited_at_once);
        while left > 0
            && let Some(order) = self.next_free(from)
        {
            let waiting = &self.clients.queue.state.waiting[&order];
            let id = waiting.to.session;
            left = left.saturating_sub(waiting.change.as_ref().map_or(1, |change| change.ops().count()));
            // It must not quote what one before it has freed.
            self.mark_freed(turn);
            self.go_on_with(turn, order);
            // Unless something is given back by that, it has freed later ones of its session only.
            from = if self.confirm_put_off(turn, id) { 0 } else { order + 1 };
        }
        self.end_resuming(left == 0);
    }

    fn next_free(&self, from: u64) -> Option<u64> {
        self.clients
            .queue
            .state
            .waiting
            .range(from..)
            .find(|(order, waiting)| self.is_free(**order, waiting))
            .map(|(order, _)| *order)
    }

    /// Whether nothing stands in its way that is known of.
    pub(super) fn is_free(&self, order: u64, waiting: &Waiting) -> bool {
        let id = waiting.to.session;
        let is_delegated = |thing| self.clients.sessions.delegated().holder(thing).is_some_and(|holder| holder != id);
        let is_behind_again = || {
            self.clients.queue.waits.first_again(id).is_some_and(|first| first < order)
                && waiting.change.as_ref().is_none_or(Asked::follows_again)
        };
        let is_behind = |order: &u64| self.clients.queue.state.waiting.contains_key(order);
        !(waiting.things.iter().any(is_delegated) || waiting.behind.iter().any(is_behind) || is_behind_again())
    }

    fn go_on_with(&mut self, turn: &mut Turn, order: u64) {
        let Some(waiting) = self.clients.queue.state.waiting.get(&order).cloned() else { return };
        let Waiting { to, change, things, .. } = &*waiting;
        let Some(asked) = change else {
            self.clients.sessions.note_asked_again(self.cluster.now(), things);
            self.stop_waiting(order);
            return self.decide(turn, to.session, to.number, Err(Refusal::Again), &[]);
        };
        if !asked.is_barrier() {
            self.clients.sessions.note_contended(self.cluster.now(), things);
        }
        // The frame's number above it is never reached: a change takes more than four of the bytes that may wait.
        turn.ctx.at.index += 1;
        self.prepare(turn, to.session, asked);
        match self.execute_or_wait(turn, *to, asked, false) {
            // For others' locks from now on.
            Ok((Ok(Outcome::Waiting), _)) => self.stop_waiting(order),
            Ok((result, _)) => {
                self.stop_waiting(order);
                let changes = self.break_changed(turn, to.session);
                if !turn.results.made.is_empty() {
                    let made = turn.results.made.clone();
                    let granted = self.clients.sessions.grant(turn, to.session, made);
                    self.delegate(turn, to.session, &granted);
                }
                let shown: Vec<Promise> = turn.results.reads.iter().copied().chain(changes).collect();
                self.decide(turn, to.session, to.number, result, &shown);
            }
            Err(things) => {
                self.clients.sessions.note_contended(self.cluster.now(), &things);
                self.recall_for(turn, to.session, asked, &things);
                self.wait_again(order, things);
            }
        }
    }

    /// The orders of what of a session waits for a delegation.
    fn waiting_of(&self, id: SessionId) -> impl Iterator<Item = u64> + '_ {
        self.parked_of(id).filter_map(|(_, parked)| match parked {
            Parked::Delegation(order) => Some(order),
            Parked::Lock(_) => None,
        })
    }

    /// What others were delegated that requests of a session wait for.
    pub(super) fn awaited(&self, id: SessionId) -> impl Iterator<Item = &Promise> + '_ {
        self.waiting_of(id)
            .filter_map(|order| self.clients.queue.state.waiting.get(&order))
            .flat_map(|waiting| &waiting.things)
    }

    /// The changes of a session that wait.
    pub(super) fn waiting_changes(&self, id: SessionId) -> impl Iterator<Item = &Op> + '_ {
        self.waiting_of(id)
            .filter_map(|order| self.clients.queue.state.waiting.get(&order)?.change.as_ref())
            .flat_map(Asked::ops)
    }

    /// Whether the request in this frame is a change that waits: what came with it is not kept yet.
    pub fn is_waiting(&self, at: Position) -> bool {
        self.waiting_frames().any(|stands| stands == at.frame_start())
    }

    /// The frames of all such requests.
    pub fn waiting_frames(&self) -> impl Iterator<Item = Position> + '_ {
        self.clients.queue.state.waiting.values().filter_map(|waiting| Some(waiting.change.as_ref()?.stands))
    }

    /// The changes of a session that wait, by their numbers, and so have not been executed.
    pub(super) fn unexecuted(&self, id: SessionId) -> impl Iterator<Item = RequestNo> + '_ {
        self.parked_of(id).filter_map(|(number, parked)| match parked {
            Parked::Delegation(order) => self
                .clients
                .queue
                .state
                .waiting
                .get(&order)
                .is_some_and(|waiting| waiting.change.is_some())
                .then_some(number),
            Parked::Lock(_) => None,
        })
    }

    fn enqueue(&mut self, waiting: Waiting) {
        let order = self.clients.queue.state.next_waiting;
        self.clients.queue.state.next_waiting += 1;
        let to = waiting.to;
        self.clients.queue.waits.insert(order, &waiting);
        self.clients.queue.state.waiting.insert(order, Shared::new(waiting));
        self.park(to, Parked::Delegation(order));
    }

    /// A resumed request has met further delegations, and keeps its place.
    fn wait_again(&mut self, order: u64, things: BTreeSet<Promise>) {
        if let Some(waiting) = self.clients.queue.state.waiting.get_mut(&order) {
            waiting.things = things;
        }
    }

    /// Makes the end of this turn look for free requests.
    pub(super) fn resume_soon(&mut self) {
        self.clients.queue.is_freed = true;
    }

    /// Whether a queued request may have become free.
    fn begin_resuming(&mut self) -> bool {
        self.clients.sessions.take_freed() || self.clients.queue.is_freed || self.clients.queue.state.more_are_free
    }

    /// With `has_more`, the next turn continues.
    fn end_resuming(&mut self, has_more: bool) {
        // This pass has covered the delegations that ended during it.
        self.clients.sessions.take_freed();
        (self.clients.queue.state.more_are_free, self.clients.queue.is_freed) = (has_more, false);
    }
}

impl Waits {
    fn insert(&mut self, order: u64, waiting: &Waiting) {
        self.bytes += waiting.bytes;
        if waiting.change.as_ref().is_some_and(|change| change.seen.is_some()) {
            self.again.insert((waiting.to.session, order));
        }
        self.named.extend(waiting.names().map(|ino| (waiting.to.session, ino, order)));
    }

    fn remove(&mut self, order: u64, waiting: &Waiting) {
        self.bytes -= waiting.bytes;
        self.again.remove(&(waiting.to.session, order));
        for ino in waiting.names() {
            self.named.remove(&(waiting.to.session, ino, order));
        }
    }

    /// The last change of a session that names an inode.
    fn last(&self, id: SessionId, ino: Ino) -> Option<u64> {
        self.named.range((id, ino, 0)..=(id, ino, u64::MAX)).next_back().map(|(.., order)| *order)
    }

    /// The first change of a session that is entered again.
    fn first_again(&self, id: SessionId) -> Option<u64> {
        self.again.range((id, 0)..=(id, u64::MAX)).next().map(|(_, order)| *order)
    }
}

impl Waiting {
    /// The inodes that it names, if it is a change.
    pub fn names(&self) -> impl Iterator<Item = Ino> + '_ {
        self.change.iter().flat_map(Asked::ops).flat_map(Op::named)
    }
}

/// Whether it is kept while it waits.
fn is_kept(op: &Op) -> bool {
    matches!(op, Op::Upload(_) | Op::Delete(_) | Op::Lock(_))
}
