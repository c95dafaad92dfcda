//! Puts a plan's deletions through the guard, applies the user's decision, and stores the hold.

mod deliberate;
mod holds;

use super::checkouts::Checkouts;
use super::replacements::{Changes, Holds, Replacements};
use super::{Deletion, Guard, Paths};
use crate::events::Events;
use crate::local::Disk;
use crate::model::{
    Decision, FEW_FILES, FINE_TICK_NANOS, Facts, Items, RelPath, Scope, Side, Sides, Skip, Verdict, decide, host,
    is_routine,
};
use crate::plan::{Action, Plan, Step};
use crate::remote::Namespaces;
use crate::state::{Checkpoints, Note, Snapshot, State, Stored, is_counted};
use deliberate::Deliberate;
use holds::Answers;
use kfs_engines::error::Result;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

pub struct Deletions {
    pub guard: Guard,
    checkouts: Checkouts,
    /// By the side that sync changes.
    replacements: Sides<Replacements>,
    refills: Sides<Stored<Holds>>,
    pub deliberate: Deliberate,
    checkpoints: Stored<Checkpoints>,
    /// When the last full scan began, until the checkpoint has it.
    full_scan_nanos: Option<i64>,
    /// The files that are held for another reason than their number, with the path that the question names.
    reasons: BTreeMap<RelPath, (RelPath, Verdict)>,
    /// The user's answer to all held deletions. It applies until no deletion is pending.
    pub decision: Option<Decision>,
    allows_all: bool,
    answers: Answers,
    stored: Paths,
    watched: Stored<BTreeSet<RelPath>>,
    /// The number of files in each stored hold.
    holds: BTreeMap<RelPath, u64>,
}

