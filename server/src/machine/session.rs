//! Sessions: opening, what they say of themselves, remembered results, and the end.
//!
//! A number is used up when it is admitted, and only after the one before it. The
//! hash of every admitted record is kept until its answer has been taken, with the
//! answer itself if the record changed something; so whatever the bus repeats or
//! reorders, each change happens once.

use super::again::MAX_TAKEN;
use super::delegation::Delegations;
use super::effect::{Effect, Peer, Stop};
use super::features::Feature;
use super::kept::weight;
use super::opened::MAX_KEPT_OPEN;
use super::promise::{MAX_MISSED, Pending, To};
use super::quota::Reservation;
use super::rights::Access;
use super::rows::{Key as RowKey, NamespaceRow, Shared, Turn, namespace_key, table};
use super::{Machine, tree};
use crate::limits::limits;
use bytes::Bytes;
use proto::frame::Frame;
use proto::keys::ClusterKey;
use proto::message::{
    Acked, Answer, Each, Ended, Open, Outcome, Promise, Push, Refusal, Resource, SessionOp, Ticket, UserName,
};
use proto::planted::{Bug, planted};
use proto::seal::{Key, SealError, open_blob_of, seal_blob_of};
use proto::{Ino, LogTime, NamespaceId, Position, PushNo, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Promises hold this much log time from a session's last admitted record.
pub const LEASE_MS: u64 = 10_000;
/// A session expires after this much log time without an admitted record.
pub const EXPIRY_MS: u64 = 60_000;
/// An ended session's id is remembered for this much log time.
const ENDED_MS: u64 = 60_000;
/// A ticket is good for this much log time after its issue.
const TICKET_MS: u64 = 60_000;
/// What an ended session left is kept for its successor this long: 400 days of log time.
const RESULTS_MS: u64 = 400 * 24 * 3_600_000;
/// Ended sessions remembered by id.
pub const MAX_ENDED: usize = 65_536;
/// Sessions whose chunks a session may quote, itself included: all that it can name, at least.
const MAX_LINEAGE: usize = Open::MAX_PREDECESSORS + 1;
/// Results of replaced sessions in one answer, encoded; older sessions' are left out first.
const RESULTS_BYTES: usize = 500_000;
pub const TICKET_PURPOSE: &str = "kfs session ticket v1";

#[derive(Clone, Serialize, Deserialize)]
pub struct Session {
    pub user: UserName,
    /// The user's last change that its login took account of.
    pub user_seen: Position,
    pub namespace: NamespaceId,
    pub key: Key,
    pub replies_partition: u32,
    pub bulk_partition: u32,
    /// Hash of the frame that opened it, and what that was answered.
    pub open_hash: [u8; 32],
    pub opened_answer: Answer,
    pub opened_held: bool,
    /// The last number admitted.
    pub admitted: RequestNo,
    pub admitted_at: LogTime,
    pub lineage: Vec<SessionId>,
    pub remembered: BTreeMap<RequestNo, Remembered>,
    /// Files that it may have open.
    pub opened: BTreeSet<Ino>,
    /// The last push's number.
    pub pushed: PushNo,
    pub pending: BTreeMap<PushNo, Pending>,
    /// What it has been promised, each with its turn.
    pub promises: BTreeMap<Promise, u64>,
    pub promise_order: BTreeMap<u64, Promise>,
    pub next_promise: u64,
    /// When its last deadlines passed unconfirmed; at most [`MAX_MISSED`].
    pub missed: Vec<LogTime>,
    /// Gets no promises before this.
    pub barred_until: LogTime,
    /// Of what it adds without reserving room: there is no quota, or it may not have heard of it.
    pub unlimited: Each<bool>,
    #[serde(default)]
    pub delegations: Delegations,
    /// Where something that it, or one before it, had entered again was refused last.
    #[serde(default)]
    pub refused_at: Option<Position>,
    /// It has opened more files than are remembered: it may have any of them open.
    #[serde(default)]
    pub opens_any: bool,
    /// Numbers that its mount had given to new inodes in an earlier epoch, and that others have. Last, since it is left out where
    /// there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub taken: BTreeSet<Ino>,
}

/// An admitted number whose answer has not been taken.
#[derive(Clone, Serialize, Deserialize)]
pub struct Remembered {
    pub hash: [u8; 32],
    /// Of changes, and of what waits.
    pub answer: Option<Answer>,
    /// The answer has not left yet.
    pub held: bool,
}

/// What is remembered of an ended session for a minute.
#[derive(Clone, Serialize, Deserialize)]
pub struct EndedMark {
    pub key: Key,
    pub replies_partition: u32,
    pub at: Position,
    pub until: LogTime,
}

/// What is kept of an ended session for its successor.
#[derive(Clone, Serialize, Deserialize)]
pub struct EndedRow {
    pub user: UserName,
    pub namespace: NamespaceId,
    pub last: RequestNo,
    pub results: Vec<(RequestNo, Answer)>,
    pub lineage: Vec<SessionId>,
    /// What it had open, at most `MAX_KEPT_OPEN`.
    pub opened: Vec<Ino>,
    /// What it had added of these may not have been reserved.
    pub unlimited: Each<bool>,
    pub at: Position,
    pub until: LogTime,
    /// Last, since it is left out where there is nothing: rows have no fields' names.
    #[serde(default, skip_serializing_if = "Refused::is_empty")]
    pub refused: Refused,
}

/// What has been refused of that which was entered again: [`Session::refused_at`] and [`Session::taken`]. What a successor
/// enters again stands behind it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Refused {
    pub at: Option<Position>,
    pub taken: BTreeSet<Ino>,
}

