//! What a session on one partition decides: numbering, the window, resending,
//! acknowledging, pushes, renewals, and what to do when the session has ended.
//!
//! Pure: time (milliseconds of one monotonic clock) and messages come in as
//! arguments, [`Action`]s go out; no clock, thread, randomness or I/O inside, so
//! it runs in a simulator. Invariants:
//!
//! * A number's frame is sealed once; every resending is of the same bytes.
//! * What was numbered under a session that may have ended is sent again only
//!   after its successor's open was answered, and only if it was not applied.
//! * Whoever enters a request hears of its end exactly once.

mod acks;
mod again;
mod alarm;
pub(super) mod attempts;
pub(super) mod content;
mod delegated;
mod durability;
mod entry;
mod flight;
pub(super) mod incomplete;
mod kernel;
mod lifecycle;
mod liveness;
mod ordered;
mod parked;
mod pushes;
mod queue;
mod readers;
mod recall;
mod reclaim;
mod renewals;
mod replace;
mod retained;
mod send;
mod stored;
mod timers;
mod touch;
mod trips;

#[cfg(test)]
mod tests;

pub(crate) use entry::{Entry, Journaled, Waiter, is_written};
pub(super) use stored::Stored;
pub use trips::Trips;

use super::leases::{Invalidation, Promises};
use super::types::{CallError, Known, Reply};
use acks::Acks;
use again::Again;
use alarm::Alarm;
use bytes::Bytes;
use delegated::Delegated;
use entry::is_upkeep;
use flight::{Append, Flights, RESEND_FIRST_MS, backoff_ms};
use incomplete::IncompleteFiles;
use kernel::KernelForgets;
use lifecycle::{Lifecycle, Phase};
use liveness::Liveness;
use ordered::Ordered;
use proto::chunk::ChunkName;
use proto::message::{
    Answer, Each, Ended, Envelope, Extension, Mark, Op, Open, Outcome, Promise, Refusal, Request, Resource, SessionOp,
};
use proto::planted::{Bug, planted};
use proto::seal::SealError;
use proto::{Epoch, Position, PushNo, RequestNo, SessionId};
use pushes::Pushes;
use queue::Queue;
use readers::Readers;
use reclaim::HeldLocks;
use renewals::Renewals;
use retained::Retained;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One gap is filled at most this often, in milliseconds: of many pipelined
/// requests after a lost one each is answered with the same gap.
const GAP_AGAIN_MS: u64 = 250;

/// Seals a session's records. The only part of the session that the core does
/// not see through.
pub(crate) trait Seal: Send {
    /// The log's epoch in which the session lives.
    fn epoch(&self) -> Epoch;
    fn open(&mut self, body: &Open) -> Result<Bytes, SealError>;
    fn request(&mut self, number: RequestNo, body: &Request, payload: &[u8]) -> Result<Bytes, SealError>;
    fn envelope(&mut self, number: RequestNo, body: &Envelope, payload: &[u8]) -> Result<Bytes, SealError>;
}

/// What the server lets a session do, as the login has told.
#[derive(Clone, Copy)]
pub(crate) struct SessionLimits {
    /// Requests that may be unanswered.
    pub window: usize,
    /// Bounds the bytes of unanswered requests on the embedded broker, which drops old records even if they are unread.
    pub window_bytes: Option<usize>,
    /// See [`proto::message::LoginDone::quote_ms`].
    pub quote_ms: u64,
}

