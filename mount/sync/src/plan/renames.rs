//! Orders the renames that repeat each side's moves. A move that cannot be repeated becomes a copy and a deletion.

use super::{Action, Step};
use crate::local::conflict::is_conflict_copy;
use crate::model::{Item, Items, RelPath, Side};
use proto::chunk::CHUNK_BYTES;
use std::collections::{BTreeMap, BTreeSet};

/// A rename that has happened on `side`.
#[derive(Clone, Copy)]
struct Move<'a> {
    side: Side,
    from: &'a RelPath,
    to: &'a RelPath,
}

/// The target of each move, by its side and source.
type Targets<'a> = BTreeMap<(Side, &'a RelPath), &'a RelPath>;

#[derive(PartialEq, Eq)]
enum Verdict {
    /// The side to rename, unless both have made the move.
    Ready(Option<Side>),
    /// The other side has something in the way at this path.
    Obstructed(RelPath),
    /// The other side has moved the node to this path.
    Contested(RelPath),
    Copy,
}

/// Returns independent renames, and the trees in which nothing else may happen until those are done.
pub fn find(items: &Items) -> (Vec<Action>, BTreeSet<RelPath>) {
    let mut moves = Vec::from_iter(Side::BOTH.into_iter().flat_map(|side| moves(items, side)));
    let targets: Targets = moves.iter().map(|found| ((found.side, found.from), found.to)).collect();
    let sources = BTreeSet::from_iter(moves.iter().map(|found| found.from.clone()));
    // A directory moves before anything moves into its old path.
    moves.sort_by_cached_key(|found| found.to.parent().is_within_any(&sources));
    let judged = Vec::from_iter(moves.into_iter().map(|found| (found, found.judge(items, &targets))));
    let movable = judged.iter().filter(|(_, verdict)| *verdict != Verdict::Copy);
    let movable = BTreeSet::from_iter(movable.map(|(found, _)| (found.side, found.from)));
    let remedies = judged.iter().filter_map(|(found, verdict)| Some((found, found.remedy(verdict, items, &movable)?)));
    let remedies = Vec::from_iter(remedies);

    let mut deferred = BTreeSet::new();
    for (found, verdict) in &judged {
        // A deletion is about to make room.
        if let Verdict::Obstructed(file) = verdict
            && items[file].is_deleted_file(found.side)
            && file != found.to
            && !file.is_within_any(&sources)
        {
            deferred.extend(found.paths());
        }
    }
    let expected = judged.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Ready(_) | Verdict::Contested(_)));
    let expected = expected.map(|(found, _)| found).chain(remedies.iter().map(|(found, _)| *found));
    let mut actions = independent(&judged, &expected.map(|found| found.to.clone()).collect());
    if actions.is_empty() {
        actions.extend(remedies.into_iter().min_by_key(|(found, _)| found.from.depth()).map(|(_, action)| action));
    }
    if actions.is_empty() {
        return (actions, deferred);
    }
    deferred.extend(actions.iter().map(|action| action.path.clone()));
    deferred
        .extend(judged.iter().filter(|(_, verdict)| *verdict != Verdict::Copy).flat_map(|(found, _)| found.paths()));
    // These renames can make another move repeatable.
    for (found, _) in &judged {
        if found.paths().iter().any(|path| path.is_within_any(&deferred)) {
            deferred.extend(found.paths());
        }
    }
    (actions, deferred)
}

/// The ready renames that can run together. None may create a directory that another is `expected` to bring.
fn independent(judged: &[(Move, Verdict)], expected: &BTreeSet<RelPath>) -> Vec<Action> {
    let (mut actions, mut chosen, mut above_chosen) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for (found, verdict) in judged {
        if let Verdict::Ready(side) = *verdict
            && !found.to.parent().is_within_any(expected)
            && !found.paths().iter().any(|path| path.is_within_any(&chosen) || above_chosen.contains(path))
        {
            actions.push(found.rename(side));
            chosen.extend(found.paths());
            above_chosen.extend(found.paths().iter().flat_map(RelPath::ancestry));
        }
    }
    actions
}

fn moves(items: &Items, side: Side) -> Vec<Move<'_>> {
    let changed = || items.iter().filter(|(_, item)| item.has_new_id(side));
    let left: BTreeMap<_, _> = changed().filter_map(|(path, item)| Some((item.before(side)?.key(), path))).collect();
    let moves = changed().filter_map(|(to, item)| {
        let node = item.now[side]?;
        let from = *left.get(&node.key())?;
        let source = &items[from];
        // An editor that keeps a backup has saved the file, not renamed it. A large rotated log is worth the rename.
        let is_save = !node.is_dir()
            && source.now[side].is_some_and(|new| !new.is_dir())
            && (node.size < CHUNK_BYTES as u64 || !source.is_unchanged(side.other()));
        (!is_save).then_some(Move { side, from, to })
    });
    moves.collect()
}