/// What the sessions that one replaces leave to it.
struct Left {
    /// Each one's, oldest first.
    lineages: Vec<Vec<SessionId>>,
    /// Files that they had open.
    opened: BTreeSet<Ino>,
    opens_any: bool,
    unlimited: Each<bool>,
    /// What they were delegated to the end.
    delegated: BTreeSet<Promise>,
    refused: Refused,
}

impl Turn<'_> {
    /// The user of an ended session, if it was in this namespace.
    pub fn user_of_ended(&mut self, id: SessionId, namespace: NamespaceId) -> Option<UserName> {
        self.rows.get::<EndedRow>(&ended_key(id)).filter(|row| row.namespace == namespace).map(|row| row.user)
    }
}

impl Machine {
    pub(super) fn open_session(
        &mut self,
        turn: &mut Turn,
        frame: &Frame,
        ticket: Ticket,
        open: Result<Open, Refusal>,
    ) -> Result<(), Stop> {
        let (id, header) = (ticket.session, frame.header());
        let fits = ticket.partition == self.partition
            && ticket.epoch == turn.ctx.at.epoch
            && ticket.namespace == header.namespace
            && ticket.namespace.0 > 0
            && ticket.namespace <= NamespaceId::MAX
            && id == SessionId(header.sender);
        if !fits {
            return Err(Stop::Skip("session open with a mismatched ticket"));
        }
        if let Some(session) = self.clients.sessions.state.live.get(&id) {
            if session.open_hash != frame.hash() {
                return Err(Stop::Skip("duplicate session open"));
            }
            if !session.opened_held {
                let answer = session.opened_answer.clone();
                turn.results.effects.push(answer_effect(session.peer(id), RequestNo(0), session.open_hash, answer));
            }
            return Ok(());
        }
        if let Some(mark) = self.clients.sessions.state.ended.get(&id) {
            turn.results.effects.push(mark.tell(id, frame, turn.ctx.at));
            return Ok(());
        }
        // A session may have begun and ended in one moment, and is forgotten as soon as its ticket is over.
        let too_late = self.cluster.now() >= ticket.issued.plus_ms(TICKET_MS);
        let is_void = too_late || self.is_user_ended(turn, &ticket.user, ticket.user_seen);
        let Some(access) = self.admit(turn, &ticket, &frame.payload()).filter(|_| !is_void) else {
            // Authentic, so whoever sent it may know that it has to log in again.
            turn.results.effects.push(Effect::SessionEnded {
                session: id,
                replies_partition: ticket.replies_partition,
                number: RequestNo(0),
                request: frame.hash(),
                at: turn.ctx.at,
            });
            return Ok(());
        };

        let open = match open {
            Ok(open) => open,
            Err(refusal) => {
                // Nothing is opened, so the ticket stays good for an open that can be read.
                let answer = Answer::bare(turn.ctx.at, PushNo(0), Err(refusal));
                let to = Peer {
                    session: id,
                    namespace: ticket.namespace,
                    key: ticket.key,
                    replies_partition: ticket.replies_partition,
                    bulk_partition: ticket.bulk_partition,
                };
                turn.results.effects.push(answer_effect(to, RequestNo(0), frame.hash(), answer));
                return Ok(());
            }
        };

        let mut ended = Vec::new();
        let mut waits = BTreeSet::new();
        let mut named = BTreeSet::new();
        let limited = self.limited(turn, ticket.namespace);
        let mut left = Left {
            lineages: Vec::new(),
            opened: BTreeSet::new(),
            opens_any: false,
            unlimited: Each::of(|of| !limited[of]),
            delegated: BTreeSet::new(),
            refused: Refused::default(),
        };
        for predecessor in open.predecessors.into_iter().take(Open::MAX_PREDECESSORS) {
            if !named.insert(predecessor) {
                continue;
            }
            waits.extend(self.waits_of_session(predecessor));
            ended.push(self.replace(turn, predecessor, &ticket, &mut left));
        }
        // All of them share one answer, which is to stay below a record's size.
        let mut room = RESULTS_BYTES;
        for session in ended.iter_mut().rev() {
            room = bound_results(&mut session.results, room);
        }

        turn.ctx.by = id;
        tree::ensure_root(turn, ticket.namespace, turn.ctx.time);
        tree::reserve_inode_ranges(turn);
        let root = turn.inode(Ino::root(ticket.namespace)).expect("the root was made before").attr;
        turn.results.reads_attr(&root);
        waits.extend(self.waits(&turn.results.reads, id));
        let result = Ok(Outcome::Opened { root, ended, now: self.cluster.now(), limited });
        let answer = Answer::bare(turn.ctx.at, PushNo(0), result);
        let session = Session {
            user: ticket.user,
            user_seen: ticket.user_seen,
            namespace: ticket.namespace,
            key: ticket.key,
            replies_partition: ticket.replies_partition,
            bulk_partition: ticket.bulk_partition,
            open_hash: frame.hash(),
            opened_answer: answer.clone(),
            opened_held: false,
            admitted: RequestNo(0),
            admitted_at: self.cluster.now(),
            lineage: lineage(id, &left.lineages),
            remembered: BTreeMap::new(),
            opened: left.opened,
            pushed: PushNo(0),
            pending: BTreeMap::new(),
            promises: BTreeMap::new(),
            promise_order: BTreeMap::new(),
            next_promise: 0,
            missed: Vec::with_capacity(MAX_MISSED),
            barred_until: LogTime(0),
            unlimited: left.unlimited,
            delegations: Delegations { able: open.delegable && access.role().can_write(), ..Delegations::default() },
            refused_at: left.refused.at,
            opens_any: left.opens_any,
            taken: left.refused.taken,
        };
        let to = To { session: id, number: RequestNo(0), request: session.open_hash };
        self.add_session(turn, id, session, access);
        self.hold_or_send(turn, to, answer, Bytes::new(), waits);
        self.inherit_delegations(turn, id, left.delegated);
        self.tell_nameless(turn, id);
        Ok(())
    }

