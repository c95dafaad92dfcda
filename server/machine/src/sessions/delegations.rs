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
const RETRY_WINDOW_MS: u64 = 9_000;
/// What one push asks for, at most, so that it fits into a record.
const MAX_LEASES_PER_RECALL: usize = 4_096;
/// Things that are remembered for that; beyond them the longest remembered is forgotten.
const MAX_CONTENDED: usize = 4_096;

/// What one session is delegated, and may be.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Delegations {
    /// It can answer for what it is delegated.
    pub is_supported: bool,
    /// Each with the push that asks for it back, if one does.
    pub held: BTreeMap<Promise, Option<PushNo>>,
    pub acceptance: Acceptance,
    /// The session ends as soon as it has given everything back, at the latest then.
    pub end_deadline: Option<LogTime>,
    /// Pushes that ask for what it has inherited, and that it has confirmed while something waited that it has entered again.
    #[serde(default)]
    pub deferred_confirmations: BTreeSet<PushNo>,
}

/// What counts of what a session says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acceptance {
    #[default]
    All,
    /// Not that something was answered already.
    #[serde(rename = "Unanswered")]
    NonLocalOnly,
    /// Nothing: something was not taken, and whatever follows that would come before it.
    Nothing,
}

/// Who is delegated what. Follows from the sessions.
#[derive(Default, PartialEq, Eq)]
pub struct DelegationIndex {
    holders: BTreeMap<Promise, SessionId>,
    counts: BTreeMap<(NamespaceId, SessionId), usize>,
    /// Sessions that end when they have given everything back.
    ending: BTreeSet<SessionId>,
}

impl Sessions {
    /// Makes the index anew after a restore.
    pub(super) fn index_delegations(&mut self) {
        for (id, session) in &self.state.live {
            for lease in session.delegations.held.keys() {
                self.delegated.insert(*lease, *id);
            }
            if session.delegations.end_deadline.is_some() {
                self.delegated.ending.insert(*id);
            }
        }
    }

