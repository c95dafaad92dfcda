//! Sessions: opening, what they say of themselves, remembered results, and the end.
//!
//! A number is used up when it is admitted, and only after the one before it. The
//! hash of every admitted record is kept until its answer has been taken, with the
//! answer itself if the record changed something; so whatever the bus repeats or
//! reorders, each change happens once.

use super::effect::{Effect, Peer, Stop};
use super::quota::Reservation;
use super::rows::{NamespaceRow, Turn, namespace_key};
use super::sessions::{
    self, Delegations, EndedRow, MAX_MISSED, RESULTS_BYTES, Refused, Session, To, answer_effect, bound_results,
    ended_key,
};
use super::{Machine, tree};
use crate::limits::limits;
use bytes::Bytes;
use proto::frame::Frame;
use proto::message::{Answer, Each, Ended, Open, Outcome, Promise, Push, Refusal, SessionOp, Ticket};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, NamespaceId, PushNo, RequestNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// A ticket is good for this much log time after its issue.
const TICKET_MS: u64 = 60_000;
/// Sessions whose chunks a session may quote, itself included: all that it can name, at least.
const MAX_LINEAGE: usize = Open::MAX_PREDECESSORS + 1;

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
        if let Some(session) = self.clients.sessions.live().get(&id) {
            if session.open_hash != frame.hash() {
                return Err(Stop::Skip("duplicate session open"));
            }
            if !session.opened_held {
                let answer = session.opened_answer.clone();
                turn.results.effects.push(answer_effect(session.peer(id), RequestNo(0), session.open_hash, answer));
            }
            return Ok(());
        }
        if let Some(mark) = self.clients.sessions.ended().get(&id) {
            turn.results.effects.push(mark.tell(id, frame, turn.ctx.at));
            return Ok(());
        }
        // A session may have begun and ended in one moment, and is forgotten as soon as its ticket is over.
        let too_late = self.cluster.now() >= ticket.issued.plus_ms(TICKET_MS);
        let is_void = too_late || sessions::is_user_ended(&mut turn.rows, &ticket.user, ticket.user_seen);
        let Some(access) = sessions::admit(turn, &self.secrets, &ticket, &frame.payload()).filter(|_| !is_void) else {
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
        let limited = self.clients.quotas.limited(&mut turn.rows, ticket.namespace);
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
            waits.extend(self.clients.sessions.waits_of_session(predecessor));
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
        waits.extend(self.clients.sessions.waits(&turn.results.reads, id));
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
        self.clients.sessions.add_session(turn, id, session, access);
        self.clients.sessions.hold_or_send(&mut turn.results, to, answer, Bytes::new(), waits);
        self.clients.sessions.inherit_delegations(turn, id, left.delegated);
        self.clients.open_files.tell_nameless(turn, &mut self.clients.sessions, id);
        Ok(())
    }

    /// Ends a session that this one replaces, and says what became of it. What it had open
    /// is open for its successor, who may still be using it.
    fn replace(&mut self, turn: &mut Turn, id: SessionId, by: &Ticket, left: &mut Left) -> Ended {
        let unknown = Ended { session: id, known: false, last: RequestNo(0), results: Vec::new(), at: turn.ctx.at };
        if let Some(session) = self.clients.sessions.live().get(&id) {
            if (&session.user, session.namespace) != (&by.user, by.namespace) {
                return unknown;
            }
            if planted(Bug::ReplacedGoesOn) {
                return unknown;
            }
            left.delegated.extend(session.delegations.has.keys());
            left.opened.extend(&session.opened);
            left.opens_any |= session.opens_any;
            self.clients.open_files.hand_on_nameless(id, by.session);
            self.suspend_session(turn, id, Vec::new());
        }
        match turn.rows.get::<EndedRow>(&ended_key(id)) {
            Some(row) if (&row.user, row.namespace) == (&by.user, by.namespace) => {
                left.lineages.push(row.lineage.clone());
                left.refused.add(&row.refused);
                left.opened.extend(self.clients.locks.inherit_dormant_files(
                    turn,
                    &mut self.clients.open_files,
                    id,
                    by.session,
                ));
                for ino in &row.opened {
                    // A session that has just been ended tells of it twice: as it lived, and by its row.
                    if !left.opened.contains(ino) && turn.rows.exists(*ino) {
                        left.opened.insert(*ino);
                        self.clients.open_files.holds_nameless(*ino, by.session);
                    }
                }
                if left.opened.len() > limits().opened {
                    left.opened.clear();
                    left.opens_any = true;
                }
                self.clients.quotas.inherit_reserve(turn.rows.quota_namespace(row.namespace), id, by.session);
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

    /// Of what an ended session may have added what it has not reserved, and its successor still has to send it.
    fn may_have_added_freely(&self, turn: &mut Turn, id: SessionId, row: &EndedRow) -> Each<bool> {
        let since = turn.rows.get::<NamespaceRow>(&namespace_key(row.namespace)).map(|row| row.limited_since);
        let since = |of| since.map(|since| since[of]).max(self.clients.quotas.disk_full_since());
        let heard = |of| !row.unlimited[of] && since(of).is_none_or(|since| since < row.at);
        let is_in_time = self.clients.uploads.deadlines().contains_key(&id);
        Each::of(|of| is_in_time && !heard(of))
    }

    /// Ends a session: what it held is free, and what it had not acknowledged is
    /// kept for a successor.
    pub(super) fn end_session(&mut self, turn: &mut Turn, id: SessionId) {
        let Some(session) = self.clients.sessions.remove_session(id) else { return };
        let mut results = self.results(id, &session);
        bound_results(&mut results, RESULTS_BYTES);
        // No successor may use the reservation, and it would block the owner's quota for a day.
        if self.clients.sessions.drop_access(id).is_some_and(|access| access.is_outdated) {
            self.clients.quotas.drop_reserve(id);
        }
        self.clients.flushes.reset_retries(id);
        tree::drop_inode_ranges(turn, id);
        if let Some(evicted) = self.clients.uploads.quotable_for_now(&turn.ctx, id) {
            self.clients.quotas.drop_reserve(evicted);
        }
        self.clients.sessions.release_leases(turn, id, &session);
        self.clients.open_files.closed_all(turn, id);
        turn.ctx.namespace = session.namespace;
        tree::settle(turn);
        self.clients.locks.end_locks(turn, &mut self.clients.sessions, &mut self.clients.queue, id);

        self.clients.sessions.record_end(turn, id, session, results);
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
        for body in self.clients.sessions.outcomes(id, session) {
            if let Push::Outcome { number, result } = &body.push {
                results.insert(*number, Answer::bare(body.at, session.pushed, result.clone()));
            }
        }
        for number in self.clients.queue.unexecuted(id) {
            results.insert(number, Answer::bare(session.opened_answer.at, session.pushed, Err(Refusal::Again)));
        }
        results.into_iter().collect()
    }

    pub(super) fn session_op(&mut self, turn: &mut Turn, to: To, op: &SessionOp, repeat: bool) {
        let mut after_checkpoint = None;
        match op {
            SessionOp::Renew => {}
            // What stands before this has been refused. Its successor has what it is delegated, and gives it back behind that.
            SessionOp::Confirm { .. } | SessionOp::Undelegated if self.clients.sessions.is_broken_off(to.session) => {}
            SessionOp::Confirm { pushes } => {
                for number in pushes {
                    self.clients.queue.confirm_or_put_off(turn, &mut self.clients.sessions, to.session, *number);
                }
            }
            SessionOp::Repeat { from } => self.clients.sessions.repeat_pushes(turn, to.session, *from),
            // A late repeat could speak of an older opening than the present one.
            SessionOp::Release { .. } if repeat => {}
            SessionOp::Release { inos } => {
                for ino in inos {
                    if self.clients.open_files.outlives_release(turn, *ino) {
                        continue;
                    }
                    if self.clients.sessions.remove_opened(to.session, *ino) {
                        self.clients.open_files.closed(turn, to.session, *ino);
                    }
                }
                tree::settle(turn);
            }
            SessionOp::Cancel { number } => self.cancel(turn, to.session, *number),
            SessionOp::Sync => after_checkpoint = self.cluster.volatile().then_some(turn.ctx.at),
            SessionOp::Forget { ended } => {
                let session = &self.clients.sessions.live()[&to.session];
                let (user, namespace) = (session.user.clone(), session.namespace);
                for id in ended {
                    if sessions::forget_results(&mut turn.rows, *id, &user, namespace) {
                        self.clients.locks.drop_dormant(turn, &mut self.clients.open_files, *id);
                    }
                }
            }
            &SessionOp::Reserve { of, keep, need, extra, part } => {
                let outcome = self.clients.quotas.reserve(
                    turn,
                    &mut self.clients.sessions,
                    &self.clients.queue,
                    &self.clients.open_files,
                    to,
                    Reservation { of, keep, need, extra, part },
                );
                if matches!(outcome, Ok(Outcome::Reserved { more: true, .. })) {
                    let namespace = turn.ctx.namespace;
                    let group = turn.rows.quota_group(namespace);
                    self.clients.locks.free_dormant_files(turn, &mut self.clients.open_files, |dormant| {
                        group.contains(&dormant.namespace)
                    });
                    turn.ctx.namespace = namespace;
                }
                return self.clients.sessions.tell_once(turn, to, outcome);
            }
            SessionOp::Inodes { count } => {
                let count = (*count).clamp(1, SessionOp::MAX_INODES);
                let first = tree::next_inos(turn, count);
                return self.clients.sessions.tell_once(turn, to, first.map(|first| Outcome::Inodes { first, count }));
            }
            // Nor may it speak of what has been granted since.
            SessionOp::Undelegated if repeat => {}
            SessionOp::Undelegated => {
                self.clients.sessions.undelegated(to.session, self.clients.queue.has_waiting_again(to.session))
            }
            SessionOp::Close => {
                self.clients.sessions.tell(turn, to, Ok(Outcome::Done));
                // It has nothing open that a successor could use.
                self.clients.open_files.closed_all(turn, to.session);
                self.clients.sessions.clear_opened(to.session);
                self.end_session(turn, to.session);
                // Everything that it had written stands before this.
                return self.clients.quotas.drop_reserve(to.session);
            }
        }
        let session = &self.clients.sessions.live()[&to.session];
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
}

/// A session and those that it follows, the nearest first: those that it replaces, the newest first, then those that these had replaced.
fn lineage(id: SessionId, replaced: &[Vec<SessionId>]) -> Vec<SessionId> {
    let before = (0..MAX_LINEAGE).flat_map(|depth| replaced.iter().rev().filter_map(move |lineage| lineage.get(depth)));
    let mut once = BTreeSet::new();
    std::iter::once(id).chain(before.copied()).filter(|id| once.insert(*id)).take(MAX_LINEAGE).collect()
}