    /// Ends a session that this one replaces, and says what became of it. What it had open
    /// is open for its successor, who may still be using it.
    fn replace(&mut self, turn: &mut Turn, id: SessionId, by: &Ticket, left: &mut Left) -> Ended {
        let unknown = Ended { session: id, known: false, last: RequestNo(0), results: Vec::new(), at: turn.ctx.at };
        if let Some(session) = self.clients.sessions.state.live.get(&id) {
            if (&session.user, session.namespace) != (&by.user, by.namespace) {
                return unknown;
            }
            if planted(Bug::ReplacedGoesOn) {
                return unknown;
            }
            left.delegated.extend(session.delegations.has.keys());
            left.opened.extend(&session.opened);
            left.opens_any |= session.opens_any;
            self.hand_on_nameless(id, by.session);
            self.suspend_session(turn, id, Vec::new());
        }
        match turn.rows.get::<EndedRow>(&ended_key(id)) {
            Some(row) if (&row.user, row.namespace) == (&by.user, by.namespace) => {
                left.lineages.push(row.lineage.clone());
                left.refused.add(&row.refused);
                left.opened.extend(self.inherit_dormant_files(turn, id, by.session));
                for ino in &row.opened {
                    // A session that has just been ended tells of it twice: as it lived, and by its row.
                    if !left.opened.contains(ino) && turn.rows.exists(*ino) {
                        left.opened.insert(*ino);
                        self.holds_nameless(*ino, by.session);
                    }
                }
                if left.opened.len() > limits().opened {
                    left.opened.clear();
                    left.opens_any = true;
                }
                self.inherit_reserve(turn.rows.quota_namespace(row.namespace), id, by.session);
                let freely = self.may_have_added_freely(turn, id, &row);
                left.unlimited = Each::of(|of| left.unlimited[of] || freely[of]);
                if planted(Bug::ReplacedAppliedNothing) {
                    return Ended { known: true, ..unknown };
                }
                Ended { session: id, known: true, last: row.last, results: row.results, at: row.at }
            }
            _ => unknown,
        }
    }

