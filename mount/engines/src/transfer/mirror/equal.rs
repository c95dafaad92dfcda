//! The pairs of a local file and a remote version that are known to have the same content.
//!
//! A pair names no path, so it outlives the rename of a directory on either side.

use super::Stamp;
use proto::message::Attr;
use proto::{Ino, Position};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// A pair is forgotten after this many runs that have not used it. An interrupted or filtered run forgets nothing.
const MAX_IDLE_RUNS: u8 = 8;

/// The content of a remote file, which no other file or later version shares.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    pub ino: Ino,
    pub at: Position,
}

/// Each pair with the number of runs since its last use.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedFiles(BTreeMap<(Stamp, Version), u8>);

pub struct EqualFiles(RefCell<SavedFiles>);

impl Version {
    pub fn of(attr: &Attr) -> Version {
        Version { ino: attr.ino, at: attr.version }
    }
}

impl EqualFiles {
    pub fn new(mut saved: SavedFiles) -> EqualFiles {
        saved.0.retain(|_, idle_runs| {
            *idle_runs = idle_runs.saturating_add(1);
            *idle_runs <= MAX_IDLE_RUNS
        });
        EqualFiles(RefCell::new(saved))
    }

    pub fn take(&self) -> SavedFiles {
        self.0.take()
    }

    pub fn add(&self, local: Stamp, remote: &Attr) {
        self.0.borrow_mut().0.insert((local, Version::of(remote)), 0);
    }

    /// Whether the pair is known, which also keeps it.
    pub fn confirm(&self, local: Stamp, remote: &Attr) -> bool {
        let mut saved = self.0.borrow_mut();
        let Some(idle_runs) = saved.0.get_mut(&(local, Version::of(remote))) else { return false };
        *idle_runs = 0;
        true
    }

    /// The remote versions with the local file's content, by inode number. The newest file is usually the last.
    pub fn versions(&self, local: Stamp) -> Vec<Version> {
        let saved = self.0.borrow();
        let pairs = saved.0.range((local, Version::default())..).map(|(pair, _)| *pair);
        pairs.take_while(|(stamp, _)| *stamp == local).map(|(_, version)| version).collect()
    }
}
