//! Locks on files: byte ranges (fcntl, open-file-description locks) and whole files (flock).
//!
//! A range lock never conflicts with a `flock` lock. Locks belong to a session and end with it.

use crate::ids::{Ino, Position};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockOp {
    /// Takes a lock, or changes the mode of the owner's lock in that range. On a conflict the result is `WouldBlock`,
    /// or with `wait` it is `Waiting` and a [`super::Notification::Outcome`] follows. → `Locked`, `Waiting`, `Deadlock`
    /// or `NoLocks`.
    Lock { ino: Ino, lock: Lock, wait: bool },
    /// Releases the owner's locks within the range. → `Done`.
    Unlock { ino: Ino, owner: LockOwner, range: LockRange },
    /// Finds a lock that conflicts with `lock`. → `Holder`.
    Test { ino: Ino, lock: Lock },
}

/// A held or requested lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub owner: LockOwner,
    /// The process id on the mount's host, or 0 if unknown.
    pub pid: u32,
    pub range: LockRange,
    pub mode: LockMode,
}

/// Identifies a lock's owner within its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner {
    pub id: u64,
    pub kind: LockKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// A range lock of a process (`F_SETLK`). Deadlock detection covers only this kind and [`LockKind::Unknown`].
    Process,
    /// A range lock of an open file description (`F_OFD_SETLK`).
    OpenFile,
    /// A whole-file lock of an open file description (`flock`).
    Flock,
    /// The mount cannot determine the kind. The lock counts as a range lock, and also as a `flock` lock if it covers
    /// the whole file. It never conflicts with locks of the same process and session.
    Unknown,
}

impl LockKind {
    pub const ALL: [LockKind; 4] = [LockKind::Process, LockKind::OpenFile, LockKind::Flock, LockKind::Unknown];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockMode {
    Shared,
    Exclusive,
}

/// Bytes from `start` up to and including `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockRange {
    pub start: u64,
    pub end: u64,
}

impl LockRange {
    /// The last byte that a lock can reach: the kernel's largest offset.
    pub const LAST: u64 = i64::MAX as u64;
    pub const WHOLE: LockRange = LockRange { start: 0, end: LockRange::LAST };

    pub fn is_valid(self) -> bool {
        self.start <= self.end && self.end <= LockRange::LAST
    }

    pub fn overlaps(self, other: LockRange) -> bool {
        self.start <= other.end && other.start <= self.end
    }
}

/// A conflicting lock, as `F_GETLK` reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    pub range: LockRange,
    pub mode: LockMode,
    /// 0 if the process belongs to another session.
    pub pid: u32,
}

/// A lock was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locked {
    /// The version of the file's content when the lock was granted.
    pub version: Position,
}
