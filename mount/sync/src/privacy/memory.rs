//! Remembers the rules that each local directory had, and finds the entries that have lost their rule without consent.
//!
//! An edit in place changes an ignore file's remembered text too, so it uncovers nothing here. Any other change makes
//! a new version. Directories are known by their ids, so the old rules are applied at the old path after a rename.

use super::tracked::is_synced;
use super::{Sighting, follow_links, may_upload_tracked};
use crate::local::{Disk, OuterRules, Patterns, RuleFile, RuleKind, Rules, Syntax, git, is_open_for_writing, stat};
use crate::model::{Busy, FileId, Items, Node, RelPath, Side, Stamp, host, is_reserved};
use crate::state::{Snapshot, State};
use kfs_engines::error::{Result, ensure};
use proto::Time;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;

/// The most views of one directory. While no scan enters it, each change of the rules above adds one.
const MAX_VIEWS: usize = 32;
/// Up to this many missing directories are remembered, because they may return.
const MAX_MISSING: usize = 1024;
const MAX_EDITS: usize = 8;

#[derive(Default)]
pub struct Memory {
    syntax: Syntax,
    versions: BTreeMap<VersionId, Version>,
    /// Each directory's views, by its id or [`FileId::NONE`] for the root. Directories without rules have no entry.
    views: BTreeMap<FileId, Vec<View>>,
    parsed: BTreeMap<Layer, Rc<Patterns>>,
    unsaved: BTreeSet<Key>,
    /// The texts that edits in place have replaced since sync was last idle, latest first.
    before_edit: BTreeMap<VersionId, Vec<Vec<u8>>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum Key {
    Version(VersionId),
    Views(FileId),
}

#[derive(Serialize, Deserialize)]
enum Row {
    Version(VersionId, Version),
    Views(FileId, Vec<View>),
}

/// An ignore file at or above a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Layer {
    dir: RelPath,
    version: VersionId,
}

/// A local directory whose rules a scan has just read.
pub struct Visit<'a> {
    pub disk: &'a Disk,
    pub base: &'a Snapshot,
    pub path: &'a RelPath,
    pub id: FileId,
    pub rules: &'a Rules,
    pub own_files: Vec<(RelPath, RuleFile)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct VersionId(u64);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Version {
    file: FileId,
    #[serde(with = "serde_bytes")]
    text: Vec<u8>,
    link: Option<OsString>,
    mtime: Time,
    /// The file's time in the base, which a download changes.
    synced_mtime: Option<Time>,
    /// Whether this machine's user created the file, so that its `!` patterns count as consent to upload.
    is_own: bool,
    #[serde(default)]
    is_git: bool,
    /// Implies `is_git`.
    #[serde(default)]
    is_exclude: bool,
    #[serde(default)]
    outer: OuterRules,
}

/// A directory's path and rules at one time.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct View {
    path: RelPath,
    layers: Vec<Layer>,
}

impl Memory {
    pub fn load(state: &mut State, syntax: Syntax) -> Result<Memory> {
        let mut memory = Memory { syntax, ..Memory::default() };
        for row in state.load_rules()? {
            match row {
                Row::Version(id, version) => _ = memory.versions.insert(id, version),
                Row::Views(id, views) => _ = memory.views.insert(id, views),
            }
        }
        Ok(memory)
    }

    /// Fails if an ignore file of `dir` has new text that is incomplete, or that came without a new modification time.
    pub fn check_intact(&self, dir: &RelPath, id: FileId, file: &RuleFile) -> Result<()> {
        let views = self.views.get(if dir.is_root() { &FileId::NONE } else { &id });
        let old = views.and_then(|views| self.own_version(views, file.kind)).map(|id| &self.versions[&id]);
        if old.is_none_or(|old| old.text != file.text) {
            let real = file.path.canonicalize()?;
            ensure!(!is_open_for_writing(&real), Busy::Open);
            ensure!(file.node.matches(stat(&real)?), Busy::Changed);
            // Earlier releases remembered a lone CR as an LF.
            let is_damage = |old: &Version| {
                (old.file, old.mtime, old.text.len()) == (file.node.id, file.node.mtime, file.text.len())
                    && old.text.iter().zip(&file.text).any(|(old, new)| old != new && (*old, *new) != (b'\n', b'\r'))
            };
            ensure!(
                !old.is_some_and(is_damage),
                "its last change looks like damage; correct it, or add an empty line to confirm it"
            );
        }
        Ok(())
    }

    /// Whether the remembered rules exclude the entry too.
    pub fn covers(&mut self, Sighting { path, is_dir, parent }: &Sighting) -> bool {
        let views = self.views.get(&parent.unwrap_or(FileId::NONE)).cloned().unwrap_or_default();
        views.iter().any(|view| self.rules_of(view).is_ok_and(|it| it.excludes(&view.path.join(path.name()), *is_dir)))
    }

