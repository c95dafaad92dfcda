//! The order in which `put --move` delivers files: the newest file below each directory arrives last.
//!
//! Instruments end a run with a marker such as `DONE`, at which its consumer starts. An outbox can hold several runs.

use crate::job::Step;
use crate::job::plan::Action;
use proto::Time;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::path::{Path, PathBuf};

/// All paths are those at the target.
#[derive(Default)]
pub struct Order {
    /// For each file that waits for others: the topmost directory in which it is the newest.
    last_in: HashMap<PathBuf, PathBuf>,
    /// The entries that have not arrived, or could not be listed.
    missing: BTreeSet<PathBuf>,
}

/// The files below a directory.
struct Below<'a> {
    count: usize,
    newest: &'a Step,
}

impl Order {
    pub fn plan(&mut self, steps: &[Step]) {
        let dirs = steps.iter().filter(|step| step.has_dir_source());
        let mut dirs = HashMap::<&Path, Option<Below<'_>>>::from_iter(dirs.map(|dir| (&*dir.path, None)));
        for step in steps {
            if matches!(step.action, Action::Spare | Action::Refuse(_)) || !step.has_dir_source() {
                self.missing.insert(step.path.clone());
            }
            if step.source.is_none() || step.has_dir_source() {
                continue;
            }
            for dir in step.path.ancestors().skip(1) {
                let Some(below) = dirs.get_mut(dir) else { break };
                let below = below.get_or_insert(Below { count: 0, newest: step });
                below.count += 1;
                if recency(step) > recency(below.newest) {
                    below.newest = step;
                }
            }
        }
        // A plan lists a directory before those in it.
        for dir in steps {
            if let Some(Some(below)) = dirs.get(&*dir.path)
                && (below.count > 1 || self.other_missing(&dir.path, &below.newest.path).is_some())
            {
                self.last_in.entry(below.newest.path.clone()).or_insert_with(|| dir.path.clone());
            }
        }
    }

    /// Ordinary files come first, and then the last files from the deepest directories up.
    pub fn round(&self, file: &Path) -> usize {
        self.last_in.get(file).map_or(0, |dir| usize::MAX - dir.iter().count())
    }

    /// An entry that has to arrive before this file, and has not.
    pub fn blocker(&self, file: &Path) -> Option<&Path> {
        self.other_missing(self.last_in.get(file)?, file)
    }

    pub fn note_unlisted(&mut self, path: PathBuf) {
        self.missing.insert(path);
    }

    pub fn note_arrived(&mut self, file: &Path) {
        self.missing.remove(file);
    }

    fn other_missing(&self, dir: &Path, file: &Path) -> Option<&Path> {
        let below = self.missing.range::<Path, _>((Bound::Excluded(dir), Bound::Unbounded));
        below.map(PathBuf::as_path).take_while(|path| path.starts_with(dir)).find(|path| *path != file)
    }
}

/// File times are coarse. Of files with the same one, a marker is the smallest.
fn recency(step: &Step) -> Option<(Time, Reverse<u64>)> {
    step.source.map(|source| (source.mtime, Reverse(source.bytes)))
}
