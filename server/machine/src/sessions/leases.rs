//! Promises, the pushes that break them, and the answers that wait for those.
//!
//! A change is applied at once, but no answer that depends on what has changed
//! leaves, to anyone but the push's addressee, before every session that relied on
//! it has confirmed its push, has ended, or could no longer rely on anything
//! because its lease is over. An answer is computed at its place in the log, then
//! held, never computed again.
//!
//! A push waits for confirmation under everything that its record changed, not only
//! under what its addressee had been promised: an inode's attributes may be covered
//! by one thing before a change and by another after it.

use super::kept::push_weight;
use super::{Session, Sessions};
use crate::effect::Effect;
use crate::rows::{Shared, Transaction};
use proto::message::{Promise, Push, PushBody, Resource};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, PushNo, SessionId, Time};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Promises of one session; beyond them the oldest are revoked.
const MAX_PROMISES: usize = 65_536;
/// As many at once, since each revocation is a push to be confirmed: a session that works with ever new files would else
/// confirm one for each.
const REVOKED_AT_ONCE: usize = 1_024;
/// A session that lets this many deadlines pass within [`BARRED_MS`] gets no promises for as long.
pub const MAX_MISSED: usize = 3;
const BARRED_MS: u64 = 60_000;
/// An unconfirmed push is sent again after this much log time; a large outcome ever more rarely, up to this.
const RESEND_MS: u64 = 1_000;
const RESEND_MOST_MS: u64 = 10_000;
/// An unconfirmed push is kept for being asked for this long; an outcome until it is confirmed.
const KEEP_MS: u64 = 60_000;

const FIRST: SessionId = SessionId([0; 16]);
const LAST: SessionId = SessionId([0xff; 16]);

/// A push that has not been confirmed.
#[derive(Clone, Serialize, Deserialize)]
pub struct Pending {
    pub body: PushBody,
    /// What answers wait for it under; empty if none do.
    pub things: BTreeSet<Promise>,
    /// When the addressee relies on nothing any more.
    pub deadline: LogTime,
    /// Whether the deadline is still to come.
    pub open: bool,
    pub made: LogTime,
    pub sent: LogTime,
}

/// Indexes that follow from sessions and held answers.
#[derive(Default, PartialEq, Eq)]
pub struct Things {
    /// Unconfirmed pushes by the things they wait under.
    unconfirmed: BTreeSet<(Promise, SessionId, PushNo)>,
    /// Held answers by the pushes they wait for.
    pub(super) waiting: BTreeMap<(SessionId, PushNo), BTreeSet<u64>>,
    pub(super) held_bytes: u64,
}

impl Sessions {
    /// Makes the indexes anew after a restore.
    pub(super) fn index_promises(&mut self) {
        for (id, session) in &self.state.live {
            if !planted(Bug::RestoreForgetsHolders) {
                self.holders.extend(session.promises.keys().map(|promise| (*promise, *id)));
            }
            for (number, pending) in &session.pending {
                self.things.unconfirmed.extend(pending.things.iter().map(|thing| (*thing, *id, *number)));
            }
        }
        for (id, held) in &self.state.held {
            self.things.held_bytes += held.bytes;
            for wait in &held.waits {
                self.things.waiting.entry(*wait).or_default().insert(*id);
            }
        }
    }