    /// A session has begun that replaces those which were delegated these things.
    pub fn inherit_delegations(&mut self, txn: &mut Transaction, id: SessionId, leases: BTreeSet<Promise>) {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| session.delegations.is_supported) else {
            return;
        };
        session.delegations.held.extend(leases.iter().map(|lease| (*lease, None)));
        for lease in &leases {
            self.delegated.insert(*lease, id);
        }
        self.recall(txn, &leases);
    }

    /// Remembers that somebody has had to wait for these.
    pub fn note_contended(&mut self, now: LogTime, leases: &BTreeSet<Promise>) {
        for lease in leases {
            self.state.contended.insert(*lease, now);
            if self.state.contended.len() > MAX_CONTENDED
                && let Some(first) = self.state.contended.iter().min_by_key(|(_, at)| **at).map(|(lease, _)| *lease)
            {
                self.state.contended.remove(&first);
            }
        }
    }

    /// The same for who has to ask again, until that is promised something.
    pub fn note_retry_expected(&mut self, now: LogTime, leases: &BTreeSet<Promise>) {
        self.note_contended(now, leases);
        let until = now.plus_ms(RETRY_WINDOW_MS);
        // A listing shows files' attributes and is promised their directory: their content is nothing that it comes back for.
        for lease in leases.iter().filter(|lease| !matches!(lease, Promise::Content(_))) {
            if let Some(at) = self.state.contended.get_mut(lease) {
                *at = until;
            }
        }
    }

    pub fn forget_contended(&mut self, now: LogTime) {
        self.state.contended.retain(|_, at| now < at.plus_ms(CONTENDED_MS));
    }

    /// What a request of this session has touched and others are delegated, as far as it has to wait for that.
    pub fn blocking_delegations(
        &self,
        results: &Results,
        id: SessionId,
        bypasses_content_delegations: bool,
    ) -> BTreeSet<Promise> {
        if planted(Bug::IgnoreDelegations) {
            return BTreeSet::new();
        }
        let touched = results.reads.iter().chain(&results.changes).chain(&results.grants);
        let counts = |lease: &&Promise| !(bypasses_content_delegations && matches!(lease, Promise::Content(_)));
        touched.filter(counts).filter(|lease| self.is_delegated_to_other(lease, id)).copied().collect()
    }

    /// Of the session's own namespace: nobody else is disturbed by who guesses a number.
    pub fn is_delegated_to_other(&self, lease: &Promise, id: SessionId) -> bool {
        let is_own = || self.state.live.get(&id).is_none_or(|session| session.namespace == namespace(*lease));
        self.delegated.holder(lease).is_some_and(|holder| holder != id) && is_own()
    }

    /// Asks for these back, each once.
    pub fn recall(&mut self, txn: &mut Transaction, leases: &BTreeSet<Promise>) {
        let mut from: BTreeMap<SessionId, Vec<Promise>> = BTreeMap::new();
        for lease in leases {
            let Some(id) = self.delegated.holder(lease) else { continue };
            if self.state.live.get(&id).is_some_and(|session| session.delegations.held.get(lease) == Some(&None)) {
                from.entry(id).or_default().push(*lease);
            }
        }
        for (id, recalled) in from {
            for part in recalled.chunks(MAX_LEASES_PER_RECALL) {
                self.invalidate(txn, id, part.to_vec(), part.iter().copied().collect());
            }
        }
    }

    /// These promises of a session are being broken by the push of this number. What it is delegated of them it has
    /// until it confirms that.
    pub(super) fn note_recalled(&mut self, id: SessionId, leases: &[Promise], number: PushNo) {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| !session.delegations.held.is_empty()) else {
            return;
        };
        let held = &mut session.delegations.held;
        for lease in leases {
            if let Some(recall) = held.get_mut(lease) {
                *recall = Some(number);
            }
        }
        if planted(Bug::RecallDoesNotWait) {
            self.finish_recall(id, number, leases);
        }
    }

    /// The push of this number, which asked for these things, is confirmed: they are given back.
    pub(super) fn finish_recall(&mut self, id: SessionId, number: PushNo, leases: &[Promise]) {
        let recalled_by = self.recalled_by(id, number, leases);
        self.end_delegations(id, &recalled_by);
    }

    /// It is not confirmed in time: what it asked for is free, and its session has lost its word.
    pub(super) fn revoke_recalled(&mut self, id: SessionId, number: PushNo, leases: &[Promise]) {
        let recalled_by = self.recalled_by(id, number, leases);
        self.revoke_delegations(id, &recalled_by);
    }

    /// Somebody wants these. Sessions that are delegated any of them and whose lease is over have lost all that they are
    /// delegated. Whether there were any.
    pub fn revoke_expired(&mut self, now: LogTime, leases: &BTreeSet<Promise>) -> bool {
        let has_lapsed = |id: &SessionId| now >= self.state.live[id].lease_end();
        let lapsed: BTreeSet<SessionId> =
            leases.iter().filter_map(|lease| self.delegated.holder(lease)).filter(has_lapsed).collect();
        for id in &lapsed {
            let all = self.delegations(*id);
            self.revoke_delegations(*id, &all);
            all.into_iter().for_each(|lease| self.drop_lease(*id, lease));
        }
        !lapsed.is_empty()
    }

    /// Those of these things that the session is delegated until it confirms this very push.
    fn recalled_by(&self, id: SessionId, number: PushNo, leases: &[Promise]) -> Vec<Promise> {
        let Some(session) = self.state.live.get(&id) else { return Vec::new() };
        let held = &session.delegations.held;
        leases.iter().filter(|lease| held.get(lease) == Some(&Some(number))).copied().collect()
    }

    fn delegations(&self, id: SessionId) -> Vec<Promise> {
        self.state.live.get(&id).map_or(Vec::new(), |session| session.delegations.held.keys().copied().collect())
    }

    fn revoke_delegations(&mut self, id: SessionId, ended: &[Promise]) {
        let is_inherited = |lease| self.state.live.get(&id).is_some_and(|session| session.has_inherited(lease));
        let has_uninherited = !ended.iter().all(is_inherited);
        if self.end_delegations(id, ended)
            && has_uninherited
            && let Some(session) = self.state.live.get_mut(&id).filter(|s| s.delegations.acceptance == Acceptance::All)
        {
            session.delegations.acceptance = Acceptance::NonLocalOnly;
        }
    }

    /// Whether what the session has answered itself is not taken any more.
    pub fn has_lost_delegations(&self, id: SessionId) -> bool {
        self.acceptance(id) != Acceptance::All && !planted(Bug::ForfeitedGoesOn)
    }

    /// Whether nothing is taken any more.
    pub fn is_fenced(&self, id: SessionId) -> bool {
        self.acceptance(id) == Acceptance::Nothing && !planted(Bug::ForfeitedGoesOn)
    }

    /// Something that the session has answered itself is not taken.
    pub fn fence(&mut self, id: SessionId) {
        if let Some(session) = self.state.live.get_mut(&id) {
            session.delegations.acceptance = Acceptance::Nothing;
        }
    }

    fn acceptance(&self, id: SessionId) -> Acceptance {
        self.state.live.get(&id).map(|session| session.delegations.acceptance).unwrap_or_default()
    }

    /// The session begins anew: all that it has answered itself stands before this, or is lost. What it has entered again may
    /// still wait: see `Queue::confirm_or_defer`.
    pub fn return_all_delegations(&mut self, id: SessionId, has_waiting_replay: bool) {
        let mut all = self.delegations(id);
        if has_waiting_replay {
            all.retain(|lease| !self.state.live[&id].has_inherited(lease));
        }
        self.end_delegations(id, &all);
        if let Some(session) =
            self.state.live.get_mut(&id).filter(|s| s.delegations.acceptance == Acceptance::NonLocalOnly)
        {
            session.delegations.acceptance = Acceptance::All;
        }
    }

    /// The session has ended. It has been taken out.
    pub(super) fn drop_delegations(&mut self, id: SessionId, delegations: &Delegations) {
        self.delegated.ending.remove(&id);
        for lease in delegations.held.keys() {
            self.delegated.remove(*lease);
        }
        self.has_ended_delegation |= !delegations.held.is_empty();
    }

    /// Ends these delegations of a session, which it has; whether there are any.
    fn end_delegations(&mut self, id: SessionId, ended: &[Promise]) -> bool {
        // Most have none, and would only be copied where an image shares them.
        if ended.is_empty() {
            return false;
        }
        let Some(session) = self.state.live.get_mut(&id) else { return false };
        for lease in ended {
            session.delegations.held.remove(lease);
            self.delegated.remove(*lease);
        }
        self.has_ended_delegation = true;
        true
    }

    /// Whether the session has this delegation and has not been asked to return it.
    pub fn keeps_delegation(&self, id: SessionId, lease: &Promise) -> bool {
        self.state.live.get(&id).is_some_and(|session| session.delegations.held.get(lease) == Some(&None))
    }

    /// Recalls all delegations of a session that has to end. Returns whether it has any.
    pub fn begin_ending(&mut self, txn: &mut Transaction, id: SessionId) -> bool {
        let all: BTreeSet<Promise> = self.delegations(id).into_iter().collect();
        match self.state.live.get_mut(&id) {
            Some(session) if !all.is_empty() => {
                session.delegations.end_deadline.get_or_insert(txn.ctx.now.plus_ms(LEASE_MS));
                self.delegated.ending.insert(id);
                self.recall(txn, &all);
                true
            }
            _ => false,
        }
    }

    /// The ending sessions that have returned all their delegations.
    pub fn ready_to_end(&self) -> Vec<SessionId> {
        let has_nothing = |id: &SessionId| self.state.live[id].delegations.held.is_empty();
        self.delegated.ending.iter().filter(|id| has_nothing(id)).copied().collect()
    }

    pub fn add_delegation(&mut self, id: SessionId, lease: Promise) {
        let session = self.state.live.get_mut(&id).expect("a request's session lives");
        session.delegations.held.insert(lease, None);
        self.delegated.insert(lease, id);
    }

    /// Postpones a confirmation if it would return inherited delegations. Returns whether it did.
    pub fn defer_confirmation(&mut self, id: SessionId, number: PushNo) -> bool {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| session.recalls_inherited(number)) else {
            return false;
        };
        session.delegations.deferred_confirmations.insert(number);
        true
    }

    pub fn confirm_all_deferred(&mut self, txn: &mut Transaction, id: SessionId) {
        let Some(session) = self.state.live.get_mut(&id) else { return };
        for number in std::mem::take(&mut session.delegations.deferred_confirmations) {
            self.confirm(txn, id, number);
        }
    }

    /// Whether a delegation has ended since the last call, so that queued requests may be free.
    pub fn take_ended_delegation(&mut self) -> bool {
        std::mem::take(&mut self.has_ended_delegation)
    }

    /// Whether a request has recently waited for `lease`.
    pub fn was_contended(&self, now: LogTime, lease: &Promise) -> bool {
        self.state.contended.get(lease).is_some_and(|at| now < at.plus_ms(CONTENDED_MS))
    }
}

