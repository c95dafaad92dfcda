//! Tracks the sessions that create files in quick succession, and lets them take turns in a directory.
//!
//! A burst only decides when a delegation is granted and recalled. Everything here expires with log time, and the end
//! of a time slice sends the recall that it has postponed.

use super::Queue;
use crate::command::ClientRequest;
use crate::features::Feature;
use crate::rows::Transaction;
use crate::sessions::{Acceptance, Sessions};
use proto::message::{Burst, FileKind, Lease, Op, Outcome, Refusal, Upload};
use proto::{Ino, LogTime, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How long a burst lasts without renewal. Clients renew it twice a second.
const BURST_MS: u64 = 3_000;
/// How long a directory counts as busy after a create.
const BUSY_MS: u64 = 1_500;
/// The longest time slice of one burst in a directory. Clients yield much sooner.
const SLICE_MS: u64 = 1_500;
/// How long bursts cannot acquire a directory that another session has needed.
const SHARED_MS: u64 = 1_000;
/// Bounds each map of directories.
const MAX_DIRS: usize = 4_096;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Bursts {
    sessions: BTreeMap<SessionId, LogTime>,
    busy: BTreeMap<Ino, LogTime>,
    slices: BTreeMap<Ino, (SessionId, LogTime)>,
    /// Directories that another session needs, with that session and an expiry. No burst can acquire them, unless that
    /// session starts a burst too.
    shared: BTreeMap<Ino, (Option<SessionId>, LogTime)>,
}

impl Bursts {
    pub fn burst_call(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &Queue,
        call: Burst,
    ) -> Result<Outcome, Refusal> {
        match call {
            Burst::Renew { dir } if dir.namespace() == txn.ctx.namespace => self.renew(txn.ctx.by, dir, txn.ctx.now),
            Burst::Yield { dir } if self.slice_owner(dir) == Some(txn.ctx.by) => {
                self.end_slice(txn, sessions, queue, dir)
            }
            Burst::Yield { .. } => {}
            Burst::End => {
                self.sessions.remove(&txn.ctx.by);
            }
            _ => return Err(Refusal::Invalid),
        }
        Ok(Outcome::Done)
    }

    /// Completes a [`Burst::Acquire`] that no other session's delegation blocks. In a directory, it starts a time
    /// slice.
    pub fn acquire(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        queue: &Queue,
        found: Outcome,
    ) -> Result<Outcome, Refusal> {
        let (ino, lease) = match &found {
            Outcome::Entry(attr) if attr.kind == FileKind::Dir => (attr.ino, Lease::Dir(attr.ino)),
            Outcome::Entry(attr) if attr.parent.is_none() && attr.nlink > 0 && txn.ctx.has(Feature::AcquiredFiles) => {
                (attr.ino, Lease::Inode(attr.ino))
            }
            _ => return Err(Refusal::NotDirectory),
        };
        let (id, is_dir) = (txn.ctx.by, lease == Lease::Dir(ino));
        let delegations = &sessions.live()[&id].delegations;
        let is_eligible =
            delegations.is_supported && delegations.acceptance == Acceptance::All && delegations.end_deadline.is_none();
        // A request that needs two directories would starve if each kept passing from one burst to the next.
        let is_awaited = queue.waiting().values().any(|waiting| {
            let needs_it = waiting.leases.contains(&lease) || waiting.names().any(|named| named == ino);
            needs_it && !waiting.change.as_ref().is_some_and(ClientRequest::is_acquire)
        });
        let is_grantable = txn.results.grants.contains(&lease) && sessions.may_lease(txn.ctx.now, id, lease);
        if !is_eligible || !is_grantable || is_awaited || is_dir && !self.may_start_slice(ino) {
            return Err(Refusal::Conflict);
        }
        if is_dir {
            self.renew(id, ino, txn.ctx.now);
        }
        // Acquiring again does not prolong a slice.
        if sessions.delegated().holder(&lease).is_none() {
            self.slices.extend(is_dir.then_some((ino, (id, txn.ctx.now.plus_ms(SLICE_MS)))));
            // As after a change, every reply that shows the inode waits until the other leases are gone.
            txn.results.changes.push(lease);
            txn.results.created_locally.push(lease);
        }
        Ok(found)
    }

    /// Recalls what a request waits for. A burst waits for the end of a time slice; other sessions never do.
    pub fn recall_for(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        id: SessionId,
        request: &ClientRequest,
        leases: &BTreeSet<Lease>,
    ) {
        if !request.is_acquire() && !self.sessions.contains_key(&id) {
            if request.is_change() {
                self.keep_shared(leases, Some(id), txn.ctx.now);
            }
            return sessions.recall(txn, leases);
        }
        let is_due = |lease: &Lease| match lease {
            Lease::Dir(dir) => self.slice_owner(*dir) != sessions.delegated().holder(lease),
            _ => true,
        };
        let due = leases.iter().copied().filter(is_due).collect();
        sessions.recall(txn, &due);
    }

    pub fn expire_bursts(&mut self, txn: &mut Transaction, sessions: &mut Sessions, queue: &Queue) {
        let now = txn.ctx.now;
        self.sessions.retain(|_, until| now < *until);
        self.busy.retain(|_, until| now < *until);
        self.shared.retain(|_, (_, until)| now < *until);
        let over = Vec::from_iter(self.slices.iter().filter(|(_, (_, until))| now >= *until).map(|(dir, _)| *dir));
        for dir in over {
            self.end_slice(txn, sessions, queue, dir);
        }
    }

    fn end_slice(&mut self, txn: &mut Transaction, sessions: &mut Sessions, queue: &Queue, dir: Ino) {
        self.slices.remove(&dir);
        let lease = Lease::Dir(dir);
        if queue.waiting().values().any(|waiting| waiting.leases.contains(&lease)) {
            let leases = BTreeSet::from([lease]);
            sessions.revoke_expired(txn.ctx.now, &leases);
            sessions.recall(txn, &leases);
        }
    }

    /// Whether a burst of `holder` is filling the directory.
    pub fn is_busy(&self, dir: Ino, holder: SessionId) -> bool {
        self.sessions.contains_key(&holder) && self.busy.contains_key(&dir)
    }

    /// Marks the directories in which a bursting session's request has created entries as busy.
    pub fn track(&mut self, txn: &Transaction, request: &ClientRequest, results: &[Result<Outcome, Refusal>]) {
        if !self.sessions.contains_key(&txn.ctx.by) {
            return;
        }
        for (op, result) in request.ops().zip(results) {
            if let (Op::Upload(Upload::Create { dir, .. }), Ok(Outcome::Entry(attr))) = (op, result) {
                self.mark_busy(*dir, txn.ctx.now);
                if attr.kind == FileKind::Dir {
                    self.mark_busy(attr.ino, txn.ctx.now);
                }
            }
        }
    }

    /// Briefly keeps bursts from acquiring the busy directories among `leases` again.
    pub fn keep_shared(&mut self, leases: &BTreeSet<Lease>, needed_by: Option<SessionId>, now: LogTime) {
        for lease in leases {
            if let Lease::Dir(dir) = lease
                && self.busy.contains_key(dir)
            {
                insert_bounded(&mut self.shared, *dir, (needed_by, now.plus_ms(SHARED_MS)));
            }
        }
    }

    fn renew(&mut self, session: SessionId, dir: Ino, now: LogTime) {
        self.sessions.insert(session, now.plus_ms(BURST_MS));
        self.mark_busy(dir, now);
    }

    fn mark_busy(&mut self, dir: Ino, now: LogTime) {
        insert_bounded(&mut self.busy, dir, now.plus_ms(BUSY_MS));
    }

    fn slice_owner(&self, dir: Ino) -> Option<SessionId> {
        self.slices.get(&dir).map(|(session, _)| *session)
    }

    fn may_start_slice(&self, dir: Ino) -> bool {
        let is_bursting = |session: SessionId| self.sessions.contains_key(&session);
        self.slices.len() < MAX_DIRS && self.shared.get(&dir).is_none_or(|(by, _)| by.is_some_and(is_bursting))
    }
}

/// Inserts a directory, evicting another at the limit. An eviction only costs a recall.
fn insert_bounded<T>(map: &mut BTreeMap<Ino, T>, dir: Ino, value: T) {
    if map.len() >= MAX_DIRS && !map.contains_key(&dir) {
        map.pop_first();
    }
    map.insert(dir, value);
}
