//! Keeps ignored files on this machine when a remote change or a conflict takes their rule away.
//!
//! The files are recorded before sync applies such a change. Those that a rule still matches are dropped afterwards.

use super::sources::Sources;
use super::{Rules, Syntax};
use crate::sync::choices::Selection;
use crate::sync::disk::{Disk, is_mountpoint, stat};
use crate::sync::moves::is_pruned;
use crate::sync::node::{FileId, Item, Items, Node, Side, Skip};
use crate::sync::path::{RelPath, Scope};
use crate::sync::plan::{Action, Plan, Step};
use crate::sync::policy::is_reserved;
use crate::sync::state::{Note, State};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;

pub const REASON: &str = "it may be private, because it was ignored or unselected, or sync has lost its records; add it to a .kfsignore, or run kfs sync with --allow-uploads";

/// For each name, the directories that have it.
type Names = BTreeMap<RelPath, BTreeSet<Dir>>;

pub struct Withheld {
    names: Names,
    stored: Names,
    /// Any file that the server lacks may be private, until the whole folder has been merged.
    has_lost_records: bool,
}

/// The id survives a rename, and the path survives a copy of the folder. The root has no id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Dir {
    path: RelPath,
    id: Option<FileId>,
}

impl Withheld {
    pub fn load(state: &mut State) -> Result<Withheld> {
        let names: Names = state.load(Note::Withheld)?;
        Ok(Withheld { stored: names.clone(), names, has_lost_records: state.load(Note::HasLostRecords)? })
    }

    pub fn note_lost_records(state: &mut State) -> Result<()> {
        state.store(Note::HasLostRecords, &true)
    }

    /// Every file that the server lacks has its own record now, including the conflict copies of the merge.
    pub fn end_merge(&mut self, state: &mut State) -> Result<()> {
        self.has_lost_records = false;
        self.save(state)
    }

    /// Whether only the lost records could tell if this item may be uploaded.
    pub fn is_unknown(&self, item: &Item, is_send_only: bool) -> bool {
        let Some(local) = item.now.local.filter(|_| self.has_lost_records && item.base.is_none()) else { return false };
        // A send-only folder makes no local conflict copy, but replaces the remote file.
        item.now.remote.is_none_or(|remote| is_send_only && !local.is_dir() && !local.looks_like(remote))
    }

    /// `items` has the path's directory.
    pub fn contains(&self, path: &RelPath, items: &Items) -> bool {
        self.names.get(&RelPath::new(path.name())).is_some_and(|dirs| {
            let here = Dir::at(path.parent(), items);
            dirs.iter().any(|dir| dir.path == here.path || dir.id == here.id)
        })
    }

    pub fn release(&mut self) {
        self.names.clear();
        self.has_lost_records = false;
    }

    /// Adds the unselected local files that a remote move is about to bring into the selection. `record` stores them.
    pub fn add_unselected(&mut self, plan: &Plan, items: &Items, only: &Selection) {
        for Action { path: to, step } in &plan.actions {
            let Step::Rename { side: Some(Side::Local), from } = step else { continue };
            for (path, item) in from.below(items).filter(|(_, item)| item.skip == Some(Skip::Unselected)) {
                if item.now.local.is_some_and(|node| only.includes(&path.moved(from, to), node.is_dir())) {
                    self.names.entry(RelPath::new(path.name())).or_default().insert(Dir::at(path.parent(), items));
                }
            }
        }
    }

    /// Records the ignored files in `trees`. Must succeed before the plan runs.
    pub fn record(
        &mut self,
        scope: &Scope,
        items: &Items,
        trees: &BTreeSet<RelPath>,
        disk: &Disk,
        syntax: Syntax,
        state: &mut State,
    ) -> Result<()> {
        if !self.names.is_empty() {
            self.refresh(scope, items);
        }
        for (path, item) in items {
            if item.skip == Some(Skip::Withheld)
                || item.skip == Some(Skip::Ignored) && item.now.local.is_some() && path.is_within_any(trees)
            {
                self.names.entry(RelPath::new(path.name())).or_default().insert(Dir::at(path.parent(), items));
            }
            let is_dir = item.now.local.is_some_and(|node| node.is_dir());
            if (item.skip == Some(Skip::Unselected) || item.is_pruned) && is_dir && path.is_within_any(trees) {
                let mut rules = Rules::new(syntax);
                for below in Vec::from_iter(path.ancestry()).iter().rev() {
                    // The scan has reported invalid rules.
                    let _ = rules.enter(disk, &below.parent());
                }
                self.record_unscanned(path, rules, disk);
            }
        }
        self.save(state)
    }

