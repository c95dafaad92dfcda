//! Owns file locks, their waiters, and the locks that silent sessions leave to a successor.
//!
//! * Ranges split, merge and convert as on Linux. Converting a flock releases it first, and so can lose it.
//! * A new request is checked against held locks only. Waiters get a lock in the transaction that frees it, in order of
//!   arrival.
//! * A request that would close a cycle of waiting processes is refused.
//! * Locks and waiters end with their session. A successor may reclaim the locks ([`courtesy`]).
//! * The holder of a file's delegation grants its locks locally. A file is therefore not delegated while another
//!   session holds or awaits a lock on it, and other sessions' lock requests wait for a recall.

mod courtesy;

pub(super) use courtesy::CourtesyLocks;

use super::features::Feature;
use super::queue::{Queue, WaitReason};
use super::rows::{InodeRow, Shared, Transaction, inode_key};
use super::sessions::{ReplyTo, Sessions};
use proto::locks::{FileLocks, Held, MAX_HELD_BY_SESSION, MAX_HELD_ON_FILE, Waiter};
use proto::message::{Lease, Lock, LockKind, LockOp, LockOwner, LockRange, Locked, Outcome, Refusal};
use proto::planted::{Bug, planted};
use proto::{Ino, RequestNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The most lock requests that can wait on one file.
const MAX_WAITING_ON_FILE: usize = 256;
/// The most locks that one deadlock search examines. A larger cycle goes undetected.
const MAX_DEADLOCK_STEPS: usize = 65_536;

#[cfg(test)]
thread_local! {
    /// The locks and waiters that searches for deadlocks have looked at.
    pub(crate) static EXAMINED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The locks of live and dormant sessions.
#[derive(Default)]
pub struct Locks {
    state: LocksState,
    lock_counts: LockCounts,
}

/// The part of [`Locks`] that checkpoints store.
#[derive(Clone, Default)]
pub struct LocksState {
    pub files: BTreeMap<Ino, Shared<FileLocks>>,
    pub courtesy: CourtesyLocks,
}

/// The number of locks that each session holds, in total and per file. Derived from the files' locks.
#[derive(Default, PartialEq, Eq)]
pub struct LockCounts(BTreeMap<SessionId, (usize, BTreeMap<Ino, usize>)>);

impl Locks {
    pub fn restore(state: LocksState) -> Locks {
        let mut locks = Locks { state, ..Locks::default() };
        locks.index_locks();
        locks
    }

    pub fn state(&self) -> &LocksState {
        &self.state
    }

    pub fn lock_counts(&self) -> &LockCounts {
        &self.lock_counts
    }

    pub fn files(&self) -> &BTreeMap<Ino, Shared<FileLocks>> {
        &self.state.files
    }

    /// Rebuilds the lock counts after a checkpoint is loaded.
    fn index_locks(&mut self) {
        for (ino, file) in &self.state.files {
            let sessions: BTreeSet<SessionId> = file.held().iter().map(|held| held.session).collect();
            for id in sessions {
                self.lock_counts.set(id, *ino, file.held_by(id));
            }
        }
    }

    pub fn lock_op(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &mut Queue,
        to: ReplyTo,
        op: &LockOp,
    ) -> Result<Outcome, Refusal> {
        match op {
            LockOp::Lock { ino, lock, wait } => self.lock(txn, sessions, queue, *ino, *lock, wait.then_some(to)),
            LockOp::Unlock { ino, owner, range } => self.unlock(txn, sessions, queue, *ino, *owner, *range),
            LockOp::Test { ino, lock } => {
                txn.results.reads_inode(*ino);
                txn.inode(*ino)?;
                let wants = validate_lock(to.session, *lock)?;
                let holder = self.state.files.get(ino).and_then(|file| file.holder(&wants));
                if holder.is_none() {
                    self.state.courtesy.reported_free(*ino, &wants);
                }
                Ok(Outcome::Holder(holder))
            }
        }
    }

    /// Whether another session has a lock on this file, waits for one or may reclaim one.
    pub fn is_locked_by_other(&self, ino: Ino, id: SessionId) -> bool {
        let is_other = |file: &Shared<FileLocks>| {
            let held = file.held().iter().map(|held| held.session);
            held.chain(file.waiting().iter().map(|waiter| waiter.wants.session)).any(|session| session != id)
        };
        let is_locked = self.state.files.get(&ino).is_some_and(is_other) || self.state.courtesy.has_locks_on(ino);
        is_locked && !planted(Bug::DelegateLocked)
    }

    fn locks_of(&self, id: SessionId) -> Vec<(Ino, Held)> {
        let files = self.lock_counts.0.get(&id).into_iter().flat_map(|(_, files)| files.keys());
        let all = files.flat_map(|ino| self.state.files[ino].held().iter().map(|held| (*ino, *held)));
        all.filter(|(_, held)| held.session == id).collect()
    }

    /// Grants all of these locks or none, to a session that neither holds nor awaits one on the file.
    fn lock_all(
        &mut self,
        sessions: &Sessions,
        queue: &Queue,
        version: u32,
        ino: Ino,
        id: SessionId,
        locks: &[Lock],
    ) -> bool {
        let holds = self.state.files.get(&ino).is_some_and(|file| file.held_by(id) > 0);
        if holds
            || queue.waits_for_locks(id).any(|awaited| awaited == ino)
            || sessions.is_delegated_to_other(&Lease::Content(ino), id)
        {
            return false;
        }
        for lock in locks {
            match validate_lock(id, *lock) {
                Ok(wants) if !self.is_blocked(ino, &wants) && self.is_within_limits(ino, &wants) => {
                    self.take_lock(version, ino, wants)
                }
                _ => {
                    self.edit_locks(ino, id, |file| file.forget(id));
                    return false;
                }
            }
        }
        true
    }

    /// Grants a lock, or queues the request. Without a `waiter`, a conflict refuses the request instead of queueing it.
    fn lock(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &mut Queue,
        ino: Ino,
        lock: Lock,
        waiter: Option<ReplyTo>,
    ) -> Result<Outcome, Refusal> {
        let id = txn.ctx.by;
        txn.results.reads_inode(ino);
        txn.inode(ino)?;
        let wants = validate_lock(id, lock)?;
        // Only a grant reveals the file's state. Any other reply need not wait for invalidations.
        txn.results.reads.clear();
        let mut was_released = false;
        if lock.owner.kind == LockKind::Flock && !self.is_held(ino, &wants) {
            was_released = self.edit_locks(ino, id, |file| file.give_up(id, lock.owner, LockRange::WHOLE));
        }
        if !self.is_blocked(ino, &wants) {
            if !self.is_within_limits(ino, &wants) {
                return Err(Refusal::NoLocks);
            }
            txn.results.reads_inode(ino);
            self.grant_lock(txn, sessions, queue, ino, wants, was_released);
            return Ok(Outcome::Locked(locked(txn, ino)));
        }
        if was_released {
            self.wake(txn, sessions, queue, ino);
        }
        let to = waiter.ok_or(Refusal::WouldBlock)?;
        if self.would_deadlock(queue, ino, &wants) {
            return Err(Refusal::Deadlock);
        }
        let waiting = self.state.files.get(&ino).map_or(0, |file| file.waiting().len());
        if waiting >= MAX_WAITING_ON_FILE || !queue.can_queue(sessions, id) {
            return Err(Refusal::NoLocks);
        }
        self.edit_locks(ino, id, |file| file.wait(Waiter { number: to.number, wants }));
        queue.add_waiter(to, WaitReason::Lock(ino));
        Ok(Outcome::Waiting)
    }

    fn unlock(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &mut Queue,

        ino: Ino,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<Outcome, Refusal> {
        let id = txn.ctx.by;
        if ino.namespace() != txn.ctx.namespace {
            return Err(Refusal::NotPermitted);
        }
        if !range.is_valid() {
            return Err(Refusal::Invalid);
        }
        let Some(file) = self.state.files.get(&ino) else { return Ok(Outcome::Done) };
        // Unlocking the middle of a range splits the lock in two.
        if file.held().len() >= MAX_HELD_ON_FILE {
            let mut after = (**file).clone();
            after.give_up(id, owner, range);
            if after.held().len() > MAX_HELD_ON_FILE {
                return Err(Refusal::NoLocks);
            }
        }
        if self.edit_locks(ino, id, |file| file.give_up(id, owner, range)) {
            self.wake(txn, sessions, queue, ino);
        }
        Ok(Outcome::Done)
    }

    /// Releases an ended session's locks and drops its queued requests.
    pub fn end_locks(&mut self, txn: &mut Transaction, sessions: &mut Sessions, queue: &mut Queue, id: SessionId) {
        let waited = queue.waits_for_locks(id);
        let held = self.lock_counts.0.get(&id).into_iter().flat_map(|(_, files)| files.keys().copied());
        let files: BTreeSet<Ino> = waited.chain(held).collect();
        queue.remove_session(id);
        if planted(Bug::LockOutlivesSession) {
            return;
        }
        for ino in files {
            self.edit_locks(ino, id, |file| file.forget(id));
            self.wake(txn, sessions, queue, ino);
        }
    }

    /// Drops all locks without waking waiters, because all sessions are ending.
    pub fn drop_locks(&mut self) {
        self.state.files.clear();
        self.lock_counts = LockCounts::default();
    }

    pub fn stop_waiting_for_lock(&mut self, ino: Ino, id: SessionId, number: RequestNo) {
        self.edit_locks(ino, id, |file| file.stop_waiting(id, number));
    }

    fn is_held(&self, ino: Ino, wants: &Held) -> bool {
        self.state.files.get(&ino).is_some_and(|file| file.held().contains(wants))
    }

    fn is_blocked(&self, ino: Ino, wants: &Held) -> bool {
        self.state.files.get(&ino).is_some_and(|file| file.blockers(wants).next().is_some())
    }

    /// Whether the file and the session stay within their lock limits if `wants` is granted.
    fn is_within_limits(&self, ino: Ino, wants: &Held) -> bool {
        let total = self.lock_counts.total(wants.session);
        let Some(file) = self.state.files.get(&ino) else { return total < MAX_HELD_BY_SESSION };
        // A new lock that splits an existing lock adds at most two entries.
        if file.held().len() + 2 <= MAX_HELD_ON_FILE && total + 2 <= MAX_HELD_BY_SESSION {
            return true;
        }
        let mut after = (**file).clone();
        after.take(*wants);
        let more = after.held().len().saturating_sub(file.held().len());
        more == 0 || (after.held().len() <= MAX_HELD_ON_FILE && total + more <= MAX_HELD_BY_SESSION)
    }

    /// Changes a file's locks for one session.
    fn edit_locks<T>(&mut self, ino: Ino, id: SessionId, edit: impl FnOnce(&mut FileLocks) -> T) -> T {
        let file = self.state.files.entry(ino).or_insert_with(|| Shared::new(FileLocks::default()));
        let done = edit(file);
        let count = file.held_by(id);
        if file.is_empty() {
            self.state.files.remove(&ino);
        }
        self.lock_counts.set(id, ino, count);
        done
    }

    fn take_lock(&mut self, version: u32, ino: Ino, wants: Held) {
        self.edit_locks(ino, wants.session, |file| file.take(wants));
        if Feature::DormantSessions.is_in(version) {
            self.state.courtesy.lock_granted(ino, &wants);
        }
    }

    /// Grants a lock that has no conflict.
    fn grant_lock(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &mut Queue,
        ino: Ino,
        wants: Held,
        was_released: bool,
    ) {
        let is_downgrade = self.state.files.get(&ino).is_some_and(|file| file.is_downgrade(&wants));
        self.take_lock(txn.ctx.version, ino, wants);
        if is_downgrade || was_released {
            self.wake(txn, sessions, queue, ino);
        }
        self.refuse_deadlocked_waiters(txn, sessions, queue, ino, &[wants]);
    }

    /// After a release, grants locks to the waiters that are no longer blocked, in order of arrival.
    fn wake(&mut self, txn: &mut Transaction, sessions: &mut Sessions, queue: &mut Queue, ino: Ino) {
        if planted(Bug::UnlockWakesNobody) {
            return;
        }
        let mut next = 0;
        let mut granted = Vec::new();
        while let Some(file) = self.state.files.get(&ino)
            && let Some(&Waiter { number, wants }) = file.waiting().get(next)
        {
            if self.is_blocked(ino, &wants) {
                next += 1;
                continue;
            }
            self.edit_locks(ino, wants.session, |file| file.stop_waiting(wants.session, number));
            let result = match self.is_within_limits(ino, &wants) {
                true => {
                    // A downgrade may unblock an earlier waiter.
                    if self.state.files.get(&ino).is_some_and(|file| file.is_downgrade(&wants)) {
                        next = 0;
                    }
                    self.take_lock(txn.ctx.version, ino, wants);
                    granted.push(wants);
                    Ok(Outcome::Locked(locked(txn, ino)))
                }
                false => Err(Refusal::NoLocks),
            };
            queue.complete(txn, sessions, wants.session, number, result, &leases_of_inode(ino));
        }
        self.refuse_deadlocked_waiters(txn, sessions, queue, ino, &granted);
    }

    /// Refuses the waiters that the newly `granted` locks have put into a deadlock.
    fn refuse_deadlocked_waiters(
        &mut self,
        txn: &mut Transaction,
        sessions: &mut Sessions,
        queue: &mut Queue,
        ino: Ino,
        granted: &[Held],
    ) {
        let waiting = self.state.files.get(&ino).map_or(Vec::new(), |file| file.waiting().to_vec());
        for Waiter { number, wants } in waiting {
            let is_new = granted.iter().any(|held| held.conflicts(&wants));
            if is_new && self.would_deadlock(queue, ino, &wants) {
                self.stop_waiting_for_lock(ino, wants.session, number);
                queue.complete(txn, sessions, wants.session, number, Err(Refusal::Deadlock), &[]);
            }
        }
    }

    /// Whether an owner that blocks `wants` waits, directly or indirectly, for the owner of `wants`.
    fn would_deadlock(&self, queue: &Queue, ino: Ino, wants: &Held) -> bool {
        if !may_deadlock(&wants.lock.owner) {
            return false;
        }
        let requester = (wants.session, wants.lock.owner);
        let mut steps = 0;
        let mut seen = BTreeSet::new();
        // Cache the awaited locks per session, because many blocking owners can belong to one session.
        let mut waits = BTreeMap::new();
        let mut found = self.blocking_owners(ino, wants, &mut steps);
        while let Some((session, owner)) = found.pop() {
            if (session, owner) == requester {
                return true;
            }
            if steps > MAX_DEADLOCK_STEPS || !seen.insert((session, owner)) {
                continue;
            }
            let of_session = waits.entry(session).or_insert_with(|| self.waits_by_owner(queue, session));
            for (ino, wants) in of_session.get(&owner).into_iter().flatten() {
                found.extend(self.blocking_owners(*ino, wants, &mut steps));
            }
        }
        false
    }

    /// The locks that each owner in a session waits for, ordered by inode and then by arrival.
    fn waits_by_owner(&self, queue: &Queue, id: SessionId) -> BTreeMap<LockOwner, Vec<(Ino, Held)>> {
        let files: BTreeSet<Ino> = queue.waits_for_locks(id).collect();
        let mut waits: BTreeMap<LockOwner, Vec<(Ino, Held)>> = BTreeMap::new();
        for ino in files {
            let waiting = self.state.files.get(&ino).into_iter().flat_map(|file| file.waiting());
            #[cfg(test)]
            let waiting = waiting.inspect(|_| EXAMINED.set(EXAMINED.get() + 1));
            for Waiter { wants, .. } in waiting.filter(|waiter| waiter.wants.session == id) {
                waits.entry(wants.lock.owner).or_default().push((ino, *wants));
            }
        }
        waits
    }

    /// The processes whose locks conflict with `wants`.
    fn blocking_owners(&self, ino: Ino, wants: &Held, steps: &mut usize) -> Vec<(SessionId, LockOwner)> {
        let Some(file) = self.state.files.get(&ino) else { return Vec::new() };
        *steps += file.held().len() + 1;
        #[cfg(test)]
        EXAMINED.set(EXAMINED.get() + file.held().len());
        let blockers = file.blockers(wants).map(|held| (held.session, held.lock.owner));
        blockers.filter(|(_, owner)| may_deadlock(owner)).collect()
    }
}

impl LockCounts {
    fn total(&self, id: SessionId) -> usize {
        self.0.get(&id).map_or(0, |(total, _)| *total)
    }

    /// The number of locks of all sessions.
    pub fn all(&self) -> u64 {
        self.0.values().map(|(total, _)| *total as u64).sum()
    }

    fn set(&mut self, id: SessionId, ino: Ino, count: usize) {
        let (total, files) = self.0.entry(id).or_default();
        let before = if count == 0 { files.remove(&ino) } else { files.insert(ino, count) };
        *total = *total + count - before.unwrap_or(0);
        if files.is_empty() {
            self.0.remove(&id);
        }
    }
}

/// The other sessions' delegations that must be recalled before this lock request can run.
pub fn blocking_delegations(sessions: &Sessions, id: SessionId, op: &LockOp) -> BTreeSet<Lease> {
    let needed = match op {
        LockOp::Lock { ino, .. } | LockOp::Test { ino, .. } => Some(Lease::Content(*ino)),
        // While this session holds a lock on the file, no other session has its delegation.
        LockOp::Unlock { .. } => None,
    };
    let is_elsewhere =
        |lease: &Lease| sessions.is_delegated_to_other(lease, id) && !planted(Bug::LockIgnoresDelegation);
    needed.into_iter().filter(is_elsewhere).collect()
}

/// Whether deadlock detection covers this owner. An owner of unknown kind may be a process. Unlike a flock, it also
/// keeps its shared lock during an upgrade, so two upgrades could wait forever.
fn may_deadlock(owner: &LockOwner) -> bool {
    matches!(owner.kind, LockKind::Process | LockKind::Unknown)
}

/// Validates the range of a requested lock.
fn validate_lock(session: SessionId, lock: Lock) -> Result<Held, Refusal> {
    let fits = lock.range.is_valid() && (lock.owner.kind != LockKind::Flock || lock.range == LockRange::WHOLE);
    if fits { Ok(Held { session, lock }) } else { Err(Refusal::Invalid) }
}

/// The leases whose invalidations a lock grant waits for, because its new holder sees all earlier writes.
fn leases_of_inode(ino: Ino) -> [Lease; 3] {
    [Lease::Inode(ino), Lease::Dir(ino), Lease::Content(ino)]
}

fn locked(txn: &mut Transaction, ino: Ino) -> Locked {
    let row: Option<InodeRow> = txn.rows.get(&inode_key(ino));
    Locked { version: row.map_or(txn.ctx.at, |row| row.attr.version) }
}
