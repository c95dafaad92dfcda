//! Finds both paths of each node that has moved, even if a scan has seen only one.
//!
//! Events are late or lost, and a scan is not atomic. So an unknown node is looked up in the base before it counts as
//! new, and a missing one is searched for before it counts as deleted.

mod edited;
mod local;
mod saved;
pub mod unfinished;
pub mod unsent;

use super::Scan;
use crate::events::{Departure, LocalWatcher, Targets};
use crate::local::{Disk, stat};
use crate::model::host::{Fault, has_fault};
use crate::model::{
    FileId, Item, Items, Node, NodeKey, Places, RelPath, Scope, Side, Skip, is_pruned, is_reserved, is_routine,
};
use crate::privacy::pauses::awaits_link;
use crate::remote::{Namespaces, search};
use crate::state::{Meta, Pairing, Snapshot};
use kfs_engines::error::Result;
use unfinished::Unfinished;

/// On `side`, the node that the base has at `from` is now at `to`.
pub struct Move {
    pub side: Side,
    pub key: NodeKey,
    pub from: RelPath,
    pub to: RelPath,
}

/// How a scan covers the source or the target of a move.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    Scanned,
    Skipped(Skip),
    Pruned,
    /// The scan did not look at the path, or the path has changed since it did.
    Missed,
}

pub struct Finder<'a> {
    pub disk: &'a Disk,
    pub remote: &'a Namespaces,
    pub base: &'a Snapshot,
    pub scope: &'a Scope,
    pub unfinished: &'a Unfinished,
    /// The moves that an earlier process has watched.
    pub inherited: &'a Targets,
    pub watcher: Option<&'a LocalWatcher>,
    pub meta: Meta,
    pub pairing: &'a Pairing,
    /// The last time at which no synced file was missing.
    pub complete_nanos: i64,
}

