//! Owns the sessions with their rights, leases, delegations, notifications and remembered replies.
//!
//! * Requests are admitted in order. A change's reply is kept until the client acknowledges it, so a repeated request
//!   takes effect once.
//! * A reply that shows a change waits until the other lease holders have confirmed it, or their leases have expired.
//! * A delegation has one holder, and excludes other sessions' leases.
//!
//! Other components can read a live [`Session`], but never get a mutable reference to one.

mod delegations;
mod early;
mod ended;
mod leases;
mod replay;
mod replies;
mod retained;
mod rights;
mod unseen_files;

pub(super) use delegations::{Acceptance, Delegations};
pub(super) use early::EarlyFrames;
pub(super) use ended::{
    EndedRow, MAX_ENDED, MAX_INHERITED_OPEN_FILES, MAX_RESULTS_BYTES, RecentlyEnded, ReplayFailures, bound_results,
    ended_key, forget_old_results, forget_results, user_of_ended,
};
pub(super) use leases::MAX_MISSED_DEADLINES;
pub(super) use replies::{HeldReply, ReplyTo, reply_effect};
pub use rights::Scope;
pub(super) use rights::{
    Access, SessionAuthors, UserEndedRow, admit, is_revoked, is_user_ended, revocation_key, user_ended_key,
};
pub use rights::{open_ticket, seal_ticket};
pub(super) use unseen_files::UnseenFiles;

use super::effect::{Effect, Peer};
use super::features::Feature;
use super::rows::{Shared, Transaction};
use crate::limits::limits;
use delegations::DelegationIndex;
use leases::{NotificationIndex, PendingNotification};
use proto::message::{Acked, Lease, Outcome, PerResource, Refusal, Reply, Resource, UserName};
use proto::planted::{Bug, planted};
use proto::seal::Key;
use proto::{Ino, LogTime, NamespaceId, NotificationNo, Position, RequestNo, SessionId};
use retained::{RetainedBytes, weight};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Leases last this much log time after the session's last admitted request.
pub const LEASE_MS: u64 = 10_000;
/// A session expires after this much log time without an admitted record.
pub const EXPIRY_MS: u64 = 60_000;

/// The most requests per session whose hash and reply are cached.
const MAX_CACHED_REPLIES: usize = 1024;

/// All sessions, with their leases, delegations, notifications and replies.
#[derive(Default)]
pub struct Sessions {
    state: SessionsState,
    /// The holders of each lease; derived from the sessions.
    holders: BTreeSet<(Lease, SessionId)>,
    notification_index: NotificationIndex,
    delegated: DelegationIndex,
    retained: RetainedBytes,
    /// Whether a delegation has ended in this transaction.
    has_ended_delegation: bool,
}

