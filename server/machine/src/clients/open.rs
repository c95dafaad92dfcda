//! Opens a session, which inherits the state of its predecessors: the earlier sessions of the same client.

use super::Clients;
use crate::effect::{Effect, Peer, Stop};
use crate::features::Feature;
use crate::history::writers;
use crate::limits::limits;
use crate::rows::{NamespaceRow, Rows, Transaction, namespace_key};
use crate::sessions::{
    self, Delegations, EndedRow, MAX_MISSED_DEADLINES, MAX_RESULTS_BYTES, ReplayFailures, ReplyTo, Session,
    bound_results, ended_key, reply_effect,
};
use crate::tree;
use bytes::Bytes;
use proto::frame::Frame;
use proto::keys::ClusterKey;
use proto::message::{Ended, Lease, Open, Outcome, PerResource, Refusal, Reply, Ticket};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, NamespaceId, NotificationNo, RequestNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// How long a ticket is valid after its issue, in log time.
const TICKET_LIFETIME_MS: u64 = 60_000;
/// The most sessions whose uploads a session may reference: itself, and as many predecessors as an open can name.
const MAX_LINEAGE: usize = Open::MAX_PREDECESSORS + 1;

/// The state that a new session inherits from its predecessors.
struct Inheritance {
    /// The lineage of each predecessor, oldest predecessor first.
    lineages: Vec<Vec<SessionId>>,
    /// The files that the predecessors had open.
    opened: BTreeSet<Ino>,
    may_have_any_open: bool,
    unlimited: PerResource<bool>,
    /// The delegations that the predecessors still held.
    delegated: BTreeSet<Lease>,
    refused: ReplayFailures,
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
            if !session.is_open_reply_held {
                let reply = session.open_reply.clone();
                txn.results.effects.push(reply_effect(session.peer(id), RequestNo(0), session.open_hash, reply));
            }
            return Ok(());
        }
        if let Some(mark) = self.sessions.ended().get(&id) {
            txn.results.effects.push(mark.ended_reply(id, frame, txn.ctx.at));
            return Ok(());
        }
        // The ticket must expire no later than the record of an ended session, even if that session ended at once.
        // Otherwise it could open the session again.
        let too_late = txn.ctx.now >= ticket.issued.plus_ms(TICKET_LIFETIME_MS);
        // Reads must not precede the end of a new epoch's grace period. The client's next open is not eager, and waits.
        let too_early = open.as_ref().is_ok_and(|open| open.is_eager) && self.sessions.has_grace_period();
        let is_void = too_late || too_early || sessions::is_user_ended(&mut txn.rows, &ticket.user, ticket.user_seen);
        let Some(mut access) = sessions::admit(txn, secrets, &ticket, &frame.payload()).filter(|_| !is_void) else {
            // The ticket is authentic, so its sender may learn that it has to log in again.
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
                // No session opens, so the ticket stays valid for another attempt.
                let reply = Reply::bare(txn.ctx.at, NotificationNo(0), Err(refusal));
                let to = Peer {
                    session: id,
                    namespace: ticket.namespace,
                    key: ticket.key,
                    replies_partition: ticket.replies_partition,
                    bulk_partition: ticket.bulk_partition,
                    accepts_compression: false,
                };
                txn.results.effects.push(reply_effect(to, RequestNo(0), frame.hash(), reply));
                return Ok(());
            }
        };

        access.accepts_compression = open.accepts_compression && txn.ctx.has(Feature::LargeJobs);

        let mut ended = Vec::new();
        let mut waits = BTreeSet::new();
        let mut named = BTreeSet::new();
        let limited = self.quotas.limited(&mut txn.rows, ticket.namespace);
        let mut inherited = Inheritance {
            lineages: Vec::new(),
            opened: BTreeSet::new(),
            may_have_any_open: false,
            unlimited: PerResource::of(|of| !limited[of]),
            delegated: BTreeSet::new(),
            refused: ReplayFailures::default(),
        };
        for predecessor in open.predecessors.into_iter().take(Open::MAX_PREDECESSORS) {
            if !named.insert(predecessor) {
                continue;
            }
            waits.extend(self.sessions.blockers_of_session(predecessor));
            ended.push(self.replace(txn, predecessor, &ticket, &mut inherited));
        }
        for predecessor in ended.iter().filter(|predecessor| predecessor.known) {
            writers::inherit(&mut txn.rows, predecessor.session, id);
        }
        // The results of all predecessors share one reply, which must fit in a record.
        let mut budget_bytes = MAX_RESULTS_BYTES;
        for session in ended.iter_mut().rev() {
            budget_bytes = bound_results(&mut session.results, budget_bytes);
        }

        txn.ctx.by = id;
        tree::ensure_root(txn, ticket.namespace, txn.ctx.time);
        tree::reserve_inode_ranges(txn);
        let root = txn.inode(Ino::root(ticket.namespace)).expect("the root was made before").attr;
        txn.results.reads_attr(&root);
        if !open.is_eager {
            waits.extend(self.sessions.blocking_notifications(&txn.results.reads, id));
        }
        let result = Ok(Outcome::Opened { root, ended, now: txn.ctx.now, limited });
        let reply = Reply::bare(txn.ctx.at, NotificationNo(0), result);
        let session = Session {
            user: ticket.user,
            user_seen: ticket.user_seen,
            namespace: ticket.namespace,
            key: ticket.key,
            replies_partition: ticket.replies_partition,
            bulk_partition: ticket.bulk_partition,
            open_hash: frame.hash(),
            open_reply: reply.clone(),
            is_open_reply_held: false,
            admitted: RequestNo(0),
            admitted_at: txn.ctx.now,
            lineage: lineage(id, &inherited.lineages),
            reply_cache: BTreeMap::new(),
            opened: inherited.opened,
            last_notification: NotificationNo(0),
            pending: BTreeMap::new(),
            leases: BTreeMap::new(),
            lease_order: BTreeMap::new(),
            next_lease_order: 0,
            missed_deadlines: Vec::with_capacity(MAX_MISSED_DEADLINES),
            barred_until: LogTime(0),
            unlimited: inherited.unlimited,
            delegations: Delegations {
                is_supported: open.delegable && access.role().can_write(),
                ..Delegations::default()
            },
            refused_at: inherited.refused.at,
            may_have_any_open: inherited.may_have_any_open,
            blocked_inodes: inherited.refused.blocked_inodes,
        };
        let to = ReplyTo { session: id, number: RequestNo(0), request: session.open_hash };
        self.sessions.add_session(txn, id, session, access);
        self.sessions.hold_or_send(&mut txn.results, to, reply, Bytes::new(), waits);
        self.sessions.inherit_delegations(txn, id, inherited.delegated);
        self.open_files.announce_unlinked(txn, &mut self.sessions, id);
        Ok(())
    }

    /// Ends the predecessor `id` and returns its results. Its open files pass to the new session, because programs may
    /// still use them.
    fn replace(&mut self, txn: &mut Transaction, id: SessionId, by: &Ticket, inherited: &mut Inheritance) -> Ended {
        let unknown = Ended { session: id, known: false, last: RequestNo(0), results: Vec::new(), at: txn.ctx.at };
        if let Some(session) = self.sessions.live().get(&id) {
            if (&session.user, session.namespace) != (&by.user, by.namespace) {
                return unknown;
            }
            if planted(Bug::ReplacedGoesOn) {
                return unknown;
            }
            inherited.delegated.extend(session.delegations.held.keys());
            inherited.opened.extend(&session.opened);
            inherited.may_have_any_open |= session.may_have_any_open;
            self.open_files.inherit_unlinked(id, by.session);
            self.suspend_session(txn, id, Vec::new());
        }
        match txn.rows.get::<EndedRow>(&ended_key(id)) {
            Some(row) if (&row.user, row.namespace) == (&by.user, by.namespace) => {
                inherited.lineages.push(row.lineage.clone());
                inherited.refused.add(&row.refused);
                inherited.opened.extend(self.locks.inherit_dormant_files(txn, &mut self.open_files, id, by.session));
                for ino in &row.opened {
                    // If the predecessor was still live, its files were already added above.
                    if !inherited.opened.contains(ino) && txn.rows.exists(*ino) {
                        inherited.opened.insert(*ino);
                        self.open_files.add_holder(*ino, by.session);
                    }
                }
                if inherited.opened.len() > limits().opened {
                    inherited.opened.clear();
                    inherited.may_have_any_open = true;
                }
                self.quotas.inherit_reservation(txn.rows.quota_namespace(row.namespace), id, by.session);
                let unreserved = self.may_have_unreserved_changes(&mut txn.rows, id, &row);
                inherited.unlimited = PerResource::of(|of| inherited.unlimited[of] || unreserved[of]);
                if planted(Bug::ReplacedAppliedNothing) {
                    return Ended { known: true, ..unknown };
                }
                Ended { session: id, known: true, last: row.last, results: row.results, at: row.at }
            }
            _ => unknown,
        }
    }

    /// For each resource: whether the ended session may have acknowledged changes without a reservation, which its
    /// successor still has to send.
    fn may_have_unreserved_changes(&self, rows: &mut Rows, id: SessionId, row: &EndedRow) -> PerResource<bool> {
        let since = rows.get::<NamespaceRow>(&namespace_key(row.namespace)).map(|row| row.limited_since);
        let since = |of| since.map(|since| since[of]).max(self.quotas.disk_full_since());
        let knew_quota = |of| !row.unlimited[of] && since(of).is_none_or(|since| since < row.at);
        let is_in_time = self.uploads.deadlines().contains_key(&id);
        PerResource::of(|of| is_in_time && !knew_quota(of))
    }
}

/// The session and its predecessors, nearest first: direct predecessors from newest to oldest, then their predecessors.
fn lineage(id: SessionId, replaced: &[Vec<SessionId>]) -> Vec<SessionId> {
    let before = (0..MAX_LINEAGE).flat_map(|depth| replaced.iter().rev().filter_map(move |lineage| lineage.get(depth)));
    let mut once = BTreeSet::new();
    std::iter::once(id).chain(before.copied()).filter(|id| once.insert(*id)).take(MAX_LINEAGE).collect()
}
