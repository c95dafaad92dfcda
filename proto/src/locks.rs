//! The lock table of one file. The server keeps a table for each file, and a mount keeps one for each delegated file.
//!
//! Range locks and `flock` locks do not conflict. They share one list because a lock of unknown kind can count as both.
//!
//! The locks of one owner never overlap, and adjacent locks of the same mode merge, as in Linux.

use crate::message::{Lock, LockHolder, LockKind, LockMode, LockOwner, LockRange};
use crate::planted::{Bug, planted};
use crate::{RequestNo, SessionId};
use serde::{Deserialize, Serialize};

/// The maximum number of locks on one file.
pub const MAX_HELD_ON_FILE: usize = 4096;
/// The maximum number of locks that one session holds.
pub const MAX_HELD_BY_SESSION: usize = 16_384;

/// A lock that a session holds or requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub session: SessionId,
    pub lock: Lock,
}

impl Held {
    pub fn is_of(&self, session: SessionId, owner: LockOwner) -> bool {
        self.session == session && self.lock.owner == owner
    }

    /// Whether the two locks exclude each other.
    pub fn conflicts(&self, other: &Held) -> bool {
        let (one, two) = (&self.lock, &other.lock);
        let is_shared = match planted(Bug::SharedBesideExclusive) {
            true => one.mode == LockMode::Shared || two.mode == LockMode::Shared,
            false => one.mode == LockMode::Shared && two.mode == LockMode::Shared,
        };
        if is_shared || self.is_of(other.session, two.owner) || !one.range.overlaps(two.range) {
            return false;
        }
        // A process that takes locks of both kinds must not wait for itself.
        let has_unknown_kind = one.owner.kind == LockKind::Unknown || two.owner.kind == LockKind::Unknown;
        if has_unknown_kind && self.session == other.session && one.pid == two.pid && one.pid != 0 {
            return false;
        }
        let (ranges, flocks) = lock_classes(one);
        let (other_ranges, other_flocks) = lock_classes(two);
        (ranges && other_ranges) || (flocks && other_flocks)
    }
}

/// Returns whether the lock counts as a range lock, and whether it counts as a `flock` lock.
fn lock_classes(lock: &Lock) -> (bool, bool) {
    match lock.owner.kind {
        LockKind::Process | LockKind::OpenFile => (true, false),
        LockKind::Flock => (false, true),
        LockKind::Unknown => (true, lock.range == LockRange::WHOLE),
    }
}

/// A request that waits for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    pub number: RequestNo,
    pub wants: Held,
}

/// The held locks and the waiting lock requests of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLocks {
    /// Sorted by start offset.
    held: Vec<Held>,
    /// In arrival order.
    waiting: Vec<Waiter>,
}

impl FileLocks {
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty()
    }

    pub fn held(&self) -> &[Held] {
        &self.held
    }

    pub fn waiting(&self) -> &[Waiter] {
        &self.waiting
    }

    /// The number of locks that `session` holds on this file.
    pub fn held_by(&self, session: SessionId) -> usize {
        self.held.iter().filter(|held| held.session == session).count()
    }

    /// The held locks that conflict with `wants`.
    pub fn blockers<'a>(&'a self, wants: &'a Held) -> impl Iterator<Item = &'a Held> + 'a {
        self.held.iter().filter(|held| held.conflicts(wants))
    }

    /// The first conflicting lock, as `F_GETLK` reports it.
    pub fn holder(&self, wants: &Held) -> Option<LockHolder> {
        self.blockers(wants).next().map(|held| LockHolder {
            range: held.lock.range,
            mode: held.lock.mode,
            pid: if held.session == wants.session { held.lock.pid } else { 0 },
        })
    }

    /// Whether `wants` turns an exclusive lock of its owner into a shared lock.
    pub fn is_downgrade(&self, wants: &Held) -> bool {
        let is_own_exclusive = |held: &Held| {
            held.is_of(wants.session, wants.lock.owner)
                && held.lock.mode == LockMode::Exclusive
                && held.lock.range.overlaps(wants.lock.range)
        };
        wants.lock.mode == LockMode::Shared && self.held.iter().any(is_own_exclusive)
    }

    /// Grants a lock without checking for conflicts. It replaces the owner's locks in that range.
    pub fn take(&mut self, wants: Held) {
        let Held { session, lock } = wants;
        self.give_up(session, lock.owner, lock.range);
        let mut range = lock.range;
        self.held.retain(|held| {
            let touches = held.lock.range.end.checked_add(1) == Some(range.start)
                || range.end.checked_add(1) == Some(held.lock.range.start);
            let can_merge = held.is_of(session, lock.owner) && held.lock.mode == lock.mode && touches;
            if can_merge {
                range.start = range.start.min(held.lock.range.start);
                range.end = range.end.max(held.lock.range.end);
            }
            !can_merge
        });
        self.insert(Held { session, lock: Lock { range, ..lock } });
    }

    /// Unlocks `range` for an owner, and keeps the parts of its locks outside the range. Returns whether anything was
    /// unlocked.
    pub fn give_up(&mut self, session: SessionId, owner: LockOwner, range: LockRange) -> bool {
        let mut rest = Vec::new();
        let before = self.held.len();
        self.held.retain(|held| {
            let is_affected = held.is_of(session, owner) && held.lock.range.overlaps(range);
            if is_affected {
                rest.push(*held);
            }
            !is_affected
        });
        let has_unlocked = self.held.len() != before;
        for held in rest {
            let LockRange { start, end } = held.lock.range;
            if start < range.start {
                let range = LockRange { start, end: range.start - 1 };
                self.insert(Held { lock: Lock { range, ..held.lock }, ..held });
            }
            if end > range.end {
                let range = LockRange { start: range.end + 1, end };
                self.insert(Held { lock: Lock { range, ..held.lock }, ..held });
            }
        }
        has_unlocked
    }

    fn insert(&mut self, new: Held) {
        let index = self.held.partition_point(|held| held.lock.range.start <= new.lock.range.start);
        self.held.insert(index, new);
    }

    pub fn wait(&mut self, waiter: Waiter) {
        self.waiting.push(waiter);
    }

    pub fn stop_waiting(&mut self, session: SessionId, number: RequestNo) {
        self.waiting.retain(|waiter| (waiter.wants.session, waiter.number) != (session, number));
    }

    /// Removes the locks and waiting requests of an ended session.
    pub fn forget(&mut self, session: SessionId) {
        self.held.retain(|held| held.session != session);
        self.waiting.retain(|waiter| waiter.wants.session != session);
    }
}
