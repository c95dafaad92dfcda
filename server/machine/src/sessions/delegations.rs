//! Delegations: what nobody else has to do with is left to one session (a directory, a file's content, attributes of
//! what has names in several directories). It answers for that itself, and sends what it has answered behind that, in
//! order, as requests that say so (`local`).
//!
//! * Whoever is delegated a thing is promised it too, unless it is being asked back; nobody else is.
//! * Nobody else's request shows or changes what is delegated before it is given back (`queue/waiting.rs`).
//!   The exceptions are views after a flush (`queue/flush.rs`) and views that ask for no recall.
//! * But what a session has answered itself, or enters again, does not wait for a file's content: its own delegations would be given back meanwhile,
//!   and others come first. Nor need it: whoever has the content without what covers the file answers for nothing but locks.
//! * It is asked back by the push that breaks the promise. The session confirms that only when all that it has
//!   answered itself stands in the log before the confirmation: then the delegation is over, and nothing is lost.
//! * One that ends otherwise is *forfeited*: by a deadline, or when somebody wants anything that is delegated to a session
//!   whose lease is over (until then an outage costs it nothing). What the session has answered and not sent by then may not
//!   fit any more, so from there on nothing is taken that it has answered itself, until it says that it begins anew
//!   (`Undelegated`). Once something was not taken, nothing that follows it is, answered or not, until the session is
//!   replaced: what takes effect is a prefix of what it has entered.
//! * What a session is still delegated when another one replaces it goes to that one and is asked back at once: nobody else
//!   looks before its client has sent again what had been answered and had not come, and that has taken effect.
//!   Nothing is answered under these, so they end without anything being forfeited.

use super::{LEASE_MS, Sessions};
use crate::rows::{Results, Transaction};
use proto::message::Promise;
use proto::planted::{Bug, planted};
use proto::{LogTime, NamespaceId, PushNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What somebody had to wait for is delegated to nobody for this much log time: sessions that work in one
/// directory share it by promises instead of tossing it to and fro.
const CONTENDED_MS: u64 = 1_000;
/// What a view has had to wait for is kept for whoever asks again, for this much more at most: a round trip can be longer.
const ASKED_AGAIN_MS: u64 = 9_000;
/// What one push asks for, at most, so that it fits into a record.
const RECALLED_AT_ONCE: usize = 4_096;
/// Things that are remembered for that; beyond them the longest remembered is forgotten.
const MAX_CONTENDED: usize = 4_096;

/// What one session is delegated, and may be.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Delegations {
    /// It can answer for what it is delegated.
    pub able: bool,
    /// Each with the push that asks for it back, if one does.
    pub has: BTreeMap<Promise, Option<PushNo>>,
    pub word: Word,
    /// The session ends as soon as it has given everything back, at the latest then.
    pub ends: Option<LogTime>,
    /// Pushes that ask for what it has inherited, and that it has confirmed while something waited that it has entered again.
    #[serde(default)]
    pub put_off: BTreeSet<PushNo>,
}

/// What counts of what a session says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Word {
    #[default]
    All,
    /// Not that something was answered already.
    Unanswered,
    /// Nothing: something was not taken, and whatever follows that would come before it.
    Nothing,
}

/// Who is delegated what. Follows from the sessions.
#[derive(Default, PartialEq, Eq)]
pub struct Delegated {
    holders: BTreeMap<Promise, SessionId>,
    counts: BTreeMap<(NamespaceId, SessionId), usize>,
    /// Sessions that end when they have given everything back.
    ending: BTreeSet<SessionId>,
}

impl Sessions {
    /// Makes the index anew after a restore.
    pub(super) fn index_delegations(&mut self) {
        for (id, session) in &self.state.live {
            for thing in session.delegations.has.keys() {
                self.delegated.insert(*thing, *id);
            }
            if session.delegations.ends.is_some() {
                self.delegated.ending.insert(*id);
            }
        }
    }

