//! Owns the reservations of bytes and inodes, and applies changes of quotas.
//!
//! A mount completes writes and creates before they are in the log, so it reserves their space first.
//!
//! * A session gets only quota that is neither used nor reserved, and returns its unused part when that is recalled.
//! * The reservations of silent sessions block nobody, and none blocks a change that waits for its reply. So usage and
//!   reservations together can exceed the quota, by at most [`tree::max_overshoot`].
//! * A user's sessions have equal parts for their allowances. One that lacks its part has the larger ones reduced.
//! * A change with a reservation is never refused for quota.
//! * A session may add without a reservation until its first `Reserve` shows that it knows of the quota.
//! * A silent session's reservation stays for its successor's replay, as long as its uploads do.
//! * A user's home and shares have one quota. Each stores a copy, and their reservations are kept under the home.
//! * A share can also have its own limit. The same rules apply to it and to the reservations of its sessions.
//! * While the active server's disk is full, every quota counts as zero. Reads, removals and reserved changes still work.

use super::command::{ClientRequest, Modifier};
use super::features::Feature;
use super::files::OpenFiles;
use super::queue::Queue;
use super::rows::shares::{self, ShareLimit, kind};
use super::rows::{Allowance, NamespaceRow, Rows, Transaction, namespace_key, reserved_amount};
use super::sessions::{self, ReplyTo, Sessions};
use super::{history, tree};
use proto::message::{Op, Outcome, PerResource, Quota, Refusal, Resource, Upload};
use proto::planted::{Bug, planted};
use proto::{NamespaceId, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Beyond its need, a session gets at most the remaining quota divided by this.
const EXTRA_RESERVATION_DIVISOR: u64 = 16;
/// A session counts as silent once it has not confirmed a recall for this long.
const RECALL_GRACE_MS: u64 = 1000;

/// The most that a session may claim to have acknowledged before it learned of the quota. It exceeds a mount's write
/// buffer and the number of its unsent creates.
const MAX_UNRESERVED: PerResource<u64> = PerResource { bytes: 256 << 20, inodes: 4096 };

/// The sessions' reservations.
pub struct Quotas {
    state: QuotasState,
}

/// The part of [`Quotas`] that checkpoints store.
#[derive(Clone)]
pub struct QuotasState {
    /// The reservations under each home's quota, including those that ended sessions leave to successors. No entry is
    /// all zero.
    pub reservations: BTreeMap<NamespaceId, BTreeMap<SessionId, PerResource<u64>>>,
    /// The position since which the active server's disk has been full.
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

    pub fn reservations(&self) -> &BTreeMap<NamespaceId, BTreeMap<SessionId, PerResource<u64>>> {
        &self.state.reservations
    }

    pub fn disk_full_since(&self) -> Option<Position> {
        self.state.disk_full_since
    }

    /// For each resource: whether a quota, a share's limit or a full disk limits the namespace.
    pub fn limited(&self, rows: &mut Rows, namespace: NamespaceId) -> PerResource<bool> {
        let quota = rows.quota(namespace);
        PerResource::of(|of| self.is_disk_full() || quota[of].is_some() || rows.share_space(namespace, of).is_some())
    }

    pub fn is_disk_full(&self) -> bool {
        self.state.disk_full_since.is_some()
    }

    /// Records whether the active server's disk is full, and updates the sessions' limits.
    pub fn set_disk_full(&mut self, txn: &mut Transaction, sessions: &mut Sessions, full: bool) {
        if full == self.is_disk_full() {
            return;
        }
        self.state.disk_full_since = full.then_some(txn.ctx.at);
        let namespaces: BTreeSet<NamespaceId> = sessions
            .live()
            .values()
            .map(|session| session.namespace)
            .chain(self.state.reservations.keys().copied())
            .collect();
        for namespace in namespaces {
            let quota = txn.rows.quota(namespace);
            for of in Resource::ALL.into_iter().filter(|of| quota[*of].is_none()) {
                if full {
                    announce_limit(txn, sessions, namespace, of)
                } else {
                    self.lift_limit(&mut txn.rows, sessions, namespace, of)
                }
            }
            self.recall_excess(txn, sessions, namespace);
        }
    }

    /// The reservations and limits against which a session's request is checked.
    pub fn allowance(&self, rows: &mut Rows, sessions: &Sessions, id: SessionId) -> Allowance {
        let Some(session) = sessions.live().get(&id) else { return Allowance::default() };
        let home = quota_namespace(sessions, id, session.namespace);
        let all = self.reserved(home);
        let own = self.state.reservations.get(&home).and_then(|reservations| reservations.get(&id));
        let own = own.copied().unwrap_or_default();
        let is_limited = rows.share_limit(session.namespace).is_some();
        let in_share = PerResource::of(|of| match is_limited {
            true => total(self.holders_in(rows, sessions, session.namespace, of).into_iter()),
            false => 0,
        });
        Allowance { unlimited: session.unlimited, own, all, in_share, disk_full: self.is_disk_full() }
    }

    /// The sum of all reservations in a namespace.
    fn reserved(&self, namespace: NamespaceId) -> PerResource<u64> {
        let reservations = self.state.reservations.get(&namespace).into_iter().flat_map(BTreeMap::values);
        reservations.fold(PerResource::default(), |all: PerResource<u64>, more| {
            PerResource::of(|of| all[of].saturating_add(more[of]))
        })
    }

    /// Deducts a request's changes from their session's reservation. The client has deducted them when it sent them.
    pub fn spend(&mut self, txn: &mut Transaction, sessions: &mut Sessions, id: SessionId, request: &ClientRequest) {
        let mut allowance = txn.ctx.allowance;
        allowance.spend(claims(request));
        for of in Resource::ALL {
            if allowance.own[of] < txn.ctx.allowance.own[of] {
                self.set_reservation(sessions, txn.ctx.namespace, id, of, allowance.own[of]);
            }
        }
        if matches!(request.op(), Some(Op::Upload(_))) {
            self.recall_excess(txn, sessions, txn.ctx.namespace);
        }
    }

    fn set_reservation(
        &mut self,
        sessions: &Sessions,
        namespace: NamespaceId,
        id: SessionId,
        of: Resource,
        amount: u64,
    ) {
        let namespace = quota_namespace(sessions, id, namespace);
        let reservations = self.state.reservations.entry(namespace).or_default();
        let held = reservations.entry(id).or_default();
        held[of] = amount;
        if *held == PerResource::default() {
            self.forget_empty_reservations(namespace);
        }
    }

    fn forget_empty_reservations(&mut self, namespace: NamespaceId) {
        if let Some(reservations) = self.state.reservations.get_mut(&namespace) {
            reservations.retain(|_, held| *held != PerResource::default());
            if reservations.is_empty() {
                self.state.reservations.remove(&namespace);
            }
        }
    }

    /// Releases a reservation that neither the session nor a successor will use.
    pub fn drop_reservation(&mut self, id: SessionId) {
        if planted(Bug::ReserveOutlivesSession) {
            return;
        }
        self.state.reservations.retain(|_, of| {
            of.remove(&id);
            !of.is_empty()
        });
    }

    /// Passes an ended session's reservation to its successor.
    pub fn inherit_reservation(&mut self, namespace: NamespaceId, from: SessionId, to: SessionId) {
        let Some(of) = self.state.reservations.get_mut(&namespace).filter(|_| !planted(Bug::ReserveNotInherited))
        else {
            return;
        };
        if let Some(more) = of.remove(&from) {
            let own = of.entry(to).or_default();
            *own = PerResource::of(|of| own[of].saturating_add(more[of]));
        }
    }

    /// Reserves quota, and releases the part of the old reservation that the session does not keep. A fenced session
    /// releases nothing: it counts its refused changes as spent, but its successor will replay them.
    ///
    /// # Errors
    ///
    /// `NoSpace` if the session needs more and the server's disk is full.
    pub fn reserve(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &Queue,
        open_files: &OpenFiles,
        to: ReplyTo,
        request: Reservation,
    ) -> Result<Outcome, Refusal> {
        let Reservation { of, keep, need, extra, part } = request;
        let (is_accepted, full) = (!sessions.is_fenced(to.session), self.is_disk_full());
        let namespace = sessions.live()[&to.session].namespace;
        let row = txn.rows.quota_row(namespace);
        let share = txn.rows.share_space(namespace, of);
        let quota = |row: &NamespaceRow| if full { Some(0) } else { row.quota[of].or(share.and(Some(u64::MAX))) };
        let Some((used, Some(quota))) = row.map(|row| (row.used(of), quota(&row))) else {
            return Ok(Outcome::Reserved { amount: need.saturating_add(extra), more: false });
        };
        let quota = if tree::is_blocked_by_history(txn, of) { 0 } else { quota };
        let had = txn.ctx.allowance.own[of];
        let others = txn.ctx.allowance.all[of] - had;
        let overshoot = tree::max_overshoot(&txn.ctx, of, quota);
        let can_overshoot = txn.ctx.has(Feature::Overshoot);
        let home = quota_namespace(sessions, to.session, namespace);
        // A client asks for a part only after it has waited for the others.
        let grace_ms = if part { 0 } else { RECALL_GRACE_MS };
        let now = txn.ctx.now;
        let is_other = |(id, _): &(SessionId, u64)| *id != to.session;
        let is_silent = |(id, _): &(SessionId, u64)| can_overshoot && sessions.ignores_recall(now, *id, of, grace_ms);
        let mut rivals = Vec::from_iter(self.holders(home, of).filter(is_other));
        let silent = total(rivals.iter().copied().filter(is_silent));
        let mut blocking = others.saturating_sub(overshoot.min(silent));
        let mut available = quota.saturating_sub(used).saturating_sub(blocking);
        // A silent session may keep its spare reservation, so that reservation must fit the overshoot.
        let mut unassigned = overshoot.min(quota).saturating_sub(others);
        if let Some(share) = share {
            let mut members = self.holders_in(&mut txn.rows, sessions, namespace, of);
            members.retain(is_other);
            let held = total(members.iter().copied());
            let blocked = held - total(members.iter().copied().filter(is_silent)).min(share.max_overshoot());
            unassigned = unassigned.min(share.max_overshoot().saturating_sub(held));
            if share.free().saturating_sub(blocked) < available {
                (rivals, blocking, available) = (members, blocked, share.free().saturating_sub(blocked));
            }
        }

        // The client already counts its queued changes as spent, but they still need their reservation.
        let keep = keep.saturating_add(waiting_reserved(queue, to.session, of));
        let may_keep = match is_accepted && sessions.take_unlimited(to.session, of) {
            true => MAX_UNRESERVED[of].min(tree::unreserved_limit(txn, of).saturating_add(had)),
            false => had,
        };
        // This renews a reservation that has expired while its mount slept.
        let may_keep = if can_overshoot { may_keep.max(available) } else { may_keep };
        let keeps = if is_accepted { keep.min(may_keep) } else { had };

        let free = available.saturating_sub(keeps);
        let may_free_up = blocking > 0
            || need > free && txn.rows.quota_group(namespace).into_iter().any(|of| open_files.has_unlinked(of));
        // Later sessions take smaller parts, so that some is left for the next.
        let parts = 2 + self.holders(home, of).filter(|(id, _)| *id != to.session).count() as u64;
        let divisible = overshoot.min(quota).saturating_sub(silent).min(quota.saturating_sub(used));
        let equal_part = match txn.ctx.has(Feature::EqualAllowances) {
            true => divisible / (1 + self.claimants(sessions, home, of)),
            false => 0,
        };
        let growth_in = |room: u64| (room / parts).max(equal_part.min(room / 2)).saturating_sub(keeps);
        let max_extra = if can_overshoot { growth_in(unassigned) } else { u64::MAX };
        let amount = match free.checked_sub(need) {
            Some(_) if need == 0 && can_overshoot => extra.min(max_extra).min(growth_in(available)),
            Some(left) => need + extra.min(left / EXTRA_RESERVATION_DIVISOR).min(max_extra),
            None if part || !may_free_up => free,
            None => 0,
        };
        self.set_reservation(sessions, namespace, to.session, of, keeps + amount);
        if can_overshoot && is_accepted && (keeps < keep || keeps > available) {
            sessions.recall_reservation(txn, to.session, of);
        }
        // The margin keeps a slowly filling quota from causing a recall at each request.
        if need == 0 && amount < extra && keeps + amount < equal_part - equal_part / 4 && share.is_none() {
            self.reduce_allowances(txn, sessions, home, of, equal_part);
        }
        if full && need > 0 {
            return Err(Refusal::NoSpace);
        }
        if need > free && blocking > 0 && !part {
            for (id, _) in rivals {
                sessions.recall_reservation(txn, id, of);
            }
        }
        Ok(Outcome::Reserved { amount, more: amount < need && may_free_up })
    }

    /// The number of sessions that hold some of a home's quota, or may ask for it.
    fn claimants(&self, sessions: &Sessions, home: NamespaceId, of: Resource) -> u64 {
        let live = sessions.live().iter().filter(|(id, live)| quota_namespace(sessions, **id, live.namespace) == home);
        let ended = self.holders(home, of).filter(|(id, _)| !sessions.live().contains_key(id));
        (live.count() + ended.count()) as u64
    }

    /// Makes the sessions that hold more than `part` return their reservation, and ask again at once.
    fn reduce_allowances(
        &self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        home: NamespaceId,
        of: Resource,
        part: u64,
    ) {
        for (id, held) in self.holders(home, of) {
            if held > part && !sessions.ignores_recall(txn.ctx.now, id, of, 0) {
                sessions.recall_reservation(txn, id, of);
                sessions.notify_limited(txn, id, of);
            }
        }
    }

    /// Recalls the reservations if they no longer fit the quota, or the share's limit, together.
    fn recall_excess(&self, txn: &mut Transaction, sessions: &mut Sessions, namespace: NamespaceId) {
        if !txn.ctx.has(Feature::Overshoot) || self.state.reservations.is_empty() {
            return;
        }
        let home = txn.rows.quota_namespace(namespace);
        let Some(row) = txn.rows.quota_row(home) else { return };
        let current = std::mem::replace(&mut txn.ctx.namespace, home);
        for of in Resource::ALL {
            if let Some(share) = txn.rows.share_space(namespace, of) {
                let holders = self.holders_in(&mut txn.rows, sessions, namespace, of);
                recall_beyond(txn, sessions, holders, of, share.free());
            }
            let is_blocked = self.is_disk_full() || tree::is_blocked_by_history(txn, of);
            let Some(quota) = (if is_blocked { Some(0) } else { row.quota[of] }) else { continue };
            let free = quota.saturating_sub(row.used(of));
            if self.reserved(home)[of] > free {
                recall_beyond(txn, sessions, self.holders(home, of).collect(), of, free);
            }
        }
        txn.ctx.namespace = current;
    }

    /// The sessions that have reserved some of a home's quota, with their amounts.
    fn holders(&self, home: NamespaceId, of: Resource) -> impl Iterator<Item = (SessionId, u64)> {
        let reservations = self.state.reservations.get(&home).into_iter().flatten();
        reservations.map(move |(id, held)| (*id, held[of])).filter(|(_, amount)| *amount > 0)
    }

    /// The [`Quotas::holders`] that are, or were, sessions in this share.
    fn holders_in(
        &self,
        rows: &mut Rows,
        sessions: &Sessions,
        share: NamespaceId,
        of: Resource,
    ) -> Vec<(SessionId, u64)> {
        let home = rows.quota_namespace(share);
        self.holders(home, of).filter(|(id, _)| is_in_share(rows, sessions, *id, share)).collect()
    }

    pub fn set_share_limit(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        share: NamespaceId,
        bytes: Option<u64>,
    ) {
        let Some(mut row) = txn.rows.get::<NamespaceRow>(&namespace_key(share)) else { return };
        if row.quota.bytes.is_none() && txn.rows.share_limit(share).is_none() {
            row.limited_since.bytes = txn.ctx.at;
            txn.rows.put(&namespace_key(share), &row);
        }
        let key = shares::key(kind::LIMIT, share).done();
        match bytes {
            Some(bytes) => txn.rows.put(&key, &ShareLimit { bytes, earlier_bytes: row.bytes_used }),
            None => txn.rows.delete(&key),
        }
        match self.limited(&mut txn.rows, share).bytes {
            true => announce_limit(txn, sessions, share, Resource::Bytes),
            false => sessions.set_unlimited(share, Resource::Bytes),
        }
        self.recall_excess(txn, sessions, share);
    }

    /// Applies partition 0's decision about a namespace's quota, unless a newer decision has arrived.
    pub fn set_quota(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        namespace: NamespaceId,
        quota: Quota,
        decision: Position,
    ) {
        if namespace.0 == 0 || namespace > NamespaceId::MAX {
            return;
        }
        tree::ensure_root(txn, namespace, txn.ctx.time);
        let key = namespace_key(namespace);
        let Some(mut row) = txn.rows.get::<NamespaceRow>(&key) else { return };
        if row.quota_decision.is_some_and(|before| decision <= before) {
            return;
        }
        history::keep_history_limit(txn, quota.bytes);
        let before = row.quota;
        row.quota = quota;
        row.quota_decision = Some(decision);
        for of in Resource::ALL {
            if quota[of].is_some() && before[of].is_none() {
                row.limited_since[of] = txn.ctx.at;
            }
        }
        txn.rows.put(&key, &row);
        for of in Resource::ALL {
            match (before[of], quota[of]) {
                (_, None) if self.is_disk_full() => {}
                (_, None) => self.lift_limit(&mut txn.rows, sessions, namespace, of),
                (None, Some(_)) => announce_limit(txn, sessions, namespace, of),
                // Mounts then ask for the rest of their allowance.
                (Some(old), Some(new)) if new > old && txn.ctx.has(Feature::Overshoot) => {
                    announce_limit(txn, sessions, namespace, of)
                }
                (Some(_), Some(_)) => {}
            }
        }
        if txn.ctx.has(Feature::Overshoot) && txn.rows.quota_namespace(namespace) == namespace {
            tree::note_quota_change(txn, namespace);
            self.recall_excess(txn, sessions, namespace);
        }
        for share in txn.rows.owned_shares(namespace) {
            self.set_quota(txn, sessions, share, quota, decision);
        }
    }

    fn lift_limit(&mut self, rows: &mut Rows, sessions: &mut Sessions, namespace: NamespaceId, of: Resource) {
        if rows.share_space(namespace, of).is_none() {
            sessions.set_unlimited(namespace, of);
        }
        // The sessions of a limited share still need their reservations.
        if let Some(reservations) = self.state.reservations.get_mut(&namespace)
            && !rows.owned_shares(namespace).into_iter().any(|share| rows.share_limit(share).is_some())
        {
            reservations.values_mut().for_each(|held| held[of] = 0);
        }
        self.forget_empty_reservations(namespace);
    }

    /// Lets a simulation see whether the quota holds.
    #[cfg(feature = "simulation")]
    pub fn report_quota(&self, txn: &mut Transaction, sessions: &Sessions) {
        if let Some(row) = txn.rows.get::<NamespaceRow>(&namespace_key(txn.ctx.namespace)) {
            let full = Quota { bytes: Some(0), inodes: Some(0) };
            let members = || sessions.live().values().filter(|session| session.namespace == txn.ctx.namespace);
            proto::simulation::seen(&proto::simulation::Observation::Room {
                at: txn.ctx.at,
                namespace: txn.ctx.namespace,
                quota: if self.is_disk_full() { full } else { row.quota },
                used: PerResource::of(|of| row.used(of)),
                reserved: self.reserved(txn.ctx.namespace),
                overshoot: PerResource::of(|of| tree::max_overshoot(&txn.ctx, of, row.quota[of].unwrap_or(0))),
                is_free: PerResource::of(|of| members().any(|session| session.unlimited[of])),
            });
        }
    }

    /// Moves the reservations of a share's sessions to its new owner's quota.
    pub fn move_reservations(
        &mut self,
        rows: &mut Rows,
        sessions: &Sessions,
        share: NamespaceId,
        from: NamespaceId,
        to: NamespaceId,
    ) {
        let is_limited = self.limited(rows, share);
        for (id, reserved) in self.state.reservations.get(&from).cloned().unwrap_or_default() {
            if is_in_share(rows, sessions, id, share) {
                self.drop_reservation(id);
                let kept = PerResource::of(|of| if is_limited[of] { reserved[of] } else { 0 });
                if kept != PerResource::default() {
                    self.state.reservations.entry(to).or_default().insert(id, kept);
                }
            }
        }
    }
}

/// The home namespace whose quota a session in `namespace` uses.
fn quota_namespace(sessions: &Sessions, id: SessionId, namespace: NamespaceId) -> NamespaceId {
    sessions.access().get(&id).map_or(namespace, |access| access.quota_namespace)
}

fn is_in_share(rows: &mut Rows, sessions: &Sessions, id: SessionId, share: NamespaceId) -> bool {
    let is_open = sessions.live().get(&id).is_some_and(|session| session.namespace == share);
    is_open || sessions::user_of_ended(rows, id, share).is_some()
}

/// Recalls the reservations of the responsive `holders`, if together they exceed `free`.
fn recall_beyond(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    mut holders: Vec<(SessionId, u64)>,
    of: Resource,
    free: u64,
) {
    holders.retain(|(id, _)| !sessions.ignores_recall(txn.ctx.now, *id, of, 0));
    if total(holders.iter().copied()) > free {
        holders.into_iter().for_each(|(id, _)| sessions.recall_reservation(txn, id, of));
    }
}

fn total(holders: impl Iterator<Item = (SessionId, u64)>) -> u64 {
    holders.fold(0, |all, (_, held)| all.saturating_add(held))
}

/// The amount reserved for a session's queued changes.
fn waiting_reserved(queue: &Queue, id: SessionId, of: Resource) -> u64 {
    let waiting = queue.waiting_changes(id).flat_map(claims).filter(|(resource, _)| *resource == of);
    waiting.fold(0, |all: u64, (_, amount)| all.saturating_add(amount))
}

/// The amounts that a request claims to have reserved.
fn claims(request: &ClientRequest) -> impl Iterator<Item = (Resource, u64)> {
    let cloned = match (request.op(), request.modifier()) {
        (Some(Op::Upload(Upload::Clone { from, .. })), Some(Modifier::Reserved)) => Some((Resource::Bytes, from.len)),
        _ => None,
    };
    request.ops().filter_map(reserved_amount).chain(cloned)
}

fn announce_limit(txn: &mut Transaction, sessions: &mut Sessions, namespace: NamespaceId, of: Resource) {
    let affected = sessions.live().iter().filter(|(_, session)| session.namespace == namespace);
    let ids: Vec<SessionId> = affected.map(|(id, _)| *id).collect();
    for id in ids {
        sessions.notify_limited(txn, id, of);
    }
}
