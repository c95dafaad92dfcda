//! Cache leases, the notifications that invalidate them, and the replies that wait for those notifications.
//!
//! A change is applied at once. A reply that depends on it is held until every other session with a lease has confirmed
//! the invalidation, has ended, or has let its leases expire. The reply is computed once, at its position in the log.
//!
//! An unconfirmed invalidation blocks replies about everything that its record changed, beyond the recipient's own
//! leases. A change can move an inode's attributes from one lease to another.

use super::retained::notification_weight;
use super::{Session, Sessions};
use crate::effect::Effect;
use crate::rows::{Shared, Transaction};
use proto::message::{Lease, Notification, NotificationBody, Resource};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, NotificationNo, SessionId, Time};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most leases per session. Beyond this, the oldest are invalidated.
const MAX_LEASES: usize = 65_536;
/// Leases are evicted in batches. A session that keeps using new files would otherwise confirm one notification per
/// file.
const LEASE_EVICTION_BATCH: usize = 1_024;
/// A session that misses this many confirmation deadlines within [`BARRED_MS`] gets no leases for as long.
pub const MAX_MISSED_DEADLINES: usize = 3;
const BARRED_MS: u64 = 60_000;
/// An unconfirmed notification is resent after this much log time. A large result backs off, up to [`MAX_RESEND_MS`].
const RESEND_MS: u64 = 1_000;
const MAX_RESEND_MS: u64 = 10_000;
/// How long an unconfirmed notification can be requested again. A queued request's result stays until it is confirmed.
const NOTIFICATION_RETENTION_MS: u64 = 60_000;

const FIRST: SessionId = SessionId([0; 16]);
const LAST: SessionId = SessionId([0xff; 16]);

/// A notification that its session has not confirmed.
#[derive(Clone, Serialize, Deserialize)]
pub struct PendingNotification {
    pub body: NotificationBody,
    /// Replies that depend on any of these leases wait for the confirmation.
    pub leases: BTreeSet<Lease>,
    /// The time at which the recipient's leases expire, so that replies stop waiting.
    pub deadline: LogTime,
    /// Whether the deadline is still to come.
    pub is_awaited: bool,
    pub created: LogTime,
    pub sent: LogTime,
}

/// Indexes derived from the sessions and the held replies.
#[derive(Default, PartialEq, Eq)]
pub struct NotificationIndex {
    /// Unconfirmed notifications, by the leases whose replies they block.
    unconfirmed: BTreeSet<(Lease, SessionId, NotificationNo)>,
    /// Held replies, by the notifications that they wait for.
    pub(super) waiting: BTreeMap<(SessionId, NotificationNo), BTreeSet<u64>>,
    pub(super) held_bytes: u64,
}

impl Sessions {
    /// Rebuilds the lease and notification indexes after a checkpoint is loaded.
    pub(super) fn index_leases(&mut self) {
        for (id, session) in &self.state.live {
            if !planted(Bug::RestoreForgetsHolders) {
                self.holders.extend(session.leases.keys().map(|lease| (*lease, *id)));
            }
            for (number, pending) in &session.pending {
                self.notification_index.unconfirmed.extend(pending.leases.iter().map(|lease| (*lease, *id, *number)));
            }
        }
        for (id, held) in &self.state.held {
            self.notification_index.held_bytes += held.bytes;
            for wait in &held.waits {
                self.notification_index.waiting.entry(*wait).or_default().insert(*id);
            }
        }
    }

