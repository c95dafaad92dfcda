//! Owns file locks, their waiters, and the locks that silent sessions leave to a successor.
//!
//! * Ranges split, merge and convert as on Linux. Converting a flock releases it first, and so can lose it.
//! * A new request is checked against held locks only. Waiters get a lock in the turn that frees it, in order of arrival.
//! * A request that would close a cycle of waiting processes is refused.
//! * Locks and waiters end with their session. A successor may reclaim the locks ([`courtesy`]).
//! * The holder of a file's delegation grants its locks locally. A file is therefore not delegated while another session
//!   holds or awaits a lock on it, and other sessions' lock requests wait for a recall.

use super::courtesy::Courtesy;
use super::lock::Holdings;
use super::rows::Shared;
use proto::Ino;
use proto::locks::FileLocks;
use std::collections::BTreeMap;

/// The locks of live and dormant sessions.
#[derive(Default)]
pub struct Locks {
    pub state: LocksState,
    pub holdings: Holdings,
}

/// The part of [`Locks`] that checkpoints store.
#[derive(Clone, Default)]
pub struct LocksState {
    pub files: BTreeMap<Ino, Shared<FileLocks>>,
    pub courtesy: Courtesy,
}

impl Locks {
    pub fn restore(state: LocksState) -> Locks {
        Locks { state, ..Locks::default() }
    }

    pub fn state(&self) -> &LocksState {
        &self.state
    }
}
