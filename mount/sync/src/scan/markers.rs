//! Makes `--gitignore` follow a project wherever it goes, by giving it a marker of its own.

use super::Scan;
use crate::local::Disk;
use crate::model::{GIT_MARKER, RelPath, Scope};
use crate::privacy::Sources;

/// Gives each repository that obeys git's rules a marker in its `.git`, where every copy or move by any program takes it
/// along, and git neither lists nor cleans it. Returns the new files.
pub(super) fn create_in_repositories(scan: &Scan, scope: &Scope, sources: &Sources, disk: &Disk) -> Vec<RelPath> {
    let repositories = scan.items.iter().filter(|(dir, item)| {
        let is_synced = item.skip.is_none() && item.frozen.is_none() && !item.is_pruned;
        // A new file would undo a deletion of the repository.
        let has_head = || {
            let head = scan.items.get(&dir.join(b"HEAD"));
            head.is_none_or(|head| head.base.is_none() || head.now.remote.is_some())
                && disk.join(dir).join("HEAD").exists()
        };
        dir.is_dot_git() && is_synced && sources.obeys_git(dir) && scope.covers_tree(dir) && has_head()
    });
    let markers = repositories.map(|(dir, _)| dir.join(GIT_MARKER.as_bytes()));
    let missing = markers.filter(|marker| !scan.items.contains_key(marker) && !disk.join(marker).exists());
    // A repository that belongs to another account still syncs.
    missing.filter(|marker| disk.create(marker, b"").is_ok()).collect()
}

/// Creates the markers that the scan has missed. Returns the directories that have a new one.
pub(super) fn create(scan: &mut Scan, disk: &Disk) -> Vec<RelPath> {
    let mut created = Vec::new();
    for dir in std::mem::take(&mut scan.marked) {
        let marker = dir.join(GIT_MARKER.as_bytes());
        let item = scan.items.get_mut(&marker);
        if disk.join(&marker).symlink_metadata().is_ok() {
            // A member may have deleted it, as with `git clean`. Without a base, it is uploaded again.
            if let Some(item) = item.filter(|item| item.now.remote.is_none()) {
                item.base = None;
            }
        } else if item.is_none_or(|item| item.base.is_some() || item.now.remote.is_none()) {
            match disk.create(&marker, b"") {
                Ok(()) => created.push(dir),
                Err(error) => scan.errors.push((marker, error)),
            }
        }
    }
    created
}
