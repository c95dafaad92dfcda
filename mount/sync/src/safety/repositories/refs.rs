//! Merges the refs of a repository that two machines have changed.
//!
//! A ref is a loose file, or else an entry of `packed-refs`. Sync merges the loose files like any others. This module
//! merges the entries, and gives each new value that loses a ref of its own.

mod stashes;

use super::{Repairs, Repositories};
use crate::local::git::{Kind, MAX_MERGED_BYTES, lists, reflog};
use crate::local::{conflict, disk};
use crate::model::{Base, Content, FileId, Item, Node, RelPath, Side, Sides, Stamp, hash};
use crate::plan::{Action, Step};
use crate::state::Update;
use kfs_engines::error::{Context, Result, ensure};
use stashes::Stashes;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

const PACKED_REFS: &[u8] = b"packed-refs";
const STASH: &[u8] = b"refs/stash";
/// Without the trait `peeled`, git looks up the targets of tags itself.
const PACKED_HEADER: &[u8] = b"# pack-refs with: sorted \n";
const SHORT_ID_BYTES: usize = 12;

/// Object ids by the full names of their refs.
type Refs = BTreeMap<RelPath, Vec<u8>>;

/// What one side has done to a ref. The greater one decides its value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// The loose file is unchanged, and hides the packed entry.
    Hidden,
    Unmoved,
    Deleted,
    Packed,
    Loose,
}

struct Merge<'a> {
    view: &'a Repositories<'a>,
    repository: &'a RelPath,
    actions: &'a mut Vec<Action>,
    repairs: &'a mut Repairs,
    packed: Sides<Refs>,
    /// The side whose `packed-refs` is as it was last synced.
    base_side: Option<Side>,
}

pub async fn merge(
    view: &Repositories<'_>,
    repository: &RelPath,
    actions: &mut Vec<Action>,
    repairs: &mut Repairs,
) -> Result<()> {
    let own = actions.iter().filter(|action| action.path.is_within(repository));
    let items = Vec::from_iter(own.map(|action| &view.items[&action.path]));
    if items.iter().any(|item| item.frozen == Some(Side::Local) || item.reverts) {
        return Ok(());
    }
    let mut merge = Merge { view, repository, actions, repairs, packed: Sides::default(), base_side: None };
    merge.rescue_detached_heads().await?;
    if Side::BOTH.into_iter().all(|side| items.iter().any(|item| has_changed(item, side))) {
        let stashes = stashes::merge(&mut merge).await?;
        merge.merge_packed(stashes).await?;
    }
    Ok(())
}