/// What the world is to do, in this order.
#[expect(clippy::large_enum_variant, reason = "it lives for a moment; a box would cost each request an allocation")]
pub(crate) enum Action<W> {
    /// Append the frame to the session's request partition, behind all sent before. The journal entries of the changes
    /// in it must be told the session and number first.
    Send {
        number: RequestNo,
        frame: Bytes,
        journaled: Vec<Journaled>,
        /// It was sent before.
        again: bool,
    },
    /// What these were sent as has come to nothing. Their journals must be told before the server hears that its word has been
    /// taken: it forgets it then, and would be thought to have applied them.
    NotSent(Vec<Journaled>),
    /// The entry's end.
    Done {
        entry: Entry<W>,
        result: Result<Reply, CallError>,
    },
    /// The session lives. `ended` are the sessions that it replaces; what was under way in them has been
    /// seen to. `limited` says what there is a quota of.
    Opened {
        ended: Vec<Ended>,
        limited: Each<bool>,
    },
    /// A quota has been set.
    Limited(Resource),
    /// What is reserved and not used is to be given back.
    GiveBack(Resource),
    Invalidate(Invalidation),
    /// [`Core::wants_session`] has become true.
    WantSession,
    /// [`Core::wants_content`] has something.
    WantContent,
    /// A server has these changes on disk, so their copies can go.
    Released(Vec<Entry<W>>),
    /// [`Core::repair`] needs this chunk's content.
    Repair(ChunkName),
    /// The log has lost acknowledged changes, which are queued again.
    Replaying {
        changes: usize,
    },
}

/// See the module.
pub(crate) struct Core<W> {
    promises: Arc<Promises>,
    limits: SessionLimits,
    delegated: Delegated,
    again: Again,
    kernel: KernelForgets,
    locks: HeldLocks,
    flight: Flights<W>,
    /// Whose numbers `flight` has.
    flight_session: Option<SessionId>,
    parked: BTreeMap<RequestNo, Entry<W>>,
    /// A change may be under way that was not answered here, and so may be parked: most of the time none is, and none is looked for.
    may_have_asked: bool,
    ordered: Ordered<W>,
    lifecycle: Lifecycle,
    liveness: Liveness,
    renewals: Renewals,
    queue: Queue<W>,
    pub retained: Retained<W>,
    pub incomplete: IncompleteFiles,
    /// Requests in flight that are not upkeep.
    ordinary: usize,
    next: RequestNo,
    acks: Acks,
    pushes: Pushes,
    readers: Readers,
    /// What may be recalls whose confirmation is not answered, each with until when delegations counted as it came: see [`stored`].
    recalls: BTreeMap<PushNo, u64>,
    /// The highest position heard of.
    seen: Option<Position>,
    /// Where the last one stands of this session's requests that have been answered.
    answered_offset: u64,
    /// Of this session, once something has been answered.
    pub trips: Option<Trips>,
    /// See [`super::Client::pin`].
    pub pinned: Option<Mark>,
    gap_filled: (RequestNo, u64),
    alarm: Alarm,
}

impl<W: Waiter> Core<W> {
    /// A core without a session. `predecessors` are those of journals to be adopted.
    /// With `delegable` its sessions can be delegated what nobody else has to do with.
    pub(crate) fn new(promises: Arc<Promises>, predecessors: Vec<SessionId>, delegable: bool) -> Core<W> {
        Core {
            promises,
            delegated: Delegated::new(delegable),
            again: Again::new(!predecessors.is_empty()),
            kernel: KernelForgets::default(),
            locks: HeldLocks::default(),
            limits: SessionLimits { window: 1, window_bytes: None, quote_ms: 0 },
            flight: Flights::default(),
            flight_session: None,
            parked: BTreeMap::new(),
            may_have_asked: false,
            ordered: Ordered::default(),
            lifecycle: Lifecycle::new(predecessors),
            liveness: Liveness::default(),
            renewals: Renewals::default(),
            queue: Queue::new(),
            retained: Retained::default(),
            incomplete: IncompleteFiles::default(),
            ordinary: 0,
            next: RequestNo(1),
            acks: Acks::default(),
            pushes: Pushes::default(),
            readers: Readers::default(),
            recalls: BTreeMap::new(),
            seen: None,
            answered_offset: 0,
            trips: None,
            pinned: None,
            gap_filled: (RequestNo(0), 0),
            alarm: Alarm::new(u64::MAX),
        }
    }

