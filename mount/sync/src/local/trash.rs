//! Keeps the local files that sync has replaced or deleted, in `.kfs/trash/TIME/PATH`.
//!
//! A synced version that a newer one replaces goes to `TIME-synced` instead. Only those count towards the size limit: any
//! other file may be the only copy, because history can expire early.

use crate::model::RelPath;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SYNCED_SUFFIX: &str = "-synced";
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
const MAX_BYTES: u64 = 1 << 30;
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// The estimated disk space of a file's parent directories.
const OVERHEAD_BYTES: u64 = 16 << 10;

#[derive(Default)]
pub struct Trash {
    dir: PathBuf,
    /// The time of the current round, which displaces each path at most once.
    round: RefCell<Option<String>>,
    synced: RefCell<BTreeSet<RelPath>>,
    added_bytes: Cell<u64>,
    pruned: Cell<Option<Instant>>,
}

impl Trash {
    pub fn new(state_dir: &Path) -> Trash {
        Trash { dir: state_dir.join("trash"), ..Trash::default() }
    }

    /// For this round, the file at `path` has the content that was last synced, and gets a newer version.
    pub fn note_synced(&self, path: &RelPath) {
        self.synced.borrow_mut().insert(path.clone());
    }

    /// Creates the directories for a file, and returns its place.
    pub fn place(&self, path: &RelPath, size: u64) -> io::Result<PathBuf> {
        let time = || jiff::Timestamp::now().strftime("%Y-%m-%dT%H%M%S%.6fZ").to_string();
        let suffix = if self.synced.borrow().contains(path) { SYNCED_SUFFIX } else { "" };
        let round = self.dir.join(format!("{}{suffix}", self.round.borrow_mut().get_or_insert_with(time)));
        fs::create_dir_all(round.join(path.parent().as_path()))?;
        self.added_bytes.set(self.added_bytes.get().saturating_add(size + OVERHEAD_BYTES));
        Ok(round.join(path.as_path()))
    }

    /// Removes the oldest rounds when that is due.
    pub fn end_round(&self) {
        self.round.take();
        self.synced.take();
        if self.added_bytes.get() < MAX_BYTES / 8 && self.pruned.get().is_some_and(|at| at.elapsed() < PRUNE_INTERVAL) {
            return;
        }
        self.added_bytes.set(0);
        self.pruned.set(Some(Instant::now()));
        self.prune(MAX_BYTES);
    }

    /// The newest round stays whatever its size.
    fn prune(&self, max_bytes: u64) {
        let (mut rounds, mut bytes) = (Vec::from_iter(entries(&self.dir)), 0);
        rounds.sort();
        for (index, round) in rounds.iter().rev().enumerate() {
            let is_synced = round.as_os_str().as_encoded_bytes().ends_with(SYNCED_SUFFIX.as_bytes());
            bytes += if is_synced { disk_usage(round) } else { 0 };
            let age = fs::metadata(round).and_then(|meta| meta.modified()).ok().and_then(|time| time.elapsed().ok());
            if age > Some(MAX_AGE) || is_synced && index > 0 && bytes > max_bytes {
                // The next pruning tries again.
                let _ = fs::remove_dir_all(round);
            }
        }
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn disk_usage(path: &Path) -> u64 {
    let Ok(meta) = fs::symlink_metadata(path) else { return 0 };
    meta.blocks() * 512 + if meta.is_dir() { entries(path).map(|path| disk_usage(&path)).sum() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_limit_spares_files_that_were_never_synced() {
        let dir = tempfile::tempdir().unwrap();
        let trash = Trash::new(dir.path());
        let round = |synced: &str| {
            trash.note_synced(&synced.into());
            let files = ["a", "b"].map(|name| trash.place(&name.into(), 0).unwrap());
            files.iter().for_each(|file| fs::write(file, [1; 8192]).unwrap());
            trash.end_round();
            files
        };
        let rounds = ["a", "b", "a"].map(round);
        trash.prune(0);
        assert_eq!(rounds.map(|files| files.map(|file| file.exists())), [[false, true], [true, false], [true, true]]);
    }
}