    /// A session has begun that replaces those which were delegated these things.
    pub fn inherit_delegations(&mut self, txn: &mut Transaction, id: SessionId, things: BTreeSet<Promise>) {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| session.delegations.able) else { return };
        session.delegations.has.extend(things.iter().map(|thing| (*thing, None)));
        for thing in &things {
            self.delegated.insert(*thing, id);
        }
        self.recall(txn, &things);
    }

    /// Remembers that somebody has had to wait for these.
    pub fn note_contended(&mut self, now: LogTime, things: &BTreeSet<Promise>) {
        for thing in things {
            self.state.contended.insert(*thing, now);
            if self.state.contended.len() > MAX_CONTENDED
                && let Some(first) = self.state.contended.iter().min_by_key(|(_, at)| **at).map(|(thing, _)| *thing)
            {
                self.state.contended.remove(&first);
            }
        }
    }

    /// The same for who has to ask again, until that is promised something.
    pub fn note_asked_again(&mut self, now: LogTime, things: &BTreeSet<Promise>) {
        self.note_contended(now, things);
        let until = now.plus_ms(ASKED_AGAIN_MS);
        // A listing shows files' attributes and is promised their directory: their content is nothing that it comes back for.
        for thing in things.iter().filter(|thing| !matches!(thing, Promise::Content(_))) {
            if let Some(at) = self.state.contended.get_mut(thing) {
                *at = until;
            }
        }
    }

    pub fn forget_contended(&mut self, now: LogTime) {
        self.state.contended.retain(|_, at| now < at.plus_ms(CONTENDED_MS));
    }

    /// What a request of this session has touched and others are delegated, as far as it has to wait for that.
    pub fn stands_in_way(
        &self,
        results: &Results,
        id: SessionId,
        bypasses_content_delegations: bool,
    ) -> BTreeSet<Promise> {
        if planted(Bug::IgnoreDelegations) {
            return BTreeSet::new();
        }
        let touched = results.reads.iter().chain(&results.changes).chain(&results.grants);
        let counts = |thing: &&Promise| !(bypasses_content_delegations && matches!(thing, Promise::Content(_)));
        touched.filter(counts).filter(|thing| self.is_delegated_to_other(thing, id)).copied().collect()
    }

    /// Of the session's own namespace: nobody else is disturbed by who guesses a number.
    pub fn is_delegated_to_other(&self, thing: &Promise, id: SessionId) -> bool {
        let is_own = || self.state.live.get(&id).is_none_or(|session| session.namespace == namespace(*thing));
        self.delegated.holder(thing).is_some_and(|holder| holder != id) && is_own()
    }

    /// Asks for these back, each once.
    pub fn recall(&mut self, txn: &mut Transaction, things: &BTreeSet<Promise>) {
        let mut from: BTreeMap<SessionId, Vec<Promise>> = BTreeMap::new();
        for thing in things {
            let Some(id) = self.delegated.holder(thing) else { continue };
            if self.state.live.get(&id).is_some_and(|session| session.delegations.has.get(thing) == Some(&None)) {
                from.entry(id).or_default().push(*thing);
            }
        }
        for (id, recalled) in from {
            for part in recalled.chunks(RECALLED_AT_ONCE) {
                self.revoke(txn, id, part.to_vec(), part.iter().copied().collect());
            }
        }
    }

    /// These promises of a session are being broken by the push of this number. What it is delegated of them it has
    /// until it confirms that.
    pub(super) fn note_recalled(&mut self, id: SessionId, things: &[Promise], number: PushNo) {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| !session.delegations.has.is_empty()) else {
            return;
        };
        let has = &mut session.delegations.has;
        for thing in things {
            if let Some(recall) = has.get_mut(thing) {
                *recall = Some(number);
            }
        }
        if planted(Bug::RecallDoesNotWait) {
            self.given_back(id, number, things);
        }
    }

    /// The push of this number, which asked for these things, is confirmed: they are given back.
    pub(super) fn given_back(&mut self, id: SessionId, number: PushNo, things: &[Promise]) {
        let asked_for = self.asked_for(id, number, things);
        self.end_delegations(id, &asked_for);
    }

    /// It is not confirmed in time: what it asked for is free, and its session has lost its word.
    pub(super) fn forfeit_recalled(&mut self, id: SessionId, number: PushNo, things: &[Promise]) {
        let asked_for = self.asked_for(id, number, things);
        self.forfeit(id, &asked_for);
    }

    /// Somebody wants these. Sessions that are delegated any of them and whose lease is over have lost all that they are
    /// delegated. Whether there were any.
    pub fn forfeit_lapsed(&mut self, now: LogTime, things: &BTreeSet<Promise>) -> bool {
        let has_lapsed = |id: &SessionId| now >= self.state.live[id].lease_end();
        let lapsed: BTreeSet<SessionId> =
            things.iter().filter_map(|thing| self.delegated.holder(thing)).filter(has_lapsed).collect();
        for id in &lapsed {
            let all = self.delegations(*id);
            self.forfeit(*id, &all);
            all.into_iter().for_each(|thing| self.drop_promise(*id, thing));
        }
        !lapsed.is_empty()
    }

    /// Those of these things that the session is delegated until it confirms this very push.
    fn asked_for(&self, id: SessionId, number: PushNo, things: &[Promise]) -> Vec<Promise> {
        let Some(session) = self.state.live.get(&id) else { return Vec::new() };
        let has = &session.delegations.has;
        things.iter().filter(|thing| has.get(thing) == Some(&Some(number))).copied().collect()
    }

    fn delegations(&self, id: SessionId) -> Vec<Promise> {
        self.state.live.get(&id).map_or(Vec::new(), |session| session.delegations.has.keys().copied().collect())
    }

    fn forfeit(&mut self, id: SessionId, over: &[Promise]) {
        let is_inherited = |thing| self.state.live.get(&id).is_some_and(|session| session.has_inherited(thing));
        let has_its_own = !over.iter().all(is_inherited);
        if self.end_delegations(id, over)
            && has_its_own
            && let Some(session) = self.state.live.get_mut(&id).filter(|s| s.delegations.word == Word::All)
        {
            session.delegations.word = Word::Unanswered;
        }
    }

    /// Whether what the session has answered itself is not taken any more.
    pub fn has_forfeited(&self, id: SessionId) -> bool {
        self.word(id) != Word::All && !planted(Bug::ForfeitedGoesOn)
    }

    /// Whether nothing is taken any more.
    pub fn is_broken_off(&self, id: SessionId) -> bool {
        self.word(id) == Word::Nothing && !planted(Bug::ForfeitedGoesOn)
    }

    /// Something that the session has answered itself is not taken.
    pub fn break_off(&mut self, id: SessionId) {
        if let Some(session) = self.state.live.get_mut(&id) {
            session.delegations.word = Word::Nothing;
        }
    }

    fn word(&self, id: SessionId) -> Word {
        self.state.live.get(&id).map(|session| session.delegations.word).unwrap_or_default()
    }

    /// The session begins anew: all that it has answered itself stands before this, or is lost. What it has entered again may
    /// still wait: see `Queue::confirm_or_put_off`.
    pub fn undelegated(&mut self, id: SessionId, has_waiting_replay: bool) {
        let mut all = self.delegations(id);
        if has_waiting_replay {
            all.retain(|thing| !self.state.live[&id].has_inherited(thing));
        }
        self.end_delegations(id, &all);
        if let Some(session) = self.state.live.get_mut(&id).filter(|s| s.delegations.word == Word::Unanswered) {
            session.delegations.word = Word::All;
        }
    }

    /// The session has ended. It has been taken out.
    pub(super) fn drop_delegations(&mut self, id: SessionId, delegations: &Delegations) {
        self.delegated.ending.remove(&id);
        for thing in delegations.has.keys() {
            self.delegated.remove(*thing);
        }
        self.has_freed |= !delegations.has.is_empty();
    }

    /// Ends these delegations of a session, which it has; whether there are any.
    fn end_delegations(&mut self, id: SessionId, over: &[Promise]) -> bool {
        // Most have none, and would only be copied where an image shares them.
        if over.is_empty() {
            return false;
        }
        let Some(session) = self.state.live.get_mut(&id) else { return false };
        for thing in over {
            session.delegations.has.remove(thing);
            self.delegated.remove(*thing);
        }
        self.has_freed = true;
        true
    }

    /// Whether the session has this delegation and has not been asked to return it.
    pub fn keeps_delegation(&self, id: SessionId, lease: &Promise) -> bool {
        self.state.live.get(&id).is_some_and(|session| session.delegations.has.get(lease) == Some(&None))
    }

    /// Recalls all delegations of a session that has to end. Returns whether it has any.
    pub fn begin_ending(&mut self, txn: &mut Transaction, id: SessionId) -> bool {
        let all: BTreeSet<Promise> = self.delegations(id).into_iter().collect();
        match self.state.live.get_mut(&id) {
            Some(session) if !all.is_empty() => {
                session.delegations.ends.get_or_insert(txn.ctx.now.plus_ms(LEASE_MS));
                self.delegated.ending.insert(id);
                self.recall(txn, &all);
                true
            }
            _ => false,
        }
    }

    /// The ending sessions that have returned all their delegations.
    pub fn ready_to_end(&self) -> Vec<SessionId> {
        let has_nothing = |id: &SessionId| self.state.live[id].delegations.has.is_empty();
        self.delegated.ending.iter().filter(|id| has_nothing(id)).copied().collect()
    }

    pub fn add_delegation(&mut self, id: SessionId, lease: Promise) {
        let session = self.state.live.get_mut(&id).expect("a request's session lives");
        session.delegations.has.insert(lease, None);
        self.delegated.insert(lease, id);
    }

    /// Postpones a confirmation if it would return inherited delegations. Returns whether it did.
    pub fn put_off(&mut self, id: SessionId, number: PushNo) -> bool {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| session.asks_for_inherited(number)) else {
            return false;
        };
        session.delegations.put_off.insert(number);
        true
    }

    pub fn confirm_all_put_off(&mut self, txn: &mut Transaction, id: SessionId) {
        let Some(session) = self.state.live.get_mut(&id) else { return };
        for number in std::mem::take(&mut session.delegations.put_off) {
            self.confirm(txn, id, number);
        }
    }

    /// Whether a delegation has ended since the last call, so that queued requests may be free.
    pub fn take_freed(&mut self) -> bool {
        std::mem::take(&mut self.has_freed)
    }

    /// Whether a request has recently waited for `lease`.
    pub fn was_contended(&self, now: LogTime, lease: &Promise) -> bool {
        self.state.contended.get(lease).is_some_and(|at| now < at.plus_ms(CONTENDED_MS))
    }
}

