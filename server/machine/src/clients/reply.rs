//! Completes a request: invalidates other sessions' leases, grants leases and delegations, and replies.

use super::Clients;
use crate::command::respond;
use crate::features::Feature;
use crate::history;
use crate::rows::Transaction;
use crate::sessions::{Acceptance, ReplyTo};
use bytes::Bytes;
use proto::SessionId;
use proto::message::{FeedRequest, Lease, Outcome, Refusal, Response};
use proto::planted::{Bug, planted};

impl Clients {
    pub fn serve_feed(&mut self, txn: &mut Transaction, to: ReplyTo, request: &FeedRequest) {
        let reported = match request {
            FeedRequest::Writing { files, seen } => Some(history::writers::report(txn, files, *seen)),
            FeedRequest::Abandoned { files } => Some(history::writers::abandon(txn, files)),
            FeedRequest::AbandonedExcept { files, only_empty } => {
                Some(history::writers::abandon_except(txn, files, *only_empty))
            }
            _ => None,
        };
        if let Some((response, has_recorded)) = reported {
            if has_recorded {
                self.queue.wake_watchers(txn, &mut self.sessions);
            }
            let (result, payload) = respond(Ok(Response::Feed(response)));
            return self.reply(txn, to, result, payload, false);
        }
        // Feed readers cache nothing. With leases, a laptop that goes to sleep would stall every writer.
        self.sessions.bar_from_leases(to.session);
        let namespace = txn.ctx.namespace;
        let live = self.sessions.live().iter().filter(|(_, session)| session.namespace == namespace).map(|(id, _)| *id);
        let (result, payload) = match history::read_feed(txn, request, live).transpose() {
            Some(response) => respond(response.map(Response::Feed)),
            None => (self.queue.queue_watcher(txn, &mut self.sessions, to), Bytes::new()),
        };
        self.reply(txn, to, result, payload, false);
    }

    /// Completes a request: invalidates other sessions' leases, grants new leases, and sends or holds the reply. With
    /// `should_cache`, a resent request gets the same reply.
    pub fn reply(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        result: Result<Outcome, Refusal>,
        payload: Bytes,
        should_cache: bool,
    ) {
        let changes = self.queue.invalidate_changed(txn, &mut self.sessions, to.session);
        let mut waits = self.sessions.blocking_notifications(&txn.results.reads, to.session);
        waits.extend(self.sessions.blocking_notifications(&changes, to.session));
        if planted(Bug::ViewBeforeConfirmed) && !should_cache {
            waits.clear();
        }
        let grants = std::mem::take(&mut txn.results.grants);
        let granted = self.sessions.grant(txn, to.session, grants);
        // The reply to a change is held until the other sessions have dropped what it invalidates.
        let mut freed = Vec::new();
        if should_cache && Feature::Turns.is_in(txn.ctx.version) {
            // The other session is about to read a new file, and would have to recall it.
            if self.sessions.note_turn(txn.ctx.now, to.session, changes.iter().copied()) {
                self.sessions.note_contended(txn.ctx.now, &granted.iter().copied().collect());
            }
            freed.extend(changes.iter().filter(|lease| matches!(lease, Lease::Dir(_))));
        }
        let delegated = self.delegate(txn, to.session, &granted, &freed);
        let reply = self.sessions.compose_reply(&txn.ctx, to, result, granted, delegated, should_cache);
        self.sessions.hold_or_send(&mut txn.results, to, reply, payload, waits);
    }

    /// Refuses a request, and caches the refusal for resends.
    pub fn refuse(&mut self, txn: &mut Transaction, to: ReplyTo, refusal: Refusal) {
        self.reply(txn, to, Err(refusal), Bytes::new(), true);
    }

    /// Upgrades the leases just granted to delegations, where no other session is involved. Returns those that the
    /// session now holds as delegations. Only `freed` leases may have unconfirmed invalidations.
    ///
    /// An inode that the session created locally is always delegated, because its client already works in it. The limit
    /// on leases also bounds delegations: evicting a lease recalls its delegation.
    pub fn delegate(&mut self, txn: &mut Transaction, id: SessionId, leased: &[Lease], freed: &[Lease]) -> Vec<Lease> {
        let delegations = &self.sessions.live()[&id].delegations;
        if !delegations.is_supported || delegations.acceptance != Acceptance::All {
            return Vec::new();
        }
        let is_ending = delegations.end_deadline.is_some();
        let is_exhausted = crate::tree::is_exhausted(txn);
        let mut delegated = Vec::new();
        for lease in leased {
            if self.sessions.delegated().holder(lease) != Some(id) {
                let is_free = || {
                    !is_ending
                        && !is_exhausted
                        && *lease != Lease::history(txn.ctx.namespace)
                        && !self.queue.is_contended(&self.sessions, txn.ctx.now, lease)
                        && self.is_exclusive_to(lease, id)
                        && (freed.contains(lease) || self.sessions.blocking_notifications([lease], id).is_empty())
                };
                if !txn.results.is_created_locally(lease) && !is_free() {
                    continue;
                }
                self.sessions.add_delegation(id, *lease);
                if let Lease::Content(ino) = lease {
                    self.locks.content_delegated(*ino, id);
                }
            }
            delegated.push(*lease);
        }
        if is_ending {
            self.sessions.recall(txn, &delegated.iter().copied().collect());
            // The recall may arrive before the reply, which must not grant a returned delegation again.
            delegated.clear();
        }
        delegated
    }

    /// Whether no other session has a lease, lock or delegation for `lease`.
    fn is_exclusive_to(&self, lease: &Lease, id: SessionId) -> bool {
        let is_leased = self.sessions.holders_of(*lease).any(|holder| holder != id) && !planted(Bug::DelegateShared);
        let is_locked = matches!(lease, Lease::Content(ino) if self.locks.is_locked_by_other(*ino, id));
        !is_leased && !is_locked && self.sessions.delegated().holder(lease).is_none()
    }
}
