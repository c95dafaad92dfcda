//! Tracks the changes that a one-way folder does not copy, and those that `--revert` has yet to discard.

use crate::model::{Items, RelPath, Scope};
use crate::plan::{Action, Plan, Step};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Differences {
    paths: BTreeSet<RelPath>,
    reverts_all: bool,
    /// A revert takes several rounds, and must not spread to the user's later edits.
    reverting: BTreeSet<RelPath>,
}

impl Differences {
    pub fn revert(&mut self, scope: &mut Scope) {
        self.reverts_all = true;
        scope.add_everything();
    }

    pub fn mark_reverts(&self, items: &mut Items) {
        for (path, item) in items.iter_mut().filter(|(_, item)| item.frozen.is_some()) {
            item.reverts = self.reverts_all || self.reverting.contains(path);
        }
    }

    pub fn planned(&mut self, scope: &Scope, items: &Items, plan: &Plan) {
        for paths in [&mut self.paths, &mut self.reverting] {
            paths.retain(|path| !scope.covers(path) && !items.contains_key(path));
        }
        self.paths.extend(plan.differences.iter().cloned());
        let unfinished = plan.actions.iter().filter(|action| !matches!(action.step, Step::Record | Step::Forget));
        self.reverting.extend(unfinished.map(|action| &action.path).filter(|path| items[*path].reverts).cloned());
        self.reverts_all &= !plan.deferred.is_empty();
    }

    /// A path that returns after the revert has deleted it is a new change.
    pub fn done(&mut self, action: &Action) {
        if action.is_delete() {
            self.reverting.remove(&action.path);
        }
    }

    pub fn paths(&self) -> impl Iterator<Item = &RelPath> {
        self.paths.iter()
    }
}