impl Delegated {
    pub fn holder(&self, thing: &Promise) -> Option<SessionId> {
        self.holders.get(thing).copied()
    }

    /// Whether anybody but this session is delegated anything in the namespace.
    pub fn any_but(&self, namespace: NamespaceId, id: SessionId) -> bool {
        let all = (namespace, SessionId([0; 16]))..=(namespace, SessionId([0xff; 16]));
        self.counts.range(all).any(|((_, holder), _)| *holder != id)
    }

    /// The delegations that other sessions hold in a namespace.
    pub fn of_others(&self, within: NamespaceId, id: SessionId) -> BTreeSet<Promise> {
        let others = self.holders.iter().filter(|(thing, holder)| **holder != id && namespace(**thing) == within);
        others.map(|(thing, _)| *thing).collect()
    }

    fn insert(&mut self, thing: Promise, id: SessionId) {
        if self.holders.insert(thing, id).is_none() {
            *self.counts.entry((namespace(thing), id)).or_default() += 1;
        }
    }

    fn remove(&mut self, thing: Promise) {
        if let Some(id) = self.holders.remove(&thing)
            && let Some(count) = self.counts.get_mut(&(namespace(thing), id))
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&(namespace(thing), id));
            }
        }
    }
}

fn namespace(thing: Promise) -> NamespaceId {
    let (Promise::Dir(ino) | Promise::Inode(ino) | Promise::Content(ino)) = thing;
    ino.namespace()
}
