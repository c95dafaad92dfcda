//! Decides whether a file may be uploaded because git tracks it, although a pattern matches it.
//!
//! The index can come from another machine, and this machine can have a private file at one of its paths.

use crate::local::{Disk, Rules, git};
use crate::model::{Node, RelPath};
use crate::state::Snapshot;

/// `rules` are those of the tracked entry's directory. A directory leaves the decision to its files.
pub fn may_upload_tracked(rules: &Rules, disk: &Disk, base: &Snapshot, path: &RelPath, local: Node) -> bool {
    let Some(repository) = &rules.repository else { return false };
    let is_unchanged = || base.get(path).is_ok_and(|it| it.is_some_and(|it| it.nodes.local.looks_like(local)));
    let has_own_index =
        || git::inside(disk, &repository.index_file).is_none_or(|index| matches!(base.get(&index), Ok(None)));
    local.is_dir() || is_synced(base, path) || is_unchanged() || repository.has_staged(disk, path) || has_own_index()
}

/// Whether the path has been synced, and no rule has paused it since.
pub(super) fn is_synced(base: &Snapshot, path: &RelPath) -> bool {
    matches!(base.get(path), Ok(Some(_))) && path.ancestry().all(|part| matches!(base.pause(&part), Ok(None)))
}