    /// A session and those that it followed, as far as they are known.
    pub(super) fn lineage_of(&self, turn: &mut Turn, id: SessionId) -> Vec<SessionId> {
        let live = self.clients.sessions.state.live.get(&id).map(|session| session.lineage.clone());
        let known = live.or_else(|| turn.rows.get::<EndedRow>(&ended_key(id)).map(|row| row.lineage));
        known.unwrap_or_else(|| vec![id])
    }

    /// Of what an ended session may have added what it has not reserved, and its successor still has to send it.
    fn may_have_added_freely(&self, turn: &mut Turn, id: SessionId, row: &EndedRow) -> Each<bool> {
        let since = turn.rows.get::<NamespaceRow>(&namespace_key(row.namespace)).map(|row| row.limited_since);
        let since = |of| since.map(|since| since[of]).max(self.clients.quotas.state.disk_full_since);
        let heard = |of| !row.unlimited[of] && since(of).is_none_or(|since| since < row.at);
        let is_in_time = self.clients.uploads.state.deadlines.contains_key(&id);
        Each::of(|of| is_in_time && !heard(of))
    }

    /// Ends a session: what it held is free, and what it had not acknowledged is
    /// kept for a successor.
    pub(super) fn end_session(&mut self, turn: &mut Turn, id: SessionId) {
        let Some(session) = self.remove_session(id) else { return };
        let mut results = self.results(id, &session);
        bound_results(&mut results, RESULTS_BYTES);
        // No successor may use the reservation, and it would block the owner's quota for a day.
        if self.drop_access(id).is_some_and(|access| access.is_outdated) {
            self.drop_reserve(id);
        }
        self.clients.flushes.reset_retries(id);
        tree::drop_inode_ranges(turn, id);
        if let Some(evicted) = self.quotable_for_now(turn, id) {
            self.drop_reserve(evicted);
        }
        self.release_leases(turn, id, &session);
        self.closed_all(turn, id);
        turn.ctx.namespace = session.namespace;
        tree::settle(turn);
        self.end_locks(turn, id);

        self.record_end(turn, id, session, results);
    }