    /// The session is open or being opened.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.lifecycle.session()
    }

    /// The hash of the record that an answer with this number must bind, if one is awaited.
    pub(crate) fn awaited(&self, session: SessionId, number: RequestNo) -> Option<[u8; 32]> {
        if self.session() != Some(session) {
            return None;
        }
        match self.lifecycle.phase() {
            Phase::Opening { .. } => self.lifecycle.open_hash().filter(|_| number == RequestNo(0)),
            Phase::Live => self.flight.get(&number).map(|flight| flight.hash),
            Phase::Login | Phase::Closed => None,
        }
    }

    /// An authentic answer to a record that [`Core::awaited`] knows.
    pub(crate) fn answer(
        &mut self,
        now_ms: u64,
        number: RequestNo,
        answer: Answer,
        payload: Bytes,
        out: &mut Vec<Action<W>>,
    ) {
        self.liveness.heard(now_ms, !self.flight.is_empty());
        if let Err(Refusal::SessionEnded) = answer.result {
            return self.ended(now_ms, out);
        }
        if let Phase::Opening { since_ms } = self.lifecycle.phase() {
            self.lifecycle.answered(since_ms);
            return self.opened(now_ms, answer, out);
        }
        if let Ok(Outcome::Gap { expected }) = answer.result {
            return self.fill_gap(now_ms, expected, out);
        }
        if answer.result == Err(Refusal::NotDelegated) {
            // What was answered under a delegation came too late. All of it is entered again, as what nobody has been
            // told of, in a session that has been delegated nothing.
            return self.ended(now_ms, out);
        }
        let Some(flight) = self.flight.remove(&number) else { return };
        self.lifecycle.answered(flight.first_sent_ms);
        if self.flight.is_empty() {
            self.liveness.expect_nothing();
        }
        self.seen = self.seen.max(Some(answer.at));
        self.answered_offset = self.answered_offset.max(answer.at.offset);
        self.trips = Some(Trips::after(self.trips, now_ms.saturating_sub(flight.first_sent_ms)));
        self.acks.answered(number);
        self.ordinary -= usize::from(!is_upkeep(&flight.entry.op));
        if !self.readers.is_burst_upkeep(&flight.entry) && self.overtakes_change(number) {
            self.lost(now_ms, out);
        }
        if self.pushes.told(now_ms, answer.pushed) {
            self.lost(now_ms, out);
        }
        match &flight.entry.op {
            Op::Session(SessionOp::Renew) => self.renewed(now_ms, &flight.entry.payload, &payload, out),
            Op::Session(SessionOp::Repeat { .. }) => self.pushes.repeated(now_ms, answer.pushed),
            Op::Session(SessionOp::Confirm { pushes }) => self.confirmed(now_ms, pushes, out),
            Op::Session(SessionOp::Undelegated) => self.delegated.given_up(flight.entry.order),
            _ => {}
        }
        // An answer that speaks of a push that has not come does not renew:
        // the server does not count it for what that push is about.
        if self.pushes.complete_up_to(answer.pushed)
            && self.promises.extend(
                now_ms,
                if planted(Bug::LeaseFromAnswer) { now_ms } else { flight.first_sent_ms },
                answer.at,
            )
        {
            out.push(Action::Invalidate(Invalidation::All));
            self.give_up_delegations(now_ms);
        }
        if let Some(deadline_ms) = self.pushes.deadline_ms() {
            self.alarm.wake_at(deadline_ms);
        }
        match answer.result {
            _ if flight.entry.is_reclaim() => self.reclaimed(now_ms, &flight.entry, &answer, &payload, out),
            Ok(Outcome::Waiting) => self.park(number, flight.entry),
            Err(Refusal::Again) => self.queue.retry(flight.entry, self.session(), out),
            Err(Refusal::NotUnderstood) if flight.entry.extension.as_deref() == Some(&Extension::NoRecall) => {
                self.retry_with_recall(now_ms, flight.entry, out);
            }
            _ => self.finish_in_order(now_ms, number, flight.entry, (answer, payload), out),
        }
        self.release_held(now_ms, out);
        self.pump(now_ms, out);
    }

    pub(crate) fn known(&self) -> Known {
        Known { session: self.session().filter(|_| self.is_live()), seen: self.seen }
    }

    /// Whether what is entered now is sent at once, or behind little that is only held back to gather.
    pub(crate) fn sends_at_once(&self) -> bool {
        self.flight.have_room() && self.is_window_open() && self.queue.is_short()
    }

    /// Since when something waits to be sent that its program was told is done, the oldest of it.
    pub(crate) fn behind_since_ms(&self) -> u64 {
        self.queue.front().filter(|entry| entry.answered).map_or(u64::MAX, |entry| entry.entered_ms)
    }

    /// Whether what is entered is sent at once, as far as the log goes.
    pub(crate) fn has_room(&self) -> bool {
        self.flight.have_room()
    }

    /// The log's word on a record sent: stored at an offset, or not as far as it knows. Gives the order of somebody's request
    /// that has got there for the first time.
    pub(crate) fn appended(
        &mut self,
        now_ms: u64,
        session: SessionId,
        number: RequestNo,
        offset: Option<u64>,
    ) -> Option<u64> {
        if self.session() != Some(session) {
            return None;
        }
        let append = offset.map_or(Append::Failed, |offset| Append::Done { offset, told_ms: now_ms });
        let had_room = self.flight.have_room();
        let flight = self.flight.told(number, append)?;
        let is_first = flight.sends == 1 && offset.is_some() && !is_upkeep(&flight.entry.op);
        let order = flight.entry.then.last().map_or(flight.entry.order, |last| last.order);
        let due_ms = match offset {
            Some(_) => now_ms + backoff_ms(flight.sends),
            None => now_ms + RESEND_FIRST_MS,
        };
        // What has no room is sent when there is some.
        let is_due = !had_room && self.flight.have_room() && !self.queue.is_empty();
        self.alarm.wake_at(if is_due { now_ms } else { due_ms });
        is_first.then_some(order)
    }

    /// Does what is due by now.
    pub(crate) fn poll(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if self.liveness.poll(now_ms, self.lifecycle.phase()) {
            out.push(Action::WantSession);
        }
        match self.lifecycle.phase() {
            Phase::Login | Phase::Closed => {}
            Phase::Opening { since_ms } if self.liveness.abandons_open(now_ms, since_ms) => self.ended(now_ms, out),
            Phase::Opening { .. } => out.extend(self.lifecycle.resend_open(now_ms)),
            Phase::Live => {
                self.resend_due(now_ms, out);
                self.flush(now_ms, out);
                self.renew(now_ms, out);
                self.pump(now_ms, out);
            }
        }
        self.alarm = Alarm::new(self.next_deadline_ms());
    }

    /// No deadline is before this moment: [`Core::poll`] may wait until then.
    pub(crate) fn wake_ms(&self) -> u64 {
        self.alarm.due_ms()
    }

    /// A login is needed: there is no session, or none that answers.
    pub(crate) fn wants_session(&self) -> bool {
        self.liveness.wants_login(self.lifecycle.phase())
    }

    pub(crate) fn is_live(&self) -> bool {
        self.lifecycle.phase() == Phase::Live
    }

    pub(crate) fn open_inodes(&self) -> usize {
        self.renewals.open_inodes()
    }

    /// How many inodes are open: while there are any, promises are kept up.
    pub(crate) fn set_open_inodes(&mut self, now_ms: u64, count: usize) {
        if self.renewals.set_open_inodes(count) {
            // It may be due earlier from now on: not by now, or each file that is made and closed would wake somebody.
            self.alarm.wake_at(self.renewal_ms().max(now_ms));
        }
    }

    /// Since when nothing has been heard although asked, if that is too long.
    pub(crate) fn offline_since_ms(&self) -> Option<u64> {
        self.liveness.offline_since_ms()
    }

    /// Since when a request has been in flight without any word from the server.
    pub(crate) fn silent_since_ms(&self) -> Option<u64> {
        self.liveness.silent_since_ms()
    }

    pub(crate) fn heard_ms(&self) -> u64 {
        self.liveness.heard_ms()
    }

    /// Requests of callers that are not answered, in order; no looks that nobody waits for any more, and no merges.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = &Entry<W>> {
        let flight = self.flight.values().flat_map(|flight| flight.entry.all());
        // A lock that is waited for is nothing that is still to be done; a change that waits in the server ends with the session.
        let parked = self.parked_changes();
        flight
            .chain(parked)
            .chain(self.queue.entries())
            .filter(|entry| !is_upkeep(&entry.op) && !entry.is_moot() && !entry.op.is_merge())
    }

    /// Ends everything: what was entered and not answered is handed back as closed.
    pub(crate) fn close(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.release_all_held(now_ms, out);
        self.lifecycle.close();
        self.retained.take();
        self.promises.drop_all(self.seen);
        self.ordinary = 0;
        let flight = self.flight.take().into_values().map(|flight| flight.entry);
        let parked = std::mem::take(&mut self.parked).into_values();
        for entry in flight.chain(parked).flat_map(Entry::apart).chain(self.queue.take()) {
            out.push(Action::Done { entry, result: Err(CallError::Closed) });
        }
    }
}

