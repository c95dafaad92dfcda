//! Coordinates the steps that span a session's leases, queued requests, files, locks and reservations.
//!
//! It owns those components and has no further state. Every session ends through [`Clients::end_session`], so each
//! component releases its part, always in the same order.

mod open;
mod reply;
mod session_ops;
mod wait;

use super::files::{OpenFiles, Uploads};
use super::history::{record_rescan, writers};
use super::locks::Locks;
use super::queue::{Bursts, Flushes, Queue};
use super::quota::Quotas;
use super::rows::Transaction;
use super::sessions::{EXPIRY_MS, MAX_RESULTS_BYTES, Session, Sessions, bound_results};
use super::transfers;
use super::tree;
use proto::message::{Notification, Refusal, Reply};
use proto::{Ino, LogTime, RequestNo, SessionId};
use std::collections::BTreeMap;

/// The components that hold something for a session.
pub struct Clients {
    pub sessions: Sessions,
    pub queue: Queue,
    pub open_files: OpenFiles,
    pub uploads: Uploads,
    pub locks: Locks,
    pub quotas: Quotas,
    pub bursts: Bursts,
    pub flushes: Flushes,
}

impl Clients {
    /// Stops tracking an ended session's unclosed files, and tells feed readers to rescan. The session may belong to
    /// another namespace than the transaction.
    pub fn forget_writer(&mut self, txn: &mut Transaction, id: SessionId) {
        let Some(namespace) = writers::forget(&mut txn.rows, id) else { return };
        let outer = (std::mem::replace(&mut txn.ctx.namespace, namespace), txn.ctx.author.take());
        record_rescan(txn);
        self.queue.wake_watchers(txn, &mut self.sessions);
        (txn.ctx.namespace, txn.ctx.author) = outer;
    }

    /// Ends a session, releases its resources and stores its unacknowledged results for a successor.
    pub fn end_session(&mut self, txn: &mut Transaction, id: SessionId) {
        let Some(session) = self.sessions.remove_session(id) else { return };
        let mut results = self.results(id, &session);
        bound_results(&mut results, MAX_RESULTS_BYTES);
        // If the member's role has changed, no successor may use the reservation. Drop it, or it would block the
        // owner's quota for a day.
        if self.sessions.drop_access(id).is_some_and(|access| access.is_outdated) {
            self.quotas.drop_reservation(id);
        }
        self.flushes.reset_retries(id);
        tree::drop_inode_ranges(txn, id);
        if let Some(evicted) = self.uploads.retain_for_successor(&txn.ctx, id) {
            self.quotas.drop_reservation(evicted);
            transfers::forget(&mut txn.rows, evicted);
            self.forget_writer(txn, evicted);
        }
        self.sessions.release_leases(txn, id, &session);
        self.open_files.close_all(txn, id);
        txn.ctx.namespace = session.namespace;
        tree::settle_usage(txn);
        self.locks.end_locks(txn, &mut self.sessions, &mut self.queue, id);

        crate::rows::note_use(txn, session.namespace);
        self.sessions.record_end(txn, id, session, results);
    }

    /// The results that a session may have missed: unacknowledged replies and unconfirmed results of queued requests. A
    /// change that is still queued will never run, and is reported as `Again`.
    fn results(&self, id: SessionId, session: &Session) -> Vec<(RequestNo, Reply)> {
        let mut results = BTreeMap::new();
        for (number, cached) in &session.reply_cache {
            if let Some(reply) = cached.reply.as_ref().filter(|reply| !reply.is_waiting()) {
                results.insert(*number, Reply::bare(reply.at, reply.pushed, reply.result.clone()));
            }
        }
        for body in self.sessions.outcomes(id, session) {
            if let Notification::Outcome { number, result } = &body.push {
                results.insert(*number, Reply::bare(body.at, session.last_notification, result.clone()));
            }
        }
        for number in self.queue.unexecuted(id) {
            results.insert(number, Reply::bare(session.open_reply.at, session.last_notification, Err(Refusal::Again)));
        }
        results.into_iter().collect()
    }

    /// Ends a session against its client's will, once it has returned its delegations. The delay lets its locally
    /// completed changes reach the log: programs may have been told that they are durable.
    pub fn end_after_recall(&mut self, txn: &mut Transaction, id: SessionId) {
        if !self.sessions.begin_ending(txn, id) {
            self.end_session(txn, id);
        }
    }

    /// Completes [`Self::end_after_recall`] for the sessions that have returned all delegations.
    pub fn end_recalled_sessions(&mut self, txn: &mut Transaction) {
        let over = self.sessions.ready_to_end();
        for id in over {
            self.end_session(txn, id);
        }
    }

    /// While retained replies exceed the partition's limit, ends the session that has the most.
    pub fn limit_retained_replies(&mut self, txn: &mut Transaction) {
        while let Some(id) = self.sessions.over_budget() {
            self.end_session(txn, id);
        }
    }

    /// Ends a session within one lease. The invalidations make its client notice at once.
    pub fn evict(&mut self, txn: &mut Transaction, id: SessionId) {
        self.sessions.invalidate_all(txn, id);
        self.end_after_recall(txn, id);
    }

    /// Ends a session that has been silent for too long.
    fn expire_session(&mut self, txn: &mut Transaction, id: SessionId) {
        let deleted = self.sessions.live()[&id].deleted_while_silent();
        let files = self.open_files.unlinked_of(id).into_iter().filter(|ino| !deleted.contains(ino)).collect();
        self.suspend_session(txn, id, files);
    }

    /// Ends a live session, and keeps its locks and these unlinked files for a successor.
    fn suspend_session(&mut self, txn: &mut Transaction, id: SessionId, files: Vec<Ino>) {
        let namespace = self.sessions.live()[&id].namespace;
        if !self.locks.make_dormant(&txn.ctx, &self.sessions, id, !files.is_empty()) {
            return self.end_session(txn, id);
        }
        // Ending the session would otherwise free these files.
        let kept = self.open_files.detach(&files);
        self.end_session(txn, id);
        self.open_files.reattach(kept);

        self.locks.bound_dormant(txn, &mut self.open_files, namespace);
    }

    /// Ends silent sessions, and the leases and notifications whose deadline has passed since `before`.
    pub fn expire_sessions(&mut self, txn: &mut Transaction, before: LogTime) {
        let now = txn.ctx.now;
        let ids: Vec<SessionId> = self.sessions.live().keys().copied().collect();
        for id in ids {
            let session = &self.sessions.live()[&id];
            let is_over = session.delegations.end_deadline.is_some_and(|ends| now >= ends);
            if is_over || now >= session.admitted_at.plus_ms(EXPIRY_MS) {
                self.expire_session(txn, id);
                continue;
            }
            if before < session.lease_end() && session.lease_end() <= now {
                self.sessions.expire_leases(id);
            }
            self.sessions.tick_notifications(txn, id);
        }
        self.sessions.expire_ended(now);
        if self.sessions.grace_until().is_some_and(|until| now >= until) {
            self.sessions.end_grace(txn);
        }
    }
}