    /// What has become of a session's requests that it may not know: answers that it has not taken, and
    /// outcomes that it has not confirmed. A change that still waits will never be executed.
    fn results(&self, id: SessionId, session: &Session) -> Vec<(RequestNo, Answer)> {
        let mut results = BTreeMap::new();
        for (number, remembered) in &session.remembered {
            if let Some(answer) = remembered.answer.as_ref().filter(|answer| !answer.is_waiting()) {
                results.insert(*number, Answer::bare(answer.at, answer.pushed, answer.result.clone()));
            }
        }
        for body in self.outcomes(id, session) {
            if let Push::Outcome { number, result } = &body.push {
                results.insert(*number, Answer::bare(body.at, session.pushed, result.clone()));
            }
        }
        for number in self.unexecuted(id) {
            results.insert(number, Answer::bare(session.opened_answer.at, session.pushed, Err(Refusal::Again)));
        }
        results.into_iter().collect()
    }

    /// Forgets what no successor has asked for in all that time; a few at a time.
    pub(super) fn forget_old_results(&mut self, turn: &mut Turn) {
        const AT_ONCE: usize = 16;
        let mut due = Vec::new();
        let (from, to) =
            (vec![table::ENDED_BY_TIME], RowKey::new(table::ENDED_BY_TIME).u64(self.cluster.now().0).done());
        turn.rows.scan(&from, &to, &mut |key, _| {
            due.push(key.to_vec());
            due.len() < AT_ONCE
        });
        for key in due {
            turn.rows.delete(&RowKey::new(table::ENDED).bytes(&key[9..]).done());
            turn.rows.delete(&key);
        }
    }

    pub(super) fn session_op(&mut self, turn: &mut Turn, to: To, op: &SessionOp, repeat: bool) {
        let mut after_checkpoint = None;
        match op {
            SessionOp::Renew => {}
            // What stands before this has been refused. Its successor has what it is delegated, and gives it back behind that.
            SessionOp::Confirm { .. } | SessionOp::Undelegated if self.is_broken_off(to.session) => {}
            SessionOp::Confirm { pushes } => {
                for number in pushes {
                    self.confirm_or_put_off(turn, to.session, *number);
                }
            }
            SessionOp::Repeat { from } => self.repeat_pushes(turn, to.session, *from),
            // A late repeat could speak of an older opening than the present one.
            SessionOp::Release { .. } if repeat => {}
            SessionOp::Release { inos } => {
                for ino in inos {
                    if self.outlives_release(turn, *ino) {
                        continue;
                    }
                    if self.remove_opened(to.session, *ino) {
                        self.closed(turn, to.session, *ino);
                    }
                }
                tree::settle(turn);
            }
            SessionOp::Cancel { number } => self.cancel(turn, to.session, *number),
            SessionOp::Sync => after_checkpoint = self.cluster.volatile().then_some(turn.ctx.at),
            SessionOp::Forget { ended } => {
                let session = &self.clients.sessions.state.live[&to.session];
                let (user, namespace) = (session.user.clone(), session.namespace);
                for id in ended {
                    if self.forget_results(turn, *id, &user, namespace) {
                        self.drop_dormant(turn, *id);
                    }
                }
            }
            &SessionOp::Reserve { of, keep, need, extra, part } => {
                let outcome = self.reserve(turn, to, Reservation { of, keep, need, extra, part });
                if matches!(outcome, Ok(Outcome::Reserved { more: true, .. })) {
                    let namespace = turn.ctx.namespace;
                    let group = turn.rows.quota_group(namespace);
                    self.free_dormant_files(turn, |dormant| group.contains(&dormant.namespace));
                    turn.ctx.namespace = namespace;
                }
                return self.tell_once(turn, to, outcome);
            }
            SessionOp::Inodes { count } => {
                let count = (*count).clamp(1, SessionOp::MAX_INODES);
                let first = tree::next_inos(turn, count);
                return self.tell_once(turn, to, first.map(|first| Outcome::Inodes { first, count }));
            }
            // Nor may it speak of what has been granted since.
            SessionOp::Undelegated if repeat => {}
            SessionOp::Undelegated => self.undelegated(to.session, self.has_waiting_again(to.session)),
            SessionOp::Close => {
                self.tell(turn, to, Ok(Outcome::Done));
                // It has nothing open that a successor could use.
                self.closed_all(turn, to.session);
                self.clear_opened(to.session);
                self.end_session(turn, to.session);
                // Everything that it had written stands before this.
                return self.drop_reserve(to.session);
            }
        }
        let session = &self.clients.sessions.state.live[&to.session];
        let answer = Answer::bare(turn.ctx.at, session.pushed, Ok(Outcome::Done));
        turn.results.effects.push(Effect::Answer {
            to: session.peer(to.session),
            number: to.number,
            request: to.request,
            after_checkpoint,
            answer,
            payload: Bytes::new(),
        });
    }

