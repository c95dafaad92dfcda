//! Keeps a private file on this machine until its user says otherwise.
//!
//! A file is withheld when it stops being ignored or unselected without an act of that user, or when sync has lost the
//! records that would tell. That ends with `--allow-uploads`, a rule that matches it, or a move of the file itself.

use super::memory::Memory;
use crate::choices::Selection;
use crate::moves::is_pruned;
use crate::node::{FileId, Item, Items, Node, Side, Skip};
use crate::path::{RelPath, Scope};
use crate::plan::{Action, Plan, Step};
use crate::state::{Note, State};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub const REASON: &str = "it may be private, because it was ignored or unselected, or sync has lost its records; add it to a .kfsignore, or run kfs sync with --allow-uploads";

/// For each name, the directories that have it.
type Names = BTreeMap<RelPath, BTreeSet<Dir>>;

pub struct Withheld {
    pub memory: Memory,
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
        Ok(Withheld {
            memory: state.load(Note::Rules)?,
            stored: names.clone(),
            names,
            has_lost_records: state.load(Note::HasLostRecords)?,
        })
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

    /// `items` has the path's directory.
    pub fn add(&mut self, path: &RelPath, items: &Items) {
        self.names.entry(RelPath::new(path.name())).or_default().insert(Dir::at(path.parent(), items));
    }

    pub fn release(&mut self) {
        self.memory.clear();
        self.names.clear();
        self.has_lost_records = false;
    }

    /// Adds the unselected local files that a remote move is about to bring into the selection. `record` stores them.
    pub fn add_unselected(&mut self, plan: &Plan, items: &Items, only: &Selection) {
        for Action { path: to, step } in &plan.actions {
            let Step::Rename { side: Some(Side::Local), from } = step else { continue };
            for (path, item) in from.below(items).filter(|(_, item)| item.skip == Some(Skip::Unselected)) {
                if item.now.local.is_some_and(|node| only.includes(&path.moved(from, to), node.is_dir())) {
                    self.add(path, items);
                }
            }
        }
    }

    /// Must succeed before the plan runs.
    pub fn record(&mut self, scope: &Scope, items: &Items, state: &mut State) -> Result<()> {
        if !self.names.is_empty() {
            self.refresh(scope, items);
        }
        if scope.is_everything() {
            self.memory.drop_missing(items);
        }
        for (path, _) in items.iter().filter(|(_, item)| item.skip == Some(Skip::Withheld)) {
            self.add(path, items);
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
        // The old rules are forgotten only after their files are recorded.
        self.memory.save(state)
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
