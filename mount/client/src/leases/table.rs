//! The cache leases that the session holds.
//!
//! A cache entry stores its lease and [`Grant`], and is valid while [`Leases::grant`] returns that grant.
//!
//! * An invalidated, expired or lost lease never returns: a later grant has a new generation.
//! * A reply grants no lease on something that may have changed at or after the reply's position.
//! * All leases expire [`LEASE_MS`] after the last acknowledged record was sent.

use foldhash::HashMap;
use kfs_base::mutex::lock;
use lru::LruCache;
use proto::Position;
use proto::message::Lease;
use proto::planted::{Bug, planted};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

/// How long leases last from the sending of the last acknowledged request. The server counts 2 s more, from its
/// admission.
pub const LEASE_MS: u64 = 8_000;

/// The size limit of the table. The server grants a session at most 65,536 leases.
const MAX_LEASES: usize = 1 << 17;

/// For how many leases the position of the last change is remembered. An eviction raises `floor` instead.
const MAX_CHANGES: usize = 1 << 16;

/// One generation of a lease. Two grants are equal only if the lease was held without interruption between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Grant(u64);

/// The reply to this session's change has replaced a grant that was still valid. Data that was cached under `before`,
/// and that the change did not touch, stays valid under `now`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewedGrant {
    pub promise: Lease,
    pub before: Grant,
    pub now: Grant,
}

/// Changes whenever leases are invalidated. Two equal values prove that no delegation was recalled in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGeneration(u64);

/// One session's cache leases and delegations. All times are monotonic milliseconds.
pub struct Leases {
    /// Counts the events that have removed leases; see [`LeaseGeneration`].
    generation: AtomicU64,
    /// When a cache last checked a lease. Such use keeps the session active.
    last_used_ms: AtomicU64,
    table: Mutex<Table>,
}

struct Table {
    granted: HashMap<Lease, Grant>,
    /// The session's delegations. Each is valid while its grant is.
    delegated: HashMap<Lease, Grant>,
    /// `delegated` was cleared since the session last returned all delegations, so the server may count others.
    forgotten: bool,
    next: u64,
    /// When all leases expire.
    lease_end_ms: u64,
    /// Cached data has been served since the lease expired.
    served_stale: bool,
    changes: LruCache<Lease, Position>,
    /// Replies at or before this position grant nothing.
    floor: Option<Position>,
    /// Where the leases were last renewed after they had expired. Replies before this position grant nothing.
    restarted_at: Option<Position>,
}

impl Default for Leases {
    fn default() -> Leases {
        Leases {
            generation: AtomicU64::new(0),
            last_used_ms: AtomicU64::new(0),
            table: Mutex::new(Table {
                granted: HashMap::default(),
                delegated: HashMap::default(),
                forgotten: false,
                next: 1,
                lease_end_ms: 0,
                served_stale: false,
                changes: LruCache::new(NonZeroUsize::new(MAX_CHANGES).expect("the bound is not zero")),
                floor: None,
                restarted_at: None,
            }),
        }
    }
}

impl Leases {
    /// The lease's current grant, if it is valid now.
    pub fn grant(&self, lease: &Lease) -> Option<Grant> {
        self.grant_at(proto::clock::monotonic_ms(), lease)
    }

    /// [`Leases::grant`] with the current time from the caller.
    pub fn grant_at(&self, now_ms: u64, lease: &Lease) -> Option<Grant> {
        self.last_used_ms.store(now_ms, Ordering::Relaxed);
        let table = self.table();
        if now_ms >= table.lease_end_ms && !planted(Bug::LeaseForever) {
            return None;
        }
        table.granted.get(lease).copied()
    }

    /// Whether the leases have not expired.
    pub(crate) fn are_valid(&self, now_ms: u64) -> bool {
        now_ms < self.table().lease_end_ms
    }

