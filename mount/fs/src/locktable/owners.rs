//! What has been locked on one file through this mount.

use proto::locks::{FileLocks, Held, MAX_HELD_BY_SESSION, MAX_HELD_ON_FILE};
use proto::message::{Lock, LockHolder, LockKind, LockOwner, LockRange};
use proto::{Ino, SessionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// What owners have locked on one file through this mount. As long as nobody else has to do with the file and the server is
/// not being asked for anything, it has the same locks there once it has all that was sent.
pub struct Owners {
    owners: BTreeMap<LockOwner, Owner>,
    table: FileLocks,
    /// How many locks this mount has, on all files.
    total: Arc<AtomicUsize>,
    in_flight: RequestGuard,
    /// How often a lock was to be given up because its caller had not waited for it.
    abandoned_grants: u64,
    /// For the index of a SQLite database, the log that its locks protect.
    pub wal: Option<Ino>,
}

/// Kept while the server is asked for a lock, until what it says is noted.
#[derive(Clone, Default)]
pub struct RequestGuard(Arc<()>);

struct Owner {
    pid: u32,
    /// The session that has the locks.
    session: SessionId,
    /// The open files that they were taken through, by handle.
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

/// Locks that went with their session.
pub struct Lost {
    pub owner: LockOwner,
    pub session: SessionId,
    pub pid: u32,
}

/// What is known here of whether a lock can be had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    Free,
    Taken,
    /// The server is to be asked.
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

    /// The session that has locks here, if there are any.
    pub fn session(&self) -> Option<SessionId> {
        self.owners.values().next().map(|owner| owner.session)
    }

    /// The server is about to be asked for a lock.
    pub fn begin_request(&self) -> RequestGuard {
        self.in_flight.clone()
    }

    /// Whether the server has the same locks as this once it has all that was sent in this session.
    fn matches_server(&self, session: SessionId) -> bool {
        let has_requests = Arc::strong_count(&self.in_flight.0) > 1;
        !has_requests && self.owners.values().all(|owner| owner.session == session)
    }

    /// Whether a lock can be had that the server gives to whoever asks for it in time: there must be room for two more than
    /// are needed, and half of what the session may have is left to those who ask the server.
    pub fn find(&self, wanted: &Held) -> Availability {
        // A flock that is converted is given up first, and may be lost by that.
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

    /// Whether what is taken or given up here cannot lead to more locks than there may be.
    pub fn has_capacity(&self) -> bool {
        self.table.held().len() + 2 <= MAX_HELD_ON_FILE
            && self.total.load(Ordering::Relaxed) + 2 <= MAX_HELD_BY_SESSION / 2
    }

    /// Who stands in a lock's way, if that is known here.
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

    /// Whether an owner has anything within a range.
    pub fn has(&self, of: LockOwner, range: LockRange) -> bool {
        self.table.held().iter().any(|held| held.lock.owner == of && held.lock.range.overlaps(range))
    }

    /// Whether a lock is to be given up that has come when nobody waited for it any more: not if the owner had something there.
    pub fn count_if_unwanted(&mut self, lock: &Lock) -> bool {
        let is_unwanted = !self.has(lock.owner, lock.range);
        self.abandoned_grants += u64::from(is_unwanted);
        is_unwanted
    }

    /// How many were. What another thread of such an owner was given meanwhile may go with one.
    pub fn abandoned_grants(&self) -> u64 {
        self.abandoned_grants
    }

    /// The owners with this number that are of one of these kinds.
    pub fn of(&self, id: u64, kinds: &[LockKind]) -> Vec<LockOwner> {
        let all = kinds.iter().map(|kind| LockOwner { id, kind: *kind });
        all.filter(|owner| self.owners.contains_key(owner)).collect()
    }

    /// The owners that end with an open file.
    pub fn of_handle(&self, number: u64) -> Vec<LockOwner> {
        let ends = |(of, owner): (&LockOwner, &Owner)| {
            (of.kind != LockKind::Process && owner.handles.contains_key(&number)).then_some(*of)
        };
        self.owners.iter().filter_map(ends).collect()
    }

    /// Takes out what belongs to another session than this one.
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
