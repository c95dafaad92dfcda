//! Lets new files make up for deleted ones, as a mirror does, so that a rebuild with new names asks no question.
//!
//! A running sync sees such a change in parts. New files therefore count for the deletions right after them, and for a
//! hold of their directory that began shortly before they were written, also in an earlier run.

use crate::model::{FEW_FILES, RelPath, Scope, WINDOW, is_mass_deletion};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// After this long without a new file, a deletion is another change.
const MAX_PAUSE: Duration = Duration::from_secs(10);
const MAX_NEW_FILES: usize = 200_000;

/// The changes that sync makes to one side.
#[derive(Default)]
pub struct Replacements {
    new: BTreeMap<RelPath, NewFile>,
    has_gained: bool,
    /// When the last round with a new file ended.
    gained_at: Option<Instant>,
    pub holds: Holds,
    /// The deletions that new files have made up for, until they have run.
    replaced: BTreeSet<RelPath>,
}

/// By their directories.
pub type Holds = BTreeMap<RelPath, Hold>;

/// One round's plan.
pub struct Changes<'a> {
    /// With the time of day at which each was written, in nanoseconds.
    pub new: Vec<(&'a RelPath, i64)>,
    /// The deleted files that count towards a hold, or are in one.
    pub deleted: BTreeSet<RelPath>,
    /// The folder's number of files.
    pub total: u64,
}

struct NewFile {
    seen_at: Instant,
    written_nanos: i64,
    /// It has made up for a deletion.
    is_spent: bool,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Hold {
    since_nanos: i64,
    total: u64,
    files: BTreeSet<RelPath>,
    /// The new files in its directory.
    new: BTreeSet<RelPath>,
}

impl Replacements {
    pub fn new(holds: Holds) -> Replacements {
        Replacements { holds, ..Replacements::default() }
    }

    pub fn begin_round(&mut self, is_held: impl Fn(&RelPath) -> bool, now: Instant) {
        if self.gained_at.take_if(|at| now > *at + MAX_PAUSE).is_some() {
            self.new.clear();
        }
        self.new.retain(|_, file| now < file.seen_at + WINDOW);
        self.holds.retain(|_, hold| hold.files.iter().any(&is_held));
    }

    /// Returns the deletions that need no question, also those outside the scope.
    pub fn find(
        &mut self,
        scope: &Scope,
        changes: &Changes<'_>,
        is_held: impl Fn(&RelPath) -> bool,
        now: Instant,
    ) -> &BTreeSet<RelPath> {
        self.replaced.retain(|path| changes.deleted.contains(path) || !scope.covers(path));
        self.note_new(changes, now);
        let is_open = |path: &&RelPath| !is_held(path) && !self.replaced.contains(*path);
        let open = Vec::from_iter(changes.deleted.iter().filter(is_open));
        let unspent = Vec::from_iter(self.new.values_mut().filter(|file| !file.is_spent));
        if !is_mass_deletion(open.len() as u64, unspent.len() as u64, changes.total) {
            for (path, file) in open.into_iter().zip(unspent) {
                file.is_spent = true;
                self.replaced.insert(path.clone());
            }
        }
        if !changes.new.is_empty() {
            self.refill_holds();
        }
        &self.replaced
    }

    /// Notes a deletion that this round has added to the hold of `dir`.
    pub fn held(&mut self, dir: RelPath, file: RelPath, total: u64, since_nanos: i64) {
        let new = || Hold { since_nanos, total, files: BTreeSet::new(), new: BTreeSet::new() };
        self.holds.entry(dir).or_insert_with(new).files.insert(file);
    }

    pub fn end_round(&mut self, now: Instant) {
        if std::mem::take(&mut self.has_gained) {
            self.gained_at = Some(now);
        }
    }

    fn note_new(&mut self, changes: &Changes<'_>, now: Instant) {
        let gone = changes.deleted.iter().filter(|path| self.new.remove(path).is_some()).count();
        // The rest of a tree that has just arrived does not replace the part that is deleted.
        if gone as u64 > FEW_FILES {
            self.new.clear();
        }
        for &(path, written_nanos) in changes.new.iter().take(MAX_NEW_FILES - self.new.len()) {
            self.new.entry(path.clone()).or_insert(NewFile { seen_at: now, written_nanos, is_spent: false });
            self.has_gained = true;
        }
        for hold in self.holds.values_mut() {
            hold.new.retain(|path| !changes.deleted.contains(path));
        }
    }

