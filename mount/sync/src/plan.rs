//! Decides what one round does. It has no I/O, clock or randomness.
//!
//! Only content that equals its base is ever deleted or replaced. A path gets one action per round, so a rename with an
//! edit, or a file that replaces a directory, takes two rounds.

mod one_way;
pub mod renames;
#[cfg(test)]
mod tests;

use crate::model::{self, Base, Facts, Item, Items, Node, RelPath, Side, Sides, Skip, Stamp, Verdict};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub struct Plan {
    /// Sorted by stage.
    pub actions: Vec<Action>,
    /// Trees that have to be planned again after this round's renames.
    pub deferred: BTreeSet<RelPath>,
    /// Changes that are not copied, because the other side is frozen.
    pub differences: Vec<RelPath>,
    /// The paths that one side has deleted, and that the other keeps for the sake of ignored files.
    pub kept: Vec<RelPath>,
    /// The highest local deletions that `--no-delete` does not pass on.
    pub freed: Vec<RelPath>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    pub path: RelPath,
    pub step: Step,
}

/// A [`Side`] is the one that gets changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Drops the base of the path and of everything below it.
    Forget,
    /// Updates the base of a path whose sides agree.
    Record,
    Delete(Side),
    /// Gives the local file or directory a conflict name, or the remote one if the local side is frozen.
    MoveAside,
    /// Frees a name for a rename, by giving its node a conflict name. The base moves too.
    Vacate(Side),
    Mkdir(Side),
    /// Moves the base too. Without a side, both have made the same rename.
    Rename {
        side: Option<Side>,
        from: RelPath,
    },
    Copy(Side),
    /// Both sides have new content. If it differs, one file moves aside.
    Compare,
    /// Copies the mode and the modification time, each to the given side.
    Attributes {
        mode: Option<Side>,
        mtime: Option<Side>,
    },
}

/// What remains of a subtree, which decides whether a deleted directory above it can go.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    #[default]
    Gone,
    /// Only ignored files and their rules remain. They stay where they are.
    Kept,
    Undecided,
    Stays,
}

pub fn plan(items: &Items) -> Plan {
    let (mut actions, mut deferred) = renames::find(items);
    deferred.extend(items.iter().filter(|(_, item)| item.is_pruned).map(|(path, _)| path.clone()));
    let rename_parents: BTreeSet<RelPath> = actions
        .iter()
        .filter(|action| matches!(action.step, Step::Rename { .. }))
        .flat_map(|rename| rename.path.parent().ancestry())
        .collect();
    let mut fates: BTreeMap<RelPath, Fate> = rename_parents.iter().map(|dir| (dir.clone(), Fate::Stays)).collect();
    let (mut blocked, mut differences, mut kept) = (BTreeSet::new(), Vec::new(), Vec::new());
    let mut freed = BTreeSet::new();
    let unlinked = items.iter().filter(|(path, item)| item.is_unlinked() && !path.is_within_any(&deferred));
    let unlinked = BTreeSet::from_iter(unlinked.map(|(path, _)| path.clone()));
    let is_behind_link = |path: &RelPath| path.is_within_any(&unlinked) && !unlinked.contains(path);
    for (path, item) in items.iter().rev().filter(|(path, _)| !is_behind_link(path)) {
        let below = fates.remove(path).unwrap_or_default();
        let is_deferred = path.is_within_any(&deferred) && !rename_parents.contains(path);
        let (two_way, fate) = match decide(item, below) {
            _ if is_deferred => (None, Fate::Undecided),
            (Some(Step::Delete(Side::Remote)), fate) if item.is_elsewhere => (None, fate.max(Fate::Undecided)),
            (Some(Step::Delete(Side::Remote)), fate) if keeps_remote(item) => {
                if item.is_vacant() {
                    freed.insert(path.clone());
                    (None, fate)
                } else {
                    (Some(Step::MoveAside), fate)
                }
            }
            (Some(Step::Delete(Side::Local)), Fate::Gone) if item.covers_files => (None, Fate::Kept),
            decided => decided,
        };
        let (step, fate) = two_way.clone().map_or((None, fate), |step| one_way::restrict(item, step, fate, below));
        if two_way.is_some() && step.is_none() {
            differences.push(path.clone());
        }
        kept.extend((fate == Fate::Kept && item.skip().is_none()).then(|| path.clone()));
        if item.has_two_kinds() {
            blocked.insert(path.clone());
        }
        actions.extend(step.map(|step| Action { path: path.clone(), step }));
        let parent = fates.entry(path.parent()).or_default();
        *parent = fate.max(*parent);
    }
    // A deleted directory that returns needs its rules on the other machines too.
    let returning = actions.iter().filter(|action| action.step == Step::Mkdir(Side::Remote));
    let returning = BTreeSet::from_iter(returning.map(|action| action.path.clone()));
    let rules = kept.extract_if(.., |path| items[path].covers_files && returning.contains(&path.parent()));
    for path in rules {
        let is_dir = items[&path].now.local.is_some_and(|node| node.is_dir());
        actions.push(Action { path, step: if is_dir { Step::Mkdir(Side::Remote) } else { Step::Copy(Side::Remote) } });
    }
    // Nothing can be created below a name that is still a file on one side.
    let creates = |step: &Step| matches!(step, Step::Mkdir(_) | Step::Copy(_));
    actions.retain(|action| !creates(&action.step) || !action.path.is_within_any(&blocked));
    actions.reverse();
    actions.sort_by_cached_key(Action::stage);
    let freed = freed.iter().filter(|path| !freed.contains(&path.parent())).cloned().collect();
    Plan { actions, deferred, differences, kept, freed }
}