    /// Whether the lease has expired. If so, its renewal invalidates all that the kernel has cached until then.
    pub fn allow_stale(&self, now_ms: u64) -> bool {
        let mut table = self.table();
        let has_expired = now_ms >= table.lease_end_ms;
        table.served_stale |= has_expired;
        has_expired
    }

    /// When the leases expire unless a reply renews them.
    pub(crate) fn lease_end_ms(&self) -> u64 {
        self.table().lease_end_ms
    }

    /// The current generation. To complete a change locally, take it before checking [`Leases::is_delegated`], and pass
    /// it in [`crate::RequestOptions::local`].
    pub fn as_of(&self) -> LeaseGeneration {
        LeaseGeneration(self.generation.load(Ordering::Acquire))
    }

    /// Whether the session holds this delegation now, so that it may complete changes locally.
    pub fn is_delegated(&self, lease: &Lease) -> bool {
        self.grant(lease).is_some_and(|grant| self.table().delegated.get(lease) == Some(&grant))
    }

    /// When this delegation expires, if the session holds it now.
    pub(crate) fn delegated_until_ms(&self, now_ms: u64, lease: &Lease) -> Option<u64> {
        let grant = self.grant_at(now_ms, lease)?;
        let table = self.table();
        (table.delegated.get(lease) == Some(&grant)).then_some(table.lease_end_ms)
    }

    /// Adds the delegations of an inode that this session has created in a delegated directory. Returns their grants.
    pub fn made(&self, leases: &[Lease]) -> Vec<(Lease, Grant)> {
        let mut table = self.table();
        let table = &mut *table;
        let grant = |lease: &Lease| {
            table.next += 1;
            let grant = Grant(table.next);
            table.granted.insert(*lease, grant);
            table.delegated.insert(*lease, grant);
            (*lease, grant)
        };
        leases.iter().map(grant).collect()
    }

    /// Records the delegations in a reply, after its leases were granted.
    pub(crate) fn add_delegations(&self, leases: &[Lease]) {
        let mut table = self.table();
        for lease in leases {
            if let Some(grant) = table.granted.get(lease).copied() {
                table.delegated.insert(*lease, grant);
            }
        }
        if table.delegated.len() > MAX_LEASES {
            table.forget_delegated();
        }
    }

    /// Whether any of these may have been delegated since the session last returned all delegations. Locally completed
    /// changes may then depend on them.
    pub(crate) fn may_be_delegated(&self, leases: &[Lease]) -> bool {
        let table = self.table();
        table.forgotten || leases.iter().any(|lease| table.delegated.contains_key(lease))
    }

    /// The session is returning all its delegations.
    pub(crate) fn delegations_returned(&self) {
        let mut table = self.table();
        table.delegated.clear();
        table.forgotten = false;
    }

    /// A locally completed change has taken effect at `at`. The caches already show it, so the grants stay valid, even
    /// those that the reply omits. Returns them, so that the caches can advance to `at`.
    pub(crate) fn local_change_applied(
        &self,
        at: Position,
        touched: &[Lease],
        granted: &[Lease],
    ) -> Vec<(Lease, Grant)> {
        let kept: Vec<Lease> = {
            let mut table = self.table();
            touched.iter().chain(granted).for_each(|lease| table.changed(*lease, at));
            let is_held = |lease: &&Lease| !granted.contains(lease) && table.granted.contains_key(lease);
            touched.iter().filter(is_held).chain(granted).copied().collect()
        };
        self.granted(at, &kept)
    }

    /// Ends all leases of a session that is pinned to a mark. The server tracks none of those.
    pub fn forget_all(&self) {
        self.table().granted.clear();
    }

    /// How many leases the table has, including expired ones.
    pub fn held(&self) -> usize {
        self.table().granted.len()
    }

    /// When a cache last checked a lease.
    pub(crate) fn last_used_ms(&self) -> u64 {
        self.last_used_ms.load(Ordering::Relaxed)
    }

