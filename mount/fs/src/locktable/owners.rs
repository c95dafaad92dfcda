//! The locks held on one file through this mount.

use proto::locks::{FileLocks, Held, MAX_HELD_BY_SESSION, MAX_HELD_ON_FILE};
use proto::message::{Lock, LockHolder, LockKind, LockOwner, LockRange};
use proto::{Ino, SessionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The locks on one file, by owner. While no other client uses the file and no request awaits the server's decision,
/// this table equals the server's once all sent requests are applied.
pub struct Owners {
    owners: BTreeMap<LockOwner, Owner>,
    table: FileLocks,
    /// How many locks this mount has, on all files.
    total: Arc<AtomicUsize>,
    in_flight: RequestGuard,
    /// Counts the locks that had to be released because they were granted after their caller gave up.
    abandoned_grants: u64,
    /// For a SQLite `-shm` file, the `-wal` file that its locks protect.
    pub wal: Option<Ino>,
}

/// Marks a lock request as in flight until its reply is recorded.
#[derive(Clone, Default)]
pub struct RequestGuard(Arc<()>);

struct Owner {
    pid: u32,
    /// The session that has the locks.
    session: SessionId,
    /// The handles through which the locks were taken, by handle number.
    handles: BTreeMap<u64, LostFlag>,
}

/// Set for a file handle when a lock taken through it is lost.
#[derive(Clone, Default)]
pub struct LostFlag(Arc<AtomicBool>);

impl LostFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// An owner whose locks ended with their session.
pub struct Lost {
    pub owner: LockOwner,
    pub session: SessionId,
    pub pid: u32,
}

/// Whether a lock is available, according to the local table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    Free,
    Taken,
    /// Only the server can decide.
    Unknown,
}

impl Owners {
    pub fn new(total: Arc<AtomicUsize>) -> Owners {
        Owners {
            owners: BTreeMap::new(),
            table: FileLocks::default(),
            total,
            in_flight: RequestGuard::default(),
            abandoned_grants: 0,
            wal: None,
        }
    }

    /// The session that holds locks on the file, if any.
    pub fn session(&self) -> Option<SessionId> {
        self.owners.values().next().map(|owner| owner.session)
    }

    /// Marks a lock request as in flight until the guard is dropped.
    pub fn begin_request(&self) -> RequestGuard {
        self.in_flight.clone()
    }

    /// Whether the server's table will equal this table once all requests of `session` are applied.
    fn matches_server(&self, session: SessionId) -> bool {
        let has_requests = Arc::strong_count(&self.in_flight.0) > 1;
        !has_requests && self.owners.values().all(|owner| owner.session == session)
    }

    /// Predicts whether the server would grant a lock. Near the limits on the number of locks, the server decides.
    pub fn find(&self, wanted: &Held) -> Availability {
        // A flock conversion releases the old lock first, so a failed conversion loses it.
        let is_conversion = wanted.lock.owner.kind == LockKind::Flock && self.owners.contains_key(&wanted.lock.owner);
        if !self.matches_server(wanted.session) || !self.has_capacity() {
            return Availability::Unknown;
        }
        match self.table.blockers(wanted).next() {
            None => Availability::Free,
            Some(_) if is_conversion => Availability::Unknown,
            Some(_) => Availability::Taken,
        }
    }

    /// Whether a local lock or unlock is sure to stay within the limits. Splitting a range adds up to two locks, and
    /// half of the session's limit is left for requests that the server decides.
    pub fn has_capacity(&self) -> bool {
        self.table.held().len() + 2 <= MAX_HELD_ON_FILE
            && self.total.load(Ordering::Relaxed) + 2 <= MAX_HELD_BY_SESSION / 2
    }

    /// The holder of a conflicting lock. The outer `None` means that only the server knows.
    pub fn holder(&self, wanted: &Held) -> Option<Option<LockHolder>> {
        self.matches_server(wanted.session).then(|| self.table.holder(wanted))
    }

    pub fn add(&mut self, lock: Lock, session: SessionId, number: u64, handle: LostFlag) {
        self.edit(|table| table.take(Held { session, lock }));
        let new = || Owner { pid: lock.pid, session, handles: BTreeMap::new() };
        self.owners.entry(lock.owner).or_insert_with(new).handles.insert(number, handle);
    }

    pub fn remove(&mut self, of: LockOwner, range: LockRange) {
        let Some(session) = self.owners.get(&of).map(|owner| owner.session) else { return };
        self.edit(|table| table.give_up(session, of, range));
        if !self.table.held().iter().any(|held| held.is_of(session, of)) {
            self.owners.remove(&of);
        }
    }

    /// How many locks overlap a range.
    pub fn count_in(&self, range: LockRange) -> usize {
        self.table.held().iter().filter(|held| held.lock.range.overlaps(range)).count()
    }

    /// Whether an owner holds a lock that overlaps the range.
    pub fn has(&self, of: LockOwner, range: LockRange) -> bool {
        self.table.held().iter().any(|held| held.lock.owner == of && held.lock.range.overlaps(range))
    }

