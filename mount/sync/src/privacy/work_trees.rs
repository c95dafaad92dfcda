//! Tracks the files in `.git` that decide what a work tree ignores. They are not beside the files that they govern.

use crate::local::Disk;
use crate::local::git::{Repository, inside};
use crate::model::{Hash, RelPath, Scope, Side, hash};
use crate::plan::{Action, Step};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct WorkTrees {
    known: BTreeMap<RelPath, WorkTree>,
    /// The exclude files whose remote version has yet to arrive.
    awaited: BTreeSet<RelPath>,
}

pub struct WorkTree {
    exclude_file: Option<RelPath>,
    index_file: Option<RelPath>,
    /// Identifies the tracked paths. Most changes of the index keep them, and need no scan of the work tree.
    tracked: Option<Hash>,
}

impl WorkTree {
    pub fn new(disk: &Disk, repository: &Repository) -> WorkTree {
        let exclude_file = inside(disk, &repository.exclude_file);
        WorkTree { exclude_file, index_file: inside(disk, &repository.index_file), tracked: None }
    }
}

impl WorkTrees {
    /// Adds the work trees whose rules may have changed to the scope.
    pub fn begin_round(&mut self, scope: &mut Scope, disk: &Disk) {
        let arrived = Vec::from_iter(self.awaited.extract_if(.., |file| scope.covers(file)));
        arrived.iter().flat_map(|file| self.governed_by(file)).for_each(|dir| scope.add_tree(dir));
        for (dir, tree) in &mut self.known {
            let is_covered = |file: &Option<RelPath>| file.as_ref().is_some_and(|file| scope.covers(file));
            if scope.covers_tree(dir) || is_covered(&tree.exclude_file) {
                tree.tracked = None;
                scope.add_tree(dir.clone());
            } else if is_covered(&tree.index_file) {
                let earlier = std::mem::replace(&mut tree.tracked, tracked_paths(disk, dir));
                if earlier.is_none() || earlier != tree.tracked {
                    scope.add_tree(dir.clone());
                }
            }
        }
    }

    /// Returns the new work trees that the scan has only passed through.
    pub fn scanned(&mut self, scope: &Scope, found: BTreeMap<RelPath, WorkTree>) -> Vec<RelPath> {
        self.known.retain(|dir, _| !scope.covers_tree(dir) || found.contains_key(dir));
        let mut unscanned = Vec::new();
        for (dir, tree) in found {
            let earlier = self.known.remove(&dir);
            unscanned.extend((earlier.is_none() && !scope.covers_tree(&dir)).then(|| dir.clone()));
            self.known.insert(dir, WorkTree { tracked: earlier.and_then(|it| it.tracked), ..tree });
        }
        unscanned
    }

    /// Drops the uploads that an incoming exclude file may forbid. Its arrival rescans their work trees.
    pub fn postpone_uploads(&mut self, actions: &mut Vec<Action>, obeys_git: impl Fn(&RelPath) -> bool) {
        let incoming = actions.iter().filter(|action| matches!(action.step, Step::Copy(Side::Local) | Step::Compare));
        let files = incoming.map(|action| &action.path).filter(|path| path.as_path().ends_with("info/exclude"));
        self.awaited.extend(files.filter(|path| obeys_git(path)).cloned());
        let dirs = self.awaited.iter().flat_map(|file| self.governed_by(file)).collect();
        actions.retain(|Action { path, step }| {
            let may_upload = matches!(step, Step::Copy(Side::Remote) | Step::Mkdir(Side::Remote) | Step::Compare);
            !may_upload || !path.parent().is_within_any(&dirs) || path.is_in_dot_git() || self.awaited.contains(path)
        });
    }

    /// The work trees that use an exclude file, also if their `.git` has not arrived yet.
    fn governed_by(&self, file: &RelPath) -> Vec<RelPath> {
        let known = self.known.iter().filter(|(_, tree)| tree.exclude_file.as_ref() == Some(file));
        let around = file.ancestry().find(RelPath::is_dot_git).map(|dir| dir.parent());
        known.map(|(dir, _)| dir.clone()).chain(around).collect()
    }
}

fn tracked_paths(disk: &Disk, dir: &RelPath) -> Option<Hash> {
    let repository = Repository::at(disk, dir)?;
    Some(hash(&Vec::from_iter(repository.index()?.files.keys().map(RelPath::bytes)).join(&0)))
}