/// The part of [`Sessions`] that checkpoints store.
#[derive(Clone, Default)]
pub struct SessionsState {
    pub live: BTreeMap<SessionId, Shared<Session>>,
    /// Recently ended sessions. Their requests get `SessionEnded`, and their ids cannot be reused.
    pub ended: BTreeMap<SessionId, RecentlyEnded>,
    /// An index of `ended`, ordered by the position of each session's end.
    pub ended_order: BTreeSet<(Position, SessionId)>,
    pub held: BTreeMap<u64, HeldReply>,
    pub next_held: u64,
    /// The end of the grace period, in which the previous epoch's leases may still be in use. Replies to session opens
    /// are held until then.
    pub grace_until: Option<LogTime>,
    /// The leases that requests have recently waited for. Each is not delegated again until shortly after the stored
    /// time.
    pub contended: BTreeMap<Lease, LogTime>,
    /// The rights of the sessions that opened after the upgrade to version 2.
    pub access: BTreeMap<SessionId, Access>,
    pub authors: SessionAuthors,
    pub early: EarlyFrames,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Session {
    pub user: UserName,
    /// The position of the last change to the user's row that the login saw.
    pub user_seen: Position,
    pub namespace: NamespaceId,
    pub key: Key,
    pub replies_partition: u32,
    pub bulk_partition: u32,
    /// The hash of the frame that opened the session. A resend of that frame gets `open_reply`.
    pub open_hash: [u8; 32],
    pub open_reply: Reply,
    pub is_open_reply_held: bool,
    /// The number of the last admitted request.
    pub admitted: RequestNo,
    pub admitted_at: LogTime,
    /// The session and its predecessors, nearest first.
    pub lineage: Vec<SessionId>,
    pub reply_cache: BTreeMap<RequestNo, CachedReply>,
    /// The files that the session may have open.
    pub opened: BTreeSet<Ino>,
    /// The number of the last notification sent.
    pub last_notification: NotificationNo,
    pub pending: BTreeMap<NotificationNo, PendingNotification>,
    /// The session's leases, each with its key in `lease_order`.
    pub leases: BTreeMap<Lease, u64>,
    pub lease_order: BTreeMap<u64, Lease>,
    pub next_lease_order: u64,
    /// The times at which the session recently failed to confirm an invalidation; at most [`MAX_MISSED_DEADLINES`].
    pub missed_deadlines: Vec<LogTime>,
    /// The session gets no leases before this time.
    pub barred_until: LogTime,
    /// The resources that the session may add without a reservation: there is no quota, or it may not know of it yet.
    pub unlimited: PerResource<bool>,
    #[serde(default)]
    pub delegations: Delegations,
    /// The position of the last refused replay of this session or a predecessor.
    #[serde(default)]
    pub refused_at: Option<Position>,
    /// The session has opened too many files to track, so any file counts as open.
    #[serde(default)]
    pub may_have_any_open: bool,
    /// Inodes that replayed changes must not touch: after a tail loss, another file has the number or a write could not
    /// be replayed. This field must stay last, because it is omitted when empty.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub blocked_inodes: BTreeSet<Ino>,
}

/// An admitted request whose reply the client has not acknowledged.
#[derive(Clone, Serialize, Deserialize)]
pub struct CachedReply {
    pub hash: [u8; 32],
    /// Cached for changes and queued requests. Other requests run again when they are resent.
    pub reply: Option<Reply>,
    /// Whether the reply still waits for other sessions' confirmations.
    pub held: bool,
}

impl Sessions {
    pub fn restore(state: SessionsState) -> Sessions {
        let mut sessions = Sessions { state, ..Sessions::default() };
        sessions.index_leases();
        sessions.index_delegations();
        sessions.index_retained();
        sessions
    }

    pub fn state(&self) -> &SessionsState {
        &self.state
    }

    pub fn live(&self) -> &BTreeMap<SessionId, Shared<Session>> {
        &self.state.live
    }

    pub fn ended(&self) -> &BTreeMap<SessionId, RecentlyEnded> {
        &self.state.ended
    }

    pub fn delegated(&self) -> &DelegationIndex {
        &self.delegated
    }

    pub fn access(&self) -> &BTreeMap<SessionId, Access> {
        &self.state.access
    }

    pub fn grace_until(&self) -> Option<LogTime> {
        self.state.grace_until
    }

    pub fn holders(&self) -> &BTreeSet<(Lease, SessionId)> {
        &self.holders
    }

    pub fn notification_index(&self) -> &NotificationIndex {
        &self.notification_index
    }

    pub fn retained(&self) -> &RetainedBytes {
        &self.retained
    }

    /// The recipient of a reply that may be large.
    pub fn reader(&self, id: SessionId) -> Option<Peer> {
        let accepts_compression = self.state.access.get(&id).is_some_and(|access| access.accepts_compression);
        Some(Peer { accepts_compression, ..self.state.live.get(&id)?.peer(id) })
    }

    /// Checks a request's sequence number. Returns whether it is a repeat, or `None` if it must not be executed.
    pub fn admit_number(&mut self, txn: &mut Transaction, to: ReplyTo, acked: Option<&Acked>) -> Option<bool> {
        let ReplyTo { session: id, number, request: hash } = to;
        let session = self.state.live.get_mut(&id).expect("the caller found the session");
        if number > session.admitted.next() && !planted(Bug::ApplyAcrossGap) {
            let expected = session.admitted.next();
            self.reply_now(txn, to, Ok(Outcome::Gap { expected }));
            return None;
        }
        let repeat = number <= session.admitted;
        if repeat {
            match session.reply_cache.get(&number) {
                // A late duplicate: the client has already acknowledged the reply.
                None => return None,
                Some(known) if known.hash != hash => {
                    self.reply_now(txn, to, Err(Refusal::NumberReused));
                    return None;
                }
                Some(CachedReply { reply: Some(reply), held, .. }) if !planted(Bug::SkipDedup) => {
                    if !held {
                        let effect = reply_effect(session.peer(id), number, hash, reply.clone());
                        txn.results.effects.push(effect);
                    }
                    return None;
                }
                Some(_) => {}
            }
        } else {
            session.admitted = number;
            session.admitted_at = txn.ctx.now;
            let mut forgotten = acked.map_or(0, |acked| session.acknowledge(acked));
            session.reply_cache.insert(number, CachedReply { hash, reply: None, held: false });
            if session.reply_cache.len() > MAX_CACHED_REPLIES
                && let Some((_, first)) = session.reply_cache.pop_first()
            {
                forgotten += first.weight();
            }
            self.retained.remove(id, forgotten);
        }
        Some(repeat)
    }

