//! Quotas: what a namespace may hold, and the room that sessions have reserved in it.
//!
//! A mount answers a write from its buffer, and makes what is in a directory that it is delegated, long before that is in
//! the log; so what it may add is reserved before: bytes, and inodes. What is used and what is reserved together grow up to
//! the quota and no further; a request that was reserved for turns the one into the other and is
//! never refused for the quota. Whatever was not reserved is refused if it does not fit.
//!
//! A session that has not heard yet of a quota reserves nothing, and what it sends is taken
//! whatever it adds, until its first `Reserve` shows that it has heard. What a
//! session had reserved that ended without a word stays reserved for its
//! successor, which may still have to send what was answered, for as long as it may quote
//! what was uploaded.
//!
//! A user's home and shares have one quota. Each has a copy of it, and their reservations are kept under the home.
//!
//! While the answering server's disk is full it is the same for all, as if each namespace had a quota of nothing: what is there can
//! be removed and read, and what was answered before comes to be kept.

use super::rows::{NamespaceRow, Room, Turn, claimed, namespace_key};
use super::sessions::To;
use super::{Machine, history, tree};
use proto::message::{Each, Op, Outcome, Quota, Refusal, Resource};
use proto::planted::{Bug, planted};
use proto::{NamespaceId, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Of what is left, a session gets at most this part beyond what it needs.
const SHARE: u64 = 16;

/// What a session may say that it had answered before it heard of the quota: more than a mount buffers, and more inodes
/// than it gives before their requests.
const MAX_UNRESERVED: Each<u64> = Each { bytes: 256 << 20, inodes: 4096 };

/// The sessions' reservations.
pub struct Quotas {
    pub state: QuotasState,
}

/// The part of [`Quotas`] that checkpoints store.
#[derive(Clone)]
pub struct QuotasState {
    /// What sessions have reserved under a quota, and ended ones for their successors. Each has something.
    pub reserves: BTreeMap<NamespaceId, BTreeMap<SessionId, Each<u64>>>,
    /// Since when the answering server's disk has been full.
    pub disk_full_since: Option<Position>,
}

/// The fields of `SessionOp::Reserve`.
pub struct Reservation {
    pub of: Resource,
    pub keep: u64,
    pub need: u64,
    pub extra: u64,
    pub part: bool,
}

impl Quotas {
    pub fn restore(state: QuotasState) -> Quotas {
        Quotas { state }
    }

    pub fn state(&self) -> &QuotasState {
        &self.state
    }
}

impl Machine {
    /// Of what the namespace cannot have as much as it likes.
    pub(super) fn limited(&self, turn: &mut Turn, namespace: NamespaceId) -> Each<bool> {
        let quota = turn.rows.quota(namespace);
        Each::of(|of| self.is_disk_full() || quota[of].is_some())
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.clients.quotas.state.disk_full_since.is_some()
    }

    /// The answering server's disk is full, or is not.
    pub(super) fn set_disk_full(&mut self, turn: &mut Turn, full: bool) {
        if full == self.is_disk_full() {
            return;
        }
        self.clients.quotas.state.disk_full_since = full.then_some(turn.ctx.at);
        let namespaces: BTreeSet<NamespaceId> = self
            .clients
            .sessions
            .live()
            .values()
            .map(|session| session.namespace)
            .chain(self.clients.quotas.state.reserves.keys().copied())
            .collect();
        for namespace in namespaces {
            let quota = turn.rows.quota(namespace);
            for of in Resource::ALL.into_iter().filter(|of| quota[*of].is_none()) {
                if full { self.limit(turn, namespace, of) } else { self.unlimit(namespace, of) }
            }
        }
    }

    /// What a session's request may add.
    pub(super) fn room(&self, id: SessionId) -> Room {
        let Some(session) = self.clients.sessions.live().get(&id) else { return Room::default() };
        let home = self.quota_namespace(id, session.namespace);
        let all = self.reserved(home);
        let own = self.clients.quotas.state.reserves.get(&home).and_then(|reserves| reserves.get(&id));
        let own = own.copied().unwrap_or_default();
        Room { unlimited: session.unlimited, own, all, disk_full: self.is_disk_full() }
    }

    /// The home namespace whose quota a session in `namespace` uses.
    fn quota_namespace(&self, id: SessionId, namespace: NamespaceId) -> NamespaceId {
        self.clients.sessions.access().get(&id).map_or(namespace, |access| access.quota_namespace)
    }

    /// What sessions have reserved in a namespace, all together.
    fn reserved(&self, namespace: NamespaceId) -> Each<u64> {
        let reserves = self.clients.quotas.state.reserves.get(&namespace).into_iter().flat_map(BTreeMap::values);
        reserves.fold(Each::default(), |all: Each<u64>, more| Each::of(|of| all[of].saturating_add(more[of])))
    }

    /// Takes what was reserved for these changes from their session, which counts that from when it sends them.
    pub(super) fn spend<'a>(&mut self, turn: &Turn, id: SessionId, ops: impl Iterator<Item = &'a Op>) {
        let mut room = turn.ctx.room;
        ops.for_each(|op| room.spend(op));
        for of in Resource::ALL {
            if room.own[of] < turn.ctx.room.own[of] {
                self.set_reserve(turn.ctx.namespace, id, of, room.own[of]);
            }
        }
    }

    /// What is reserved for requests of a session that wait.
    fn waiting_reserved(&self, id: SessionId, of: Resource) -> u64 {
        let claims = self.clients.queue.waiting_changes(id).filter_map(claimed).filter(|(claimed, _)| *claimed == of);
        claims.fold(0, |all: u64, (_, amount)| all.saturating_add(amount))
    }

    fn set_reserve(&mut self, namespace: NamespaceId, id: SessionId, of: Resource, amount: u64) {
        let namespace = self.quota_namespace(id, namespace);
        let reserves = self.clients.quotas.state.reserves.entry(namespace).or_default();
        let has = reserves.entry(id).or_default();
        has[of] = amount;
        if *has == Each::default() {
            self.forget_empty_reserves(namespace);
        }
    }

    fn forget_empty_reserves(&mut self, namespace: NamespaceId) {
        if let Some(reserves) = self.clients.quotas.state.reserves.get_mut(&namespace) {
            reserves.retain(|_, has| *has != Each::default());
            if reserves.is_empty() {
                self.clients.quotas.state.reserves.remove(&namespace);
            }
        }
    }

    /// Nobody will use any more what the session had reserved.
    pub(super) fn drop_reserve(&mut self, id: SessionId) {
        if planted(Bug::ReserveOutlivesSession) {
            return;
        }
        self.clients.quotas.state.reserves.retain(|_, of| {
            of.remove(&id);
            !of.is_empty()
        });
    }

    /// What an ended session had reserved is its successor's.
    pub(super) fn inherit_reserve(&mut self, namespace: NamespaceId, from: SessionId, to: SessionId) {
        let Some(of) =
            self.clients.quotas.state.reserves.get_mut(&namespace).filter(|_| !planted(Bug::ReserveNotInherited))
        else {
            return;
        };
        if let Some(more) = of.remove(&from) {
            let own = of.entry(to).or_default();
            *own = Each::of(|of| own[of].saturating_add(more[of]));
        }
    }

    /// Reserves room, and gives back what the session does not keep: unless something was not taken that it believes
    /// to have used what it had for, which its successor sends again.
    ///
    /// # Errors
    /// `NoSpace`, if it needs any and the server's disk is full.
    pub(super) fn reserve(&mut self, turn: &mut Turn, to: To, request: Reservation) -> Result<Outcome, Refusal> {
        let Reservation { of, keep, need, extra, part } = request;
        let (goes_on, full) = (!self.clients.sessions.is_broken_off(to.session), self.is_disk_full());
        let namespace = self.clients.sessions.live()[&to.session].namespace;
        let row = turn.rows.quota_row(namespace);
        let quota = |row: &NamespaceRow| if full { Some(0) } else { row.quota[of] };
        let Some((used, Some(quota))) = row.map(|row| (row.used(of), quota(&row))) else {
            return Ok(Outcome::Reserved { amount: need.saturating_add(extra), more: false });
        };
        let quota = if tree::is_blocked_by_history(turn, of) { 0 } else { quota };
        let had = turn.ctx.room.own[of];
        let is_new = goes_on && self.clients.sessions.take_unlimited(to.session, of);
        // What requests that wait will use is used up already for whoever sent them.
        let keep = keep.saturating_add(self.waiting_reserved(to.session, of));
        let keeps = match goes_on {
            true => keep.min(if is_new { MAX_UNRESERVED[of] } else { had }),
            false => had,
        };

        let others = turn.ctx.room.all[of] - had;
        let free = quota.saturating_sub(used).saturating_sub(others).saturating_sub(keeps);
        let may_come = others > 0
            || need > free
                && turn.rows.quota_group(namespace).into_iter().any(|of| self.clients.open_files.has_nameless(of));
        let amount = match free.checked_sub(need) {
            Some(left) => need + extra.min(left / SHARE),
            None if part || !may_come => free,
            None => 0,
        };
        self.set_reserve(namespace, to.session, of, keeps + amount);
        if full && need > 0 {
            return Err(Refusal::NoSpace);
        }
        if need > free && others > 0 && !part {
            self.ask_back(turn, namespace, of, to.session);
        }
        Ok(Outcome::Reserved { amount, more: amount < need && may_come })
    }

    /// Asks the others for what they do not use.
    fn ask_back(&mut self, turn: &mut Turn, namespace: NamespaceId, of: Resource, but: SessionId) {
        let namespace = self.quota_namespace(but, namespace);
        let Some(reserves) = self.clients.quotas.state.reserves.get(&namespace) else { return };
        let others = reserves.iter().filter(|(id, has)| **id != but && has[of] > 0);
        let holders: Vec<SessionId> = others.map(|(id, _)| *id).collect();
        for id in holders {
            self.clients.sessions.push_give_back(turn, id, of);
        }
    }

    /// A decision about a namespace's quota has arrived.
    pub(super) fn set_quota(&mut self, turn: &mut Turn, namespace: NamespaceId, quota: Quota, decision: Position) {
        if namespace.0 == 0 || namespace > NamespaceId::MAX {
            return;
        }
        tree::ensure_root(turn, namespace, turn.ctx.time);
        let key = namespace_key(namespace);
        let Some(mut row) = turn.rows.get::<NamespaceRow>(&key) else { return };
        if row.quota_decision.is_some_and(|before| decision <= before) {
            return;
        }
        history::keep_history_limit(turn, quota.bytes);
        let before = row.quota;
        row.quota = quota;
        row.quota_decision = Some(decision);
        for of in Resource::ALL {
            if quota[of].is_some() && before[of].is_none() {
                row.limited_since[of] = turn.ctx.at;
            }
        }
        turn.rows.put(&key, &row);
        for of in Resource::ALL {
            match (before[of], quota[of]) {
                (_, None) if self.is_disk_full() => {}
                (_, None) => self.unlimit(namespace, of),
                (None, Some(_)) => self.limit(turn, namespace, of),
                (Some(_), Some(_)) => {}
            }
        }
        for share in turn.rows.owned_shares(namespace) {
            self.set_quota(turn, share, quota, decision);
        }
    }

    fn unlimit(&mut self, namespace: NamespaceId, of: Resource) {
        self.clients.sessions.set_unlimited(namespace, of);
        if let Some(reserves) = self.clients.quotas.state.reserves.get_mut(&namespace) {
            reserves.values_mut().for_each(|has| has[of] = 0);
        }
        self.forget_empty_reserves(namespace);
    }

    fn limit(&mut self, turn: &mut Turn, namespace: NamespaceId, of: Resource) {
        let sessions = self.clients.sessions.live().iter().filter(|(_, session)| session.namespace == namespace);
        let ids: Vec<SessionId> = sessions.map(|(id, _)| *id).collect();
        for id in ids {
            self.clients.sessions.push_limited(turn, id, of);
        }
    }

    /// Lets a simulation see whether the quota holds.
    #[cfg(feature = "simulation")]
    pub(super) fn tell_room(&self, turn: &mut Turn) {
        if let Some(row) = turn.rows.get::<NamespaceRow>(&namespace_key(turn.ctx.namespace)) {
            let full = Quota { bytes: Some(0), inodes: Some(0) };
            let members =
                || self.clients.sessions.live().values().filter(|session| session.namespace == turn.ctx.namespace);
            proto::simulation::seen(&proto::simulation::Seen::Room {
                at: turn.ctx.at,
                namespace: turn.ctx.namespace,
                quota: if self.is_disk_full() { full } else { row.quota },
                used: Each::of(|of| row.used(of)),
                reserved: self.reserved(turn.ctx.namespace),
                is_free: Each::of(|of| members().any(|session| session.unlimited[of])),
            });
        }
    }
}
