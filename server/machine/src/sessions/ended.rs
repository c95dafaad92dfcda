//! Removes sessions, and keeps what a successor needs for its replay.

use super::replay::MAX_BLOCKED_INODES;
use super::{Session, Sessions};
use crate::effect::Effect;
use crate::rows::{Key as RowKey, Rows, Transaction, table};
use proto::frame::Frame;
use proto::message::{Notification, Outcome, PerResource, Reply, UserName};
use proto::seal::Key;
use proto::{Ino, LogTime, NamespaceId, Position, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An ended session's id is remembered for this much log time.
const ENDED_RETENTION_MS: u64 = 60_000;
/// How long an ended session's results are kept for its successor: 400 days of log time.
const RESULTS_RETENTION_MS: u64 = 400 * 24 * 3_600_000;
/// The most ended sessions that are tracked in memory.
pub const MAX_ENDED: usize = 65_536;
/// The limit on the encoded results of all predecessors in one reply. Those of older sessions are dropped first.
pub const MAX_RESULTS_BYTES: usize = 500_000;

/// The most open files that an ended session's row passes to its successor.
pub const MAX_INHERITED_OPEN_FILES: usize = 4096;

/// The data needed to tell a client that its session has ended. It is kept for a minute.
#[derive(Clone, Serialize, Deserialize)]
pub struct RecentlyEnded {
    pub key: Key,
    pub replies_partition: u32,
    pub at: Position,
    pub until: LogTime,
}

/// The stored state of an ended session, for its successor.
#[derive(Clone, Serialize, Deserialize)]
pub struct EndedRow {
    pub user: UserName,
    pub namespace: NamespaceId,
    pub last: RequestNo,
    pub results: Vec<(RequestNo, Reply)>,
    pub lineage: Vec<SessionId>,
    /// The files that the session had open, at most `MAX_INHERITED_OPEN_FILES`.
    pub opened: Vec<Ino>,
    /// The resources that the session may have added without a reservation.
    pub unlimited: PerResource<bool>,
    pub at: Position,
    pub until: LogTime,
    /// This field must stay last: it is omitted when empty, and rows store fields by position.
    #[serde(default, skip_serializing_if = "ReplayFailures::is_empty")]
    pub refused: ReplayFailures,
}

/// A session's [`Session::refused_at`] and [`Session::blocked_inodes`]. Its successor continues the same replay, and so
/// inherits them.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct ReplayFailures {
    pub at: Option<Position>,
    pub blocked_inodes: BTreeSet<Ino>,
}

impl Sessions {
    /// A session and its known predecessors.
    pub(super) fn lineage_of(&self, rows: &mut Rows, id: SessionId) -> Vec<SessionId> {
        let live = self.state.live.get(&id).map(|session| session.lineage.clone());
        let known = live.or_else(|| rows.get::<EndedRow>(&ended_key(id)).map(|row| row.lineage));
        known.unwrap_or_else(|| vec![id])
    }

    /// Frees a removed session's leases and delegations, and the replies that waited for it.
    pub fn release_leases(&mut self, txn: &mut Transaction, id: SessionId, session: &Session) {
        self.drop_delegations(id, &session.delegations);
        for lease in session.leases.keys() {
            self.holders.remove(&(*lease, id));
        }
        for (number, pending) in &session.pending {
            self.finish_notification(txn, id, *number, pending);
        }
    }

    /// Stores what a removed session's successor needs.
    pub fn record_end(
        &mut self,
        txn: &mut Transaction,
        id: SessionId,
        session: Session,
        results: Vec<(RequestNo, Reply)>,
    ) {
        let until = txn.ctx.now.plus_ms(RESULTS_RETENTION_MS);
        let row = EndedRow {
            user: session.user,
            namespace: session.namespace,
            last: session.admitted,
            results,
            lineage: session.lineage,
            opened: session.opened.iter().take(MAX_INHERITED_OPEN_FILES).copied().collect(),
            unlimited: session.unlimited,
            at: txn.ctx.at,
            until,
            refused: ReplayFailures { at: session.refused_at, blocked_inodes: session.blocked_inodes },
        };
        txn.rows.put(&ended_key(id), &row);
        txn.rows.put(&ended_time_key(until, id), &());

        let mark = RecentlyEnded {
            key: session.key,
            replies_partition: session.replies_partition,
            at: txn.ctx.at,
            until: txn.ctx.now.plus_ms(ENDED_RETENTION_MS),
        };
        self.state.ended_order.insert((mark.at, id));
        self.state.ended.insert(id, mark);
        if self.state.ended.len() > MAX_ENDED
            && let Some((_, oldest)) = self.state.ended_order.pop_first()
        {
            self.state.ended.remove(&oldest);
        }
        txn.results.effects.push(Effect::SessionOver { session: id });
    }

    /// The first step of a session's end. `release_leases` and `record_end` must follow.
    pub fn remove_session(&mut self, id: SessionId) -> Option<Session> {
        let session = self.state.live.remove(&id)?;
        self.retained.forget(id);
        self.state.early.forget(id);
        self.state.authors.remove(&id);
        Some(session.into_inner())
    }