impl DelegationIndex {
    pub fn holder(&self, lease: &Promise) -> Option<SessionId> {
        self.holders.get(lease).copied()
    }

    /// Whether anybody but this session is delegated anything in the namespace.
    pub fn has_other_holder(&self, namespace: NamespaceId, id: SessionId) -> bool {
        let all = (namespace, SessionId([0; 16]))..=(namespace, SessionId([0xff; 16]));
        self.counts.range(all).any(|((_, holder), _)| *holder != id)
    }

    /// The delegations that other sessions hold in a namespace.
    pub fn of_others(&self, within: NamespaceId, id: SessionId) -> BTreeSet<Promise> {
        let others = self.holders.iter().filter(|(lease, holder)| **holder != id && namespace(**lease) == within);
        others.map(|(lease, _)| *lease).collect()
    }

    fn insert(&mut self, lease: Promise, id: SessionId) {
        if self.holders.insert(lease, id).is_none() {
            *self.counts.entry((namespace(lease), id)).or_default() += 1;
        }
    }

    fn remove(&mut self, lease: Promise) {
        if let Some(id) = self.holders.remove(&lease)
            && let Some(count) = self.counts.get_mut(&(namespace(lease), id))
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&(namespace(lease), id));
            }
        }
    }
}

fn namespace(lease: Promise) -> NamespaceId {
    let (Promise::Dir(ino) | Promise::Inode(ino) | Promise::Content(ino)) = lease;
    ino.namespace()
}