    /// The former path of a moved directory that had git rules of its own there.
    pub fn former_project(&self, id: FileId, path: &RelPath) -> Option<RelPath> {
        let has_rules =
            |view: &View| view.layers.iter().any(|it| it.dir == view.path && self.versions[&it.version].is_git);
        self.views.get(&id)?.iter().find(|view| view.path != *path && has_rules(view)).map(|view| view.path.clone())
    }

    /// Returns the entries that have lost their rule without consent. Adds the directory's ignore files to `layers`.
    pub fn visit(
        &mut self,
        visit: &Visit,
        layers: &mut Vec<Layer>,
        scanned: impl Iterator<Item = (RelPath, Node)>,
    ) -> Result<Vec<RelPath>> {
        let key = if visit.path.is_root() { FileId::NONE } else { visit.id };
        let mut former = self.views.get(&key).cloned().unwrap_or_default();
        // A copy or a replacement has a new id.
        let replaced = visit.base.get(visit.path)?.map(|base| base.nodes.local.id).filter(|id| *id != key);
        let inherited = replaced.and_then(|id| self.views.get(&id)).into_iter().flatten();
        former.extend(inherited.filter(|view| view.path == *visit.path).cloned());
        for (name, file) in &visit.own_files {
            let version = self.version_of(visit, name, file, self.own_version(&former, file.kind))?;
            layers.push(Layer { dir: visit.path.clone(), version });
        }
        let (current, mut uncovered) = (View { path: visit.path.clone(), layers: layers.clone() }, Vec::new());
        former.retain(|view| *view != current);
        if !former.is_empty() {
            let entries = BTreeMap::from_iter(scanned.chain(visit.list()?));
            for view in &former {
                uncovered.extend(self.excluded_by(view, visit, &entries)?);
                uncovered.extend(self.moved_from_edited_rule(view, &current, visit, &entries)?);
            }
            uncovered.retain(|path| match visit.rules.verdict(path, entries[path].is_dir()) {
                Some((index, is_ignored)) => !is_ignored && !self.versions[&layers[index].version].is_own,
                None => entries[path].is_dir() || !visit.rules.excludes_original_of(path),
            });
        }
        let earlier = if layers.is_empty() { self.views.remove(&key) } else { self.views.insert(key, vec![current]) };
        self.unsaved.extend((earlier.as_ref() != self.views.get(&key)).then_some(Key::Views(key)));
        Ok(uncovered)
    }

    /// Call this when every moved directory has been visited.
    pub fn forget_edits(&mut self) {
        self.before_edit.clear();
    }

    pub fn clear(&mut self) {
        self.unsaved.extend(std::mem::take(&mut self.views).into_keys().map(Key::Views));
    }

    /// Forgets the directories that `items`, a scan of the whole folder, lacks, once they exceed [`MAX_MISSING`].
    pub fn drop_missing(&mut self, items: &Items) {
        let nodes = items.values().flat_map(|item| item.now.local.into_iter().chain(item.before(Side::Local)));
        let present = BTreeSet::from_iter(nodes.filter(Node::is_dir).map(|node| node.id).chain([FileId::NONE]));
        let is_unlisted = |dir: RelPath| items.get(&dir).is_some_and(|item| item.skip().is_some() || item.is_pruned);
        let may_exist = |id: &FileId, views: &[View]| {
            present.contains(id) || views.iter().flat_map(|view| view.path.ancestry()).any(is_unlisted)
        };
        if !items.is_empty() && self.views.iter().filter(|(id, views)| !may_exist(id, views)).count() > MAX_MISSING {
            self.unsaved
                .extend(self.views.extract_if(.., |id, views| !may_exist(id, views)).map(|(id, _)| Key::Views(id)));
        }
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.parsed.clear();
        if matches!(self.unsaved.first(), Some(Key::Version(_))) {
            let layers = self.views.values().flatten().flat_map(|view| &view.layers);
            let used = BTreeSet::from_iter(layers.map(|layer| layer.version));
            self.unsaved
                .extend(self.versions.extract_if(.., |id, _| !used.contains(id)).map(|(id, _)| Key::Version(id)));
        }
        if !self.unsaved.is_empty() {
            let row = |key: &Key| match *key {
                Key::Version(id) => Some(Row::Version(id, self.versions.get(&id)?.clone())),
                Key::Views(id) => Some(Row::Views(id, self.views.get(&id)?.clone())),
            };
            state.store_rules(self.unsaved.iter().map(|key| (key, row(key))))?;
            self.unsaved.clear();
        }
        Ok(())
    }

