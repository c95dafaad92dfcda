//! Delegations: one session's exclusive right to a directory, a file's content, or the attributes of a file that is
//! linked in several directories. The holder completes changes locally, and later sends them in order, flagged `local`.
//!
//! * The holder also has the lease, until a recall. No other session has it.
//! * Other sessions' requests neither read nor change delegated data before it is returned (`queue/waiting.rs`). The
//!   exceptions are reads after a flush (`queue/flush.rs`), those of the holder's guests, and those that ask for no recall.
//! * A local or replayed change does not wait for a content delegation, or its session's own delegations could be
//!   returned meanwhile and other changes overtake it. That is safe: without the lease on the file's attributes, the
//!   holder of the content completes only locks locally.
//! * A recall is the notification that invalidates the lease. The holder confirms it only after all its local changes
//!   are in the log, so nothing is lost.
//! * A delegation is *revoked* if its recall times out, or if another session needs any delegation of a holder whose
//!   leases have expired. Until then an outage costs the holder nothing. Its unsent changes may now conflict, so its
//!   local changes are refused until it sends `Undelegated`.
//! * After one such refusal the session is *fenced*: its further operations are refused until a successor replaces it.
//!   The applied changes are therefore a prefix of those that the client made.
//! * A successor inherits its predecessor's delegations, which are recalled at once. Other sessions thus wait until its
//!   replay has taken effect. Nothing is completed locally under inherited delegations, so their expiry refuses
//!   nothing.

use super::{LEASE_MS, Sessions};
use crate::features::Feature;
use crate::rows::{Results, Transaction};
use proto::message::Lease;
use proto::planted::{Bug, planted};
use proto::{LogTime, NamespaceId, NotificationNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// After a request has waited for a delegation, it is not granted again for this much log time. Sessions that work in
/// one directory then share leases instead of passing the delegation back and forth.
const CONTENDED_MS: u64 = 1_000;
/// If another session's lease is invalidated this soon after such a wait, the two take turns, and the pause starts again.
const TURN_MS: u64 = 5_000;
/// If a read has waited, the pause in delegation lasts up to this much longer, because its retry may take a slow round
/// trip.
const RETRY_WINDOW_MS: u64 = 9_000;
/// The most delegations in one recall, so that it fits in a record.
const MAX_LEASES_PER_RECALL: usize = 4_096;
/// The most contended leases that are tracked. The oldest is evicted first.
const MAX_CONTENDED: usize = 4_096;

/// One session's delegations, and its eligibility for more.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Delegations {
    /// Whether the client can complete changes locally and may write.
    pub is_supported: bool,
    /// Each delegation, with the number of the notification that recalls it, if any.
    pub held: BTreeMap<Lease, Option<NotificationNo>>,
    pub acceptance: Acceptance,
    /// If set, the session ends once it has returned all delegations, and at this time at the latest.
    pub end_deadline: Option<LogTime>,
    /// Recalls of inherited delegations that the session confirmed while its replay was still queued.
    #[serde(default)]
    pub deferred_confirmations: BTreeSet<NotificationNo>,
}

/// Which of a session's operations the server accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acceptance {
    #[default]
    All,
    /// A delegation was revoked, so locally completed changes are refused.
    #[serde(rename = "Unanswered")]
    NonLocalOnly,
    /// The session is fenced: a change was refused, and any later operation would overtake its replay.
    Nothing,
}

/// The holder of each delegation; derived from the sessions.
#[derive(Default, PartialEq, Eq)]
pub struct DelegationIndex {
    holders: BTreeMap<Lease, SessionId>,
    counts: BTreeMap<(NamespaceId, SessionId), usize>,
    /// The sessions that end once they have returned all delegations.
    ending: BTreeSet<SessionId>,
}

impl Sessions {
    /// Rebuilds the delegation index after a checkpoint is loaded.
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

    /// Gives a new session its predecessors' delegations, and recalls them at once.
    pub fn inherit_delegations(&mut self, txn: &mut Transaction, id: SessionId, leases: BTreeSet<Lease>) {
        let Some(session) = self.state.live.get_mut(&id).filter(|session| session.delegations.is_supported) else {
            return;
        };
        session.delegations.held.extend(leases.iter().map(|lease| (*lease, None)));
        for lease in &leases {
            self.delegated.insert(*lease, id);
        }
        self.recall(txn, &leases);
    }

    /// Records that a request had to wait for these delegations.
    pub fn note_contended(&mut self, now: LogTime, leases: &BTreeSet<Lease>) {
        for lease in leases {
            self.state.contended.insert(*lease, now);
            if self.state.contended.len() > MAX_CONTENDED
                && let Some(first) = self.state.contended.iter().min_by_key(|(_, at)| **at).map(|(lease, _)| *lease)
            {
                self.state.contended.remove(&first);
            }
        }
    }

