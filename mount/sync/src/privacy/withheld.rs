//! Keeps a private file on this machine until its user says otherwise.
//!
//! A file is withheld when it stops being ignored or unselected without an act of that user, or when sync has lost the
//! records that would tell. That ends with `--allow-uploads`, a rule that matches it, or a move of the file itself.

use super::ignored::Ignored;
use super::{Lookout, Memory, Secrets, Sighting, copies};
use crate::local::Disk;
use crate::local::git::is_build_output;
use crate::model::{
    Cause, Doubt, FileId, Item, Items, Node, Question, RelPath, Scope, Selection, Side, Skip, is_pruned,
};
use crate::plan::{Action, Plan, Step};
use crate::state::{Note, State, Stored};
use kfs_engines::error::Result;
use proto::message::FileKind;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The withheld entries: for each file name, the directories in which it is withheld.
type Names = BTreeMap<RelPath, BTreeSet<Dir>>;

pub struct Withheld {
    pub memory: Memory,
    pub secrets: Stored<Secrets>,
    ignored: Ignored,
    names: Stored<Names>,
    /// By path. Entries with the default cause are left out.
    causes: Stored<BTreeMap<RelPath, Cause>>,
    lookout: Arc<Lookout>,
    /// The paths that the user has released, until they are uploaded.
    released: BTreeSet<RelPath>,
    /// Whether sync's state was lost. Until the merge ends, any file that the server lacks then counts as private.
    has_lost_records: bool,
}

/// A withheld entry's directory. The id survives a rename, and the path a copy of the folder. The root has no id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Dir {
    path: RelPath,
    id: Option<FileId>,
}

impl Withheld {
    pub fn load(state: &mut State, lookout: Arc<Lookout>) -> Result<Withheld> {
        Ok(Withheld {
            memory: Memory::load(state, lookout.syntax())?,
            lookout,
            released: BTreeSet::new(),
            secrets: Stored::load(state, Note::Secrets)?,
            ignored: Ignored::default(),
            names: Stored::load(state, Note::Withheld)?,
            causes: Stored::load(state, Note::WithheldCauses)?,
            has_lost_records: state.load(Note::HasLostRecords)?,
        })
    }

    pub fn note_lost_records(state: &mut State) -> Result<()> {
        state.store(Note::HasLostRecords, &true)
    }

    /// Stops withholding unknown files. Call this when sync is idle, so that each private file has its own record.
    pub fn end_merge(&mut self, state: &mut State) -> Result<()> {
        self.has_lost_records = false;
        self.released.clear();
        self.memory.forget_edits();
        self.save(state)
    }

    /// Whether only the lost records could tell if this item may be uploaded.
    pub fn is_unknown(&self, path: &RelPath, item: &Item, is_send_only: bool) -> bool {
        let Some(local) = item.now.local.filter(|_| self.has_lost_records && item.base.is_none()) else { return false };
        // A send-only folder makes no local conflict copy, but replaces the remote file.
        item.now.remote.is_none_or(|remote| is_send_only && !local.is_dir() && !local.looks_like(remote))
            && !path.is_within_any(&self.released)
    }

    /// Whether the entry has been one of kfs's own files, or is a copy of one, and the user has not released it.
    pub fn was_secret(&self, path: &RelPath, item: &Item, disk: &Disk) -> bool {
        self.secrets.contains(path, item, disk) && !path.is_within_any(&self.released)
    }

    pub fn is_released(&self, path: &RelPath) -> bool {
        path.is_within_any(&self.released)
    }

    pub fn set_cause(&mut self, path: &RelPath, cause: Cause) {
        self.causes.insert(path.clone(), cause);
    }

    /// Why the path is withheld, if it is. `items` must have its directory.
    pub fn cause(&self, path: &RelPath, items: &Items) -> Option<Cause> {
        let dirs = self.names.get(&RelPath::new(path.name()))?;
        let here = Dir::at(path.parent(), items);
        let dir = dirs.get(&here).or_else(|| dirs.iter().find(|dir| dir.path == here.path || dir.id == here.id))?;
        // After a rename, the record still has the directory's old path.
        Some(self.causes.get(&dir.path.join(path.name())).copied().unwrap_or_default())
    }

    /// Withholds the path. `items` must have its directory.
    pub fn add(&mut self, path: &RelPath, items: &Items) {
        self.names.entry(RelPath::new(path.name())).or_default().insert(Dir::at(path.parent(), items));
    }

