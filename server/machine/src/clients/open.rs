//! Opens a session, and passes it what its predecessors have left.

use super::Clients;
use crate::effect::{Effect, Peer, Stop};
use crate::history::writers;
use crate::limits::limits;
use crate::rows::{NamespaceRow, Rows, Transaction, namespace_key};
use crate::sessions::{
    self, Delegations, EndedRow, MAX_MISSED, RESULTS_BYTES, Refused, ReplyTo, Session, answer_effect, bound_results,
    ended_key,
};
use crate::tree;
use bytes::Bytes;
use proto::frame::Frame;
use proto::keys::ClusterKey;
use proto::message::{Answer, Each, Ended, Open, Outcome, Promise, Refusal, Ticket};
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

impl Clients {
    pub fn open_session(
        &mut self,
        txn: &mut Transaction,
        secrets: &ClusterKey,
        frame: &Frame,
        ticket: Ticket,
        open: Result<Open, Refusal>,
    ) -> Result<(), Stop> {
        let (id, header) = (ticket.session, frame.header());
        let fits = ticket.partition == txn.ctx.at.partition
            && ticket.epoch == txn.ctx.at.epoch
            && ticket.namespace == header.namespace
            && ticket.namespace.0 > 0
            && ticket.namespace <= NamespaceId::MAX
            && id == SessionId(header.sender);
        if !fits {
            return Err(Stop::Skip("session open with a mismatched ticket"));
        }
        if let Some(session) = self.sessions.live().get(&id) {
            if session.open_hash != frame.hash() {
                return Err(Stop::Skip("duplicate session open"));
            }
            if !session.opened_held {
                let answer = session.opened_answer.clone();
                txn.results.effects.push(answer_effect(session.peer(id), RequestNo(0), session.open_hash, answer));
            }
            return Ok(());
        }
        if let Some(mark) = self.sessions.ended().get(&id) {
            txn.results.effects.push(mark.tell(id, frame, txn.ctx.at));
            return Ok(());
        }
        // A session may have begun and ended in one moment, and is forgotten as soon as its ticket is over.
        let too_late = txn.ctx.now >= ticket.issued.plus_ms(TICKET_MS);
        let is_void = too_late || sessions::is_user_ended(&mut txn.rows, &ticket.user, ticket.user_seen);
        let Some(access) = sessions::admit(txn, secrets, &ticket, &frame.payload()).filter(|_| !is_void) else {
            // Authentic, so whoever sent it may know that it has to log in again.
            txn.results.effects.push(Effect::SessionEnded {
                session: id,
                replies_partition: ticket.replies_partition,
                number: RequestNo(0),
                request: frame.hash(),
                at: txn.ctx.at,
            });
            return Ok(());
        };

        let open = match open {
            Ok(open) => open,
            Err(refusal) => {
                // Nothing is opened, so the ticket stays good for an open that can be read.
                let answer = Answer::bare(txn.ctx.at, PushNo(0), Err(refusal));
                let to = Peer {
                    session: id,
                    namespace: ticket.namespace,
                    key: ticket.key,
                    replies_partition: ticket.replies_partition,
                    bulk_partition: ticket.bulk_partition,
                };
                txn.results.effects.push(answer_effect(to, RequestNo(0), frame.hash(), answer));
                return Ok(());
            }
        };

        let mut ended = Vec::new();
        let mut waits = BTreeSet::new();
        let mut named = BTreeSet::new();
        let limited = self.quotas.limited(&mut txn.rows, ticket.namespace);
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
            waits.extend(self.sessions.waits_of_session(predecessor));
            ended.push(self.replace(txn, predecessor, &ticket, &mut left));
        }
        for predecessor in ended.iter().filter(|predecessor| predecessor.known) {
            writers::inherit(&mut txn.rows, predecessor.session, id);
        }
        // All of them share one answer, which is to stay below a record's size.
        let mut room = RESULTS_BYTES;
        for session in ended.iter_mut().rev() {
            room = bound_results(&mut session.results, room);
        }

