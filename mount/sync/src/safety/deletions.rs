//! Puts a plan's deletions through the guard, applies the user's decision, and stores the hold.

pub mod doubts;
mod holds;
mod restores;

use super::checkouts::Checkouts;
use super::guard::{Deletion, Guard, Paths};
use crate::events::Events;
use crate::model::{Decision, Items, RelPath, Scope, Skip, policy};
use crate::plan::{Action, Plan, Step};
use crate::state::{Note, Snapshot, State, is_counted};
use anyhow::Result;
use doubts::Doubts;
use holds::Answers;
use restores::Restores;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

pub struct Deletions {
    pub guard: Guard,
    pub doubts: Doubts,
    pub checkouts: Checkouts,
    pub restores: Restores,
    /// The user's answer to all held deletions. It applies until no deletion is pending.
    pub decision: Option<Decision>,
    allows_all: bool,
    answers: Answers,
    stored: Paths,
    /// The number of files in each stored hold.
    holds: BTreeMap<RelPath, u64>,
}

impl Deletions {
    pub fn load(state: &mut State, allows_all: bool) -> Result<Deletions> {
        let stored: Paths = state.load(Note::Held)?;
        let guard = Guard::new(stored.clone(), state.meta().held_files);
        Ok(Deletions {
            guard,
            doubts: Doubts::load(state)?,
            checkouts: Checkouts::default(),
            restores: Restores::default(),
            decision: None,
            allows_all,
            answers: Answers::default(),
            holds: holds::summarize(&stored),
            stored,
        })
    }

    pub fn holds(&self) -> &BTreeMap<RelPath, u64> {
        &self.holds
    }

    /// Takes the user's decision about one hold.
    pub fn answer(&mut self, hold: RelPath, decision: Decision, events: &Events) {
        if decision != Decision::Upload {
            self.answers.add(&hold, decision, &self.guard, self.doubts.paths());
        }
        events.rescan(hold);
    }

    pub fn begin_round(&self, scope: &mut Scope) {
        let add = |path: &RelPath| scope.add_tree(path.clone());
        if self.decision.is_some() {
            self.guard.pending().for_each(add)
        } else {
            self.guard.unconfirmed().for_each(add)
        }
    }

    /// Removes the deletions that have to wait from the plan, and returns them. The folder has `total` files.
    pub fn filter(
        &mut self,
        scope: &Scope,
        items: &Items,
        Plan { actions, deferred, .. }: &mut Plan,
        base: &Snapshot,
        total: u64,
        events: &Events,
    ) -> Vec<Action> {
        let rescan = |path: &RelPath| events.rescan(path.clone());
        let mut found = self.classify(items, actions, base);
        for (_, kind) in found.iter_mut().filter(|(path, _)| self.restores.has_deleted(&items[*path])) {
            *kind = Deletion::Routine;
        }
        self.answers.apply(actions, &mut found, events);
        if self.decision == Some(Decision::Undo) {
            found.retain(|_, kind| *kind == Deletion::Routine && !self.guard.held().is_empty());
            // Without a base, the remaining copy counts as new.
            for action in actions.iter_mut().filter(|action| action.is_delete() && !found.contains_key(&action.path)) {
                action.step = Step::Forget;
                rescan(&action.path);
            }
        }
        let unreadable = items.iter().filter(|(_, item)| item.skip == Some(Skip::Unreadable)).map(|(path, _)| path);
        let undecided = BTreeSet::from_iter(unreadable.chain(&*deferred).cloned());
        let total = (!self.allows_all && self.decision.is_none()).then_some(total);
        let unexplained = found.iter().filter(|(_, kind)| **kind == Deletion::File && total.is_some());
        for (path, _) in unexplained.clone().filter(|(path, _)| self.checkouts.has_taken_from_share(path)) {
            self.guard.hold_file(path.clone());
        }
        let by_git = found.iter().filter(|(path, kind)| {
            **kind == Deletion::Routine
                && total.is_some()
                && self.checkouts.has_removed(path)
                && !self.answers.has(path)
        });
        self.doubts.planned(scope, unexplained.chain(by_git).map(|(path, kind)| (path.clone(), *kind)).collect());
        let kept = BTreeSet::from_iter(self.guard.held().keys().filter(|path| path.is_within_any(&undecided)).cloned());
        let admitted =
            self.guard.admit(|path| scope.covers(path) && !kept.contains(path), found, total, Instant::now());
        self.answers.drop_finished(&self.guard);
        // A long checkout writes the index after its deletions were held.
        self.guard
            .held()
            .keys()
            .filter(|path| self.checkouts.has_removed(path) && !scope.covers(path))
            .for_each(rescan);
        let mut added = Vec::new();
        for Action { path, step } in actions.iter() {
            match step {
                Step::Copy(_) if items[path].base.is_none() => added.push(path),
                Step::Rename { from, .. } => self.guard.renaming(from, path),
                _ => {}
            }
        }
        self.guard.added(&added);
        actions.extract_if(.., |action| action.is_delete() && !admitted.contains(&action.path)).collect()
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.doubts.save(state)?;
        let (held, files) = (self.guard.held(), self.guard.held_files());
        if *held != self.stored {
            state.store(Note::Held, held)?;
            (self.stored, self.holds) = (held.clone(), holds::summarize(held));
        }
        state.change_meta(|meta| meta.held_files = files)
    }

    /// Drops the decision once no deletion is pending. After a rename it stays, because more deletions may appear.
    pub fn end_round(&mut self, has_renamed: bool) {
        self.decision.take_if(|_| self.guard.due().is_none() && !has_renamed);
    }

    fn classify(&self, items: &Items, actions: &[Action], base: &Snapshot) -> Paths {
        let stays = |path: &RelPath| match items.get(path) {
            Some(item) => item.both().is_some(),
            None => !self.guard.held().contains_key(path) && base.get(path).is_ok_and(|base| base.is_some()),
        };
        // The share's directory itself stays if it has an ignored or a new file.
        let gone = items.iter().filter(|(_, item)| item.is_share() && item.now.local.is_none_or(|node| !node.is_dir()));
        let shares = BTreeSet::from_iter(gone.map(|(path, _)| path.clone()));
        let kind = |Action { path, .. }: &Action| {
            let item = &items[path];
            // A revert also deletes remote files that this folder has never had.
            let is_remote_file = item.now.local.is_none() && item.now.remote.is_some_and(|node| !node.is_dir());
            if !item.base.as_ref().map_or(is_remote_file, |base| is_counted(path, base)) {
                Deletion::Uncounted
            } else if self.checkouts.has_removed(path)
                && !path.is_within_any(&shares)
                && !self.checkouts.has_taken_from_share(path)
                || policy::is_routine(path, stays)
            {
                Deletion::Routine
            } else {
                Deletion::File
            }
        };
        let deletions = actions.iter().filter(|action| action.is_delete());
        let mut found: Paths = deletions.map(|action| (action.path.clone(), kind(action))).collect();
        for path in shares {
            if path.below(&found).next().is_some() {
                found.insert(path, Deletion::Share);
            }
        }
        found
    }
}
