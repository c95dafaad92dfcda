//! Marks the synced trees that a rule, the selection or a lost share leaves out, and merges them when they return.
//!
//! A paused tree keeps its base, so its return causes no conflicts. Local files that were deleted meanwhile come back.

use super::Sources;
use crate::local::{Disk, stat};
use crate::model::{Item, Items, Pause, RULE_FILES, RelPath, Side, Skip};
use crate::state::{Snapshot, Update};
use std::collections::{BTreeMap, BTreeSet};

/// Updates the items, and returns the same changes for the state.
pub fn apply(items: &mut Items, sources: &Sources, disk: &Disk, base: &Snapshot) -> Vec<Update> {
    await_links(items);
    let resumed = items.iter().filter(|(_, item)| item.skip().is_none() && !awaits_link(item));
    let resumed = BTreeMap::from_iter(resumed.filter_map(|(path, item)| Some((path.clone(), item.pause?))));
    let mut updates = forget(items, missing(items, &resumed));
    let edited = items.iter().filter(|(_, item)| item.now.local.is_some() && !item.is_unchanged(Side::Local));
    let own_rules = BTreeSet::from_iter(edited.flat_map(|(path, _)| sources.governed_by(path)));
    for (path, item) in items.iter_mut().filter(|(_, item)| item.base.is_some()) {
        let pause = item.skip().and_then(|skip| {
            let earlier = item.pause.or_else(|| path.ancestry().find_map(|dir| resumed.get(&dir).copied()));
            match skip {
                _ if matches!(earlier, Some(Pause::OwnRule | Pause::ForeignRule)) => earlier,
                Skip::Ignored if path.is_within_any(&own_rules) || has_edited_rules(path, sources, disk, base) => {
                    Some(Pause::OwnRule)
                }
                Skip::Ignored | Skip::Withheld => Some(Pause::ForeignRule),
                Skip::LostShare => Some(Pause::LostShare),
                Skip::Freed => Some(Pause::Freed),
                Skip::Unselected => earlier.or(Some(Pause::Unselected)),
                Skip::Excluded | Skip::Unreadable => earlier,
            }
        });
        if std::mem::replace(&mut item.pause, pause) != pause {
            updates.push(Update::Pause(path.clone(), pause));
        }
    }
    updates
}

/// Drops the base of these trees, so that whatever either side has there counts as new.
pub fn forget(items: &mut Items, trees: BTreeSet<RelPath>) -> Vec<Update> {
    items.iter_mut().filter(|(path, _)| path.is_within_any(&trees)).for_each(|(_, item)| item.base = None);
    trees.into_iter().map(Update::Remove).collect()
}

/// Whether it is a lost share whose content is left out until sync has restored its link.
pub fn awaits_link(item: &Item) -> bool {
    item.pause == Some(Pause::LostShare) && item.base.is_none()
}

/// Makes a lost share whose link was removed look like a new, empty directory. The stored base stays, so that files
/// which members delete meanwhile do not return.
fn await_links(items: &mut Items) {
    let unlinked = items.iter().filter(|(_, item)| {
        let Some(base) = item.base.as_ref().filter(|base| base.share().is_some()) else { return false };
        (item.pause, item.skip(), item.frozen, item.now.remote) == (Some(Pause::LostShare), None, None, None)
            && item.has_same_id(Side::Local)
            && items.values().all(|other| other.now.remote.is_none_or(|node| node.id != base.nodes.remote.id))
    });
    for top in Vec::from_iter(unlinked.map(|(path, _)| path.clone())) {
        items.retain(|path, _| *path == top || !path.is_within(&top));
        items.entry(top).and_modify(|item| item.base = None);
    }
}

/// A scan reads the ignore files above a path even if the event of their edit has not arrived.
fn has_edited_rules(path: &RelPath, sources: &Sources, disk: &Disk, base: &Snapshot) -> bool {
    let files = path.ancestry().flat_map(|below| RULE_FILES.map(|name| below.parent().join(name.as_bytes())));
    files.filter(|file| sources.governed_by(file).next().is_some()).any(|file| {
        let before = base.get(&file).ok().flatten().map(|base| (base.nodes.local.size, base.nodes.local.mtime));
        stat(&disk.join(&file)).is_ok_and(|now| before != Some((now.size, now.mtime)))
    })
}

/// The nodes in the resumed trees whose absence on one side is no deletion.
fn missing(items: &Items, resumed: &BTreeMap<RelPath, Pause>) -> BTreeSet<RelPath> {
    if resumed.is_empty() {
        return BTreeSet::new();
    }
    // A node that is already synced under another name was copied, so it has not moved.
    let ids = |side: Side| {
        items
            .values()
            .filter(move |item| !item.has_same_id(side))
            .filter_map(move |item| Some((side, item.now[side]?.id)))
    };
    let moved = BTreeSet::from_iter(Side::BOTH.into_iter().flat_map(ids));
    let is_gone = |item: &Item, side: Side| {
        !item.has_same_id(side) && item.before(side).is_some_and(|node| !moved.contains(&(side, node.id)))
    };
    let lacks = |item: &Item, side: Side| {
        is_gone(item, side) && item.now[side].map(|node| node.is_dir()) != item.before(side).map(|node| node.is_dir())
    };
    let mut trees = BTreeSet::new();
    for (top, pause) in resumed {
        for (path, item) in items.get_key_value(top).into_iter().chain(top.below(items)) {
            let spares_local = match pause {
                Pause::OwnRule | Pause::ForeignRule => lacks(item, Side::Remote),
                // The link was removed, or leads to another share.
                Pause::LostShare => path == top && is_gone(item, Side::Remote),
                Pause::Unselected | Pause::Freed => false,
            };
            let returns = lacks(item, Side::Local) && !item.decided.facts().keeps_remote;
            if item.skip().is_none() && (spares_local || returns) {
                trees.insert(path.clone());
            }
        }
    }
    trees
}
