//! Sends replies, or holds them until the notifications that they depend on are confirmed.

use super::{LEASE_MS, Session, Sessions};
use crate::effect::{Effect, Peer};
use crate::rows::{RequestContext, Results, Transaction};
use bytes::Bytes;
use proto::message::{Answer, Outcome, Promise, Push, PushBody, Refusal};
use proto::planted::{Bug, planted};
use proto::{PushNo, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What held answers to views may take in memory; beyond that they are dropped, and
/// the client asks again.
const MAX_HELD_BYTES: u64 = 64 << 20;

/// Whom an answer is for.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ReplyTo {
    pub session: SessionId,
    pub number: RequestNo,
    /// Hash of the request's frame.
    pub request: [u8; 32],
}

/// What waits for confirmations before it leaves.
#[derive(Clone, Serialize, Deserialize)]
pub struct Held {
    to: ReplyTo,
    what: Leaving,
    pub(super) bytes: u64,
    pub(super) waits: BTreeSet<(SessionId, PushNo)>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Leaving {
    Answer(Answer, Bytes),
    /// Of a request that was parked; its push is numbered when it leaves.
    Outcome(PushBody),
}

impl Sessions {
    /// Like [`Self::tell`], but a repeat gets the same reply instead of being executed.
    pub fn tell_once(&mut self, txn: &mut Transaction, to: ReplyTo, result: Result<Outcome, Refusal>) {
        let session = self.state.live.get_mut(&to.session).expect("a request's session lives");
        let answer = Answer::bare(txn.ctx.at, session.pushed, result);
        if let Some(remembered) = session.remembered.get_mut(&to.number) {
            remembered.answer = Some(answer.clone());
        }
        txn.results.effects.push(answer_effect(session.peer(to.session), to.number, to.request, answer));
    }

    /// Answers at once something that depends on no promise.
    pub fn tell(&mut self, txn: &mut Transaction, to: ReplyTo, result: Result<Outcome, Refusal>) {
        let session = &self.state.live[&to.session];
        let answer = Answer::bare(txn.ctx.at, session.pushed, result);
        txn.results.effects.push(answer_effect(session.peer(to.session), to.number, to.request, answer));
    }

    /// What the held answers of a session wait for, whether it lives or not.
    pub fn waits_of_session(&self, id: SessionId) -> BTreeSet<(SessionId, PushNo)> {
        self.state.held.values().filter(|held| held.to.session == id).flat_map(|held| held.waits.clone()).collect()
    }

    /// Answers that wait for nothing more leave, in the order of their making.
    pub(super) fn release_answers(&mut self, txn: &mut Transaction, id: SessionId, number: PushNo) {
        for held_id in self.things.waiting.remove(&(id, number)).unwrap_or_default() {
            let Some(held) = self.state.held.get_mut(&held_id) else { continue };
            held.waits.remove(&(id, number));
            if self.may_leave(held_id) {
                self.release(txn, held_id);
            }
        }
    }

    /// Nothing that is held leaves any more, whatever is confirmed.
    pub fn keep_back_held(&mut self) {
        self.things.waiting.clear();
    }

    /// What is held is forgotten.
    pub fn drop_held(&mut self) {
        self.state.held.clear();
        self.things.waiting.clear();
        self.things.held_bytes = 0;
    }

    fn release(&mut self, txn: &mut Transaction, held_id: u64) {
        let Some(held) = self.state.held.remove(&held_id) else { return };
        self.things.held_bytes = self.things.held_bytes.saturating_sub(held.bytes);
        match held.what {
            Leaving::Answer(answer, payload) => self.send(&mut txn.results, held.to, answer, payload),
            Leaving::Outcome(body) => self.push_body(txn, held.to.session, body, BTreeSet::new()),
        }
    }

    fn may_leave(&self, held_id: u64) -> bool {
        self.state.held.get(&held_id).is_some_and(|held| held.waits.is_empty() && !self.is_in_grace(held.to))
    }

    /// Whether this opens a session while some of the epoch before rely on their promises.
    fn is_in_grace(&self, to: ReplyTo) -> bool {
        to.number == RequestNo(0) && self.state.grace_until.is_some()
    }

    /// Promises of the epoch before have lapsed: who waited for that is told that its session is open.
    pub fn end_grace(&mut self, txn: &mut Transaction) {
        self.state.grace_until = None;
        let free: Vec<u64> = self.state.held.keys().copied().filter(|held_id| self.may_leave(*held_id)).collect();
        for held_id in free {
            self.release(txn, held_id);
        }
    }