    /// Extends the leases to [`LEASE_MS`] after `sent_ms`, for a reply at `at` with no notification missing before it.
    ///
    /// If they had expired, the server may have dropped them silently. Then all are removed, and older replies grant
    /// none. Returns whether the caches must be invalidated for that reason.
    pub fn extend(&self, now_ms: u64, sent_ms: u64, at: Position) -> bool {
        let mut table = self.table();
        let mut has_lost = false;
        let has_expired = now_ms >= table.lease_end_ms;
        if has_expired && !planted(Bug::LeaseForever) && !planted(Bug::LateAnswerRevives) {
            has_lost = std::mem::take(&mut table.served_stale) || !table.granted.is_empty();
            self.generation.fetch_add(1, Ordering::Release);
            table.granted.clear();
            table.forget_delegated();
            table.restarted_at = table.restarted_at.max(Some(at));
        }
        table.lease_end_ms = table.lease_end_ms.max(sent_ms.saturating_add(LEASE_MS));
        has_lost
    }

    /// Adds the leases in a reply at `at`, except those whose data has changed since.
    pub fn granted(&self, at: Position, leases: &[Lease]) -> Vec<(Lease, Grant)> {
        let mut table = self.table();
        if table.floor.is_some_and(|floor| at <= floor) || table.restarted_at.is_some_and(|from| at < from) {
            return Vec::new();
        }
        let table = &mut *table;
        let mut out = Vec::with_capacity(leases.len());
        for lease in leases {
            if table.changes.peek(lease).is_some_and(|changed| at < *changed) && !planted(Bug::GrantFromOldAnswer) {
                continue;
            }
            if table.granted.len() >= MAX_LEASES {
                table.granted.clear();
                table.forget_delegated();
            }
            let next = &mut table.next;
            let grant = table.granted.entry(*lease).or_insert_with(|| {
                *next += 1;
                Grant(*next)
            });
            out.push((*lease, *grant));
        }
        out
    }

    /// Ends the leases whose data another client changed at `at`. The server has also ended their delegations, and
    /// sends no further recall. But if the notification `is_late`, they may have been delegated again since.
    pub fn invalidate(&self, at: Position, leases: &[Lease], is_late: bool) {
        let mut table = self.table();
        self.generation.fetch_add(1, Ordering::Release);
        for lease in leases {
            table.granted.remove(lease);
            table.changed(*lease, at);
            if !is_late {
                table.delegated.remove(lease);
            }
        }
    }

    /// This session's change at `at` has outdated the data under `touched`, and its reply grants `granted`. Data cached
    /// under the old grants is invalid, except as [`RenewedGrant`] allows.
    pub fn own_change_applied(
        &self,
        now_ms: u64,
        at: Position,
        touched: &[Lease],
        granted: &[Lease],
    ) -> (Vec<(Lease, Grant)>, Vec<RenewedGrant>) {
        let mut before = Vec::new();
        {
            let mut table = self.table();
            let is_valid = now_ms < table.lease_end_ms;
            for lease in touched.iter().chain(granted) {
                if let Some(grant) = table.granted.remove(lease)
                    && is_valid
                {
                    before.push((*lease, grant));
                }
                table.changed(*lease, at);
            }
        }
        // A reply that a later one has overtaken lacks the changes in between, so it grants nothing.
        let now = self.granted(at, granted);
        let continued = before
            .into_iter()
            .filter_map(|(lease, before)| {
                let (_, now) = now.iter().find(|(granted, _)| *granted == lease)?;
                Some(RenewedGrant { promise: lease, before, now: *now })
            })
            .collect();
        (now, continued)
    }

    /// Drops all leases, because a change up to `at` may have been missed. Replies up to there grant none.
    pub(crate) fn drop_all(&self, at: Option<Position>) {
        let mut table = self.table();
        self.generation.fetch_add(1, Ordering::Release);
        table.granted.clear();
        table.forget_delegated();
        table.floor = table.floor.max(at);
    }
}

impl Leases {
    fn table(&self) -> MutexGuard<'_, Table> {
        // An interrupted step leaves no lease that the server has not granted, so the table is safe after a panic.
        lock(&self.table)
    }
}

