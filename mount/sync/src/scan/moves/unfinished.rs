//! Keeps the old remote name of a local move until the server has the node under its new name.
//!
//! That takes an upload if the move cannot be repeated as a rename, and never happens if the target is not synced.

use super::Move;
use crate::model::host::{Fault, has_fault};
use crate::model::{Facts, Item, Items, RelPath, Scope, Side, Verdict, decide};
use crate::plan::Plan;
use crate::privacy::pauses;
use crate::state::{Note, State, Stored, Update};
use kfs_engines::error::Result;
use std::collections::{BTreeMap, BTreeSet};

pub struct Unfinished {
    /// The source of each target.
    sources: Stored<BTreeMap<RelPath, RelPath>>,
    /// The highest sources whose targets are skipped or read-only.
    stuck: BTreeSet<RelPath>,
    /// Further sources of a target, as after `mv a b; mv b c`. Each round scans them.
    further: BTreeSet<RelPath>,
}

impl Unfinished {
    pub fn load(state: &mut State) -> Result<Unfinished> {
        Ok(Unfinished {
            sources: Stored::load(state, Note::UnfinishedMoves)?,
            stuck: BTreeSet::new(),
            further: BTreeSet::new(),
        })
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.sources.save(state)
    }

    /// The target of each source.
    pub fn targets(&self) -> BTreeMap<&RelPath, &RelPath> {
        self.sources.iter().map(|(to, from)| (from, to)).collect()
    }

    pub fn begin_round(&self, scope: &mut Scope) {
        self.further.iter().for_each(|from| scope.add_tree(from.clone()));
        for (to, from) in self.sources.iter() {
            if scope.covers(to) && !scope.covers_tree(from) {
                scope.add_tree(from.clone());
            }
        }
    }

    /// Marks the sources that the plan must not delete. Returns corrections for the state.
    pub fn protect(items: &mut Items, moves: &[Move]) -> Vec<Update> {
        let (mut reverted, mut stuck) = (BTreeSet::new(), BTreeSet::new());
        for Move { from, to, .. } in moves.iter().filter(|found| found.side == Side::Local) {
            // The upload itself may need a name that this deletion frees.
            let is_in_the_way =
                |path: &RelPath| path.ancestry().any(|path| items.get(&path).is_some_and(Item::has_two_kinds));
            match items.get(to) {
                Some(target) if target.frozen == Some(Side::Remote) && has_fault(Fault::ReadOnlyMoveDeletes) => {}
                // The revert discards the target, so the source has to return.
                Some(target) if target.reverts && is_stuck(items, to) => _ = reverted.insert(from.clone()),
                // The server keeps the old name in any case.
                _ if is_stuck(items, to) && items.get(from).is_some_and(|it| it.decided.facts().keeps_remote) => {}
                _ if is_stuck(items, to) => _ = stuck.insert(from.clone()),
                _ if is_in_the_way(from) && is_in_the_way(to) => {}
                _ => _ = items.entry(from.clone()).and_modify(|source| source.is_elsewhere = true),
            }
        }
        items.iter_mut().filter(|(path, _)| path.is_within_any(&stuck)).for_each(|(_, item)| item.is_elsewhere = true);
        pauses::forget(items, reverted)
    }

    /// Records the moves that the plan leaves unfinished. Returns the sources whose targets newly cannot be uploaded.
    pub fn planned(&mut self, scope: &Scope, items: &Items, plan: &Plan, moves: Vec<Move>) -> Vec<RelPath> {
        self.sources.retain(|_, from| !scope.covers(from) || from.is_within_any(&plan.deferred));
        let earlier = BTreeSet::from_iter(self.stuck.extract_if(.., |from| scope.covers(from)));
        let mut new = Vec::new();
        self.further.retain(|from| !scope.covers(from));
        for Move { side, from, to, .. } in moves {
            let is_kept = items.get(&from).is_some_and(|item| item.is_elsewhere && item.is_unchanged(Side::Remote));
            if side == Side::Remote || !is_kept || from.is_within_any(&plan.deferred) {
                continue;
            }
            if is_stuck(items, &to) && !from.is_within_any(&self.stuck) {
                self.stuck.insert(from.clone());
                new.extend((!earlier.contains(&from)).then(|| from.clone()));
            }
            if let Some(other) = self.sources.insert(to, from.clone())
                && other != from
            {
                self.further.insert(other);
            }
        }
        new
    }

    /// Makes a move that the server has refused an upload, followed by a deletion.
    pub fn add(&mut self, from: RelPath, to: RelPath) {
        self.sources.insert(to, from);
    }

    /// Follows the rename of a source, or of a directory above a source or a target.
    pub fn follow(&mut self, from: &RelPath, to: &RelPath) {
        for source in self.sources.values_mut().filter(|source| source.is_within(from)) {
            *source = source.moved(from, to);
        }
        let moved = Vec::from_iter(self.sources.extract_if(.., |target, _| target != from && target.is_within(from)));
        self.sources.extend(moved.into_iter().map(|(target, source)| (target.moved(from, to), source)));
    }

    pub fn source_of(&self, target: &RelPath) -> Option<&RelPath> {
        self.sources.get(target)
    }

    pub fn stuck(&self) -> impl Iterator<Item = (&RelPath, Verdict)> {
        self.stuck.iter().map(|path| (path, Unfinished::verdict()))
    }

    /// The verdict about a stuck source.
    pub fn verdict() -> Verdict {
        decide(&Facts { has_moved_to_unsynced: true, ..Facts::default() })
    }

    /// The sources that wait for an upload.
    pub fn pending(&self) -> impl Iterator<Item = &RelPath> {
        self.sources.values().filter(|from| !from.is_within_any(&self.stuck))
    }
}

fn is_stuck(items: &Items, target: &RelPath) -> bool {
    items.get(target).is_none_or(|item| item.skip().is_some() || item.frozen == Some(Side::Remote))
}