    /// The pushes that answers showing these things wait for.
    pub fn waits<'a>(
        &self,
        things: impl IntoIterator<Item = &'a Promise>,
        requester: SessionId,
    ) -> BTreeSet<(SessionId, PushNo)> {
        if self.things.unconfirmed.is_empty() {
            return BTreeSet::new();
        }
        let about = things.into_iter().flat_map(|thing| self.things.about(*thing));
        about.filter(|(session, number)| *session != requester && self.is_open(*session, *number)).collect()
    }

    pub(super) fn is_open(&self, session: SessionId, number: PushNo) -> bool {
        let session = self.state.live.get(&session);
        session.and_then(|session| session.pending.get(&number)).is_some_and(|pending| pending.open)
    }

    /// Everyone else who was promised one of these things is told, once.
    pub fn break_promises(&mut self, txn: &mut Transaction, initiator: SessionId, changes: &BTreeSet<Promise>) {
        // Who has not confirmed an earlier change of one of these things does not
        // know of this one either.
        let earlier: BTreeSet<(SessionId, PushNo)> =
            changes.iter().flat_map(|thing| self.things.about(*thing)).collect();
        for (id, number) in earlier {
            let session = self.state.live.get_mut(&id);
            if let Some(pending) = session.and_then(|session| session.pending.get_mut(&number)) {
                pending.things.extend(changes);
                self.things.unconfirmed.extend(changes.iter().map(|thing| (*thing, id, number)));
            }
        }

        let mut broken: BTreeMap<SessionId, Vec<Promise>> = BTreeMap::new();
        for thing in changes {
            for id in self.holders_of(*thing) {
                let is_forgotten = match thing {
                    Promise::Inode(_) => planted(Bug::ForgetInodeInvalidation),
                    Promise::Content(_) => planted(Bug::ForgetContentInvalidation),
                    Promise::Dir(_) => planted(Bug::TellOneHolder) && broken.keys().any(|told| *told != id),
                };
                if id != initiator && !is_forgotten {
                    broken.entry(id).or_default().push(*thing);
                }
            }
        }
        for (id, things) in broken {
            self.revoke(txn, id, things, changes.clone());
        }
    }

    /// Takes promises from a session. Until it confirms that, answers about `about` wait for it.
    pub fn revoke(&mut self, txn: &mut Transaction, id: SessionId, things: Vec<Promise>, about: BTreeSet<Promise>) {
        for thing in &things {
            self.drop_promise(id, *thing);
        }
        self.push(txn, id, Push::Invalidate(things.clone()), about);
        let Some(number) = self.state.live.get(&id).map(|session| session.pushed) else { return };
        self.note_recalled(id, &things, number);
    }

    /// Who is promised a thing.
    pub fn holders_of(&self, thing: Promise) -> impl Iterator<Item = SessionId> + '_ {
        self.holders.range((thing, FIRST)..=(thing, LAST)).map(|(_, id)| *id)
    }

    pub(super) fn drop_promise(&mut self, id: SessionId, thing: Promise) {
        self.holders.remove(&(thing, id));
        if let Some(session) = self.state.live.get_mut(&id)
            && let Some(order) = session.promises.remove(&thing)
        {
            session.promise_order.remove(&order);
        }
    }

    /// Whether [`Sessions::grant`] would grant this lease.
    pub fn may_lease(&self, now: LogTime, id: SessionId, lease: Promise) -> bool {
        now >= self.state.live[&id].barred_until && !self.things.is_unconfirmed(lease, id)
    }

    /// Promises things to a session, as far as it may have promises.
    pub fn grant(&mut self, txn: &mut Transaction, id: SessionId, things: Vec<Promise>) -> Vec<Promise> {
        let now = txn.ctx.now;
        let session = self.state.live.get_mut(&id).expect("a request's session lives");
        let is_barred = now < session.barred_until;
        let things: BTreeSet<Promise> = things.into_iter().collect();
        // What it has made itself it relies on, whatever it has not heard yet: that is about something else.
        let may = |thing: &Promise| {
            txn.results.is_created_locally(thing) || (!is_barred && !self.things.is_unconfirmed(*thing, id))
        };
        let granted: Vec<Promise> = things.into_iter().filter(may).collect();
        for thing in &granted {
            if let Some(at) = self.state.contended.get_mut(thing) {
                *at = now.min(*at);
            }
            let order = session.next_promise;
            session.next_promise += 1;
            if let Some(before) = session.promises.insert(*thing, order) {
                session.promise_order.remove(&before);
            }
            session.promise_order.insert(order, *thing);
            self.holders.insert((*thing, id));
        }
        let beyond = session.promises.len().saturating_sub(MAX_PROMISES);
        let revoked = if beyond > 0 { beyond + REVOKED_AT_ONCE } else { 0 };
        let oldest: Vec<Promise> = session.promise_order.values().take(revoked).copied().collect();
        if !oldest.is_empty() {
            // Until this is confirmed the session still relies on them.
            let things = oldest.iter().copied().collect();
            self.revoke(txn, id, oldest, things);
        }
        granted
    }

    /// A session's lease is over: it relies on nothing, so nothing needs to be pushed. What it is delegated it has until
    /// somebody else wants it ([`Sessions::forfeit_lapsed`]).
    pub fn lapse(&mut self, id: SessionId) {
        let session = &self.state.live[&id];
        let is_over = |thing: &&Promise| !session.delegations.has.contains_key(thing);
        for thing in session.promises.keys().filter(is_over).copied().collect::<Vec<_>>() {
            self.drop_promise(id, thing);
        }
    }

    fn push(&mut self, txn: &mut Transaction, id: SessionId, push: Push, things: BTreeSet<Promise>) {
        let body = PushBody { at: txn.ctx.at, push };
        self.push_body(txn, id, body, things);
    }

    pub(super) fn push_body(
        &mut self,
        txn: &mut Transaction,
        id: SessionId,
        body: PushBody,
        things: BTreeSet<Promise>,
    ) {
        let now = txn.ctx.now;
        let Some(session) = self.state.live.get_mut(&id) else { return };
        session.pushed = session.pushed.next();
        let number = session.pushed;
        self.things.unconfirmed.extend(things.iter().map(|thing| (*thing, id, number)));
        txn.results.effects.push(Effect::Push { to: session.peer(id), number, body: body.clone() });
        let deadline = session.lease_end();
        let open = deadline > now;
        self.kept.add(id, push_weight(&body.push));
        session.pending.insert(number, Pending { body, things, deadline, open, made: now, sent: now });
    }

    pub fn push_last_name_gone(&mut self, txn: &mut Transaction, id: SessionId, ino: Ino) {
        self.push(txn, id, Push::LastNameGone(ino), BTreeSet::new());
    }

    /// Tells everyone else who was promised attributes that they have been read; nobody waits for it.
    pub fn push_accessed(&mut self, txn: &mut Transaction, reader: SessionId) {
        let mut told: BTreeMap<SessionId, Vec<(Ino, Time)>> = BTreeMap::new();
        for (thing, ino, time) in std::mem::take(&mut txn.results.accesses) {
            for (_, id) in self.holders.range((thing, FIRST)..=(thing, LAST)).filter(|(_, id)| *id != reader) {
                told.entry(*id).or_default().push((ino, time));
            }
        }
        for (id, inodes) in told {
            self.push(txn, id, Push::Accessed(inodes), BTreeSet::new());
        }
    }

    pub fn push_limited(&mut self, txn: &mut Transaction, id: SessionId, of: Resource) {
        self.push(txn, id, Push::Limited(of), BTreeSet::new());
    }

    /// Asks a session for the room that it does not use, unless it has not answered yet.
    pub fn push_give_back(&mut self, txn: &mut Transaction, id: SessionId, of: Resource) {
        let push = Push::GiveBack(of);
        let is_pending = |session: &Shared<Session>| session.pending.values().any(|p| p.body.push == push);
        if self.state.live.get(&id).is_some_and(|session| !is_pending(session)) {
            self.push(txn, id, push, BTreeSet::new());
        }
    }

    pub fn repeat_pushes(&mut self, txn: &mut Transaction, id: SessionId, from: PushNo) {
        let now = txn.ctx.now;
        let Some(session) = self.state.live.get_mut(&id) else { return };
        let to = session.peer(id);
        for (number, pending) in session.pending.range_mut(from..) {
            pending.sent = now;
            let (to, body) = (to.clone(), pending.body.clone());
            txn.results.effects.push(Effect::Push { to, number: *number, body });
        }
    }

    pub fn confirm(&mut self, txn: &mut Transaction, id: SessionId, number: PushNo) {
        let session = self.state.live.get_mut(&id);
        if let Some(pending) = session.and_then(|session| session.pending.remove(&number)) {
            self.kept.remove(id, push_weight(&pending.body.push));
            self.given_back(id, number, pending.asked_for());
            self.released(txn, id, number, &pending);
        }
    }

    /// A push no longer counts as unconfirmed. It has been taken out of its session.
    pub(super) fn released(&mut self, txn: &mut Transaction, id: SessionId, number: PushNo, pending: &Pending) {
        for thing in &pending.things {
            self.things.unconfirmed.remove(&(*thing, id, number));
        }
        self.release_answers(txn, id, number);
    }

    /// What passing log time does to pushes: deadlines, resending, forgetting.
    pub fn tick_pushes(&mut self, txn: &mut Transaction, id: SessionId) {
        let now = txn.ctx.now;
        // Most have nothing to look at, and would only be copied where an image shares them.
        let is_quiet = |session: &Shared<Session>| session.pending.is_empty() && session.missed.is_empty();
        let Some(session) = self.state.live.get_mut(&id).filter(|session| !is_quiet(session)) else { return };
        let session = &mut **session;
        let to = session.peer(id);
        let (mut over, mut old) = (Vec::new(), Vec::new());
        for (number, pending) in &mut session.pending {
            if pending.open && now >= pending.deadline {
                pending.open = false;
                over.push((*number, pending.asked_for().to_vec()));
                if !pending.things.is_empty() {
                    session.missed.push(now);
                }
            }
            // Whoever waits for an outcome waits for nothing else, however late it hears.
            let is_outcome = matches!(pending.body.push, Push::Outcome { .. });
            // What is large is told ever more rarely: it may be for as long as the session lives.
            let is_large = push_weight(&pending.body.push) > 0;
            let told_ms = if is_large { pending.sent.0 - pending.made.0 } else { 0 };
            let due = pending.sent.plus_ms(told_ms.clamp(RESEND_MS, RESEND_MOST_MS));
            if (pending.open || is_outcome) && now >= due {
                pending.sent = now;
                let (to, body) = (to.clone(), pending.body.clone());
                txn.results.effects.push(Effect::Push { to, number: *number, body });
            }
            if !is_outcome && now >= pending.made.plus_ms(KEEP_MS) {
                old.push(*number);
            }
        }
        session.missed.retain(|missed| now < missed.plus_ms(BARRED_MS));
        if session.missed.len() >= MAX_MISSED {
            session.missed.clear();
            session.barred_until = now.plus_ms(BARRED_MS);
        }
        for (number, things) in over {
            self.forfeit_recalled(id, number, &things);
            self.release_answers(txn, id, number);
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

impl Pending {
    /// What it takes back.
    pub fn asked_for(&self) -> &[Promise] {
        match &self.body.push {
            Push::Invalidate(things) => things,
            _ => &[],
        }
    }
}

impl Things {
    fn about(&self, thing: Promise) -> impl Iterator<Item = (SessionId, PushNo)> + '_ {
        let all = (thing, FIRST, PushNo(0))..=(thing, LAST, PushNo(u64::MAX));
        self.unconfirmed.range(all).map(|(_, session, number)| (*session, *number))
    }

    fn is_unconfirmed(&self, thing: Promise, session: SessionId) -> bool {
        let all = (thing, session, PushNo(0))..=(thing, session, PushNo(u64::MAX));
        self.unconfirmed.range(all).next().is_some()
    }
}
