//! Lets new files make up for deleted ones, as a mirror does, so that a rebuild with new names asks no question.
//!
//! A running sync sees such a change in parts. New files therefore count for the deletions right after them, and for a
//! recent hold of their directories.

use crate::model::{FEW_FILES, RelPath, Scope, WINDOW, is_mass_deletion};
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
    hold: Option<Hold>,
    /// The deletions that new files have made up for, until they have run.
    replaced: BTreeSet<RelPath>,
}

/// One round's plan.
pub struct Changes<'a> {
    pub new: Vec<&'a RelPath>,
    /// The deleted files that count towards a hold, or are in one.
    pub deleted: BTreeSet<RelPath>,
    /// The folder's number of files.
    pub total: u64,
}

struct NewFile {
    seen_at: Instant,
    /// It has made up for a deletion.
    is_spent: bool,
}

struct Hold {
    since: Instant,
    total: u64,
    files: BTreeSet<RelPath>,
    dirs: BTreeSet<RelPath>,
    /// The new files in or below `dirs`.
    new: BTreeSet<RelPath>,
}

impl Replacements {
    pub fn begin_round(&mut self, now: Instant) {
        if self.gained_at.take_if(|at| now > *at + MAX_PAUSE).is_some() {
            self.new.clear();
        }
        self.new.retain(|_, file| now < file.seen_at + WINDOW);
        self.hold.take_if(|hold| now >= hold.since + WINDOW);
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
            self.refill_hold();
        }
        &self.replaced
    }

    /// Notes the deletions that this round has put on hold.
    pub fn held(&mut self, files: Vec<RelPath>, total: u64, now: Instant) {
        if files.is_empty() {
            return;
        }
        let hold = self.hold.get_or_insert_with(|| Hold {
            since: now,
            total,
            files: BTreeSet::new(),
            dirs: BTreeSet::new(),
            new: BTreeSet::new(),
        });
        hold.dirs.extend(files.iter().map(RelPath::parent));
        hold.files.extend(files);
    }

    /// The user has answered, so later files must not.
    pub fn forget_hold(&mut self) {
        self.hold = None;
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
        for path in changes.new.iter().take(MAX_NEW_FILES - self.new.len()) {
            self.new.entry(RelPath::clone(path)).or_insert(NewFile { seen_at: now, is_spent: false });
            self.has_gained = true;
        }
        if let Some(hold) = &mut self.hold {
            hold.new.retain(|path| !changes.deleted.contains(path));
        }
    }

    /// Ends the hold once its directories have new files for most of the deleted ones.
    fn refill_hold(&mut self) {
        let Some(hold) = &mut self.hold else { return };
        for (path, file) in self.new.iter_mut().filter(|(_, file)| !file.is_spent) {
            let is_inside = hold.dirs.contains(&path.parent()) || path.ancestry().any(|dir| hold.dirs.contains(&dir));
            if is_inside && hold.new.len() < hold.files.len() {
                file.is_spent = true;
                hold.new.insert(path.clone());
            }
        }
        let deleted = hold.files.len() as u64;
        let new = hold.new.len() as u64;
        if 2 * new > deleted && !is_mass_deletion(deleted, new, hold.total) {
            self.replaced.append(&mut hold.files);
            self.hold = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(prefix: &str, count: usize) -> Vec<RelPath> {
        (0..count).map(|number| format!("{prefix}{number}").as_str().into()).collect()
    }

    /// Runs a round in a folder of 28 files, and returns how many deletions need no question.
    fn round(side: &mut Replacements, new: &[RelPath], deleted: &[RelPath], is_held: bool, now: Instant) -> usize {
        let mut scope = Scope::default();
        scope.add_everything();
        let changes = Changes { new: new.iter().collect(), deleted: deleted.iter().cloned().collect(), total: 28 };
        side.begin_round(now);
        let replaced = side.find(&scope, &changes, |_| is_held, now).len();
        side.end_round(now);
        replaced
    }

    #[test]
    fn a_new_file_makes_up_for_one_deletion_right_after_it() {
        for (pause_secs, replaced) in [(0, 20), (10, 20), (11, 0)] {
            let side = &mut Replacements::default();
            let now = Instant::now();
            round(side, &files("dist/new", 20), &[], false, now);
            let later = now + Duration::from_secs(pause_secs);
            assert_eq!(round(side, &[], &files("dist/old", 20), false, later), replaced);
            assert_eq!(round(side, &[], &files("photos/", 20), false, later), 0);
        }
    }

    #[test]
    fn a_tree_that_has_just_arrived_does_not_make_up_for_its_own_deletion() {
        let side = &mut Replacements::default();
        let now = Instant::now();
        round(side, &files("photos/", 28), &[], false, now);
        assert_eq!(round(side, &[], &files("photos/", 16), false, now), 0);
    }

    #[test]
    fn only_a_timely_refill_of_its_directories_ends_a_hold() {
        for (prefix, count, minutes, replaced) in
            [("dist/new", 11, 9, 20), ("dist/new", 10, 9, 0), ("dist/new", 20, 10, 0), ("other/new", 20, 1, 0)]
        {
            let side = &mut Replacements::default();
            let now = Instant::now();
            let old = files("dist/old", 20);
            side.held(old.clone(), 28, now);
            let later = now + Duration::from_mins(minutes);
            assert_eq!(round(side, &files(prefix, count), &old, true, later), replaced, "{count} in {prefix}");
        }
    }
}
