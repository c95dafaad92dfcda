//! Keeps sync from deleting when the base may not describe the folder: in a copy, and after a change of choices.
//!
//! Only the doubtful part of the base is dropped, so equal files need no transfer.

use super::Guard;
use crate::local::{Disk, stat};
use crate::model::{Item, Items, RelPath, Side, Skip};
use crate::plan::{Action, Plan, Step, plan};
use crate::privacy::pauses;
use crate::state::{Identity, Merge, State, Update};
use kfs_engines::error::Result;
use std::collections::BTreeSet;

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
        let unreadable = items.iter().filter(|(_, item)| item.skip() == Some(Skip::Unreadable)).map(|(path, _)| path);
        actions.iter().filter(destroys).map(|action| &action.path).chain(unreadable).cloned().collect()
    }
}

/// A backup can have an older version than its state records, and an interrupted copy leaves a shorter one.
fn may_be_stale(item: &Item) -> bool {
    item.before(Side::Local)
        .zip(item.now.local)
        .is_some_and(|(before, now)| now.mtime < before.mtime || now.size < before.size)
}