    /// Ends each hold whose directory has new files for most of the deleted ones.
    fn refill_holds(&mut self) {
        if self.holds.is_empty() {
            return;
        }
        for (path, file) in self.new.iter_mut().filter(|(_, file)| !file.is_spent) {
            // The folder's top counts only for its own files.
            let mut dirs = std::iter::once(path.parent()).chain(path.parent().ancestry());
            let has_room = |dir: &RelPath| self.holds.get(dir).is_some_and(|hold| hold.accepts(file));
            if let Some(hold) = dirs.find(has_room).and_then(|dir| self.holds.get_mut(&dir)) {
                file.is_spent = true;
                hold.new.insert(path.clone());
            }
        }
        for (_, hold) in self.holds.extract_if(.., |_, hold| hold.is_refilled()) {
            self.replaced.extend(hold.files);
        }
    }
}

impl Hold {
    fn accepts(&self, file: &NewFile) -> bool {
        self.new.len() < self.files.len() && file.written_nanos < self.since_nanos + WINDOW.as_nanos() as i64
    }

    fn is_refilled(&self) -> bool {
        let deleted = self.files.len() as u64;
        let new = self.new.len() as u64;
        2 * new > deleted && !is_mass_deletion(deleted, new, self.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(prefix: &str, count: usize) -> Vec<RelPath> {
        (0..count).map(|number| format!("{prefix}{number}").as_str().into()).collect()
    }

    /// Runs a round in a folder of 28 files, and returns how many deletions need no question. With `held`, they are
    /// held, and the new files were written that many minutes later.
    fn round(side: &mut Replacements, new: &[RelPath], deleted: &[RelPath], held: Option<i64>, now: Instant) -> usize {
        let is_held = held.is_some();
        let written_minutes = held.unwrap_or(0);
        let mut scope = Scope::default();
        scope.add_everything();
        let new = new.iter().map(|path| (path, written_minutes * 60_000_000_000)).collect();
        let changes = Changes { new, deleted: deleted.iter().cloned().collect(), total: 28 };
        side.begin_round(|_| is_held, now);
        let replaced = side.find(&scope, &changes, |_| is_held, now).len();
        side.end_round(now);
        replaced
    }

    #[test]
    fn a_new_file_makes_up_for_one_deletion_right_after_it() {
        for (pause_secs, replaced) in [(0, 20), (10, 20), (11, 0)] {
            let side = &mut Replacements::default();
            let now = Instant::now();
            round(side, &files("dist/new", 20), &[], None, now);
            let later = now + Duration::from_secs(pause_secs);
            assert_eq!(round(side, &[], &files("dist/old", 20), None, later), replaced);
            assert_eq!(round(side, &[], &files("photos/", 20), None, later), 0);
        }
    }

    #[test]
    fn a_tree_that_has_just_arrived_does_not_make_up_for_its_own_deletion() {
        let side = &mut Replacements::default();
        let now = Instant::now();
        round(side, &files("photos/", 28), &[], None, now);
        assert_eq!(round(side, &[], &files("photos/", 16), None, now), 0);
    }

    #[test]
    fn only_a_timely_refill_of_its_directories_ends_a_hold() {
        for (prefix, count, minutes, replaced) in
            [("dist/new", 11, 9, 20), ("dist/new", 10, 9, 0), ("dist/new", 20, 10, 0), ("other/new", 20, 1, 0)]
        {
            let side = &mut Replacements::default();
            let now = Instant::now();
            let old = [files("dist/old", 20), files("photos/", 2)].concat();
            old.iter().for_each(|file| side.held(file.parent(), file.clone(), 28, 0));
            assert_eq!(round(side, &files(prefix, count), &old, Some(minutes), now), replaced, "{count} in {prefix}");
        }
    }
}