    /// Keeps these leases contended until the read that waited for them has retried and been granted them.
    pub fn note_retry_expected(&mut self, now: LogTime, leases: &BTreeSet<Lease>) {
        self.note_contended(now, leases);
        let until = now.plus_ms(RETRY_WINDOW_MS);
        // A listing reads files' attributes but gets only their directory's lease. Its retry would never end the pause
        // for their content.
        for lease in leases.iter().filter(|lease| !matches!(lease, Lease::Content(_))) {
            if let Some(at) = self.state.contended.get_mut(lease) {
                *at = until;
            }
        }
    }

    /// Restarts the pause in delegation for those of a change's leases on which sessions take turns. Returns whether
    /// there are any.
    pub fn note_turn(&mut self, now: LogTime, id: SessionId, changed: impl Iterator<Item = Lease>) -> bool {
        let mut is_turn = false;
        for lease in changed {
            if self.state.contended.contains_key(&lease) && !self.blocking_notifications([&lease], id).is_empty() {
                self.state.contended.entry(lease).and_modify(|at| *at = now.max(*at));
                is_turn = true;
            }
        }
        is_turn
    }

    pub fn forget_contended(&mut self, now: LogTime, version: u32) {
        let memory_ms = if Feature::Turns.is_in(version) { TURN_MS } else { CONTENDED_MS };
        self.state.contended.retain(|_, at| now < at.plus_ms(memory_ms));
    }

    /// The other sessions' delegations that a request has touched and must wait for.
    pub fn blocking_delegations(
        &self,
        results: &Results,
        id: SessionId,
        bypasses_content_delegations: bool,
    ) -> BTreeSet<Lease> {
        if planted(Bug::IgnoreDelegations) {
            return BTreeSet::new();
        }
        let touched = results.reads.iter().chain(&results.changes).chain(&results.grants);
        let counts = |lease: &&Lease| !(bypasses_content_delegations && matches!(lease, Lease::Content(_)));
        touched.filter(counts).filter(|lease| self.is_delegated_to_other(lease, id)).copied().collect()
    }

    /// Whether another session in the same namespace holds this delegation. Guessing a foreign inode number must cause
    /// no recall.
    pub fn is_delegated_to_other(&self, lease: &Lease, id: SessionId) -> bool {
        let is_own = || self.state.live.get(&id).is_none_or(|session| session.namespace == namespace(*lease));
        self.delegated.holder(lease).is_some_and(|holder| holder != id) && is_own()
    }

