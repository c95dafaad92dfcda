//! Sends replies, or holds them until the notifications that they depend on are confirmed.

use super::{LEASE_MS, Session, Sessions};
use crate::effect::{Effect, Peer};
use crate::rows::{RequestContext, Results, Transaction};
use bytes::Bytes;
use proto::message::{Lease, Notification, NotificationBody, Outcome, Refusal, Reply};
use proto::planted::{Bug, planted};
use proto::{NotificationNo, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The memory limit for held replies. Beyond it, replies to reads are dropped and their clients resend.
const MAX_HELD_BYTES: u64 = 64 << 20;

/// Identifies the request that a reply belongs to.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ReplyTo {
    pub session: SessionId,
    pub number: RequestNo,
    /// Hash of the request's frame.
    pub request: [u8; 32],
}

/// A reply or result that is held until other sessions confirm their invalidations.
#[derive(Clone, Serialize, Deserialize)]
pub struct HeldReply {
    to: ReplyTo,
    message: HeldMessage,
    pub(super) bytes: u64,
    pub(super) waits: BTreeSet<(SessionId, NotificationNo)>,
}

#[derive(Clone, Serialize, Deserialize)]
enum HeldMessage {
    #[serde(rename = "Answer")]
    Reply(Reply, Bytes),
    /// The result of a queued request. Its notification gets a number when it is sent.
    Outcome(NotificationBody),
}

impl Sessions {
    /// Like [`Self::reply_now`], but a resent request gets the same reply instead of running again.
    pub fn reply_and_cache(&mut self, txn: &mut Transaction, to: ReplyTo, result: Result<Outcome, Refusal>) {
        let session = self.state.live.get_mut(&to.session).expect("a request's session lives");
        let reply = Reply::bare(txn.ctx.at, session.last_notification, result);
        if let Some(cached) = session.reply_cache.get_mut(&to.number) {
            cached.reply = Some(reply.clone());
        }
        txn.results.effects.push(reply_effect(session.peer(to.session), to.number, to.request, reply));
    }

    /// Sends a reply that depends on no lease, without holding it.
    pub fn reply_now(&mut self, txn: &mut Transaction, to: ReplyTo, result: Result<Outcome, Refusal>) {
        let session = &self.state.live[&to.session];
        let reply = Reply::bare(txn.ctx.at, session.last_notification, result);
        txn.results.effects.push(reply_effect(session.peer(to.session), to.number, to.request, reply));
    }

    /// The notifications that the held replies of a live or ended session wait for.
    pub fn blockers_of_session(&self, id: SessionId) -> BTreeSet<(SessionId, NotificationNo)> {
        self.state.held.values().filter(|held| held.to.session == id).flat_map(|held| held.waits.clone()).collect()
    }

    /// Sends the replies that waited only for this notification, oldest first.
    pub(super) fn release_replies(&mut self, txn: &mut Transaction, id: SessionId, number: NotificationNo) {
        for held_id in self.notification_index.waiting.remove(&(id, number)).unwrap_or_default() {
            let Some(held) = self.state.held.get_mut(&held_id) else { continue };
            held.waits.remove(&(id, number));
            if self.can_release(held_id) {
                self.release(txn, held_id);
            }
        }
    }

    /// Prevents later confirmations from releasing any reply that is currently held.
    pub fn block_held(&mut self) {
        self.notification_index.waiting.clear();
    }

    /// Discards all held replies.
    pub fn drop_held(&mut self) {
        self.state.held.clear();
        self.notification_index.waiting.clear();
        self.notification_index.held_bytes = 0;
    }

    fn release(&mut self, txn: &mut Transaction, held_id: u64) {
        let Some(held) = self.state.held.remove(&held_id) else { return };
        self.notification_index.held_bytes = self.notification_index.held_bytes.saturating_sub(held.bytes);
        match held.message {
            HeldMessage::Reply(reply, payload) => self.send(&mut txn.results, held.to, reply, payload),
            HeldMessage::Outcome(body) => self.send_notification(txn, held.to.session, body, BTreeSet::new()),
        }
    }

    fn can_release(&self, held_id: u64) -> bool {
        self.state.held.get(&held_id).is_some_and(|held| held.waits.is_empty() && !self.is_in_grace(held.to))
    }

    /// Whether this is the reply to a session open while the previous epoch's leases may still be in use.
    fn is_in_grace(&self, to: ReplyTo) -> bool {
        to.number == RequestNo(0) && self.has_grace_period()
    }

    pub fn has_grace_period(&self) -> bool {
        self.state.grace_until.is_some()
    }

    /// Ends the grace period after a new epoch, and sends the held replies to session opens.
    pub fn end_grace(&mut self, txn: &mut Transaction) {
        self.state.grace_until = None;
        let free: Vec<u64> = self.state.held.keys().copied().filter(|held_id| self.can_release(*held_id)).collect();
        for held_id in free {
            self.release(txn, held_id);
        }
    }

