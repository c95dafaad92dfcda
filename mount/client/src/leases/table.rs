//! The cache leases that the session holds.
//!
//! A cache entry stores its lease and [`Grant`], and is valid while [`Leases::grant`] returns that grant.
//!
//! * An invalidated, expired or lost lease never returns: a later grant has a new generation.
//! * A reply grants no lease on something that may have changed at or after the reply's position.
//! * All leases expire [`LEASE_MS`] after the last acknowledged record was sent.

use foldhash::HashMap;
use lru::LruCache;
use proto::Position;
use proto::message::Promise;
use proto::planted::{Bug, planted};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// How long promises are relied on, in milliseconds from the sending of the last
/// answered record: 2 s less than the server counts from its admission.
pub const LEASE_MS: u64 = 8_000;

/// Promises remembered at once; the server gives at most 65,536 a session.
const MAX_LEASES: usize = 1 << 17;

/// Things whose last change is remembered one by one; what falls out of this
/// memory raises the position below which nothing is granted at all.
const MAX_CHANGES: usize = 1 << 16;

/// One life of a promise. Two grants are equal only if the promise held without
/// a break from the one to the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Grant(u64);

/// An own change's answer has renewed a promise: `before` counted right up to it,
/// so whatever was cached under `before` and is not what the change itself
/// touched may be stamped with `now`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewedGrant {
    pub promise: Promise,
    pub before: Grant,
    pub now: Grant,
}

/// A moment, as far as delegations go: whether any was taken back since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGeneration(u64);

/// The promises of one session on one partition. All times are milliseconds of
/// one monotonic clock.
pub struct Leases {
    /// How often promises have ended otherwise than by time.
    generation: AtomicU64,
    /// When a grant was last asked for: what keeps a mount from being idle.
    last_used_ms: AtomicU64,
    table: Mutex<Table>,
}

struct Table {
    granted: HashMap<Promise, Grant>,
    /// What is delegated to this session beside, while that grant counts.
    delegated: HashMap<Promise, Grant>,
    /// Of what else was delegated nobody knows any more, since the server was last told that all is given up.
    forgotten: bool,
    next: u64,
    /// Promises count before this moment.
    lease_end_ms: u64,
    /// Cached data has been served since the lease expired.
    served_stale: bool,
    changes: LruCache<Promise, Position>,
    /// Answers at or before this position grant nothing.
    floor: Option<Position>,
    /// Answers before this position grant nothing: the lease ran out there and began anew.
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
    /// The promise's current grant, if it counts right now.
    pub fn grant(&self, lease: &Promise) -> Option<Grant> {
        self.grant_at(proto::clock::monotonic_ms(), lease)
    }

    /// [`Leases::grant`] at a moment that the caller knows.
    pub fn grant_at(&self, now_ms: u64, lease: &Promise) -> Option<Grant> {
        self.last_used_ms.store(now_ms, Ordering::Relaxed);
        let table = self.table();
        if now_ms >= table.lease_end_ms && !planted(Bug::LeaseForever) {
            return None;
        }
        table.granted.get(lease).copied()
    }

    /// Whether promises count at this moment, whichever there are.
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

    /// Until when they count if nothing more is heard.
    pub(crate) fn lease_end_ms(&self) -> u64 {
        self.table().lease_end_ms
    }

    /// Now. Whoever answers for something takes this before looking whether it may ([`Leases::is_delegated`]), and
    /// submits the change on these terms ([`crate::RequestOptions::local`]).
    pub fn as_of(&self) -> LeaseGeneration {
        LeaseGeneration(self.generation.load(Ordering::Acquire))
    }

    /// Whether nobody else has to do with it, right now: this session may answer for it.
    pub fn is_delegated(&self, lease: &Promise) -> bool {
        self.grant(lease).is_some_and(|grant| self.table().delegated.get(lease) == Some(&grant))
    }

    /// Until when it may be answered for at most, if it may be right now.
    pub(crate) fn delegated_until_ms(&self, now_ms: u64, lease: &Promise) -> Option<u64> {
        let grant = self.grant_at(now_ms, lease)?;
        let table = self.table();
        (table.delegated.get(lease) == Some(&grant)).then_some(table.lease_end_ms)
    }

    /// What this session has just made is its own, by the delegation of where it was made. Gives the grants.
    pub fn made(&self, leases: &[Promise]) -> Vec<(Promise, Grant)> {
        let mut table = self.table();
        let table = &mut *table;
        let grant = |lease: &Promise| {
            table.next += 1;
            let grant = Grant(table.next);
            table.granted.insert(*lease, grant);
            table.delegated.insert(*lease, grant);
            (*lease, grant)
        };
        leases.iter().map(grant).collect()
    }

