//! Splits the held deletions into holds that the user can answer separately.
//!
//! A hold is named after the topmost deleted directory, or else after the directory of its files. That needs no stored
//! state.

use crate::events::Events;
use crate::model::{Decision, RelPath};
use crate::plan::{Action, Step};
use crate::safety::{Deletion, Guard, Paths};
use std::collections::{BTreeMap, BTreeSet};

/// The user's decisions about single deletions. Each ends with its deletion, so it covers no later one.
#[derive(Default)]
pub struct Answers(BTreeMap<RelPath, Decision>);

/// The number of files in each hold.
pub fn summarize(held: &Paths) -> BTreeMap<RelPath, u64> {
    let mut holds = BTreeMap::new();
    for (path, _) in held.iter().filter(|(_, kind)| **kind == Deletion::File) {
        *holds.entry(hold_of(path, held)).or_default() += 1;
    }
    holds
}

impl Answers {
    /// Answers the hold named `name`. If there is none, answers all waiting deletions at or below that path.
    pub fn add(&mut self, name: &RelPath, decision: Decision, guard: &Guard) {
        let is_hold = summarize(guard.held()).contains_key(name);
        let is_meant = |path: &&RelPath| path.is_within(name) && (!is_hold || hold_of(path, guard.held()) == *name);
        self.0.extend(guard.pending().filter(is_meant).map(|path| (path.clone(), decision)));
    }

    /// Marks the allowed deletions as routine, so that they are not held, and turns the undone ones into copies.
    pub fn apply(&self, actions: &mut [Action], found: &mut Paths, events: &Events) {
        for (path, decision) in &self.0 {
            if found.remove(path).is_some() && *decision == Decision::Allow {
                found.insert(path.clone(), Deletion::Routine);
            }
        }
        let is_undone = |action: &&mut Action| action.is_delete() && self.0.get(&action.path) == Some(&Decision::Undo);
        for action in actions.iter_mut().filter(is_undone) {
            // Without a base, the remaining copy counts as new.
            action.step = Step::Forget;
            events.rescan(action.path.clone());
        }
    }

    pub fn has(&self, path: &RelPath) -> bool {
        self.0.contains_key(path)
    }

    pub fn drop_finished(&mut self, guard: &Guard) {
        if !self.0.is_empty() {
            let waiting = BTreeSet::from_iter(guard.pending());
            self.0.retain(|path, _| waiting.contains(path));
        }
    }
}

pub fn hold_of(path: &RelPath, held: &Paths) -> RelPath {
    let is_deleted_dir = |dir: &RelPath| held.contains_key(dir) && (dir != path || dir.below(held).next().is_some());
    path.ancestry().filter(is_deleted_dir).last().unwrap_or_else(|| path.parent())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_covers_one_hold_or_the_paths_below() {
        let files = ["loose", "p/a/1", "p/a/sub/2", "p/b/3"].map(|path| (RelPath::from(path), Deletion::File));
        let dirs = ["p/a", "p/a/sub"].map(|path| (RelPath::from(path), Deletion::Uncounted));
        let guard = Guard::new(files.into_iter().chain(dirs).collect(), 4);
        assert_eq!(format!("{:?}", summarize(guard.held())), "{.: 1, p/a: 2, p/b: 1}");
        for (name, count) in [("", 1), ("p/a", 4), ("p/a/sub", 2), ("p", 5), ("other", 0)] {
            let mut answers = Answers::default();
            answers.add(&name.into(), Decision::Allow, &guard);
            assert_eq!(answers.0.len(), count, "{name}");
        }
    }
}