    /// Returns whether a lock granted after its caller gave up must be released, and counts it if so. The lock stays if
    /// its owner already held a lock in the range.
    pub fn count_if_unwanted(&mut self, lock: &Lock) -> bool {
        let is_unwanted = !self.has(lock.owner, lock.range);
        self.abandoned_grants += u64::from(is_unwanted);
        is_unwanted
    }

    /// Counts the locks released because their callers gave up. Such a release during a lock call may also release the
    /// new lock.
    pub fn abandoned_grants(&self) -> u64 {
        self.abandoned_grants
    }

    /// The owners with this number that are of one of these kinds.
    pub fn of(&self, id: u64, kinds: &[LockKind]) -> Vec<LockOwner> {
        let all = kinds.iter().map(|kind| LockOwner { id, kind: *kind });
        all.filter(|owner| self.owners.contains_key(owner)).collect()
    }

    /// The owners whose locks end when this handle is closed.
    pub fn of_handle(&self, number: u64) -> Vec<LockOwner> {
        let ends = |(of, owner): (&LockOwner, &Owner)| {
            (of.kind != LockKind::Process && owner.handles.contains_key(&number)).then_some(*of)
        };
        self.owners.iter().filter_map(ends).collect()
    }

    /// Removes and returns the owners whose locks belong to a session other than `session`.
    pub fn take_lost(&mut self, session: Option<SessionId>) -> Vec<Lost> {
        let is_lost = |owner: &Owner| Some(owner.session) != session;
        let lost: Vec<LockOwner> = self.owners.iter().filter(|(_, owner)| is_lost(owner)).map(|(of, _)| *of).collect();
        let take = |of: &LockOwner| {
            let owner = self.owners.remove(of)?;
            self.edit(|table| table.give_up(owner.session, *of, LockRange::WHOLE));
            // Set under the mutex, so a thread that finds the locks gone also finds the flags set.
            owner.handles.values().for_each(|lost| lost.0.store(true, Ordering::Release));
            Some(Lost { owner: *of, session: owner.session, pid: owner.pid })
        };
        lost.iter().filter_map(take).collect()
    }

    fn edit<T>(&mut self, edit: impl FnOnce(&mut FileLocks) -> T) -> T {
        self.total.fetch_sub(self.table.held().len(), Ordering::Relaxed);
        let done = edit(&mut self.table);
        self.total.fetch_add(self.table.held().len(), Ordering::Relaxed);
        done
    }
}

impl Drop for Owners {
    fn drop(&mut self) {
        self.total.fetch_sub(self.table.held().len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::LockMode;

    const SESSION: SessionId = SessionId([1; 16]);

    fn lock(id: u64, kind: LockKind, mode: LockMode, start: u64, end: u64) -> Lock {
        Lock { owner: LockOwner { id, kind }, pid: 0, range: LockRange { start, end }, mode }
    }

    fn add(owners: &mut Owners, lock: Lock) {
        owners.add(lock, SESSION, 1, LostFlag::default());
    }

    fn find(owners: &Owners, lock: Lock) -> Availability {
        owners.find(&Held { session: SESSION, lock })
    }

    #[test]
    fn conflicts_are_detected_to_the_byte() {
        let total = Arc::<AtomicUsize>::default();
        let mut owners = Owners::new(total.clone());
        let range = |id, start, end| lock(id, LockKind::Process, LockMode::Exclusive, start, end);
        add(&mut owners, range(7, 0, 9));
        add(&mut owners, range(7, 20, 29));
        assert_eq!(total.load(Ordering::Relaxed), 2);
        assert_eq!(
            (find(&owners, range(8, 10, 19)), find(&owners, range(8, 10, 20))),
            (Availability::Free, Availability::Taken)
        );
        assert_eq!(find(&owners, range(7, 0, 100)), Availability::Free, "its own");
        owners.remove(range(7, 0, 0).owner, LockRange { start: 5, end: 24 });
        assert_eq!(
            (find(&owners, range(8, 5, 24)), find(&owners, range(8, 4, 4))),
            (Availability::Free, Availability::Taken)
        );
        assert_eq!(owners.of_handle(1), [], "a process's locks do not end with one of its open files");
        owners.remove(range(7, 0, 0).owner, LockRange::WHOLE);
        assert_eq!((owners.session(), total.load(Ordering::Relaxed)), (None, 0));
    }

    #[test]
    fn the_server_decides_when_the_table_may_be_incomplete() {
        let mut owners = Owners::new(Arc::default());
        let flock = |id, mode| lock(id, LockKind::Flock, mode, 0, LockRange::LAST);
        add(&mut owners, flock(1, LockMode::Shared));
        add(&mut owners, flock(2, LockMode::Shared));
        assert_eq!(find(&owners, flock(3, LockMode::Exclusive)), Availability::Taken);
        assert_eq!(find(&owners, flock(1, LockMode::Exclusive)), Availability::Unknown, "it would lose the shared one");
        let wanted = Held { session: SessionId([2; 16]), lock: flock(3, LockMode::Shared) };
        assert_eq!(owners.find(&wanted), Availability::Unknown, "what it has is of another session");
        let in_flight = owners.begin_request();
        assert_eq!(find(&owners, flock(3, LockMode::Shared)), Availability::Unknown);
        drop(in_flight);
        assert_eq!(find(&owners, flock(3, LockMode::Shared)), Availability::Free);
    }
}