impl<W: Waiter> Core<W> {
    /// Takes an answer to its waiters, with what it promises.
    fn finish(&mut self, now_ms: u64, entry: Entry<W>, answer: Answer, payload: Bytes, out: &mut Vec<Action<W>>) {
        let (at, last) = (answer.at, entry.then.last().map_or(entry.order, |last| last.order));
        let results = match answer.result {
            Ok(Outcome::Each(results)) => results,
            // A refusal is of all.
            result => vec![result; 1 + entry.then.len()],
        };
        let done = entry.all().zip(&results).filter_map(|(entry, result)| Some((&entry.op, result.as_ref().ok()?)));
        let mut touched: Vec<Promise> = done.flat_map(|(op, outcome)| touch::touched(op, outcome)).collect();
        if !entry.then.is_empty() {
            touched.sort_unstable();
            touched.dedup();
        }
        let promised: &[Promise] = if self.again.is_before_answered(last) { &[] } else { &answer.granted };
        let (granted, continued) = if touched.is_empty() {
            (self.promises.granted(at, promised), Vec::new())
        } else if entry.local {
            (self.promises.settled(at, &touched, promised), Vec::new())
        } else {
            self.promises.changed_here(now_ms, at, &touched, promised)
        };
        if self.delegated.takes(last) {
            let mut delegated = answer.delegated;
            delegated.retain(|thing| granted.iter().any(|(promise, _)| promise == thing));
            self.delegated.have(!delegated.is_empty());
            self.promises.delegated(&delegated);
        } else {
            self.delegated.pass_over(last, &answer.delegated);
        }
        for ((number, entry), result) in (0..).zip(entry.apart()).zip(results) {
            let order = entry.order;
            let session = self.note_lock_reply(&entry, result.is_ok());
            // Of a request that had to wait, nobody has said where it stands.
            let stands = (at.effect() == 0).then(|| at.of_change(number));
            let at = Position { index: at.index + u32::from(number), ..at };
            if let Ok(outcome) = &result {
                self.retain(now_ms, &entry, outcome, at);
            }
            let (granted, continued) = (granted.clone(), continued.clone());
            let payload = payload.clone();
            let result = match result {
                Ok(outcome) => Ok(Reply { at, stands, order, session, outcome, payload, granted, continued }),
                Err(refusal) => Err(CallError::Refused { refusal, at, order, granted }),
            };
            out.push(Action::Done { entry, result });
        }
    }

    /// Whether this is the first answer that came before one to an earlier change of its own, which
    /// is lost or held. That change has taken effect, and nobody knows yet on what.
    fn overtakes_change(&mut self, number: RequestNo) -> bool {
        let mut first = false;
        for (_, flight) in self.flight.range_mut(..number) {
            // What was answered under a delegation is known here.
            if flight.entry.op.outlives_session() && !flight.entry.local && !flight.overtaken {
                flight.overtaken = true;
                first = true;
            }
        }
        first
    }

    fn fill_gap(&mut self, now_ms: u64, expected: RequestNo, out: &mut Vec<Action<W>>) {
        let (filled, when_ms) = self.gap_filled;
        if filled == expected && now_ms < when_ms + GAP_AGAIN_MS {
            return;
        }
        self.gap_filled = (expected, now_ms);
        if self.flight.contains_key(&expected) {
            self.flight.send_again(now_ms, expected.., |_, _| true, out);
        }
    }
}
