//! Keeps what a folder with `--no-delete` has deleted from coming back when it is moved on the server.

use super::Scan;
use super::moves::Move;
use crate::model::{Pause, RelPath, Side};
use crate::state::{Snapshot, Update};
use kfs_engines::error::Result;
use std::collections::{BTreeMap, BTreeSet};

/// Moves the base of each such tree to its new path, and leaves that path to the next round.
pub(super) fn follow(scan: &mut Scan, moves: &mut Vec<Move>, base: &Snapshot) -> Result<()> {
    let mut followed = BTreeSet::new();
    let remote = moves.iter().filter(|found| found.side == Side::Remote);
    let targets = BTreeMap::from_iter(remote.map(|found| (&found.from, &found.to)));
    for (&from, &to) in &targets {
        // The rename of its directory takes the base along.
        if from.parent().ancestry().any(|dir| targets.get(&dir).is_some_and(|new| from.moved(&dir, new) == *to)) {
            continue;
        }
        let is_missing = |path: &RelPath| scan.items.get(path).is_none_or(|item| item.now.local.is_none());
        let is_new = scan.items.get(to).is_some_and(|item| item.base.is_none());
        if from.is_within_any(&followed) || !is_new || !is_missing(to) || !is_missing(from) {
            continue;
        }
        for path in from.ancestry() {
            if base.pause(&path)? == Some(Pause::Freed) {
                followed.insert(from.clone());
            }
        }
        if followed.contains(from) {
            scan.corrections.push(Update::Move { from: from.clone(), to: to.clone() });
            scan.corrections.push(Update::Pause(to.clone(), Some(Pause::Freed)));
            scan.postpone(to);
        }
    }
    moves.retain(|found| found.side == Side::Local || !found.from.is_within_any(&followed));
    Ok(())
}