    /// Records an ignore file's text. Returns `earlier` if at most this machine's user has changed it, else a new id.
    fn version_of(
        &mut self,
        visit: &Visit,
        name: &RelPath,
        file: &RuleFile,
        earlier: Option<VersionId>,
    ) -> Result<VersionId> {
        let (local, mtime) = (&file.path, file.node.mtime);
        let synced =
            visit.base.get(&follow_links(visit.disk, name).pop().unwrap_or(name.clone()))?.map(|base| base.nodes);
        let (link, synced_mtime) = (local.read_link().ok().map(OsString::from), synced.map(|nodes| nodes.local.mtime));
        let is_written_by_user = || {
            let Ok(real) = local.canonicalize() else { return false };
            let is_downloaded = synced.is_some_and(|it| it.local.mtime == mtime || it.remote.stamp == Stamp::Outdated);
            // A power cut can empty a file that was just saved.
            let may_be_cut = file.node.size == 0 && host::boot_time().is_none_or(|boot| mtime < boot);
            // Git, tar and rsync replace files just as some editors do, and may leave no other trace.
            let is_edit =
                earlier.map_or_else(|| !git::is_in_work_tree(&real), |id| self.versions[&id].file == file.node.id);
            // `cp -a` writes in place, but then sets the time back.
            let is_backdated = matches!(file.node.stamp, Stamp::Ctime(ctime) | Stamp::RecentCtime(ctime) if ctime.secs > mtime.secs.saturating_add(1));
            is_edit && !is_downloaded && !may_be_cut && !is_backdated
        };
        // Damage keeps the time, and a restore sets an older one.
        let follows = |old: &Version| {
            mtime > old.mtime && link == old.link && [old.synced_mtime, Some(old.mtime)].contains(&synced_mtime)
        };
        // Nothing shows who has changed the outer rules.
        let (id, is_own) = match earlier.map(|id| (id, &self.versions[&id])).filter(|(_, old)| old.outer == file.outer)
        {
            Some((id, old)) if old.text == file.text || follows(old) && is_written_by_user() => (id, old.is_own),
            _ => {
                let next = VersionId(self.versions.last_key_value().map_or(0, |(last, _)| last.0 + 1));
                (next, earlier.is_none() && synced.is_none() && is_written_by_user())
            }
        };
        let version = Version {
            file: file.node.id,
            text: file.text.clone(),
            link,
            mtime,
            synced_mtime,
            is_own,
            is_git: file.kind != RuleKind::Kfsignore,
            is_exclude: file.kind == RuleKind::Exclude,
            outer: file.outer.clone(),
        };
        if self.versions.get(&id) != Some(&version) {
            if let Some(old) = self.versions.insert(id, version)
                && old.text != file.text
            {
                let texts = self.before_edit.entry(id).or_default();
                texts.insert(0, old.text);
                texts.truncate(MAX_EDITS);
            }
            self.parsed.retain(|layer, _| layer.version != id);
            self.unsaved.insert(Key::Version(id));
        }
        Ok(id)
    }

    /// The version of the directory's own ignore file of this kind in the first of its views that has one.
    fn own_version(&self, views: &[View], kind: RuleKind) -> Option<VersionId> {
        let own = views.iter().flat_map(|view| view.layers.iter().filter(|layer| layer.dir == view.path));
        own.map(|layer| layer.version).find(|id| self.versions[id].kind() == kind)
    }

    fn rules_of(&mut self, view: &View) -> Result<Rules> {
        let mut rules = Rules::new(self.syntax);
        for dir in Vec::from_iter(view.path.ancestry().chain([RelPath::default()])).iter().rev() {
            rules.descend(dir);
            for layer in view.layers.iter().filter(|layer| layer.dir == *dir) {
                if let Entry::Vacant(slot) = self.parsed.entry(layer.clone()) {
                    let version = &self.versions[&layer.version];
                    slot.insert(Patterns::new(
                        dir.clone(),
                        &version.text,
                        &version.outer,
                        version.kind(),
                        self.syntax,
                    )?);
                }
                rules.push(Rc::clone(&self.parsed[layer]));
            }
        }
        Ok(rules)
    }

    /// The new entries whose rule their directory's move has ended. A simultaneous edit of that rule is no consent.
    fn moved_from_edited_rule(
        &self,
        former: &View,
        current: &View,
        visit: &Visit,
        entries: &BTreeMap<RelPath, Node>,
    ) -> Result<Vec<RelPath>> {
        let mut uncovered = Vec::new();
        if former.path == current.path {
            return Ok(uncovered);
        }
        let edits = former.layers.iter().filter_map(|layer| self.before_edit.get(&layer.version)).map(Vec::len);
        for age in 0..edits.max().unwrap_or(0) {
            let there = self.rules_before_edits(former, age)?;
            let here = self.rules_before_edits(current, age)?;
            for (path, node) in entries {
                let old_path = former.path.join(path.name());
                if there.excludes(&old_path, node.is_dir())
                    && !here.excludes(path, node.is_dir())
                    && visit.base.get(&old_path)?.or(visit.base.get(path)?).is_none()
                {
                    uncovered.push(path.clone());
                }
            }
        }
        Ok(uncovered)
    }