    /// Has the [`Lookout`] note what is ignored in the directories that a scan could not enter.
    pub fn look_beyond(&self, items: &Items) {
        if items.values().any(|item| item.skip() == Some(Skip::LostShare) && item.now.local.is_some()) {
            self.lookout.walk_if_due();
        }
    }

    /// Withholds the entries that the [`Lookout`] saw ignored by rules that no scan has read.
    pub fn add_sightings(&mut self) {
        let (sightings, is_incomplete) = self.lookout.take();
        self.has_lost_records |= is_incomplete;
        for seen in sightings.into_iter().filter(|seen| !self.memory.covers(seen)) {
            let dir = Dir { path: seen.path.parent(), id: seen.parent };
            self.names.entry(RelPath::new(seen.path.name())).or_default().insert(dir);
        }
    }

    /// The new entries of a scan that are copies of private ones. `moved` has the new paths of synced files.
    pub fn find_copies(
        &mut self,
        scope: &Scope,
        items: &Items,
        moved: &BTreeSet<&RelPath>,
        disk: &Disk,
    ) -> Vec<RelPath> {
        self.ignored.scanned(scope, items);
        let uploads = self.new_files(items, moved);
        let mut found = self.find_relocated(items);
        found.extend(self.ignored.find_copies(&uploads, items, disk));
        found.extend(self.copies_of_withheld(&uploads, items, disk));
        found.retain(|path| !moved.contains(path));
        found
    }

    /// The entries of new directories that a missing directory would ignore. A move can be a copy and a deletion.
    fn find_relocated(&mut self, items: &Items) -> Vec<RelPath> {
        let missing_id = |path: &RelPath| {
            let item = items.get(path).filter(|item| item.now.local.is_none())?;
            item.before(Side::Local).filter(Node::is_dir).map(|node| node.id)
        };
        let is_new = |path: &RelPath| items.get(path).is_some_and(Item::is_new_locally);
        // The top of a tree can get any name, and the directories below keep theirs.
        let mut by_name = BTreeMap::<Option<RelPath>, Vec<FileId>>::new();
        for (path, id) in items.keys().filter_map(|path| Some((path, missing_id(path)?))) {
            by_name.entry(Some(RelPath::new(path.name()))).or_default().push(id);
            by_name.entry(None).or_default().extend(missing_id(&path.parent()).is_none().then_some(id));
        }
        let mut found = Vec::new();
        for (path, item) in items.iter().filter(|(_, item)| !by_name.is_empty() && item.is_new_locally()) {
            let (dir, is_dir) = (path.parent(), item.now.local.is_some_and(|node| node.is_dir()));
            let tops = by_name.get(&None).filter(|_| !is_new(&dir.parent()));
            let mut origins = by_name.get(&Some(RelPath::new(dir.name()))).into_iter().chain(tops).flatten();
            if is_new(&dir)
                && !item.is_staged
                && !path.is_within_any(&self.released)
                && origins.any(|id| self.memory.covers(&Sighting { path: path.clone(), is_dir, parent: Some(*id) }))
            {
                found.push(path.clone());
            }
        }
        found
    }