fn keeps_remote(item: &Item) -> bool {
    matches!(model::decide(&Facts { is_deleted: true, ..item.decided.facts() }), Verdict::Skip(_))
}

fn decide(item: &Item, below: Fate) -> (Option<Step>, Fate) {
    if let Some(skip) = item.skip() {
        let fate = match skip {
            Skip::Ignored | Skip::Withheld => Fate::Kept,
            Skip::Freed => Fate::Gone,
            Skip::Unselected | Skip::Excluded | Skip::Unreadable | Skip::LostShare => Fate::Stays,
        };
        return ((!item.keeps_base() && item.base.is_some()).then_some(Step::Forget), fate);
    }
    let (side, node) = match (item.now.local, item.now.remote) {
        (None, None) => return (item.base.as_ref().map(|_| Step::Forget), Fate::Gone),
        (Some(local), Some(remote)) => return (reconcile(item, Sides { local, remote }, below), Fate::Stays),
        (Some(local), None) => (Side::Local, local),
        (None, Some(remote)) => (Side::Remote, remote),
    };
    match below {
        Fate::Gone if item.is_unchanged(side) => (Some(Step::Delete(side)), below),
        Fate::Kept | Fate::Undecided if item.is_unchanged(side) => (None, below),
        _ if node.is_dir() => (Some(Step::Mkdir(side.other())), Fate::Stays),
        _ => (Some(Step::Copy(side.other())), Fate::Stays),
    }
}