impl Finder<'_> {
    /// Returns the moves, sorted by their source.
    pub async fn run(&self, items: &mut Items) -> Result<Vec<Move>> {
        let mut moves = Vec::new();
        for side in Side::BOTH.into_iter().filter(|side| self.pairing.choices.direction.frozen() != Some(side.other()))
        {
            if side == Side::Remote {
                saved::follow(self.remote, self.base, items).await?;
            }
            for found in self.on_side(items, side).await? {
                if !self.is_reused_number(&found)? {
                    moves.push(found);
                } else if let Some(base) = items.get_mut(&found.from).and_then(|item| item.base.as_mut()) {
                    base.nodes.local.id = FileId::NONE;
                }
            }
            // In a merge, a missing file is no evidence of a move.
            if side == Side::Local && self.meta.merge.is_none() {
                moves.extend(self.edited_moves(items, &moves)?);
            }
        }
        moves.sort_by(|one, other| one.from.cmp(&other.from));
        Ok(moves)
    }

    async fn on_side(&self, items: &mut Items, side: Side) -> Result<Vec<Move>> {
        let (mut missing, mut moves) = (self.departures(items, side)?, Vec::new());
        let searches = !has_fault(Fault::HalfSeenMoveCopies);
        for (to, item) in items.iter().filter(|(_, item)| item.has_new_id(side)) {
            let Some(node) = item.now[side] else { continue };
            let from = match missing.remove(&node.key()) {
                None if searches => self.unscanned_origin(items, side, node)?,
                from => from,
            };
            moves.extend(from.map(|from| Move { side, key: node.key(), from, to: to.clone() }));
        }
        // These files come and go too often for a search.
        missing.retain(|_, path| searches && !is_routine(path, |other| self.disk.join(other).exists()));
        let found = match side {
            Side::Local => self.search_disk(items, missing),
            Side::Remote => {
                let found = search::nodes(self.remote, self.meta.root, items, &missing).await?;
                found.into_iter().map(|(key, to)| Move { side, key, from: missing[&key].clone(), to }).collect()
            }
        };
        for Move { key, from, to, .. } in found {
            if !self.is_synced(side, key, &to)? {
                moves.push(Move { side, key, from, to });
            }
        }
        Ok(moves)
    }

    fn search_disk(&self, items: &mut Items, mut missing: Places) -> Vec<Move> {
        let targets = self.unfinished.targets();
        missing.retain(|_, path| targets.contains_key(&*path) || self.departure(path) != Some(Departure::Deleted));
        let mut found = local::search(self.disk, &missing, self.complete_nanos);
        let mut moves = Vec::new();
        for (old, from) in missing {
            let saved = || self.saved_at(old, targets.get(&from)?);
            let is_copy = |(path, node): &(RelPath, Node)| self.may_be_unsynced_copy(old, path, *node);
            if let Some((key, to)) = found.places.remove_entry(&old).or_else(saved) {
                moves.push(Move { side: Side::Local, key, from, to });
            } else if found.namesakes.get(from.name()).into_iter().flatten().any(is_copy) {
                items.entry(from).and_modify(|item| item.decided.note(|facts| facts.has_unsynced_namesake = true));
            }
        }
        moves
    }

    /// The file at a known target of `old`. A save gives it a new id, but it is still the file that was moved there.
    fn saved_at(&self, old: NodeKey, to: &RelPath) -> Option<(NodeKey, RelPath)> {
        let node = stat(&self.disk.locate(to).ok()?).ok()?;
        (node.kind == old.kind && !node.is_dir()).then(|| (node.key(), to.clone()))
    }

    /// Whether a missing file may have been saved, and then moved to this place, where sync does not look.
    fn may_be_unsynced_copy(&self, old: NodeKey, path: &RelPath, node: Node) -> bool {
        (node.kind == old.kind && node.id.birth_nanos >= old.id.birth_nanos)
            && (!self.pairing.reaches(self.disk, path, false) || self.remote.is_in_read_only_share(path))
            && self.base.paths_of(Side::Local, node).is_ok_and(|paths| paths.is_empty())
    }

    /// The nodes that have left their path, and are not synced under another.
    fn departures(&self, items: &Items, side: Side) -> Result<Places> {
        let mut departures = Places::new();
        for (path, item) in items.iter().filter(|(_, item)| item.has_new_id(side)) {
            let Some(before) = item.before(side) else { continue };
            let is_saved = !before.is_dir() && item.now[side].is_some_and(|now| !now.is_dir());
            let is_read_only = item.frozen == Some(side.other()) && !item.is_share();
            let has_it = |other: &RelPath| other != path && side == Side::Local && self.is_at(other, before.key());
            if !is_saved && !is_read_only && !self.base.paths_of(side, before)?.iter().any(has_it) {
                departures.insert(before.key(), path.clone());
            }
        }
        Ok(departures)
    }

    /// The node's path in the base, unless the scan has seen it leave, or that is another hard link.
    fn unscanned_origin(&self, items: &Items, side: Side, node: Node) -> Result<Option<RelPath>> {
        let may_have_left = |path: &RelPath| match side {
            _ if items.get(path).is_some_and(|item| !item.has_same_id(side)) => false,
            Side::Local => node.is_dir() || !self.is_at(path, node.key()),
            Side::Remote => {
                let is_freed = |path: RelPath| items.get(&path).and_then(Item::skip) == Some(Skip::Freed);
                node.is_dir()
                    || !self.scope.covers(path)
                    || is_pruned(items, path)
                    || path.parent().ancestry().any(is_freed)
            }
        };
        Ok(self.base.paths_of(side, node)?.into_iter().find(may_have_left))
    }

    /// Whether an apparently moved directory is a new one with a reused inode number, judging by its entries.
    fn is_reused_number(&self, Move { side, key, from, to }: &Move) -> Result<bool> {
        if *side == Side::Remote || key.id.has_birth() {
            return Ok(false);
        }
        let Some(base) = self.base.get(from)?.filter(|base| base.nodes.local.is_dir()) else { return Ok(false) };
        let (mut dirs, mut needs_proof) = (vec![from.clone()], base.share().is_some());
        while let Some(dir) = dirs.pop() {
            for (path, base) in self.base.children(&dir)? {
                needs_proof |= !base.nodes.local.is_dir() || base.share().is_some();
                if base.nodes.local.is_dir() {
                    dirs.push(path);
                } else if self.is_at(&path.moved(from, to), base.nodes.local.key()) {
                    return Ok(false);
                }
            }
        }
        Ok(needs_proof)
    }

    /// Whether a move has nothing left to send but the deletion of its old name, as after a copy.
    fn is_synced(&self, side: Side, key: NodeKey, to: &RelPath) -> Result<bool> {
        Ok(is_reserved(to.name()) || self.base.get(to)?.is_some_and(|base| base.nodes[side].key() == key))
    }

    fn departure(&self, path: &RelPath) -> Option<Departure> {
        self.watcher?.departure(path)
    }

    fn is_at(&self, path: &RelPath, key: NodeKey) -> bool {
        self.disk.locate(path).is_ok_and(|file| stat(&file).is_ok_and(|node| node.key() == key))
    }
}

impl Move {
    pub fn source(&self, scan: &Scan) -> Coverage {
        coverage(scan, &self.from, |item| !item.has_same_id(self.side))
    }

    pub fn target(&self, scan: &Scan) -> Coverage {
        coverage(scan, &self.to, |item| item.now[self.side].is_some_and(|node| node.key() == self.key))
    }
}

fn coverage(Scan { items, raced, .. }: &Scan, path: &RelPath, shows_move: impl Fn(&Item) -> bool) -> Coverage {
    match path.ancestry().find_map(|above| items.get(&above)?.skip()) {
        _ if path.is_within_any(raced) => Coverage::Missed,
        Some(Skip::LostShare) if items.get(path).is_some_and(&shows_move) => Coverage::Scanned,
        Some(skip) => Coverage::Skipped(skip),
        None if items.get(path).is_some_and(shows_move) => Coverage::Scanned,
        None if is_pruned(items, path) => Coverage::Pruned,
        None if path.ancestry().any(|above| items.get(&above).is_some_and(awaits_link)) => {
            Coverage::Skipped(Skip::LostShare)
        }
        None => Coverage::Missed,
    }
}
