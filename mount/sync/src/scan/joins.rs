//! Asks before a local directory joins a share just because it has its path.

use super::Scan;
use crate::local::{Disk, stat};
use crate::model::{Cause, Decision, FileId, Item, Items, Node, RelPath, Side};
use crate::plan::renames;
use crate::privacy::Withheld;
use crate::remote::Namespaces;
use crate::state::{Snapshot, State, Update};
use kfs_engines::error::Result;
use proto::NamespaceId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Joins {
    /// The user's answers. The next scan applies each to the directories at and below its path.
    answers: BTreeMap<RelPath, Decision>,
    /// The directories that the user has let join a share, until the base records them.
    accepted: BTreeSet<FileId>,
}

pub struct Context<'a> {
    pub disk: &'a Disk,
    pub base: &'a Snapshot,
    pub remote: &'a mut Namespaces,
    pub withheld: &'a mut Withheld,
    pub state: &'a mut State,
    /// Whether the folder was copied, which gives every directory a new id.
    pub is_copy: bool,
}

impl Joins {
    pub fn answer(&mut self, tree: RelPath, decision: Decision) {
        self.answers.insert(tree, decision);
    }

    /// Leaves the directories that need an answer out of the scan.
    pub fn ask(&mut self, scan: &mut Scan, mut context: Context<'_>) -> Result<()> {
        let mut strangers = Vec::new();
        for (path, item) in scan.items.iter().filter(|(_, item)| item.skip().is_none()) {
            let Some(local) = item.now.local.filter(Node::is_dir) else { continue };
            match context.claimed_share(path, local, &scan.items)? {
                Some(share) => strangers.push((path.clone(), local.id, share)),
                None => _ = self.accepted.remove(&local.id),
            }
        }
        let answers = std::mem::take(&mut self.answers);
        let renamed = if strangers.is_empty() { BTreeSet::new() } else { renames::find(&scan.items).1 };
        for (path, id, share) in strangers.into_iter().filter(|(path, ..)| !path.is_within_any(&renamed)) {
            let answer = answers.iter().rfind(|(tree, _)| path.is_within(tree)).map(|(_, decision)| *decision);
            let was_share = scan.items.get(&path).and_then(|item| item.base.as_ref()?.share()) == Some(share);
            if answer == Some(Decision::Undo) && was_share {
                context.withhold_own_entries(&path, &scan.items)?;
                context.remote.links.adopt(share, id, &path);
                scan.postpone(&path);
                // Without a base, the share's files count as new.
                scan.corrections.push(Update::Remove(path));
            } else if answer == Some(Decision::Upload) || self.accepted.contains(&id) {
                context.remote.links.adopt(share, id, &path);
                self.accepted.insert(id);
            } else {
                note_namesakes(&mut scan.items, &path);
                scan.leave_out(&path, |facts| {
                    facts.takes_share_path = true;
                    facts.was_share = was_share;
                });
            }
        }
        Ok(())
    }
}

impl Context<'_> {
    fn withhold_own_entries(&mut self, dir: &RelPath, items: &Items) -> Result<()> {
        let is_shared = |item: &Item| item.now.remote.is_some_and(|node| node.is_dir());
        for (path, item) in dir.below(items).filter(|(path, _)| is_shared(&items[&path.parent()])) {
            if is_own_file(item) || item.now.local.is_some_and(|node| node.is_dir()) && !is_shared(item) {
                self.withheld.add(path, items);
                self.withheld.set_cause(path, Cause::Unshared);
            }
        }
        self.withheld.save(self.state)
    }

    /// The share that has the directory's path, unless the directory is known to be that share.
    fn claimed_share(&self, path: &RelPath, local: Node, items: &Items) -> Result<Option<NamespaceId>> {
        let (item, known) = (&items[path], self.remote.links.share_of(local.id, path));
        let Some(root) = item.now.remote.filter(|_| item.is_share()) else { return Ok(None) };
        let share = root.ino().namespace();
        let was_share = |old: Node| old.id == root.id || Some(old.ino()) == self.remote.origin_of(share);
        let has_own_files = || path.below(items).any(|(_, item)| is_own_file(item));
        let is_stranger = if item.before(Side::Remote).is_some_and(was_share) {
            let is_replaced =
                !item.has_same_id(Side::Local) || !local.id.has_birth() && self.has_lost_all(path, items)?;
            is_replaced && !self.is_copy && (item.frozen != Some(Side::Remote) || has_own_files())
        } else {
            known != Some(share) && has_own_files()
        };
        Ok(is_stranger.then_some(share))
    }

    /// Whether a directory has none of its synced entries. Without birth times, only that reveals a replacement.
    fn has_lost_all(&self, dir: &RelPath, items: &Items) -> Result<bool> {
        let children = self.base.children(dir)?;
        if children.is_empty() || children.iter().any(|(path, _)| self.disk.join(path).symlink_metadata().is_ok()) {
            return Ok(false);
        }
        for file in dir.below(items).filter_map(|(_, item)| item.now.local).filter(|node| !node.is_dir()) {
            if self.base.paths_of(Side::Local, file)?.iter().any(|path| path.is_within(dir)) {
                return Ok(false);
            }
        }
        let ids = BTreeSet::from_iter(children.iter().map(|(_, base)| base.nodes.local.id).filter(|id| id.has_birth()));
        let mut entries = std::fs::read_dir(self.disk.join(dir)).into_iter().flatten().flatten();
        Ok(!entries.any(|entry| stat(&entry.path()).is_ok_and(|node| ids.contains(&node.id))))
    }
}

/// Marks the missing files that may have been saved, and then moved into this directory, which is not uploaded.
fn note_namesakes(items: &mut Items, dir: &RelPath) {
    let new = dir.below(items).filter(|(_, item)| is_own_file(item));
    let names = BTreeSet::from_iter(new.map(|(path, _)| path.name().to_vec()));
    for (path, item) in items.iter_mut() {
        if item.base.is_some() && item.now.local.is_none() && names.contains(path.name()) {
            item.decided.note(|facts| facts.has_unsynced_namesake = true);
        }
    }
}

/// Whether the item is a local file that joining the share would upload.
fn is_own_file(item: &Item) -> bool {
    let is_new = |local: Node| !local.is_dir() && !item.now.remote.is_some_and(|remote| local.looks_like(remote));
    item.skip().is_none() && !item.is_unchanged(Side::Local) && item.now.local.is_some_and(is_new)
}