    /// Sends an answer, or holds it until these pushes are confirmed.
    pub fn hold_or_send(
        &mut self,
        results: &mut Results,
        to: ReplyTo,
        answer: Answer,
        payload: Bytes,
        mut waits: BTreeSet<(SessionId, PushNo)>,
    ) {
        waits.retain(|(session, number)| self.is_open(*session, *number) && !planted(Bug::AnswerBeforeConfirmed));
        if waits.is_empty() && !self.is_in_grace(to) {
            return self.send(results, to, answer, payload);
        }
        let encoded = rmp_serde::to_vec(&answer).expect("an answer has an encoding").len();
        let bytes = (encoded + payload.len()) as u64;
        if !self.set_held(to, true) && self.things.held_bytes + bytes > MAX_HELD_BYTES {
            return;
        }
        self.hold(Held { to, what: Leaving::Answer(answer, payload), bytes, waits });
    }

    /// Pushes the outcome of a request that was parked, or holds it until these pushes are confirmed.
    pub fn hold_or_push(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        result: Result<Outcome, Refusal>,
        mut waits: BTreeSet<(SessionId, PushNo)>,
    ) {
        waits.retain(|(session, number)| self.is_open(*session, *number));
        let body = PushBody { at: txn.ctx.at, push: Push::Outcome { number: to.number, result } };
        if waits.is_empty() {
            return self.push_body(txn, to.session, body, BTreeSet::new());
        }
        // They are bounded by how many requests may be parked.
        self.hold(Held { to, what: Leaving::Outcome(body), bytes: 0, waits });
    }

    /// Outcomes of a session's requests that have not left, or that it has not confirmed.
    pub fn outcomes<'a>(&'a self, id: SessionId, session: &'a Session) -> impl Iterator<Item = &'a PushBody> {
        let pushed = session.pending.values().map(|pending| &pending.body);
        let held =
            self.state.held.values().filter(move |held| held.to.session == id).filter_map(|held| match &held.what {
                Leaving::Outcome(body) => Some(body),
                Leaving::Answer(..) => None,
            });
        pushed.filter(|body| matches!(body.push, Push::Outcome { .. })).chain(held)
    }

    fn hold(&mut self, held: Held) {
        let id = self.state.next_held;
        self.state.next_held += 1;
        for wait in &held.waits {
            self.things.waiting.entry(*wait).or_default().insert(id);
        }
        self.things.held_bytes += held.bytes;
        self.state.held.insert(id, held);
    }

    fn send(&mut self, results: &mut Results, to: ReplyTo, answer: Answer, payload: Bytes) {
        self.set_held(to, false);
        // Of an ended session, the successor is told; it has no more answers itself.
        if let Some(session) = self.state.live.get(&to.session) {
            let mut effect = answer_effect(session.peer(to.session), to.number, to.request, answer);
            if let Effect::Answer { payload: empty, .. } = &mut effect {
                *empty = payload;
            }
            results.effects.push(effect);
        }
    }

    /// Notes whether a remembered answer has left. Says whether it is remembered:
    /// one that is not can be asked for again.
    fn set_held(&mut self, to: ReplyTo, held: bool) -> bool {
        let Some(session) = self.state.live.get_mut(&to.session) else { return false };
        if to.number == RequestNo(0) {
            session.opened_held = held;
            return true;
        }
        match session.remembered.get_mut(&to.number) {
            Some(remembered) if remembered.answer.is_some() && remembered.hash == to.request => {
                remembered.held = held;
                true
            }
            _ => false,
        }
    }

    /// With `remember`, a repeat of the request gets the same reply.
    pub fn compose_answer(
        &mut self,
        ctx: &RequestContext,
        to: ReplyTo,
        result: Result<Outcome, Refusal>,
        granted: Vec<Promise>,
        delegated: Vec<Promise>,
        remember: bool,
    ) -> Answer {
        let session = self.state.live.get_mut(&to.session).expect("a request's session lives");
        // A request is answered where it stands, whatever it had done behind that.
        let at = ctx.at.frame_start();
        let answer = Answer { at, pushed: session.pushed, result, granted, delegated };
        if remember && let Some(remembered) = session.remembered.get_mut(&to.number) {
            let before = remembered.weight();
            remembered.answer = Some(answer.clone());
            self.kept.add(to.session, remembered.weight());
            self.kept.remove(to.session, before);
        }
        answer
    }

    /// Holds the replies to opens until the previous epoch's leases have expired.
    pub fn begin_grace(&mut self, ctx: &RequestContext) {
        self.state.grace_until = Some(ctx.now.plus_ms(LEASE_MS));
    }
}

/// An answer that leaves now.
pub fn answer_effect(to: Peer, number: RequestNo, request: [u8; 32], answer: Answer) -> Effect {
    Effect::Answer { to, number, request, after_checkpoint: None, answer, payload: Bytes::new() }
}