    /// The files that are about to be uploaded for the first time without consent, with their sizes.
    fn new_files<'a>(&self, items: &'a Items, moved: &BTreeSet<&RelPath>) -> Vec<(&'a RelPath, u64)> {
        let uploads = items.iter().filter_map(|(path, item)| {
            let local = item.now.local.filter(|node| node.kind == FileKind::File && item.skip().is_none())?;
            let is_new = !item.is_unchanged(Side::Local)
                && item.now.remote.is_none_or(|node| node.size == 0)
                && !moved.contains(path);
            (is_new && !item.is_staged && !path.is_ignore_file() && !path.is_within_any(&self.released))
                .then_some((path, local.size))
        });
        uploads.collect()
    }

    fn copies_of_withheld(&self, uploads: &[(&RelPath, u64)], items: &Items, disk: &Disk) -> Vec<RelPath> {
        if uploads.is_empty() || self.names.is_empty() {
            return Vec::new();
        }
        let recorded = self.names.iter().flat_map(|(name, dirs)| dirs.iter().map(|dir| dir.path.join(name.bytes())));
        let scanned =
            items.iter().filter(|(_, item)| item.skip() == Some(Skip::Withheld)).map(|(path, _)| path.clone());
        let private = recorded.filter(|path| items.get(path).is_none_or(|item| item.skip() != Some(Skip::Ignored)));
        copies::find(disk, &private.chain(scanned).filter(|path| !is_build_output(disk, path)).collect(), uploads)
    }

    /// Releases the withheld paths at and below `tree`.
    pub fn release(&mut self, tree: &RelPath) {
        for (name, dirs) in self.names.iter_mut() {
            let path = |dir: &Dir| dir.path.join(name.bytes());
            self.released.extend(dirs.extract_if(.., |dir| path(dir).is_within(tree)).map(|dir| path(&dir)));
        }
    }

    pub fn release_all(&mut self) {
        self.lookout.take();
        self.memory.clear();
        self.release(&RelPath::default());
        self.names.clear();
        *self.secrets = Secrets::default();
        self.has_lost_records = false;
    }

    /// Adds the unselected local files that a remote move is about to bring into the selection. `record` stores them.
    pub fn add_unselected(&mut self, plan: &Plan, items: &Items, only: &Selection) {
        for Action { path: to, step } in &plan.actions {
            let Step::Rename { side: Some(Side::Local), from } = step else { continue };
            for (path, item) in from.below(items).filter(|(_, item)| item.skip() == Some(Skip::Unselected)) {
                if item.now.local.is_some_and(|node| only.includes(&path.moved(from, to), node.is_dir())) {
                    self.add(path, items);
                    self.set_cause(path, Cause::Unselected);
                }
            }
        }
    }

    /// Stores the entries that a scan has withheld. This must succeed before the plan runs.
    pub fn record(&mut self, scope: &Scope, items: &Items, state: &mut State) -> Result<()> {
        if !self.names.is_empty() {
            self.refresh(scope, items);
        }
        if scope.is_everything() {
            self.memory.drop_missing(items);
        }
        for (path, item) in items.iter().filter(|(_, item)| item.skip() == Some(Skip::Withheld)) {
            self.add(path, items);
            if let Some(Doubt::Private(cause)) = item.decided.verdict().question().map(Question::doubt)
                && cause != Cause::default()
            {
                self.set_cause(path, cause);
            }
        }
        self.save(state)
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        let has_record = |path: &RelPath| {
            self.names.get(&RelPath::new(path.name())).is_some_and(|dirs| {
                let first = Dir { path: path.parent(), id: None };
                dirs.range(&first..).next().is_some_and(|dir| dir.path == first.path)
            })
        };
        self.causes.retain(|path, _| has_record(path));
        self.names.save(state)?;
        self.causes.save(state)?;
        self.secrets.save(state)?;
        if self.has_lost_records != state.load::<bool>(Note::HasLostRecords)? {
            state.store(Note::HasLostRecords, &self.has_lost_records)?;
        }
        self.lookout.discard_taken();
        // The old rules are forgotten only after their files are recorded.
        self.memory.save(state)
    }

    /// Follows renamed directories and drops obsolete records. A missing file keeps its record, as it may be mid-save.
    fn refresh(&mut self, scope: &Scope, items: &Items) {
        let by_id = BTreeMap::from_iter(items.keys().filter_map(|path| Some((Dir::at(path.clone(), items).id?, path))));
        let skip = |path: &RelPath| items.get(path).and_then(Item::skip);
        let is_gone = |dir: &RelPath| {
            let is_listed = dir.is_root() || items.contains_key(dir);
            scope.is_everything()
                && !is_listed
                && !is_pruned(items, dir)
                && dir.ancestry().all(|above| skip(&above).is_none())
        };
        // A rule matches it again, or a download is about to take its name.
        let is_safe = |path: &RelPath| {
            items.get(path).is_some_and(|item| match item.skip() {
                Some(skip) => skip == Skip::Ignored,
                None => item.now.local.is_none() && item.now.remote.is_some() && item.base.is_none(),
            })
        };
        self.names.retain(|name, dirs| {
            let current = std::mem::take(dirs).into_iter().map(|old| {
                let now = Dir::at(old.id.and_then(|id| by_id.get(&id).copied()).unwrap_or(&old.path).clone(), items);
                if let Some(cause) = self.causes.get(&old.path.join(name.bytes())).copied() {
                    self.causes.insert(now.path.join(name.bytes()), cause);
                }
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