    pub fn add_session(&mut self, txn: &mut Transaction, id: SessionId, session: Session, access: Access) {
        txn.results.effects.push(Effect::SessionOpened { to: session.peer(id) });
        self.state.live.insert(id, Shared::new(session));
        if txn.ctx.has(Feature::Accounts) {
            self.state.access.insert(id, access);
        }
        self.register_author(txn, id);
    }

    /// Lets a namespace's sessions add without a reservation.
    pub fn set_unlimited(&mut self, namespace: NamespaceId, of: Resource) {
        let sessions = self.state.live.values_mut().filter(|session| session.namespace == namespace);
        sessions.for_each(|session| session.unlimited[of] = true);
    }

    pub fn add_opened(&mut self, id: SessionId, ino: Ino) {
        let session = self.state.live.get_mut(&id).expect("only its end removes a session");
        if !session.may_have_any_open {
            session.opened.insert(ino);
        }
        if session.opened.len() > limits().opened {
            session.opened.clear();
            session.may_have_any_open = true;
        }
    }

    /// Returns whether the session may have had the file open.
    pub fn remove_opened(&mut self, id: SessionId, ino: Ino) -> bool {
        let session = self.session_mut(id);
        session.opened.remove(&ino) || session.may_have_any_open
    }

    pub fn clear_opened(&mut self, id: SessionId) {
        self.session_mut(id).opened.clear();
    }

    /// Notes that the session has learned of the quota. Returns whether it could add without a reservation until now.
    pub fn take_unlimited(&mut self, id: SessionId, of: Resource) -> bool {
        std::mem::take(&mut self.session_mut(id).unlimited[of])
    }

    pub fn set_user_seen(&mut self, id: SessionId, seen: Position) {
        if let Some(session) = self.state.live.get_mut(&id) {
            session.user_seen = seen;
        }
    }

    fn session_mut(&mut self, id: SessionId) -> &mut Session {
        self.state.live.get_mut(&id).expect("a request's session lives")
    }

    /// Whether any session state expires with log time.
    pub fn has_deadlines(&self) -> bool {
        !self.state.live.is_empty()
            || !self.state.ended.is_empty()
            || !self.state.held.is_empty()
            || self.state.grace_until.is_some()
    }
}

impl CachedReply {
    /// The bytes that this reply counts against the limit on retained replies.
    pub fn weight(&self) -> u64 {
        self.reply.as_ref().map_or(0, |reply| weight(&reply.result))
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
            accepts_compression: false,
        }
    }

    /// The time at which the session's leases expire, unless it sends another request.
    pub fn lease_end(&self) -> LogTime {
        self.admitted_at.plus_ms(if planted(Bug::LeaseTooShort) { 1000 } else { LEASE_MS })
    }

    /// Whether the session inherited this delegation from a predecessor. Such delegations are recalled when the session
    /// opens.
    pub fn has_inherited(&self, lease: &Lease) -> bool {
        let recall = self.delegations.held.get(lease).copied().flatten();
        recall.is_some_and(|number| self.recalls_inherited(number))
    }

    /// Whether this notification is unconfirmed and was sent when the session opened.
    pub fn recalls_inherited(&self, number: NotificationNo) -> bool {
        self.pending.get(&number).is_some_and(|notification| notification.body.at == self.open_reply.at)
    }

    /// Drops acknowledged replies from the cache. Returns their counted size in bytes.
    pub fn acknowledge(&mut self, acked: &Acked) -> u64 {
        let mut freed_bytes = 0;
        while let Some(first) = self.reply_cache.first_entry()
            && *first.key() <= acked.floor
        {
            freed_bytes += first.remove().weight();
        }
        for number in acked.also.iter().take(Acked::MAX_ALSO) {
            freed_bytes += self.reply_cache.remove(number).map_or(0, |cached| cached.weight());
        }
        freed_bytes
    }
}