impl Deletions {
    pub fn load(state: &mut State, allows_all: bool) -> Result<Deletions> {
        let stored: Paths = state.load(Note::Held)?;
        let mut guard = Guard::new(stored.clone(), state.meta().held_files);
        // 0.1.3 has asked about these moves. They stay questions.
        let mut watched = Stored::<BTreeSet<RelPath>>::load(state, Note::WatchedMoves)?;
        std::mem::take(&mut *watched).into_iter().for_each(|path| guard.hold_file(path));
        let refills: Sides<Stored<Holds>> = Sides {
            local: Stored::load(state, Note::LocalRefills)?,
            remote: Stored::load(state, Note::RemoteRefills)?,
        };
        let replacements = Sides {
            local: Replacements::new(refills.local.clone()),
            remote: Replacements::new(refills.remote.clone()),
        };
        Ok(Deletions {
            guard,
            watched,
            checkpoints: Stored::load(state, Note::Checkpoints)?,
            full_scan_nanos: None,
            reasons: BTreeMap::new(),
            checkouts: Checkouts::default(),
            replacements,
            refills,
            deliberate: Deliberate::default(),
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

    /// The held files that have a reason of their own, and the holds of the others.
    pub fn questions(&self) -> impl Iterator<Item = (&RelPath, Verdict)> {
        let mut explained = BTreeMap::<RelPath, u64>::new();
        self.reasons.keys().for_each(|path| *explained.entry(holds::hold_of(path, &self.stored)).or_default() += 1);
        let masses = self.holds.iter().filter(move |(hold, files)| Some(*files) > explained.get(*hold));
        let mass = decide(&Facts { is_deleted: true, is_mass_deletion: true, ..Facts::default() });
        let named = BTreeMap::from_iter(self.reasons.values().map(|(path, verdict)| (path, *verdict)));
        named.into_iter().chain(masses.map(move |(hold, _)| (hold, mass)))
    }

    /// Takes the user's decision about one hold.
    pub fn answer(&mut self, hold: RelPath, decision: Decision, events: &Events) {
        if decision != Decision::Upload {
            self.answers.add(&hold, decision, &self.guard);
        }
        events.rescan(hold);
    }

    pub fn begin_round(&mut self, scope: &mut Scope) {
        for side in Side::BOTH {
            self.replacements[side].begin_round(|path| self.guard.held().contains_key(path), Instant::now());
        }
        if scope.is_everything() {
            self.full_scan_nanos = Some(host::now_nanos() - FINE_TICK_NANOS as i64);
        }
        let add = |path: &RelPath| scope.add_tree(path.clone());
        if self.decision.is_some() {
            self.guard.pending().for_each(add)
        } else {
            self.guard.unconfirmed().for_each(add)
        }
    }

    /// Finds the plan's deletions that git has made, or that a user has already decided.
    pub async fn observe(&mut self, items: &Items, actions: &[Action], disk: &Disk, remote: &Namespaces) -> Result<()> {
        let is_deleting = self.guard.pending().next().is_some();
        self.checkouts.observe(items, actions, is_deleting, self.checkpoints.complete_nanos, disk, remote).await;
        self.deliberate.observe(items, actions, remote).await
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
        for (_, kind) in found.iter_mut().filter(|(path, _)| self.deliberate.has(path)) {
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
        let unreadable = items.iter().filter(|(_, item)| item.skip() == Some(Skip::Unreadable)).map(|(path, _)| path);
        let undecided = BTreeSet::from_iter(unreadable.chain(&*deferred).cloned());
        // With `--allow-deletes` from the start, only the numbers tell whether sync would have asked.
        let files = found.values().filter(|kind| **kind == Deletion::File).count() as u64;
        let is_mass = files > FEW_FILES || files > 1 && files >= total;
        let confirms_all = self.decision == Some(Decision::Allow) || self.allows_all && is_mass;
        let is_confirmed = |path: &&RelPath| confirms_all || self.answers.has(path);
        let confirmed = Vec::from_iter(found.keys().filter(is_confirmed).cloned());
        let total = (!self.allows_all && self.decision.is_none()).then_some(total);
        for (path, _) in found.iter().filter(|(_, kind)| **kind == Deletion::File && total.is_some()) {
            let verdict = self.verdict(path, items);
            if verdict.question().is_some() {
                self.guard.hold_file(path.clone());
                self.reasons.insert(path.clone(), (link_above(path, items).unwrap_or_else(|| path.clone()), verdict));
            }
        }
        let mut counted = Sides::<Vec<RelPath>>::default();
        if let Some(total) = total {
            for side in Side::BOTH {
                let changes = self.changes(side, items, actions, &found, total);
                let is_held = |path: &RelPath| self.guard.held().contains_key(path);
                for path in self.replacements[side].find(scope, &changes, is_held, Instant::now()) {
                    match found.get_mut(path) {
                        Some(kind) => *kind = Deletion::Routine,
                        None => rescan(path),
                    }
                }
                counted[side] = changes.deleted.into_iter().filter(|path| !is_held(path)).collect();
            }
        }
        let kept = BTreeSet::from_iter(self.guard.held().keys().filter(|path| path.is_within_any(&undecided)).cloned());
        let admitted =
            self.guard.admit(|path| scope.covers(path) && !kept.contains(path), found, total, Instant::now());
        for side in Side::BOTH {
            let held = self.guard.held();
            for path in std::mem::take(&mut counted[side]).into_iter().filter(|path| held.contains_key(path)) {
                self.replacements[side].held(holds::hold_of(&path, held), path, total.unwrap_or(0), host::now_nanos());
            }
        }
        self.deliberate.confirm(items, &confirmed.iter().filter(|path| admitted.contains(path)).collect());
        self.answers.drop_finished(&self.guard);
        self.reasons.retain(|path, _| self.guard.held().contains_key(path));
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
        let (held, files) = (self.guard.held(), self.guard.held_files());
        if *held != self.stored {
            state.store(Note::Held, held)?;
            (self.stored, self.holds) = (held.clone(), holds::summarize(held));
        }
        state.change_meta(|meta| meta.held_files = files)?;
        for side in Side::BOTH {
            *self.refills[side] = self.replacements[side].holds.clone();
            self.refills[side].save(state)?;
        }
        self.watched.save(state)
    }

    /// Call this when sync is idle, and no failure can hide a missing file.
    pub fn settled(&mut self, state: &mut State) -> Result<()> {
        if let Some(nanos) = self.full_scan_nanos.take_if(|_| self.guard.held().is_empty()) {
            self.checkpoints.complete_nanos = nanos;
        }
        self.checkpoints.save(state)
    }

    /// Drops the decision once no deletion is pending. After a rename it stays, because more deletions may appear.
    pub fn end_round(&mut self, has_renamed: bool) {
        self.decision.take_if(|_| self.guard.due().is_none() && !has_renamed);
        for side in Side::BOTH {
            self.replacements[side].end_round(Instant::now());
        }
    }

    /// The verdict about a planned deletion, however few others there are.
    fn verdict(&self, path: &RelPath, items: &Items) -> Verdict {
        decide(&Facts {
            is_deleted: true,
            is_unlinked_share: items[path].is_unlinked(),
            is_linked_back: link_above(path, items).is_some(),
            is_taken_from_share: self.checkouts.has_taken_from_share(path),
            ..items[path].decided.facts()
        })
    }

    /// The plan's new files on one side, and the deletions there that they can make up for.
    fn changes<'a>(&self, side: Side, items: &Items, actions: &'a [Action], found: &Paths, total: u64) -> Changes<'a> {
        let mut changes = Changes { new: Vec::new(), deleted: BTreeSet::new(), total };
        for Action { path, step } in actions {
            let item = &items[path];
            let is_new = match step {
                Step::Copy(target) => *target == side && item.base.is_none() && item.now[side].is_none(),
                // A rebuilt file can resemble a held one enough to count as its move.
                Step::Rename { side: target, from } => *target == Some(side) && self.guard.held().contains_key(from),
                _ => false,
            };
            if is_new && !path.is_in_dot_git() {
                let written_nanos = item.now[side.other()].and_then(|node| node.ctime_nanos());
                changes.new.push((path, written_nanos.unwrap_or_else(host::now_nanos)));
            } else if *step == Step::Delete(side)
                && found.get(path) == Some(&Deletion::File)
                && !self.reasons.contains_key(path)
                && !path.ancestry().any(|dir| found.get(&dir) == Some(&Deletion::Share))
            {
                changes.deleted.insert(path.clone());
            }
        }
        changes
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
            if item.is_unlinked() {
                Deletion::File
            } else if !item.base.as_ref().map_or(is_remote_file, |base| is_counted(path, base)) {
                Deletion::Uncounted
            } else if link_above(path, items).is_some() && !self.checkouts.has_removed(path) {
                Deletion::File
            } else if self.checkouts.has_removed(path)
                && !path.is_within_any(&shares)
                && !self.checkouts.has_taken_from_share(path)
                || is_routine(path, stays)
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

/// The symlink at or above the path that leads to the missing files.
fn link_above(path: &RelPath, items: &Items) -> Option<RelPath> {
    path.ancestry().find(|part| items.get(part).is_some_and(|item| item.decided.facts().is_linked_back))
}