    /// Like [`Self::tell`], but a repeat gets the same reply instead of being executed.
    fn tell_once(&mut self, turn: &mut Turn, to: To, result: Result<Outcome, Refusal>) {
        let session = self.clients.sessions.state.live.get_mut(&to.session).expect("a request's session lives");
        let answer = Answer::bare(turn.ctx.at, session.pushed, result);
        if let Some(remembered) = session.remembered.get_mut(&to.number) {
            remembered.answer = Some(answer.clone());
        }
        turn.results.effects.push(answer_effect(session.peer(to.session), to.number, to.request, answer));
    }

    /// Answers at once something that depends on no promise.
    pub(super) fn tell(&mut self, turn: &mut Turn, to: To, result: Result<Outcome, Refusal>) {
        let session = &self.clients.sessions.state.live[&to.session];
        let answer = Answer::bare(turn.ctx.at, session.pushed, result);
        turn.results.effects.push(answer_effect(session.peer(to.session), to.number, to.request, answer));
    }

    fn add_session(&mut self, turn: &mut Turn, id: SessionId, session: Session, access: Access) {
        turn.results.effects.push(Effect::SessionOpened { to: session.peer(id) });
        self.clients.sessions.state.live.insert(id, Shared::new(session));
        if turn.ctx.has(Feature::Accounts) {
            self.clients.sessions.state.access.insert(id, access);
        }
        self.register_author(turn, id);
    }

    /// Frees a removed session's leases and delegations, and the replies that waited for it.
    fn release_leases(&mut self, turn: &mut Turn, id: SessionId, session: &Session) {
        self.drop_delegations(id, &session.delegations);
        for promise in session.promises.keys() {
            self.clients.sessions.holders.remove(&(*promise, id));
        }
        for (number, pending) in &session.pending {
            self.released(turn, id, *number, pending);
        }
    }

    /// Stores what a removed session's successor needs.
    fn record_end(&mut self, turn: &mut Turn, id: SessionId, session: Session, results: Vec<(RequestNo, Answer)>) {
        let until = self.cluster.now().plus_ms(RESULTS_MS);
        let row = EndedRow {
            user: session.user,
            namespace: session.namespace,
            last: session.admitted,
            results,
            lineage: session.lineage,
            opened: session.opened.iter().take(MAX_KEPT_OPEN).copied().collect(),
            unlimited: session.unlimited,
            at: turn.ctx.at,
            until,
            refused: Refused { at: session.refused_at, taken: session.taken },
        };
        turn.rows.put(&ended_key(id), &row);
        turn.rows.put(&ended_time_key(until, id), &());

        let mark = EndedMark {
            key: session.key,
            replies_partition: session.replies_partition,
            at: turn.ctx.at,
            until: self.cluster.now().plus_ms(ENDED_MS),
        };
        self.clients.sessions.state.ended_order.insert((mark.at, id));
        self.clients.sessions.state.ended.insert(id, mark);
        if self.clients.sessions.state.ended.len() > MAX_ENDED
            && let Some((_, oldest)) = self.clients.sessions.state.ended_order.pop_first()
        {
            self.clients.sessions.state.ended.remove(&oldest);
        }
        turn.results.effects.push(Effect::SessionOver { session: id });
    }