    /// Sends a reply, or holds it until the notifications in `waits` are confirmed.
    pub fn hold_or_send(
        &mut self,
        results: &mut Results,
        to: ReplyTo,
        reply: Reply,
        payload: Bytes,
        mut waits: BTreeSet<(SessionId, NotificationNo)>,
    ) {
        waits.retain(|(session, number)| self.is_awaited(*session, *number) && !planted(Bug::AnswerBeforeConfirmed));
        if waits.is_empty() && !self.is_in_grace(to) {
            return self.send(results, to, reply, payload);
        }
        let encoded = rmp_serde::to_vec(&reply).expect("an answer has an encoding").len();
        let bytes = (encoded + payload.len()) as u64;
        if !self.set_held(to, true) && self.notification_index.held_bytes + bytes > MAX_HELD_BYTES {
            return;
        }
        self.hold(HeldReply { to, message: HeldMessage::Reply(reply, payload), bytes, waits });
    }

    /// Sends the result of a queued request, or holds it until the notifications in `waits` are confirmed.
    pub fn hold_or_notify(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        result: Result<Outcome, Refusal>,
        mut waits: BTreeSet<(SessionId, NotificationNo)>,
    ) {
        waits.retain(|(session, number)| self.is_awaited(*session, *number));
        let body = NotificationBody { at: txn.ctx.at, push: Notification::Outcome { number: to.number, result } };
        if waits.is_empty() {
            return self.send_notification(txn, to.session, body, BTreeSet::new());
        }
        // The size is not counted, because the limit on queued requests bounds these results.
        self.hold(HeldReply { to, message: HeldMessage::Outcome(body), bytes: 0, waits });
    }

    /// The results of a session's queued requests that are held or unconfirmed.
    pub fn outcomes<'a>(&'a self, id: SessionId, session: &'a Session) -> impl Iterator<Item = &'a NotificationBody> {
        let sent = session.pending.values().map(|pending| &pending.body);
        let held =
            self.state.held.values().filter(move |held| held.to.session == id).filter_map(|held| match &held.message {
                HeldMessage::Outcome(body) => Some(body),
                HeldMessage::Reply(..) => None,
            });
        sent.filter(|body| matches!(body.push, Notification::Outcome { .. })).chain(held)
    }

    fn hold(&mut self, held: HeldReply) {
        let id = self.state.next_held;
        self.state.next_held += 1;
        for wait in &held.waits {
            self.notification_index.waiting.entry(*wait).or_default().insert(id);
        }
        self.notification_index.held_bytes += held.bytes;
        self.state.held.insert(id, held);
    }

    fn send(&mut self, results: &mut Results, to: ReplyTo, reply: Reply, payload: Bytes) {
        self.set_held(to, false);
        // An ended session gets no replies. Its successor receives the results.
        if let Some(reader) = self.reader(to.session) {
            let mut effect = reply_effect(reader, to.number, to.request, reply);
            if let Effect::Answer { payload: empty, .. } = &mut effect {
                *empty = payload;
            }
            results.effects.push(effect);
        }
    }

    /// Marks a cached reply as waiting to be sent (`held`), or as sent. Returns `false` if the reply is not cached; a
    /// resent request then runs again.
    fn set_held(&mut self, to: ReplyTo, held: bool) -> bool {
        let Some(session) = self.state.live.get_mut(&to.session) else { return false };
        if to.number == RequestNo(0) {
            session.is_open_reply_held = held;
            return true;
        }
        match session.reply_cache.get_mut(&to.number) {
            Some(cached) if cached.reply.is_some() && cached.hash == to.request => {
                cached.held = held;
                true
            }
            _ => false,
        }
    }

    /// Builds a reply. With `should_cache`, a resent request gets the same reply.
    pub fn compose_reply(
        &mut self,
        ctx: &RequestContext,
        to: ReplyTo,
        result: Result<Outcome, Refusal>,
        granted: Vec<Lease>,
        delegated: Vec<Lease>,
        should_cache: bool,
    ) -> Reply {
        let session = self.state.live.get_mut(&to.session).expect("a request's session lives");
        // A reply carries the position of its frame's start, even if the request's changes have later positions.
        let at = ctx.at.frame_start();
        let reply = Reply { at, pushed: session.last_notification, result, granted, delegated };
        if should_cache && let Some(cached) = session.reply_cache.get_mut(&to.number) {
            let before = cached.weight();
            cached.reply = Some(reply.clone());
            self.retained.add(to.session, cached.weight());
            self.retained.remove(to.session, before);
        }
        reply
    }

    /// Holds the replies to opens until the previous epoch's leases have expired.
    pub fn begin_grace(&mut self, ctx: &RequestContext) {
        self.state.grace_until = Some(ctx.now.plus_ms(LEASE_MS));
    }
}

/// The effect that sends a reply without a payload.
pub fn reply_effect(to: Peer, number: RequestNo, request: [u8; 32], reply: Reply) -> Effect {
    Effect::Answer { to, number, request, after_checkpoint: None, answer: reply, payload: Bytes::new() }
}
