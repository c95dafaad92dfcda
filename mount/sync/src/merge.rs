//! Keeps sync from deleting when the base may not describe the folder: in a copy, and after a change of choices.
//!
//! Only the doubtful part of the base is dropped, so equal files need no transfer.

use super::disk::{Disk, stat};
use super::folder::{LOCK_FILE, STATE_FILE};
use super::guard::Guard;
use super::node::{FileId, Item, Items, Side, Skip};
use super::path::{RelPath, STATE_DIR};
use super::pauses;
use super::plan::{Action, Plan, Step, plan};
use super::state::{State, Update};
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Merge {
    /// Deletes nothing remote.
    NewChoices,
    /// Deletes nothing on either side.
    CopiedFolder,
}

/// Changes when a folder or its state is copied, but not when the folder is renamed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    root: FileId,
    lock: FileId,
    /// The state file's inode number. Without a birth time, its [`FileId`] would change with each write.
    state_ino: u64,
}

impl Identity {
    pub fn of(disk: &Disk) -> Result<Identity> {
        let id = |name| stat(&disk.root.join(STATE_DIR).join(name)).map(|node| node.id);
        Ok(Identity { root: stat(&disk.root)?.id, lock: id(LOCK_FILE)?, state_ino: id(STATE_FILE)?.ino })
    }
}

pub fn is_copy(disk: &Disk, state: &mut State) -> Result<bool> {
    if let Some(identity) = state.meta().identity {
        return Ok(identity != Identity::of(disk)?);
    }
    // Earlier versions stored no identity. In a copy, no entry has kept its inode.
    let entries = state.snapshot()?.children(&RelPath::default())?;
    let kept = entries.iter().filter_map(|(path, base)| {
        let (before, now) = (base.nodes.local, stat(&disk.join(path)).ok()?);
        // An editor's save changes the inode too.
        (now.id == before.id || now.size == before.size).then_some(now.id == before.id)
    });
    Ok(kept.max() == Some(false))
}

impl Merge {
    /// Plans without the doubtful part of the base, and adds the removal of that part to `corrections`.
    pub fn plan(self, items: &mut Items, guard: &Guard, corrections: &mut Vec<Update>) -> Plan {
        loop {
            let planned = plan(items);
            let mut trees = self.doubtful(items, &planned.actions, guard);
            trees.retain(|path| items[path].base.is_some());
            if trees.is_empty() {
                return planned;
            }
            corrections.extend(pauses::forget(items, trees));
        }
    }

    /// The trees whose base has to be dropped. Held deletions stay held.
    fn doubtful(self, items: &Items, actions: &[Action], guard: &Guard) -> BTreeSet<RelPath> {
        let destroys = |action: &&Action| match action.step {
            Step::Delete(side) => (side == Side::Remote || self == Merge::CopiedFolder) && !guard.holds(&action.path),
            Step::Copy(Side::Remote) => self == Merge::CopiedFolder && may_be_stale(&items[&action.path]),
            _ => false,
        };
        let unreadable = items.iter().filter(|(_, item)| item.skip == Some(Skip::Unreadable)).map(|(path, _)| path);
        actions.iter().filter(destroys).map(|action| &action.path).chain(unreadable).cloned().collect()
    }
}

/// A backup can have an older version than its state records, and an interrupted copy leaves a shorter one.
fn may_be_stale(item: &Item) -> bool {
    item.before(Side::Local)
        .zip(item.now.local)
        .is_some_and(|(before, now)| now.mtime < before.mtime || now.size < before.size)
}