    /// Returns whether the session may have had the file open.
    fn remove_opened(&mut self, id: SessionId, ino: Ino) -> bool {
        let session = self.session_mut(id);
        session.opened.remove(&ino) || session.opens_any
    }

    fn clear_opened(&mut self, id: SessionId) {
        self.session_mut(id).opened.clear();
    }

    /// The session has learned of the quota. Returns whether it could add without a reservation until now.
    pub(super) fn take_unlimited(&mut self, id: SessionId, of: Resource) -> bool {
        std::mem::take(&mut self.session_mut(id).unlimited[of])
    }

    pub(super) fn set_user_seen(&mut self, id: SessionId, seen: Position) {
        if let Some(session) = self.clients.sessions.state.live.get_mut(&id) {
            session.user_seen = seen;
        }
    }

    fn session_mut(&mut self, id: SessionId) -> &mut Session {
        self.clients.sessions.state.live.get_mut(&id).expect("a request's session lives")
    }

    /// The first step of a session's end. `release_leases` and `record_end` must follow.
    fn remove_session(&mut self, id: SessionId) -> Option<Session> {
        let session = self.clients.sessions.state.live.remove(&id)?;
        self.clients.sessions.kept.forget(id);
        self.clients.sessions.state.authors.remove(&id);
        Some(session.into_inner())
    }

    /// Whether anything here ends with log time.
    pub(super) fn has_deadlines(&self) -> bool {
        !self.clients.sessions.state.live.is_empty()
            || !self.clients.sessions.state.ended.is_empty()
            || !self.clients.sessions.state.held.is_empty()
            || self.clients.sessions.state.grace_until.is_some()
    }

    /// Deletes what an ended session has left, if it was this user's in this namespace. Returns whether it did.
    fn forget_results(&self, turn: &mut Turn, id: SessionId, user: &UserName, namespace: NamespaceId) -> bool {
        let row = turn.rows.get::<EndedRow>(&ended_key(id));
        let Some(row) = row.filter(|row| (&row.user, row.namespace) == (user, namespace)) else { return false };
        turn.rows.delete(&ended_key(id));
        turn.rows.delete(&ended_time_key(row.until, id));
        true
    }
}

impl Remembered {
    pub fn weight(&self) -> u64 {
        self.answer.as_ref().map_or(0, |answer| weight(&answer.result))
    }
}

impl Session {
    pub fn peer(&self, id: SessionId) -> Peer {
        Peer {
            session: id,
            namespace: self.namespace,
            key: self.key.clone(),
            replies_partition: self.replies_partition,
            bulk_partition: self.bulk_partition,
        }
    }

    /// Until when its promises hold if nothing more is heard.
    pub fn lease_end(&self) -> LogTime {
        self.admitted_at.plus_ms(if planted(Bug::LeaseTooShort) { 1000 } else { LEASE_MS })
    }

    /// Whether it is delegated this since its beginning: it was asked for then.
    pub fn has_inherited(&self, thing: &Promise) -> bool {
        let recall = self.delegations.has.get(thing).copied().flatten();
        recall.is_some_and(|number| self.asks_for_inherited(number))
    }

    /// Whether this push is of its beginning, and not confirmed.
    pub fn asks_for_inherited(&self, number: PushNo) -> bool {
        self.pending.get(&number).is_some_and(|push| push.body.at == self.opened_answer.at)
    }