    pub fn expire_ended(&mut self, now: LogTime) {
        while let Some((at, id)) = self.state.ended_order.first().copied() {
            if self.state.ended.get(&id).is_some_and(|mark| now < mark.until) {
                break;
            }
            self.state.ended_order.remove(&(at, id));
            self.state.ended.remove(&id);
        }
    }

    pub fn clear_ended(&mut self) {
        self.state.ended.clear();
        self.state.ended_order.clear();
    }
}

impl RecentlyEnded {
    pub fn ended_reply(&self, session: SessionId, frame: &Frame, at: Position) -> Effect {
        Effect::SessionEnded {
            session,
            replies_partition: self.replies_partition,
            number: RequestNo(frame.header().number),
            request: frame.hash(),
            at,
        }
    }
}

impl ReplayFailures {
    fn is_empty(&self) -> bool {
        self.at.is_none() && self.blocked_inodes.is_empty()
    }

    pub fn add(&mut self, other: &ReplayFailures) {
        self.at = self.at.max(other.at);
        self.blocked_inodes
            .extend(other.blocked_inodes.iter().take(MAX_BLOCKED_INODES.saturating_sub(self.blocked_inodes.len())));
    }
}

impl Session {
    /// Files that others have deleted without this session's noticing. It has probably closed them long ago.
    pub fn deleted_while_silent(&self) -> BTreeSet<Ino> {
        let deleted = self.pending.values().filter_map(|pending| match pending.body.push {
            Notification::LastNameGone(ino) if pending.body.at != self.open_reply.at => Some(ino),
            _ => None,
        });
        deleted.collect()
    }
}

/// The user of an ended session, if it was in this namespace.
pub fn user_of_ended(rows: &mut Rows, id: SessionId, namespace: NamespaceId) -> Option<UserName> {
    rows.get::<EndedRow>(&ended_key(id)).filter(|row| row.namespace == namespace).map(|row| row.user)
}

/// Deletes a batch of the ended sessions' rows whose retention time has passed.
pub fn forget_old_results(txn: &mut Transaction) {
    const MAX_PER_TICK: usize = 16;
    let mut due = Vec::new();
    let (from, to) = (vec![table::ENDED_BY_TIME], RowKey::new(table::ENDED_BY_TIME).u64(txn.ctx.now.0).done());
    txn.rows.scan(&from, &to, &mut |key, _| {
        due.push(key.to_vec());
        due.len() < MAX_PER_TICK
    });
    for key in due {
        txn.rows.delete(&RowKey::new(table::ENDED).bytes(&key[9..]).done());
        txn.rows.delete(&key);
    }
}

/// Deletes an ended session's row, if it belongs to this user and namespace. Returns whether it did.
pub fn forget_results(rows: &mut Rows, id: SessionId, user: &UserName, namespace: NamespaceId) -> bool {
    let row = rows.get::<EndedRow>(&ended_key(id));
    let Some(row) = row.filter(|row| (&row.user, row.namespace) == (user, namespace)) else { return false };
    rows.delete(&ended_key(id));
    rows.delete(&ended_time_key(row.until, id));
    true
}

pub fn ended_key(id: SessionId) -> Vec<u8> {
    RowKey::new(table::ENDED).bytes(&id.0).done()
}

fn ended_time_key(until: LogTime, id: SessionId) -> Vec<u8> {
    RowKey::new(table::ENDED_BY_TIME).u64(until.0).bytes(&id.0).done()
}

/// Trims a session's results to `budget_bytes`, and returns the remaining budget.
///
/// Successes can be dropped, because the client knows which requests were applied. Those of batches go first, since no
/// program waits for them. Refusals are dropped only if there are hundreds.
pub fn bound_results(results: &mut Vec<(RequestNo, Reply)>, budget_bytes: usize) -> usize {
    let is_successful_batch = |reply: &Reply| matches!(reply.result, Ok(Outcome::Each(_))) && reply.refusal().is_none();
    let bytes =
        |results: &[(RequestNo, Reply)]| rmp_serde::to_vec_named(results).expect("results have an encoding").len();
    if bytes(results) > budget_bytes {
        results.retain(|(_, reply)| !is_successful_batch(reply));
        let each = results.iter_mut().filter_map(|(_, reply)| match &mut reply.result {
            Ok(Outcome::Each(each)) => Some(each),
            _ => None,
        });
        // A batch was completed locally, so only its refusals matter.
        each.flatten().filter(|result| result.is_ok()).for_each(|result| *result = Ok(Outcome::Done));
    }
    if bytes(results) > budget_bytes {
        results.retain(|(_, reply)| reply.refusal().is_some());
    }
    // A well-behaved client never has this many refusals.
    while bytes(results) > budget_bytes.max(MAX_RESULTS_BYTES / 2) {
        results.drain(..results.len().div_ceil(8));
    }
    budget_bytes.saturating_sub(bytes(results))
}