    /// An answer delegates these, which it has granted.
    pub(crate) fn add_delegations(&self, leases: &[Promise]) {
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

    /// Whether any of these may have been delegated since the server was last told that all is given up, so that something may have
    /// been answered under that.
    pub(crate) fn may_be_delegated(&self, leases: &[Promise]) -> bool {
        let table = self.table();
        table.forgotten || leases.iter().any(|lease| table.delegated.contains_key(lease))
    }

    /// The server is being told that all is given up.
    pub(crate) fn delegations_returned(&self) {
        let mut table = self.table();
        table.delegated.clear();
        table.forgotten = false;
    }

    /// A change that was answered under delegations has taken effect at `at`: what it touched is as it was known here, so
    /// grants go on, also those that its answer does not repeat. Gives them, since what is known is to be brought up to it.
    pub(crate) fn local_change_applied(
        &self,
        at: Position,
        touched: &[Promise],
        granted: &[Promise],
    ) -> Vec<(Promise, Grant)> {
        let kept: Vec<Promise> = {
            let mut table = self.table();
            touched.iter().chain(granted).for_each(|lease| table.changed(*lease, at));
            let is_held = |lease: &&Promise| !granted.contains(lease) && table.granted.contains_key(lease);
            touched.iter().filter(is_held).chain(granted).copied().collect()
        };
        self.granted(at, &kept)
    }

    /// How many promises are held, lapsed or not.
    pub fn held(&self) -> usize {
        self.table().granted.len()
    }

    /// When a grant was last asked for.
    pub(crate) fn last_used_ms(&self) -> u64 {
        self.last_used_ms.load(Ordering::Relaxed)
    }

    /// A record sent at `sent_ms` has been answered, with nothing lost before it
    /// and as of `at`: promises now count until [`LEASE_MS`] after its sending. If
    /// they had run out before, the server may have let them go silently: none is
    /// kept, nor taken from older answers that come late. Returns whether any was lost.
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

    /// What an answer at `at` promises; things that have changed since are left out.
    pub fn granted(&self, at: Position, leases: &[Promise]) -> Vec<(Promise, Grant)> {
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

    /// These things have changed at `at`, by someone else: the promises are over. So are their delegations in the server, which
    /// no later push recalls; but what a push names that `is_late` may have been delegated anew since.
    pub fn broken(&self, at: Position, leases: &[Promise], is_late: bool) {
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

    /// An own change at `at` has touched these things and its answer promises
    /// `granted` of them anew. Everything cached about them before is void,
    /// except as [`RenewedGrant`] says.
    pub fn changed_here(
        &self,
        now_ms: u64,
        at: Position,
        touched: &[Promise],
        granted: &[Promise],
    ) -> (Vec<(Promise, Grant)>, Vec<RenewedGrant>) {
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
        // An answer that was overtaken by a later one's says nothing about what came between, and is granted nothing.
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

    /// Something may have been missed up to `at`: no promise is kept, and no
    /// answer up to there grants any.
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
        // Every step leaves a table that promises less or the same, so it stays right after a panic.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn forget_delegated(&mut self) {
        self.forgotten |= !self.delegated.is_empty();
        self.delegated.clear();
    }

    fn changed(&mut self, lease: Promise, at: Position) {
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

    const D: Promise = Promise::Dir(Ino(1));
    const C: Promise = Promise::Content(Ino(2));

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
        assert_eq!(p.granted(at(2), &[D]), [(D, first)], "a promise kept is one grant");
        p.broken(at(3), &[D], false);
        assert_eq!(p.grant_at(10, &D), None);
        assert!(p.granted(at(2), &[D]).is_empty(), "an answer older than the change grants nothing");
        assert_ne!(p.granted(at(4), &[D])[0].1, first);
    }

    #[test]
    fn expired_leases_are_not_revived() {
        let p = leases();
        let first = p.granted(at(1), &[D])[0].1;
        assert_eq!(p.grant_at(LEASE_MS - 1, &D), Some(first));
        assert_eq!(p.grant_at(LEASE_MS, &D), None);
        assert!(p.extend(LEASE_MS, LEASE_MS - 1, at(2)), "it had run out before the answer came");
        assert_eq!(p.grant_at(LEASE_MS + 1, &D), None);
        assert!(p.granted(at(1), &[D]).is_empty(), "an answer from before that comes late grants nothing");
        assert_ne!(p.granted(at(2), &[D])[0].1, first);
    }

    #[test]
    fn a_change_by_this_session_replaces_the_grant() {
        let p = leases();
        let first = p.granted(at(1), &[D])[0].1;
        let (granted, continued) = p.changed_here(5, at(2), &[D, C], &[D]);
        assert_ne!(granted[0].1, first);
        assert_eq!(continued, [RenewedGrant { promise: D, before: first, now: granted[0].1 }]);
        assert!(p.granted(at(1), &[C]).is_empty());
        // An answer that comes late, after a newer one's: its grant is over, and nothing goes on.
        let (granted, continued) = p.changed_here(6, at(1), &[D], &[D]);
        assert!(granted.is_empty() && continued.is_empty());
        assert_eq!(p.grant_at(7, &D), None);
    }

    #[test]
    fn a_locally_completed_change_keeps_the_valid_grants() {
        let p = leases();
        let [(_, dir), (_, content)] = p.granted(at(1), &[D, C])[..] else { panic!("both are granted") };
        assert_eq!(p.local_change_applied(at(2), &[D, C], &[D]), [(C, content), (D, dir)]);
        assert_eq!(p.local_change_applied(at(3), &[C], &[]), [(C, content)], "whatever the answer grants");
        p.broken(at(4), &[C], false);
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