    /// Recalls these delegations, except those that are already being recalled.
    pub fn recall(&mut self, txn: &mut Transaction, leases: &BTreeSet<Lease>) {
        let mut from: BTreeMap<SessionId, Vec<Lease>> = BTreeMap::new();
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

    /// Records that notification `number` recalls the session's delegations among `leases`. They last until it is
    /// confirmed.
    pub(super) fn note_recalled(&mut self, id: SessionId, leases: &[Lease], number: NotificationNo) {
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

    /// Ends the delegations whose recall, notification `number`, has been confirmed.
    pub(super) fn finish_recall(&mut self, id: SessionId, number: NotificationNo, leases: &[Lease]) {
        let recalled = self.recalled_by(id, number, leases);
        self.end_delegations(id, &recalled);
    }

    /// Revokes the delegations whose recall, notification `number`, was not confirmed in time.
    pub(super) fn revoke_recalled(&mut self, id: SessionId, number: NotificationNo, leases: &[Lease]) {
        let recalled = self.recalled_by(id, number, leases);
        self.revoke_delegations(id, &recalled);
    }

    /// Revokes all delegations of each session that holds one of `leases` and whose leases have expired. Returns
    /// whether there was such a session.
    pub fn revoke_expired(&mut self, now: LogTime, leases: &BTreeSet<Lease>) -> bool {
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

    /// The session's delegations among `leases` that notification `number` recalls.
    fn recalled_by(&self, id: SessionId, number: NotificationNo, leases: &[Lease]) -> Vec<Lease> {
        let Some(session) = self.state.live.get(&id) else { return Vec::new() };
        let held = &session.delegations.held;
        leases.iter().filter(|lease| held.get(lease) == Some(&Some(number))).copied().collect()
    }

    fn delegations(&self, id: SessionId) -> Vec<Lease> {
        self.state.live.get(&id).map_or(Vec::new(), |session| session.delegations.held.keys().copied().collect())
    }

    fn revoke_delegations(&mut self, id: SessionId, ended: &[Lease]) {
        let is_inherited = |lease| self.state.live.get(&id).is_some_and(|session| session.has_inherited(lease));
        let has_uninherited = !ended.iter().all(is_inherited);
        if self.end_delegations(id, ended)
            && has_uninherited
            && let Some(session) = self.state.live.get_mut(&id).filter(|s| s.delegations.acceptance == Acceptance::All)
        {
            session.delegations.acceptance = Acceptance::NonLocalOnly;
        }
    }

    /// Whether the session's locally completed changes are refused.
    pub fn has_lost_delegations(&self, id: SessionId) -> bool {
        self.acceptance(id) != Acceptance::All && !planted(Bug::ForfeitedGoesOn)
    }

    /// Whether all file operations of the session are refused.
    pub fn is_fenced(&self, id: SessionId) -> bool {
        self.acceptance(id) == Acceptance::Nothing && !planted(Bug::ForfeitedGoesOn)
    }

    /// Refuses the session's further operations, because its successor must first replay a refused change.
    pub fn fence(&mut self, id: SessionId) {
        if let Some(session) = self.state.live.get_mut(&id) {
            session.delegations.acceptance = Acceptance::Nothing;
        }
    }

    fn acceptance(&self, id: SessionId) -> Acceptance {
        self.state.live.get(&id).map(|session| session.delegations.acceptance).unwrap_or_default()
    }

    /// Executes `Undelegated`: every local change of the session is now in the log or abandoned. Inherited delegations
    /// stay while its replay is queued; see `Queue::confirm_or_defer`.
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

    /// Removes the delegations of a removed session from the index.
    pub(super) fn drop_delegations(&mut self, id: SessionId, delegations: &Delegations) {
        self.delegated.ending.remove(&id);
        for lease in delegations.held.keys() {
            self.delegated.remove(*lease);
        }
        self.has_ended_delegation |= !delegations.held.is_empty();
    }

    /// Ends delegations that the session holds. Returns whether there were any.
    fn end_delegations(&mut self, id: SessionId, ended: &[Lease]) -> bool {
        // Avoid a needless copy-on-write of the session.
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
    pub fn keeps_delegation(&self, id: SessionId, lease: &Lease) -> bool {
        self.state.live.get(&id).is_some_and(|session| session.delegations.held.get(lease) == Some(&None))
    }

    /// Recalls all delegations of a session that has to end. Returns whether it has any.
    pub fn begin_ending(&mut self, txn: &mut Transaction, id: SessionId) -> bool {
        let all: BTreeSet<Lease> = self.delegations(id).into_iter().collect();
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

    pub fn add_delegation(&mut self, id: SessionId, lease: Lease) {
        let session = self.state.live.get_mut(&id).expect("a request's session lives");
        session.delegations.held.insert(lease, None);
        self.delegated.insert(lease, id);
    }

    /// Postpones a confirmation if it would return inherited delegations. Returns whether it did.
    pub fn defer_confirmation(&mut self, id: SessionId, number: NotificationNo) -> bool {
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

    /// Whether a delegation has ended since the last call, so that queued requests may be ready.
    pub fn take_ended_delegation(&mut self) -> bool {
        std::mem::take(&mut self.has_ended_delegation)
    }

    /// Whether a request has recently waited for `lease`.
    pub fn was_contended(&self, now: LogTime, lease: &Lease) -> bool {
        self.state.contended.get(lease).is_some_and(|at| now < at.plus_ms(CONTENDED_MS))
    }
}

impl DelegationIndex {
    pub fn holder(&self, lease: &Lease) -> Option<SessionId> {
        self.holders.get(lease).copied()
    }

    /// Whether a session other than `id` holds a delegation in the namespace.
    pub fn has_other_holder(&self, namespace: NamespaceId, id: SessionId) -> bool {
        let all = (namespace, SessionId([0; 16]))..=(namespace, SessionId([0xff; 16]));
        self.counts.range(all).any(|((_, holder), _)| *holder != id)
    }

    /// The delegations that other sessions hold in a namespace.
    pub fn of_others(&self, within: NamespaceId, id: SessionId) -> BTreeSet<Lease> {
        let others = self.holders.iter().filter(|(lease, holder)| **holder != id && namespace(**lease) == within);
        others.map(|(lease, _)| *lease).collect()
    }

    fn insert(&mut self, lease: Lease, id: SessionId) {
        if self.holders.insert(lease, id).is_none() {
            *self.counts.entry((namespace(lease), id)).or_default() += 1;
        }
    }

    fn remove(&mut self, lease: Lease) {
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

fn namespace(lease: Lease) -> NamespaceId {
    let (Lease::Dir(ino) | Lease::Inode(ino) | Lease::Content(ino)) = lease;
    ino.namespace()
}