        txn.ctx.by = id;
        tree::ensure_root(txn, ticket.namespace, txn.ctx.time);
        tree::reserve_inode_ranges(txn);
        let root = txn.inode(Ino::root(ticket.namespace)).expect("the root was made before").attr;
        txn.results.reads_attr(&root);
        waits.extend(self.sessions.waits(&txn.results.reads, id));
        let result = Ok(Outcome::Opened { root, ended, now: txn.ctx.now, limited });
        let answer = Answer::bare(txn.ctx.at, PushNo(0), result);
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
            admitted_at: txn.ctx.now,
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
        let to = ReplyTo { session: id, number: RequestNo(0), request: session.open_hash };
        self.sessions.add_session(txn, id, session, access);
        self.sessions.hold_or_send(&mut txn.results, to, answer, Bytes::new(), waits);
        self.sessions.inherit_delegations(txn, id, left.delegated);
        self.open_files.tell_nameless(txn, &mut self.sessions, id);
        Ok(())
    }

    /// Ends a session that this one replaces, and says what became of it. What it had open
    /// is open for its successor, who may still be using it.
    fn replace(&mut self, txn: &mut Transaction, id: SessionId, by: &Ticket, left: &mut Left) -> Ended {
        let unknown = Ended { session: id, known: false, last: RequestNo(0), results: Vec::new(), at: txn.ctx.at };
        if let Some(session) = self.sessions.live().get(&id) {
            if (&session.user, session.namespace) != (&by.user, by.namespace) {
                return unknown;
            }
            if planted(Bug::ReplacedGoesOn) {
                return unknown;
            }
            left.delegated.extend(session.delegations.has.keys());
            left.opened.extend(&session.opened);
            left.opens_any |= session.opens_any;
            self.open_files.hand_on_nameless(id, by.session);
            self.suspend_session(txn, id, Vec::new());
        }
        match txn.rows.get::<EndedRow>(&ended_key(id)) {
            Some(row) if (&row.user, row.namespace) == (&by.user, by.namespace) => {
                left.lineages.push(row.lineage.clone());
                left.refused.add(&row.refused);
                left.opened.extend(self.locks.inherit_dormant_files(txn, &mut self.open_files, id, by.session));
                for ino in &row.opened {
                    // A session that has just been ended tells of it twice: as it lived, and by its row.
                    if !left.opened.contains(ino) && txn.rows.exists(*ino) {
                        left.opened.insert(*ino);
                        self.open_files.holds_nameless(*ino, by.session);
                    }
                }
                if left.opened.len() > limits().opened {
                    left.opened.clear();
                    left.opens_any = true;
                }
                self.quotas.inherit_reserve(txn.rows.quota_namespace(row.namespace), id, by.session);
                let freely = self.may_have_added_freely(&mut txn.rows, id, &row);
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
    fn may_have_added_freely(&self, rows: &mut Rows, id: SessionId, row: &EndedRow) -> Each<bool> {
        let since = rows.get::<NamespaceRow>(&namespace_key(row.namespace)).map(|row| row.limited_since);
        let since = |of| since.map(|since| since[of]).max(self.quotas.disk_full_since());
        let heard = |of| !row.unlimited[of] && since(of).is_none_or(|since| since < row.at);
        let is_in_time = self.uploads.deadlines().contains_key(&id);
        Each::of(|of| is_in_time && !heard(of))
    }
}

/// A session and those that it follows, the nearest first: those that it replaces, the newest first, then those that these had replaced.
fn lineage(id: SessionId, replaced: &[Vec<SessionId>]) -> Vec<SessionId> {
    let before = (0..MAX_LINEAGE).flat_map(|depth| replaced.iter().rev().filter_map(move |lineage| lineage.get(depth)));
    let mut once = BTreeSet::new();
    std::iter::once(id).chain(before.copied()).filter(|id| once.insert(*id)).take(MAX_LINEAGE).collect()
}