/// Decides about a path that both sides have.
fn reconcile(item: &Item, now: Sides<Node>, below: Fate) -> Option<Step> {
    if now.local.is_dir() != now.remote.is_dir() {
        return match Side::BOTH.into_iter().find(|side| item.is_unchanged(*side)) {
            Some(side) if !now[side].is_dir() || below == Fate::Gone => Some(Step::Delete(side)),
            _ if below == Fate::Undecided => None,
            _ => Some(Step::MoveAside),
        };
    }
    let before = item.base.as_ref().map(|base| base.nodes).filter(|before| before.local.kind == now.local.kind);
    let is_touched = |side: Side| before.is_some_and(|before| before[side].mtime != now[side].mtime);
    match Side::BOTH.map(|side| now[side].is_dir() || item.is_unchanged(side)) {
        [true, true] => {}
        // The other machines would get the link instead of the file, which amounts to its deletion.
        [false, true] if item.decided.facts().is_linked_back && item.frozen != Some(Side::Remote) => {
            return Some(Step::Delete(Side::Remote));
        }
        [false, true] => return Some(Step::Copy(Side::Remote)),
        [true, false] => return Some(Step::Copy(Side::Local)),
        _ => return Some(Step::Compare),
    }
    let has_new_mode = before.is_some_and(|before| before.local.mode != now.local.mode);
    let mode = (now.local.mode != now.remote.mode).then_some(if has_new_mode { Side::Remote } else { Side::Local });
    // The local filesystem may round times, so a difference alone means nothing.
    let touched = Side::BOTH.into_iter().find(|side| is_touched(*side) && now.local.mtime != now.remote.mtime);
    match (mode, touched.map(Side::other)) {
        (None, None) => (before != Some(now)).then_some(Step::Record),
        (mode, mtime) => Some(Step::Attributes { mode, mtime }),
    }
}

impl Action {
    /// Actions of one stage are independent of each other.
    pub fn stage(&self) -> (u8, usize) {
        match self.step {
            Step::Forget | Step::Record | Step::Attributes { .. } => (0, 0),
            Step::Delete(Side::Local) => (1, usize::MAX - self.path.depth()),
            Step::Mkdir(_) => (2, self.path.depth()),
            Step::Rename { .. } | Step::Vacate(_) => (3, 0),
            Step::Copy(_) | Step::Compare => (4, 0),
            // An upload may be the deleted file in another form, such as an archive.
            Step::Delete(Side::Remote) => (5, usize::MAX - self.path.depth()),
            // The steps below the path still need its old name.
            Step::MoveAside => (6, 0),
        }
    }

    /// The base to commit before an action that destroys one side's file. After a crash, the old base would claim that
    /// this side still has the content, and sync could delete the last copy.
    pub fn intent(&self, items: &Items) -> Option<Box<Base>> {
        let (Step::Delete(side) | Step::Copy(side) | Step::Rename { side: Some(side), .. }) = self.step else {
            return None;
        };
        let mut base = items[&self.path].base.clone().filter(|base| !base.nodes.local.is_dir())?;
        (std::mem::replace(&mut base.nodes[side.other()].stamp, Stamp::Outdated) != Stamp::Outdated).then_some(base)
    }

    pub fn is_delete(&self) -> bool {
        matches!(self.step, Step::Delete(_))
    }

    /// The action for people; `None` if it changes only the base.
    pub fn describe(&self) -> Option<String> {
        let side = |side: &Side| if *side == Side::Local { "local" } else { "remote" };
        let verb = match &self.step {
            Step::Forget | Step::Record | Step::Rename { side: None, .. } => return None,
            Step::Delete(on) => format!("delete {}", side(on)),
            Step::Mkdir(on) => format!("mkdir {}", side(on)),
            Step::Rename { side: Some(on), from } => format!("rename {} {from} ->", side(on)),
            Step::Vacate(on) => format!("move aside {}", side(on)),
            Step::MoveAside => "conflict".to_owned(),
            Step::Copy(Side::Remote) => "upload".to_owned(),
            Step::Copy(Side::Local) => "download".to_owned(),
            Step::Compare => "compare".to_owned(),
            Step::Attributes { .. } => "attributes".to_owned(),
        };
        Some(format!("{verb} {}", self.path))
    }

    /// The content that the action transfers, at most.
    pub fn bytes(&self, items: &Items) -> u64 {
        let source = match self.step {
            Step::Copy(side) => side.other(),
            Step::Compare => Side::Remote,
            _ => return 0,
        };
        items[&self.path].now[source].map_or(0, |node| node.size)
    }
}