    fn save(&mut self, state: &mut State) -> Result<()> {
        if self.names != self.stored {
            state.store(Note::Withheld, &self.names)?;
            self.stored = self.names.clone();
        }
        if !self.has_lost_records && state.load::<bool>(Note::HasLostRecords)? {
            state.store(Note::HasLostRecords, &false)?;
        }
        Ok(())
    }

    /// The scan has left this directory out, but a later one may enter it.
    fn record_unscanned(&mut self, dir: &RelPath, mut rules: Rules, disk: &Disk) {
        let local = disk.join(dir);
        if is_reserved(dir.name()) || is_mountpoint(&local) {
            return;
        }
        // Invalid rules will pause the directory.
        let _ = rules.enter(disk, dir);
        let here = Dir { path: dir.clone(), id: stat(&local).ok().map(|node| node.id) };
        for entry in std::fs::read_dir(&local).into_iter().flatten().flatten() {
            let path = dir.join(entry.file_name().as_bytes());
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if rules.excludes(&path, is_dir) {
                self.names.entry(RelPath::new(path.name())).or_default().insert(here.clone());
            } else if is_dir {
                self.record_unscanned(&path, rules.clone(), disk);
            }
        }
    }

    /// A record outlives its file, because an editor's save removes the name for a moment.
    fn refresh(&mut self, scope: &Scope, items: &Items) {
        let by_id = BTreeMap::from_iter(items.keys().filter_map(|path| Some((Dir::at(path.clone(), items).id?, path))));
        let skip = |path: &RelPath| items.get(path).and_then(|item| item.skip);
        let is_gone = |dir: &RelPath| {
            let is_listed = dir.is_root() || items.contains_key(dir);
            scope.is_everything()
                && !is_listed
                && !is_pruned(items, dir)
                && dir.ancestry().all(|above| skip(&above).is_none())
        };
        // A rule matches it again, or a download is about to take its name.
        let is_safe = |path: &RelPath| {
            items.get(path).is_some_and(|item| match item.skip {
                Some(skip) => skip == Skip::Ignored,
                None => item.now.local.is_none() && item.now.remote.is_some() && item.base.is_none(),
            })
        };
        self.names.retain(|name, dirs| {
            let current = std::mem::take(dirs).into_iter().map(|old| {
                let now = Dir::at(old.id.and_then(|id| by_id.get(&id).copied()).unwrap_or(&old.path).clone(), items);
                if now.id.is_some() { now } else { old }
            });
            dirs.extend(current.filter(|dir| !is_gone(&dir.path) && !is_safe(&dir.path.join(name.bytes()))));
            !dirs.is_empty()
        });
    }
}

impl Dir {
    fn at(path: RelPath, items: &Items) -> Dir {
        Dir { id: items.get(&path).and_then(|item| item.now.local).filter(Node::is_dir).map(|node| node.id), path }
    }
}

/// The trees in which the plan can uncover ignored files.
pub fn endangered(plan: &Plan, sources: &Sources) -> BTreeSet<RelPath> {
    let mut trees = plan.deferred.clone();
    for Action { path, step } in &plan.actions {
        match step {
            Step::Rename { side: Some(Side::Local), from } => trees.extend(sources.governed_by(from)),
            Step::MoveAside => _ = trees.insert(path.clone()),
            Step::Delete(Side::Local) | Step::Copy(Side::Local) | Step::Compare => {}
            _ => continue,
        }
        trees.extend(sources.governed_by(path));
    }
    trees
}
