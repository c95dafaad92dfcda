//! Reports who holds or awaits a lock on which file.

use super::Apply;
use crate::state::partition::Partition;
use crate::state::report::{LockedFile, Locker};
use kfs_machine::{ShareRow, find_path};
use proto::Ino;
use proto::locks::{FileLocks, Held};
use proto::message::LockMode;
use std::collections::{BTreeMap, BTreeSet};

/// A page ends once its bytes and the directory entries read for it add up to this. That bounds both the reply and the
/// pause of the apply loop.
const PAGE_COST: usize = 200_000;
/// The most that a file or a locker takes in a reply, without the path.
const ENTRY_BYTES: usize = 100;

impl Apply {
    pub(super) fn locked_files(&mut self, after: Ino) -> Vec<(Ino, LockedFile)> {
        let mut files = BTreeMap::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            let later = partition.machine.locked_files().filter(|(ino, _)| *ino > after);
            files.extend(later.take(PAGE_COST / ENTRY_BYTES).map(|(ino, locks)| (ino, (index, lockers(locks)))));
        }
        let mut page = Vec::new();
        let mut cost = 0;
        for (ino, (index, lockers)) in files {
            let (path, entries) = path_of(&mut self.partitions[index], ino);
            cost += entries + path.as_ref().map_or(0, String::len) + ENTRY_BYTES * (1 + lockers.len());
            page.push((ino, LockedFile { path, lockers }));
            if cost >= PAGE_COST {
                break;
            }
        }
        page
    }
}

fn lockers(locks: &FileLocks) -> BTreeSet<Locker> {
    let locker = |Held { session, lock }: Held, is_waiting| Locker {
        is_waiting,
        session,
        pid: lock.pid,
        is_exclusive: lock.mode == LockMode::Exclusive,
    };
    let waiters = locks.waiting().iter().map(|waiter| locker(waiter.wants, true));
    locks.held().iter().map(|held| locker(*held, false)).chain(waiters).collect()
}

/// Also returns the number of directory entries read.
fn path_of(partition: &mut Partition, ino: Ino) -> (Option<String>, usize) {
    let top = ShareRow::read(&mut partition.store, ino.namespace()).map(|share| share.path()).unwrap_or_default();
    let (inside, entries) = find_path(&mut partition.store, ino, PAGE_COST);
    (inside.map(|inside| String::from_utf8_lossy(&[top, inside].concat()).into_owned()), entries)
}