impl Move<'_> {
    fn judge(&self, items: &Items, targets: &Targets) -> Verdict {
        let (other, source, target) = (self.side.other(), &items[self.from], &items[self.to]);
        let Some(before) = source.before(other) else { return Verdict::Copy };
        let is_nested = self.to.is_within(self.from) || self.from.is_within(self.to);
        let is_chained = Side::BOTH.into_iter().any(|side| targets.contains_key(&(side, self.to)));
        if target.now[other].is_some_and(|there| there.key() == before.key()) {
            return if is_nested || is_chained { Verdict::Copy } else { Verdict::Ready(None) };
        }
        if let Some(&rival) = targets.get(&(other, self.from)) {
            let is_free =
                self.has_free_target(items) && Move { side: other, to: rival, ..*self }.has_free_target(items);
            return if is_free { Verdict::Contested(rival.clone()) } else { Verdict::Copy };
        }
        if source.now[other].is_none_or(|moved| moved.kind != before.kind) || !self.can_repeat(items) {
            return Verdict::Copy;
        }
        if let Some(obstacle) =
            self.to.is_within(self.from).then(|| self.from.clone()).or_else(|| self.file_above(items))
        {
            return Verdict::Obstructed(obstacle);
        }
        match target.now[other] {
            _ if is_chained => Verdict::Obstructed(self.to.clone()),
            None => Verdict::Ready(Some(other)),
            Some(_) if before.is_dir() && self.replaces_share(items, targets) => Verdict::Copy,
            Some(there) if before.is_dir() || there.is_dir() => Verdict::Obstructed(self.to.clone()),
            Some(_) if !target.is_unchanged(other) => Verdict::Copy,
            // A synced temporary file has replaced the target. A copy keeps the target's group and ACL.
            Some(_) if source.now[self.side].is_none() && !self.from.is_ignore_file() => Verdict::Copy,
            Some(_) => Verdict::Ready(Some(other)),
        }
    }

    /// The action that lets this move proceed, when no rename is ready.
    fn remedy(&self, verdict: &Verdict, items: &Items, movable: &BTreeSet<(Side, &RelPath)>) -> Option<Action> {
        match verdict {
            // The base moves to the losing name, from where the next round sees one ordinary move.
            Verdict::Contested(rival) => {
                let loses = (is_conflict_copy(self.to), self.side) > (is_conflict_copy(rival), self.side.other());
                loses.then(|| self.rename(None))
            }
            Verdict::Obstructed(path) => {
                // Merging by path would move files into or out of a share.
                let is_worthwhile =
                    movable.contains(&(self.side, path)) || has_share(items, self.from) || has_share(items, path);
                (is_worthwhile && items[path].now[self.side.other()].is_some())
                    .then(|| Action { path: path.clone(), step: Step::Vacate(self.side.other()) })
            }
            Verdict::Ready(_) | Verdict::Copy => None,
        }
    }

    fn rename(&self, side: Option<Side>) -> Action {
        Action { path: self.to.clone(), step: Step::Rename { side, from: self.from.clone() } }
    }

    fn paths(&self) -> [RelPath; 2] {
        [self.from.clone(), self.to.clone()]
    }

    /// Whether a private directory has locally taken the place of a share, about which the scan asks the user.
    fn replaces_share(&self, items: &Items, targets: &Targets) -> bool {
        let has_moved_there = || targets.iter().any(|((side, _), to)| *side == Side::Remote && *to == self.to);
        self.side == Side::Local && items[self.to].is_share() && !has_share(items, self.from) && !has_moved_there()
    }

    fn file_above(&self, items: &Items) -> Option<RelPath> {
        self.to.parent().ancestry().find(|dir| items[dir].now[self.side.other()].is_some_and(|node| !node.is_dir()))
    }

    fn has_free_target(&self, items: &Items) -> bool {
        let target = &items[self.to];
        let is_unused = target.base.is_none() && target.now[self.side.other()].is_none();
        is_unused
            && (target.frozen.is_none() || target.is_share())
            && !self.to.is_within(self.from)
            && self.file_above(items).is_none()
    }

    fn can_repeat(&self, items: &Items) -> bool {
        let (side, source) = (self.side.other(), &items[self.from]);
        // A share that has left its path locally does not contain what is there now.
        let is_above = |dir: &RelPath| items[dir].is_share() && dir != self.from;
        let share = |path: &RelPath| path.parent().ancestry().find(is_above);
        // The link to a read-only share is the user's own.
        (source.frozen != Some(side) || source.is_share())
            && items[self.to].frozen != Some(side)
            && (side == Side::Local || !source.has_earlier_content)
            && (side == Side::Remote || !source.holds_own_files && !items[self.to].holds_own_files)
            && (side == Side::Local || share(self.from) == share(self.to))
    }
}

fn has_share(items: &Items, tree: &RelPath) -> bool {
    let is_share = |item: &Item| item.is_share() || item.base.as_ref().is_some_and(|base| base.share().is_some());
    is_share(&items[tree]) || tree.below(items).any(|(_, item)| is_share(item))
}
