//! Knows when the base of a renamed directory still describes its remote side, which then needs no listing.
//!
//! That holds if the two agreed at the last scan, and the feed has named nothing inside since sync was last idle. The
//! feed may be behind, but it reports the rename after every change under the old name, and that causes another scan.

use crate::model::{Item, Items, RelPath, Scope, Side, Skip, is_pruned};
use proto::NamespaceId;
use std::collections::{BTreeMap, BTreeSet};

/// With more paths than this to remember, every directory is listed.
const MAX_PATHS: usize = 1024;

/// The changes that the feeds have reported since the last round began.
#[derive(Default)]
pub struct FeedEvents {
    changed: Changed,
    renames: Vec<DirRename>,
}

pub struct DirRename {
    pub feed: NamespaceId,
    pub number: u64,
    pub from: RelPath,
    pub to: RelPath,
}

#[derive(Default)]
pub struct Freshness {
    changed: Changed,
    /// Both names of the renames since sync was last idle.
    renamed: Changed,
    /// For each feed, the last change before which `changed` may have been cleared.
    forgotten: BTreeMap<NamespaceId, u64>,
    /// Paths whose remote side the base does not describe.
    unrecorded: BTreeSet<RelPath>,
    fresh: BTreeSet<RelPath>,
    /// The trees that stay different from the base, however successful a run is.
    hidden: Changed,
    /// During the first scan of a run that has found the feed empty: everything is fresh, except these trees.
    pub resumed: Option<BTreeSet<RelPath>>,
}

#[derive(Default)]
struct Changed(BTreeSet<RelPath>);

impl FeedEvents {
    pub fn add_change(&mut self, tree: RelPath) {
        self.changed.add(tree);
    }

    pub fn add_rename(&mut self, rename: DirRename) {
        if self.renames.len() < MAX_PATHS { self.renames.push(rename) } else { self.add_change(RelPath::default()) }
    }
}

impl Freshness {
    pub fn begin_round(&mut self, scope: &Scope, events: FeedEvents) {
        let everything = scope.is_everything().then(RelPath::default);
        events.changed.0.into_iter().chain(everything).for_each(|tree| self.changed.add(tree));
        for DirRename { feed, number, from, to } in events.renames {
            if self.has_changed(&from) || self.forgotten.get(&feed).is_none_or(|last| number <= *last) {
                self.changed.add(to.clone());
            }
            self.renamed.add(from);
            self.renamed.add(to);
        }
        self.fresh = self.fresh.iter().filter(|dir| !self.has_changed(dir)).cloned().collect();
    }

    pub fn scanned(&mut self, scope: &Scope, items: &Items) {
        self.resumed = None;
        for (path, item) in items {
            if item.is_pruned
                || item.is_share()
                || item.skip().is_some() && (item.now.remote.is_some() || item.base.is_some())
            {
                // A pruned tree is about to move.
                self.hidden.add(if item.is_pruned { RelPath::default() } else { path.clone() });
            }
        }
        self.unrecorded.retain(|path| !scope.covers(path) || is_pruned(items, path));
        let is_unrecorded = |item: &Item| {
            let is_hidden = item.skip().is_some() && item.now.remote.is_some();
            item.is_share() || is_hidden || !item.is_pruned && item.now.remote != item.before(Side::Remote)
        };
        self.unrecorded.extend(items.iter().filter(|(_, item)| is_unrecorded(item)).map(|(path, _)| path.clone()));
        // Sync lists the remote directory before it acts on a local change.
        self.fresh.retain(|dir| !dir.below(items).any(|(_, item)| has_changed_locally(item)));
    }

    /// Whether a resumed scan has found local changes, and must be repeated with listings.
    pub fn ends_resume(&mut self, items: &Items) -> bool {
        self.resumed.take_if(|_| items.values().any(|item| item.is_edited || has_changed_locally(item))).is_some()
    }

    pub fn hidden(&self) -> impl Iterator<Item = &RelPath> {
        self.hidden.0.iter()
    }

    /// Notes that sync has moved the base of a tree.
    pub fn moved(&mut self, from: &RelPath, to: &RelPath, is_pruned: bool) {
        self.fresh.retain(|dir| !dir.is_within(from));
        let is_recorded = is_pruned && !self.unrecorded.contains(from) && !from.has_below(&self.unrecorded);
        if is_recorded && !self.has_changed(from) && self.fresh.len() < MAX_PATHS {
            self.fresh.insert(to.clone());
        } else {
            self.changed.add(to.clone());
        }
    }

    /// Notes that every event has been scanned. The base has no change after these numbers in the feeds.
    pub fn idle(&mut self, horizons: BTreeMap<NamespaceId, u64>) {
        if !self.changed.0.is_empty() || !self.renamed.0.is_empty() {
            (self.changed, self.renamed, self.forgotten) = (Changed::default(), Changed::default(), horizons);
        }
    }

    pub fn is_fresh(&self, dir: &RelPath) -> bool {
        let is_described = |hidden| !dir.is_within_any(hidden) && !dir.has_below(hidden);
        dir.is_within_any(&self.fresh) || self.resumed.as_ref().is_some_and(is_described)
    }

    fn has_changed(&self, dir: &RelPath) -> bool {
        let has_overflowed = self.renamed.0.contains(&RelPath::default());
        dir.is_within_any(&self.changed.0)
            || dir.has_below(&self.changed.0)
            || dir.has_below(&self.renamed.0)
            || has_overflowed
    }
}

impl Changed {
    fn add(&mut self, tree: RelPath) {
        self.0.insert(if self.0.len() < MAX_PATHS { tree } else { RelPath::default() });
    }
}

fn has_changed_locally(item: &Item) -> bool {
    let is_watched = item.skip().is_none_or(|skip| skip != Skip::Freed && item.base.is_some());
    is_watched && item.now.local != item.before(Side::Local)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FEED: NamespaceId = NamespaceId(1);

    /// Sync renames `old` to `new` as change 9. Before reporting that, the feed reports a change of `late`.
    fn stays_fresh(late: &str, idles_between: bool) -> bool {
        let (mut freshness, scope) = (Freshness::default(), Scope::default());
        freshness.forgotten.insert(FEED, 5);
        freshness.moved(&"old".into(), &"new".into(), true);
        let (mut first, mut second) = (FeedEvents::default(), FeedEvents::default());
        first.add_change(late.into());
        second.add_rename(DirRename { feed: FEED, number: 9, from: "old".into(), to: "new".into() });
        freshness.begin_round(&scope, first);
        if idles_between {
            freshness.idle([(FEED, 9)].into());
        }
        freshness.begin_round(&scope, second);
        freshness.is_fresh(&"new/inner".into())
    }

    #[test]
    fn a_late_change_under_the_old_name_forces_a_listing() {
        assert!(stays_fresh("other", false));
        assert!(!stays_fresh("old/inner/file", false));
        assert!(!stays_fresh("old/inner/file", true));
    }
}