impl Merge<'_> {
    async fn rescue_detached_heads(&mut self) -> Result<()> {
        let head = Some((self.repository.clone(), Kind::Shared));
        let heads = self.actions.iter().filter(|it| it.step == Step::Compare && it.path.name() == b"HEAD");
        for path in Vec::from_iter(heads.map(|it| it.path.clone()).filter(|path| self.view.classify(path) == head)) {
            let id = self.read(&path, Side::Local).await?;
            if is_object_id(id.trim_ascii())
                && id != self.read(&path, Side::Remote).await?
                && !self.view.remote.is_stale(&path, &self.view.items[&path], self.view.disk).await?
            {
                self.rescue(b"detached", id.trim_ascii())?;
            }
        }
        Ok(())
    }

    async fn merge_packed(&mut self, stashes: Stashes) -> Result<()> {
        let Repositories { items, disk, remote } = *self.view;
        let file = self.repository.join(PACKED_REFS);
        let texts =
            Sides { local: self.read(&file, Side::Local).await?, remote: self.read(&file, Side::Remote).await? };
        self.packed = Sides { local: parse(&texts.local), remote: parse(&texts.remote) };
        self.base_side = match items.get(&file) {
            Some(item) if texts.local != texts.remote && remote.is_stale(&file, item, disk).await? => Some(Side::Local),
            item => Side::BOTH.into_iter().find(|side| item.is_none_or(|item| !has_changed(item, *side))),
        };
        let step = self.step(&file).cloned();
        let source = if step == Some(Step::Copy(Side::Remote)) { Side::Local } else { Side::Remote };
        let mut merged = self.packed[source].clone();
        let names = self.packed.local.keys().chain(self.packed.remote.keys()).cloned();
        let stash = RelPath::new(STASH);
        let mut names = BTreeSet::from_iter(names.chain([stash.clone()]));
        if stashes != Stashes::NoneDropped {
            names.remove(&stash);
        }
        let has_lost_stash = stashes == Stashes::NoneLeft && merged.remove(&stash).is_some();
        for name in names {
            if let Some(winner) = self.merge_ref(&name).await? {
                merged.remove(&name);
                merged.extend(self.packed[winner].get(&name).map(|id| (name, id.clone())));
            }
        }
        if has_lost_stash || matches!(step, Some(Step::Compare | Step::Copy(_))) && merged != self.packed[source] {
            self.write_packed(&file, &merged)?;
        } else if step == Some(Step::Compare) && texts.local != texts.remote {
            self.accept(&file, items[&file].now, Side::Remote);
        }
        Ok(())
    }

    /// Returns the side whose packed entry counts, if that matters.
    async fn merge_ref(&mut self, name: &RelPath) -> Result<Option<Side>> {
        let file = self.repository.join(name.bytes());
        let item = self.view.items.get(&file);
        if self.is_outdated(name).await? {
            if let Some(local) = item.map_or(disk::stat(&self.view.disk.join(&file)).ok(), |item| item.now.local) {
                self.view.disk.remove(&file, local)?;
            }
            self.replan(&file, Some(Update::Remove(file.clone())));
            return Ok(Some(Side::Remote));
        }
        if item.is_none() && self.packed.local.get(name) == self.packed.remote.get(name) {
            return Ok(None);
        }
        let change = Sides { local: self.change(name, Side::Local), remote: self.change(name, Side::Remote) };
        let only_receives =
            self.view.items.get(&self.repository.join(PACKED_REFS)).is_some_and(|it| it.frozen.is_some());
        let is_local_newer = match (change.local, change.remote) {
            (local, _) if only_receives && local != Change::Loose => false,
            (Change::Packed, Change::Packed) => self.has_left(name, Side::Remote).await?,
            (local, remote) => local > remote,
        };
        let winner = if is_local_newer { Side::Local } else { Side::Remote };
        let loser = winner.other();
        // A machine uploads `packed-refs` before it deletes the loose files.
        let is_arriving = (loser, change[loser]) == (Side::Remote, Change::Hidden)
            && !self.is_synced_value(name, loser)
            && !self.is_synced_entry(name, loser);
        if let Some(id) = self.packed[loser].get(name).cloned()
            && (change[loser] == Change::Packed || is_arriving)
            && self.view.classify(&file).is_some_and(|(_, kind)| kind == Kind::Ref)
            && self.value(name, winner).await?.as_ref() != Some(&id)
            && !self.has_left(name, loser).await?
        {
            self.rescue(name.name(), &id)?;
        }
        Ok((!matches!(change[winner], Change::Loose | Change::Hidden)).then_some(winner))
    }

    /// Whether the local value has to give way, although it looks new.
    async fn is_outdated(&self, name: &RelPath) -> Result<bool> {
        let Repositories { items, disk, remote } = *self.view;
        // The merged log lists the stashes of both sides.
        if name.bytes() == STASH && self.step(&self.log_of(name)) == Some(&Step::Compare) {
            let top = self.value(name, Side::Remote).await?;
            return Ok(top.is_some() && top != self.value(name, Side::Local).await?);
        }
        // In a folder that is paired again, an old loose file would hide the packed entry.
        let file = self.repository.join(name.bytes());
        let packed = items.get(&self.repository.join(PACKED_REFS)).filter(|item| item.base.is_none());
        match items.get(&file).zip(packed.and_then(|item| item.now.remote)) {
            Some((item, packed)) if item.now.remote.is_none() && self.packed.remote.contains_key(name) => {
                remote.is_stale_in(packed.ino(), &file, item, disk).await
            }
            _ => Ok(false),
        }
    }

    fn change(&self, name: &RelPath, side: Side) -> Change {
        let file = self.repository.join(name.bytes());
        let item = self.view.items.get(&file);
        if item.map_or_else(|| self.view.disk.join(&file).is_file(), |item| loose(item, side).is_some()) {
            if item.is_some_and(|item| has_changed(item, side)) { Change::Loose } else { Change::Hidden }
        } else if self.is_synced_value(name, side) {
            Change::Unmoved
        } else if self.packed[side].contains_key(name) {
            Change::Packed
        } else {
            Change::Deleted
        }
    }

    /// Whether the side's entry has the value that the ref had when it was last synced.
    fn is_synced_value(&self, name: &RelPath, side: Side) -> bool {
        let base = self.view.items.get(&self.repository.join(name.bytes())).and_then(|item| item.base.as_ref());
        match base.filter(|base| !base.nodes.local.is_dir()) {
            Some(base) => self.packed[side].get(name).is_some_and(|id| base.content.blocks == [hash(&line(id))]),
            None => self.is_synced_entry(name, side),
        }
    }

    fn is_synced_entry(&self, name: &RelPath, side: Side) -> bool {
        let entry = self.packed[side].get(name);
        if let Some(base_side) = self.base_side {
            return entry == self.packed[base_side].get(name);
        }
        let base = self.view.items.get(&self.repository.join(PACKED_REFS)).and_then(|item| item.base.as_ref());
        let synced = base.and_then(|base| base.content.entries.as_ref());
        entry == self.packed[side.other()].get(name)
            || synced.is_some_and(|synced| lists::had_ref(synced, name, entry.map(Vec::as_slice)))
    }

    /// Whether the reflogs show that the ref has moved on from the side's entry.
    async fn has_left(&self, name: &RelPath, side: Side) -> Result<bool> {
        let file = self.log_of(name);
        let log = reflog::merge(&self.read(&file, side).await?, &self.read(&file, side.other()).await?);
        Ok(self.packed[side].get(name).is_some_and(|id| reflog::has_left(&log, id)))
    }

    async fn value(&self, name: &RelPath, side: Side) -> Result<Option<Vec<u8>>> {
        let text = self.read(&self.repository.join(name.bytes()), side).await?;
        Ok(if text.is_empty() { self.packed[side].get(name).cloned() } else { Some(text.trim_ascii().to_vec()) })
    }

    /// The name has the id, so that a repeated round adds no second ref.
    fn rescue(&mut self, name: &[u8], id: &[u8]) -> Result<()> {
        let path = conflict::rescued_ref(self.repository, name, &String::from_utf8_lossy(&id[..SHORT_ID_BYTES]));
        self.view.disk.create(&path, &line(id)).with_context(|| format!("cannot create {path}"))?;
        self.repairs.rescans.push(path);
        Ok(())
    }

    fn write_packed(&mut self, file: &RelPath, refs: &Refs) -> Result<()> {
        let entries = refs.iter().flat_map(|(name, id)| [&id[..], b" ", name.bytes(), b"\n"].concat());
        self.write(file, &[PACKED_HEADER, &Vec::from_iter(entries)].concat())
    }

    /// Replaces the local file, which then replaces the remote one.
    fn write(&mut self, file: &RelPath, content: &[u8]) -> Result<()> {
        let disk = self.view.disk;
        let now = self.nodes(file);
        let staged = disk.stage();
        std::fs::write(&staged.0, content)?;
        if let Some(old) = now.local.or(now.remote) {
            std::fs::set_permissions(&staged.0, Permissions::from_mode(old.mode))?;
        }
        disk.flush(&BTreeSet::from([staged.0.clone()]))?;
        disk.install(&staged, file, now.local)?;
        disk.flush(&BTreeSet::from([disk.join(&file.parent())]))?;
        if self.view.items.get(file).is_some_and(|item| item.now.remote.is_none()) {
            // With its base, the file could count as unchanged, and be deleted.
            self.replan(file, Some(Update::Remove(file.clone())));
        } else {
            self.accept(file, Sides { local: Some(disk::stat(&disk.join(file))?), ..now }, Side::Local);
        }
        Ok(())
    }

    /// Deletes the local file, and then the remote one.
    fn remove(&mut self, file: &RelPath) -> Result<()> {
        let now = self.nodes(file);
        if let Some(local) = now.local {
            self.view.disk.remove(file, local)?;
        }
        let correction = now.remote.map(|remote| {
            let nodes = Sides { local: Node { id: FileId::NONE, ..remote }, remote };
            Update::Set(file.clone(), Box::new(Base { nodes, content: Content::default() }))
        });
        self.replan(file, correction);
        Ok(())
    }

    /// The remote node of a file without an item is unknown, but unchanged.
    fn nodes(&self, file: &RelPath) -> Sides<Option<Node>> {
        match self.view.items.get(file) {
            Some(item) => item.now,
            None => Sides { local: disk::stat(&self.view.disk.join(file)).ok(), remote: None },
        }
    }

    /// Records one side's file as an edit of the other's. Its copy may have to wait for objects, and so for later rounds.
    fn accept(&mut self, file: &RelPath, now: Sides<Option<Node>>, side: Side) {
        let correction = now.local.zip(now.remote).map(|(local, remote)| {
            let mut nodes = Sides { local, remote };
            nodes[side].stamp = Stamp::Outdated;
            Update::Set(file.clone(), Box::new(Base { nodes, content: Content::default() }))
        });
        self.replan(file, correction);
    }

    /// Leaves a file that the merge has changed to the next round.
    fn replan(&mut self, file: &RelPath, correction: Option<Update>) {
        self.actions.retain(|action| action.path != *file);
        self.repairs.corrections.extend(correction);
        self.repairs.rescans.push(file.clone());
    }

    fn log_of(&self, name: &RelPath) -> RelPath {
        self.repository.join(b"logs").join(name.bytes())
    }

    fn step(&self, path: &RelPath) -> Option<&Step> {
        self.actions.iter().find(|action| action.path == *path).map(|action| &action.step)
    }

    /// Empty if that side lacks the file. A file without an item is equal on both sides.
    async fn read(&self, path: &RelPath, side: Side) -> Result<Vec<u8>> {
        let Repositories { items, disk, remote } = *self.view;
        let (side, node) = match items.get(path) {
            Some(item) => (side, loose(item, side)),
            None => (Side::Local, disk::stat(&disk.join(path)).ok().filter(|node| !node.is_dir())),
        };
        let mut bytes = Vec::new();
        let Some(node) = node else { return Ok(bytes) };
        ensure!(node.size <= MAX_MERGED_BYTES, "{path} is too large to merge with another machine's changes");
        match side {
            Side::Local => _ = disk.open(path, node)?.take(MAX_MERGED_BYTES).read_to_end(&mut bytes)?,
            Side::Remote => remote.of(node.ino()).read_blocks(path, node, |block| bytes.extend(block)).await?,
        }
        Ok(bytes)
    }
}

fn loose(item: &Item, side: Side) -> Option<Node> {
    item.now[side].filter(|node| !node.is_dir())
}

/// Whether the side has created, edited or deleted the file.
fn has_changed(item: &Item, side: Side) -> bool {
    !item.is_unchanged(side) && (item.base.is_some() || item.now[side].is_some())
}

/// Leaves out the names that git refuses, which could lead out of the repository.
fn parse(text: &[u8]) -> Refs {
    let entries = text.split(|byte| *byte == b'\n').filter_map(|line| {
        let (id, name) = line.split_at(line.iter().position(|byte| *byte == b' ')?);
        let is_valid = is_object_id(id) && name.starts_with(b" refs/") && !name.windows(2).any(|pair| pair == b"..");
        is_valid.then(|| (RelPath::new(&name[1..]), id.to_vec()))
    });
    entries.collect()
}

fn line(id: &[u8]) -> Vec<u8> {
    [id, b"\n"].concat()
}

fn is_object_id(text: &[u8]) -> bool {
    matches!(text.len(), 40 | 64) && text.iter().all(u8::is_ascii_hexdigit)
}