impl Table {
    fn forget_delegated(&mut self) {
        self.forgotten |= !self.delegated.is_empty();
        self.delegated.clear();
    }

    fn changed(&mut self, lease: Lease, at: Position) {
        if let Some(changed) = self.changes.get_mut(&lease) {
            *changed = (*changed).max(at);
            return;
        }
        if let Some((_, forgotten)) = self.changes.push(lease, at) {
            self.floor = self.floor.max(Some(forgotten));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{Epoch, Ino};

    const D: Lease = Lease::Dir(Ino(1));
    const C: Lease = Lease::Content(Ino(2));

    fn at(offset: u64) -> Position {
        Position { epoch: Epoch(1), partition: 0, offset, index: 0 }
    }

    fn leases() -> Leases {
        let leases = Leases::default();
        leases.extend(0, 0, at(0));
        leases
    }

    #[test]
    fn an_invalidated_lease_returns_with_a_new_grant() {
        let p = leases();
        let first = p.granted(at(1), &[D])[0].1;
        assert_eq!(p.grant_at(10, &D), Some(first));
        assert_eq!(p.granted(at(2), &[D]), [(D, first)], "an unbroken lease keeps its grant");
        p.invalidate(at(3), &[D], false);
        assert_eq!(p.grant_at(10, &D), None);
        assert!(p.granted(at(2), &[D]).is_empty(), "a reply older than the change grants nothing");
        assert_ne!(p.granted(at(4), &[D])[0].1, first);
    }

    #[test]
    fn expired_leases_are_not_revived() {
        let p = leases();
        let first = p.granted(at(1), &[D])[0].1;
        assert_eq!(p.grant_at(LEASE_MS - 1, &D), Some(first));
        assert_eq!(p.grant_at(LEASE_MS, &D), None);
        assert!(p.extend(LEASE_MS, LEASE_MS - 1, at(2)), "the lease expired before the reply");
        assert_eq!(p.grant_at(LEASE_MS + 1, &D), None);
        assert!(p.granted(at(1), &[D]).is_empty(), "a late reply from before the expiry grants nothing");
        assert_ne!(p.granted(at(2), &[D])[0].1, first);
    }

    #[test]
    fn a_change_by_this_session_replaces_the_grant() {
        let p = leases();
        let first = p.granted(at(1), &[D])[0].1;
        let (granted, continued) = p.own_change_applied(5, at(2), &[D, C], &[D]);
        assert_ne!(granted[0].1, first);
        assert_eq!(continued, [RenewedGrant { promise: D, before: first, now: granted[0].1 }]);
        assert!(p.granted(at(1), &[C]).is_empty());
        // A reply that arrives after a newer one ends the grant and renews nothing.
        let (granted, continued) = p.own_change_applied(6, at(1), &[D], &[D]);
        assert!(granted.is_empty() && continued.is_empty());
        assert_eq!(p.grant_at(7, &D), None);
    }

    #[test]
    fn a_locally_completed_change_keeps_the_valid_grants() {
        let p = leases();
        let [(_, dir), (_, content)] = p.granted(at(1), &[D, C])[..] else { panic!("both are granted") };
        assert_eq!(p.local_change_applied(at(2), &[D, C], &[D]), [(C, content), (D, dir)]);
        assert_eq!(p.local_change_applied(at(3), &[C], &[]), [(C, content)], "even if the reply grants nothing");
        p.invalidate(at(4), &[C], false);
        assert_eq!(p.local_change_applied(at(5), &[D, C], &[]), [(D, dir)]);
    }

    #[test]
    fn after_a_loss_nothing_older_is_granted() {
        let p = leases();
        p.granted(at(1), &[D]);
        p.drop_all(Some(at(5)));
        assert_eq!(p.grant_at(1, &D), None);
        assert!(p.granted(at(5), &[D]).is_empty());
        assert_eq!(p.granted(at(6), &[D]).len(), 1);
    }
}
