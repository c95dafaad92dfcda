//! Keeps git's housekeeping on one machine from taking away what another machine needs.

mod refs;

use crate::local::Disk;
use crate::local::git::{self, Index, Kind, SHARED_INDEX};
use crate::model::{Items, RelPath, Side};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use crate::state::Update;
use kfs_engines::error::Error;
use std::collections::{BTreeMap, BTreeSet};

/// Without these, a further work tree loses its work.
const WORK_TREE_FILES: [&str; 4] = ["gitdir", "commondir", "HEAD", "index"];

/// One round's view of the folder's repositories.
pub struct Repositories<'a> {
    pub items: &'a Items,
    pub disk: &'a Disk,
    pub remote: &'a Namespaces,
}

/// What the round has to do besides its actions.
#[derive(Default)]
pub struct Repairs {
    pub rescans: Vec<RelPath>,
    pub corrections: Vec<Update>,
    pub failed: Vec<(RelPath, Error)>,
}

impl Repositories<'_> {
    pub async fn protect(&self, actions: &mut Vec<Action>) -> Repairs {
        let mut changes = BTreeMap::<RelPath, BTreeSet<Side>>::new();
        for Action { path, step } in actions.iter() {
            if let Some((repository, _)) = self.classify(path) {
                let sides = Side::BOTH.into_iter().filter(|side| carries_content(step, *side));
                changes.entry(repository).or_default().extend(sides);
            }
        }
        let mut repairs = Repairs { rescans: self.keep_needed(&changes, actions), ..Repairs::default() };
        for repository in changes.into_keys() {
            if let Err(error) = refs::merge(self, &repository, actions, &mut repairs).await {
                // The retry has to see the changes of both sides again.
                actions.retain(|action| !action.path.is_within(&repository));
                repairs.failed.push((repository, error));
            }
        }
        repairs
    }

    /// Drops the deletions of what one side has pruned without knowing the other's work. Returns their paths.
    fn keep_needed(&self, changes: &BTreeMap<RelPath, BTreeSet<Side>>, actions: &mut Vec<Action>) -> Vec<RelPath> {
        let mut needed = BTreeSet::new();
        for (repository, sides) in changes {
            let part = |name: &str| repository.join(name.as_bytes());
            let lacks_repository = |side: Side| self.items.get(&part("HEAD")).is_some_and(|it| it.now[side].is_none());
            let mut sides = sides.clone();
            for work_tree in self.pruned_work_trees(repository).filter(|_| !lacks_repository(Side::Remote)) {
                self.contest_replacement(&work_tree, actions);
                needed.insert((work_tree, Side::Local));
                sides.insert(Side::Local);
            }
            for side in sides {
                needed.extend([(part("objects"), side), (part("reftable"), side)]);
                needed.extend(lacks_repository(side.other()).then(|| (repository.clone(), side)));
            }
        }
        // Git expires the shared half of a split index, which another machine's refreshed index may still use.
        let deleted = actions.iter().filter(|action| action.step == Step::Delete(Side::Local));
        for Action { path, .. } in deleted.filter(|action| action.path.name().starts_with(SHARED_INDEX.as_bytes())) {
            let index = path.parent().join(b"index");
            let is_used = actions.iter().all(|action| action.path != index)
                && Index::read(&self.disk.join(&index)).is_some_and(|it| it.shared_file == Some(self.disk.join(path)));
            needed.extend(is_used.then(|| (path.clone(), Side::Local)));
        }
        let mut kept = BTreeSet::new();
        for action in actions.iter_mut().filter(|_| !needed.is_empty()) {
            if let Step::Delete(side) = action.step
                && action.path.ancestry().any(|tree| needed.contains(&(tree, side)))
                && !self.items[&action.path].reverts
            {
                // Without a base, the remaining copy counts as new.
                action.step = Step::Forget;
                kept.insert(action.path.clone());
            }
        }
        actions.retain(|action| !action.is_delete() || !action.path.has_below(&kept));
        Vec::from_iter(kept)
    }

    /// The entries of `worktrees` that another machine has pruned, although their work trees stay on this one.
    fn pruned_work_trees(&self, repository: &RelPath) -> impl Iterator<Item = RelPath> {
        let dir = repository.join(b"worktrees");
        let entries = dir.below(self.items).map(|(entry, _)| entry).filter(move |entry| entry.parent() == dir);
        let is_deleted =
            |path: RelPath| self.items.get(&path).is_some_and(|item| item.base.is_some() && item.now.remote.is_none());
        let kept = entries.filter(move |entry| {
            let is_pruned = WORK_TREE_FILES.iter().any(|name| is_deleted(entry.join(name.as_bytes())));
            let link = || git::work_tree_link(&self.disk.join(entry));
            // In the folder, all machines have the work tree, and any may remove or move it.
            (is_pruned || self.is_replaced(entry))
                && link()
                    .is_some_and(|link| git::inside(self.disk, &link).is_none_or(|it| is_pruned && !is_deleted(it)))
        });
        kept.cloned()
    }

    /// If another machine has given the entry's name to a work tree of its own, makes that a conflict.
    fn contest_replacement(&self, entry: &RelPath, actions: &mut [Action]) {
        for Action { path, step } in actions.iter_mut().filter(|action| action.path.is_within(entry)) {
            let item = &self.items[path];
            if *step == Step::Copy(Side::Local) && item.both().is_some() && !item.reverts && self.is_replaced(entry) {
                *step = Step::Compare;
            }
        }
    }

    fn is_replaced(&self, entry: &RelPath) -> bool {
        let link = self.items.get(&entry.join(b"gitdir"));
        link.is_some_and(|item| item.base.is_some() && item.both().is_some() && !item.is_unchanged(Side::Remote))
    }

    fn classify(&self, path: &RelPath) -> Option<(RelPath, Kind)> {
        git::classify(path, |part| self.items.contains_key(part) || self.disk.join(part).exists())
    }
}

fn carries_content(step: &Step, from: Side) -> bool {
    *step == Step::Compare || *step == Step::Copy(from.other())
}