    /// The other sessions' unconfirmed notifications that a reply about `leases` must wait for.
    pub fn blocking_notifications<'a>(
        &self,
        leases: impl IntoIterator<Item = &'a Lease>,
        requester: SessionId,
    ) -> BTreeSet<(SessionId, NotificationNo)> {
        if self.notification_index.unconfirmed.is_empty() {
            return BTreeSet::new();
        }
        let about = leases.into_iter().flat_map(|lease| self.notification_index.about(*lease));
        about.filter(|(session, number)| *session != requester && self.is_awaited(*session, *number)).collect()
    }

    pub(super) fn is_awaited(&self, session: SessionId, number: NotificationNo) -> bool {
        let session = self.state.live.get(&session);
        session.and_then(|session| session.pending.get(&number)).is_some_and(|pending| pending.is_awaited)
    }

    /// Sends one invalidation to each other session that holds a lease in `changes`.
    pub fn invalidate_leases(&mut self, txn: &mut Transaction, initiator: SessionId, changes: &BTreeSet<Lease>) {
        // A session that has not confirmed an earlier invalidation of these leases is unaware of this change too.
        let earlier: BTreeSet<(SessionId, NotificationNo)> =
            changes.iter().flat_map(|lease| self.notification_index.about(*lease)).collect();
        for (id, number) in earlier {
            let session = self.state.live.get_mut(&id);
            if let Some(pending) = session.and_then(|session| session.pending.get_mut(&number)) {
                pending.leases.extend(changes);
                self.notification_index.unconfirmed.extend(changes.iter().map(|lease| (*lease, id, number)));
            }
        }

        let mut invalidated: BTreeMap<SessionId, Vec<Lease>> = BTreeMap::new();
        for lease in changes {
            for id in self.holders_of(*lease) {
                let is_forgotten = match lease {
                    Lease::Inode(_) => planted(Bug::ForgetInodeInvalidation),
                    Lease::Content(_) => planted(Bug::ForgetContentInvalidation),
                    Lease::Dir(_) => planted(Bug::TellOneHolder) && invalidated.keys().any(|holder| *holder != id),
                };
                if id != initiator && !is_forgotten {
                    invalidated.entry(id).or_default().push(*lease);
                }
            }
        }
        for (id, leases) in invalidated {
            self.invalidate(txn, id, leases, changes.clone());
        }
    }

    /// Invalidates a session's `leases`. Until it confirms, replies that depend on `about` are held.
    pub fn invalidate(&mut self, txn: &mut Transaction, id: SessionId, leases: Vec<Lease>, about: BTreeSet<Lease>) {
        for lease in &leases {
            self.drop_lease(id, *lease);
        }
        self.notify(txn, id, Notification::Invalidate(leases.clone()), about);
        let Some(number) = self.state.live.get(&id).map(|session| session.last_notification) else { return };
        self.note_recalled(id, &leases, number);
    }

    /// The sessions that hold a lease.
    pub fn holders_of(&self, lease: Lease) -> impl Iterator<Item = SessionId> + '_ {
        self.holders.range((lease, FIRST)..=(lease, LAST)).map(|(_, id)| *id)
    }

    pub(super) fn drop_lease(&mut self, id: SessionId, lease: Lease) {
        self.holders.remove(&(lease, id));
        if let Some(session) = self.state.live.get_mut(&id)
            && let Some(order) = session.leases.remove(&lease)
        {
            session.lease_order.remove(&order);
        }
    }

    /// Whether [`Sessions::grant`] would grant this lease.
    pub fn may_lease(&self, now: LogTime, id: SessionId, lease: Lease) -> bool {
        now >= self.state.live[&id].barred_until && !self.notification_index.is_unconfirmed(lease, id)
    }

    /// Grants those of `leases` for which the session is eligible, and returns them.
    pub fn grant(&mut self, txn: &mut Transaction, id: SessionId, leases: Vec<Lease>) -> Vec<Lease> {
        let now = txn.ctx.now;
        let session = self.state.live.get_mut(&id).expect("a request's session lives");
        let is_barred = now < session.barred_until;
        let leases: BTreeSet<Lease> = leases.into_iter().collect();
        // The client already relies on an inode that it created locally. Its unconfirmed invalidations concern other
        // data.
        let is_grantable = |lease: &Lease| {
            txn.results.is_created_locally(lease) || (!is_barred && !self.notification_index.is_unconfirmed(*lease, id))
        };
        let granted: Vec<Lease> = leases.into_iter().filter(is_grantable).collect();
        for lease in &granted {
            if let Some(at) = self.state.contended.get_mut(lease) {
                *at = now.min(*at);
            }
            let order = session.next_lease_order;
            session.next_lease_order += 1;
            if let Some(before) = session.leases.insert(*lease, order) {
                session.lease_order.remove(&before);
            }
            session.lease_order.insert(order, *lease);
            self.holders.insert((*lease, id));
        }
        let excess = session.leases.len().saturating_sub(MAX_LEASES);
        let revoked = if excess > 0 { excess + LEASE_EVICTION_BATCH } else { 0 };
        let oldest: Vec<Lease> = session.lease_order.values().take(revoked).copied().collect();
        if !oldest.is_empty() {
            // The session relies on the evicted leases until it confirms their invalidation.
            let leases = oldest.iter().copied().collect();
            self.invalidate(txn, id, oldest, leases);
        }
        granted
    }

    /// Drops a silent session's expired leases, which needs no notification. Its delegations stay until another session
    /// needs them ([`Sessions::revoke_expired`]).
    pub fn expire_leases(&mut self, id: SessionId) {
        let session = &self.state.live[&id];
        let is_over = |lease: &&Lease| !session.delegations.held.contains_key(lease);
        for lease in session.leases.keys().filter(is_over).copied().collect::<Vec<_>>() {
            self.drop_lease(id, lease);
        }
    }

    fn notify(&mut self, txn: &mut Transaction, id: SessionId, notification: Notification, leases: BTreeSet<Lease>) {
        let body = NotificationBody { at: txn.ctx.at, push: notification };
        self.send_notification(txn, id, body, leases);
    }

    pub(super) fn send_notification(
        &mut self,
        txn: &mut Transaction,
        id: SessionId,
        body: NotificationBody,
        leases: BTreeSet<Lease>,
    ) {
        let now = txn.ctx.now;
        let Some(session) = self.state.live.get_mut(&id) else { return };
        session.last_notification = session.last_notification.next();
        let number = session.last_notification;
        self.notification_index.unconfirmed.extend(leases.iter().map(|lease| (*lease, id, number)));
        txn.results.effects.push(Effect::Push { to: session.peer(id), number, body: body.clone() });
        let deadline = session.lease_end();
        let is_awaited = deadline > now;
        self.retained.add(id, notification_weight(&body.push));
        session
            .pending
            .insert(number, PendingNotification { body, leases, deadline, is_awaited, created: now, sent: now });
    }

    pub fn notify_unlinked(&mut self, txn: &mut Transaction, id: SessionId, ino: Ino) {
        self.notify(txn, id, Notification::LastNameGone(ino), BTreeSet::new());
    }

    /// Sends new access times to the other lease holders. No reply waits for these notifications.
    pub fn notify_accessed(&mut self, txn: &mut Transaction, reader: SessionId) {
        let mut recipients: BTreeMap<SessionId, Vec<(Ino, Time)>> = BTreeMap::new();
        for (lease, ino, time) in std::mem::take(&mut txn.results.accesses) {
            for (_, id) in self.holders.range((lease, FIRST)..=(lease, LAST)).filter(|(_, id)| *id != reader) {
                recipients.entry(*id).or_default().push((ino, time));
            }
        }
        for (id, inodes) in recipients {
            self.notify(txn, id, Notification::Accessed(inodes), BTreeSet::new());
        }
    }

    pub fn notify_limited(&mut self, txn: &mut Transaction, id: SessionId, of: Resource) {
        self.notify(txn, id, Notification::Limited(of), BTreeSet::new());
    }

    /// Asks a session to return its unused reservation, unless such a request is still unconfirmed.
    pub fn recall_reservation(&mut self, txn: &mut Transaction, id: SessionId, of: Resource) {
        let notification = Notification::GiveBack(of);
        let is_pending = |session: &Shared<Session>| session.pending.values().any(|p| p.body.push == notification);
        if self.state.live.get(&id).is_some_and(|session| !is_pending(session)) {
            self.notify(txn, id, notification, BTreeSet::new());
        }
    }

    /// Whether a session has ended, or has not confirmed the recall of its reservation within `grace_ms`.
    pub fn ignores_recall(&self, now: LogTime, id: SessionId, of: Resource, grace_ms: u64) -> bool {
        let is_overdue = |pending: &PendingNotification| {
            pending.body.push == Notification::GiveBack(of) && now >= pending.created.plus_ms(grace_ms)
        };
        self.state.live.get(&id).is_none_or(|session| session.pending.values().any(is_overdue))
    }

    pub fn resend_notifications(&mut self, txn: &mut Transaction, id: SessionId, from: NotificationNo) {
        let now = txn.ctx.now;
        let Some(session) = self.state.live.get_mut(&id) else { return };
        let to = session.peer(id);
        for (number, pending) in session.pending.range_mut(from..) {
            pending.sent = now;
            let (to, body) = (to.clone(), pending.body.clone());
            txn.results.effects.push(Effect::Push { to, number: *number, body });
        }
    }

    pub fn confirm(&mut self, txn: &mut Transaction, id: SessionId, number: NotificationNo) {
        let session = self.state.live.get_mut(&id);
        if let Some(pending) = session.and_then(|session| session.pending.remove(&number)) {
            self.retained.remove(id, notification_weight(&pending.body.push));
            self.finish_recall(id, number, pending.invalidated_leases());
            self.finish_notification(txn, id, number, &pending);
        }
    }

    /// Removes a notification from the index and releases the replies that waited for it. The caller has removed it
    /// from its session.
    pub(super) fn finish_notification(
        &mut self,
        txn: &mut Transaction,
        id: SessionId,
        number: NotificationNo,
        pending: &PendingNotification,
    ) {
        for lease in &pending.leases {
            self.notification_index.unconfirmed.remove(&(*lease, id, number));
        }
        self.release_replies(txn, id, number);
    }

    /// Handles the deadlines, resends and expiry of a session's notifications.
    pub fn tick_notifications(&mut self, txn: &mut Transaction, id: SessionId) {
        let now = txn.ctx.now;
        // Skip idle sessions, to avoid a needless copy-on-write.
        let is_idle = |session: &Shared<Session>| session.pending.is_empty() && session.missed_deadlines.is_empty();
        let Some(session) = self.state.live.get_mut(&id).filter(|session| !is_idle(session)) else { return };
        let session = &mut **session;
        let to = session.peer(id);
        let (mut overdue, mut old) = (Vec::new(), Vec::new());
        for (number, pending) in &mut session.pending {
            if pending.is_awaited && now >= pending.deadline {
                pending.is_awaited = false;
                overdue.push((*number, pending.invalidated_leases().to_vec()));
                if !pending.leases.is_empty() {
                    session.missed_deadlines.push(now);
                }
            }
            // A client waits for a queued request's result indefinitely, so it is resent past the deadline.
            let is_outcome = matches!(pending.body.push, Notification::Outcome { .. });
            // Back off for large results, which may be resent for the session's whole life.
            let is_large = notification_weight(&pending.body.push) > 0;
            let age_ms = if is_large { pending.sent.0 - pending.created.0 } else { 0 };
            let due = pending.sent.plus_ms(age_ms.clamp(RESEND_MS, MAX_RESEND_MS));
            if (pending.is_awaited || is_outcome) && now >= due {
                pending.sent = now;
                let (to, body) = (to.clone(), pending.body.clone());
                txn.results.effects.push(Effect::Push { to, number: *number, body });
            }
            if !is_outcome && now >= pending.created.plus_ms(NOTIFICATION_RETENTION_MS) {
                old.push(*number);
            }
        }
        session.missed_deadlines.retain(|missed_at| now < missed_at.plus_ms(BARRED_MS));
        if session.missed_deadlines.len() >= MAX_MISSED_DEADLINES {
            session.missed_deadlines.clear();
            session.barred_until = now.plus_ms(BARRED_MS);
        }
        for (number, leases) in overdue {
            self.revoke_recalled(id, number, &leases);
            self.release_replies(txn, id, number);
        }
        for number in old {
            self.confirm(txn, id, number);
        }
    }

    pub fn bar_from_leases(&mut self, id: SessionId) {
        if let Some(session) = self.state.live.get_mut(&id) {
            session.barred_until = LogTime(u64::MAX);
        }
    }
}

impl PendingNotification {
    /// The leases that this notification invalidates.
    pub fn invalidated_leases(&self) -> &[Lease] {
        match &self.body.push {
            Notification::Invalidate(leases) => leases,
            _ => &[],
        }
    }
}

impl NotificationIndex {
    /// The unconfirmed notifications that block replies which depend on `lease`.
    fn about(&self, lease: Lease) -> impl Iterator<Item = (SessionId, NotificationNo)> + '_ {
        let all = (lease, FIRST, NotificationNo(0))..=(lease, LAST, NotificationNo(u64::MAX));
        self.unconfirmed.range(all).map(|(_, session, number)| (*session, *number))
    }

    fn is_unconfirmed(&self, lease: Lease, session: SessionId) -> bool {
        let all = (lease, session, NotificationNo(0))..=(lease, session, NotificationNo(u64::MAX));
        self.unconfirmed.range(all).next().is_some()
    }
}