    /// Forgets answers that have been taken; says what they weighed.
    pub fn acknowledge(&mut self, acked: &Acked) -> u64 {
        let mut taken = 0;
        while let Some(first) = self.remembered.first_entry()
            && *first.key() <= acked.floor
        {
            taken += first.remove().weight();
        }
        for number in acked.also.iter().take(Acked::MAX_ALSO) {
            taken += self.remembered.remove(number).map_or(0, |remembered| remembered.weight());
        }
        taken
    }
}

impl EndedMark {
    pub fn tell(&self, session: SessionId, frame: &Frame, at: Position) -> Effect {
        Effect::SessionEnded {
            session,
            replies_partition: self.replies_partition,
            number: RequestNo(frame.header().number),
            request: frame.hash(),
            at,
        }
    }
}

impl Refused {
    fn is_empty(&self) -> bool {
        self.at.is_none() && self.taken.is_empty()
    }

    pub fn add(&mut self, other: &Refused) {
        self.at = self.at.max(other.at);
        self.taken.extend(other.taken.iter().take(MAX_TAKEN.saturating_sub(self.taken.len())));
    }
}

/// Seals a ticket for its session's `Open`.
pub fn seal_ticket(secrets: &ClusterKey, ticket: &Ticket) -> Result<Vec<u8>, SealError> {
    seal_blob_of(&secrets.ticket_key(), TICKET_PURPOSE, &[], ticket)
}

/// Opens what [`seal_ticket`] sealed.
pub fn open_ticket(secrets: &ClusterKey, sealed: &[u8]) -> Result<Ticket, SealError> {
    open_blob_of(&secrets.ticket_key(), TICKET_PURPOSE, &[], sealed)
}

fn ended_key(id: SessionId) -> Vec<u8> {
    RowKey::new(table::ENDED).bytes(&id.0).done()
}

fn ended_time_key(until: LogTime, id: SessionId) -> Vec<u8> {
    RowKey::new(table::ENDED_BY_TIME).u64(until.0).bytes(&id.0).done()
}

/// A session and those that it follows, the nearest first: those that it replaces, the newest first, then those that these had replaced.
fn lineage(id: SessionId, replaced: &[Vec<SessionId>]) -> Vec<SessionId> {
    let before = (0..MAX_LINEAGE).flat_map(|depth| replaced.iter().rev().filter_map(move |lineage| lineage.get(depth)));
    let mut once = BTreeSet::new();
    std::iter::once(id).chain(before.copied()).filter(|id| once.insert(*id)).take(MAX_LINEAGE).collect()
}

/// An answer that leaves now.
pub fn answer_effect(to: Peer, number: RequestNo, request: [u8; 32], answer: Answer) -> Effect {
    Effect::Answer { to, number, request, after_checkpoint: None, answer, payload: Bytes::new() }
}

/// Keeps what is told of a session's results within so many bytes, and gives what is left of these: most tell only how a request
/// went that is known anyway to have been applied. Those of many changes go first, since nobody waits for them. That a
/// request was not applied is left out only where there are hundreds of those.
fn bound_results(results: &mut Vec<(RequestNo, Answer)>, room: usize) -> usize {
    let is_of_many = |answer: &Answer| matches!(answer.result, Ok(Outcome::Each(_))) && answer.refusal().is_none();
    let bytes =
        |results: &[(RequestNo, Answer)]| rmp_serde::to_vec_named(results).expect("results have an encoding").len();
    if bytes(results) > room {
        results.retain(|(_, answer)| !is_of_many(answer));
        let each = results.iter_mut().filter_map(|(_, answer)| match &mut answer.result {
            Ok(Outcome::Each(each)) => Some(each),
            _ => None,
        });
        // Of what was answered long ago only the refusals count.
        each.flatten().filter(|result| result.is_ok()).for_each(|result| *result = Ok(Outcome::Done));
    }
    if bytes(results) > room {
        results.retain(|(_, answer)| answer.refusal().is_some());
    }
    // Nobody has been refused so much who means well.
    while bytes(results) > room.max(RESULTS_BYTES / 2) {
        results.drain(..results.len().div_ceil(8));
    }
    room.saturating_sub(bytes(results))
}