    /// `age` counts the edits back from the latest.
    fn rules_before_edits(&self, view: &View, age: usize) -> Result<Rules> {
        let mut rules = Rules::new(self.syntax);
        for dir in Vec::from_iter(view.path.ancestry().chain([RelPath::default()])).iter().rev() {
            rules.descend(dir);
            for layer in view.layers.iter().filter(|layer| layer.dir == *dir) {
                let version = &self.versions[&layer.version];
                let text =
                    self.before_edit.get(&layer.version).and_then(|texts| texts.get(age)).unwrap_or(&version.text);
                rules.push(Patterns::new(dir.clone(), text, &version.outer, version.kind(), self.syntax)?);
            }
        }
        Ok(rules)
    }

    /// The entries that a former view excludes. Subdirectories that were never scanned under that view inherit it.
    fn excluded_by(&mut self, view: &View, visit: &Visit, entries: &BTreeMap<RelPath, Node>) -> Result<Vec<RelPath>> {
        let (rules, mut excluded) = (self.rules_of(view)?, Vec::new());
        for (path, node) in entries.iter().filter(|(path, _)| !is_reserved(path.name())) {
            let old_path = view.path.join(path.name());
            let is_dir = node.is_dir();
            let is_matched = rules.excludes(&old_path, is_dir) || !is_dir && rules.excludes_original_of(&old_path);
            // A view has only the patterns, which do not apply to tracked files.
            let is_tracked = || {
                let is_git = rules.git_matches(&old_path, is_dir) || rules.verdict(&old_path, is_dir).is_none();
                let was_synced = || rules.git_matches(&old_path, is_dir) && is_synced(visit.base, path);
                was_synced()
                    || is_git
                        && visit.rules.tracks(path)
                        && may_upload_tracked(visit.rules, visit.disk, visit.base, path, *node)
            };
            if is_matched && !is_tracked() {
                excluded.push(path.clone());
            } else if node.is_dir() {
                let views = self.views.entry(node.id).or_default();
                if !views.iter().any(|own| own.path == old_path && own.layers.starts_with(&view.layers)) {
                    views.truncate(MAX_VIEWS - 1);
                    views.push(View { path: old_path, layers: view.layers.clone() });
                    self.unsaved.insert(Key::Views(node.id));
                }
            }
        }
        Ok(excluded)
    }
}

impl Version {
    fn kind(&self) -> RuleKind {
        match (self.is_git, self.is_exclude) {
            (_, true) => RuleKind::Exclude,
            (true, _) => RuleKind::Gitignore,
            _ => RuleKind::Kfsignore,
        }
    }
}

impl Visit<'_> {
    /// Lists the directory again. The scan may have listed only some entries, and did so before it read the rules.
    fn list(&self) -> Result<Vec<(RelPath, Node)>> {
        let dir = self.disk.join(self.path);
        let names = fs::read_dir(&dir)?.map(|entry| Ok(self.path.join(entry?.file_name().as_bytes())));
        let paths = names.collect::<Result<BTreeSet<RelPath>>>()?.into_iter();
        let entries = paths.filter_map(|path| stat(&self.disk.join(&path)).ok().map(|node| (path, node))).collect();
        ensure!(stat(&dir)?.id == self.id, Busy::Changed);
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_cr_that_an_earlier_release_has_translated_is_no_damage() {
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let node = stat(&file).unwrap();
        let row = (node.id, "Icon[\n]\n", None::<OsString>, node.mtime, None::<Time>, false, true);
        let version = proto::msgpack::decode(&rmp_serde::to_vec(&row).unwrap()).unwrap();
        let root = RelPath::default();
        let view = View { path: root.clone(), layers: vec![Layer { dir: root.clone(), version: VersionId(0) }] };
        let memory = Memory {
            versions: BTreeMap::from([(VersionId(0), version)]),
            views: BTreeMap::from([(FileId::NONE, vec![view])]),
            ..Memory::default()
        };
        let is_intact = |text: &str| {
            let outer = OuterRules::default();
            let file = RuleFile { kind: RuleKind::Gitignore, path: file.to_path_buf(), text: text.into(), outer, node };
            memory.check_intact(&root, FileId::NONE, &file).is_ok()
        };
        assert_eq!(["Icon[\r]\n", "Icon[x]\n"].map(is_intact), [true, false]);
    }
}
