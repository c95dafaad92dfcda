//! Makes `--gitignore` follow a project wherever it goes, by giving it a marker of its own.
//!
//! Outside `.git`, a new marker is an empty directory, which git neither lists nor commits. `git clean` removes it, so
//! the pairing remembers the marker at the folder's top, and the scan restores it.

use super::Scan;
use crate::local::{Disk, Walk};
use crate::model::{DOT_GIT, GIT_IGNORE_FILE, GIT_MARKER, RelPath, Scope, Side};
use crate::privacy::Sources;
use crate::state::State;
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result};
use std::fs;

/// Whether the folder's top has the marker, or had it when it was last synced.
pub fn is_top_marked(disk: &Disk, state: &mut State) -> Result<bool> {
    let marker = RelPath::new(GIT_MARKER.as_bytes());
    Ok(disk.join(&marker).exists() || state.snapshot()?.get(&marker)?.is_some())
}

pub fn delete_all(disk: &Disk) -> Result<()> {
    let mut walk = Walk::new(disk, [(RelPath::default(), ())]);
    while let Some((_, (), entries)) = walk.next() {
        for listed in entries {
            if !listed.path.is_git_marker() {
                walk.enter(&listed, ());
                continue;
            }
            let marker = disk.join(&listed.path);
            let deleted = if listed.is_dir { fs::remove_dir(&marker) } else { fs::remove_file(&marker) };
            deleted.with_context(|| format!("cannot delete {}, so git's rules still apply there", shown(&marker)))?;
        }
    }
    Ok(())
}

/// Gives each project that obeys git's rules a marker which every copy or move by any program takes along, and which git
/// does not list. Returns the new markers.
pub(super) fn create_in_projects(scan: &Scan, scope: &Scope, sources: &Sources, disk: &Disk) -> Vec<RelPath> {
    let mut created = Vec::new();
    for (dir, item) in &scan.items {
        let is_synced = item.skip().is_none() && item.frozen != Some(Side::Remote) && !item.is_pruned;
        let is_dir = item.now.local.is_some_and(|node| node.is_dir());
        if !is_dir || !is_synced || !sources.obeys_git(dir) || !scope.covers(dir) {
            continue;
        }
        let marker = dir.join(GIT_MARKER.as_bytes());
        if scan.items.contains_key(&marker) {
            continue;
        }
        // A project that belongs to another account still syncs, so failures are ignored.
        let is_created = if dir.is_dot_git() {
            let is_repository = scope.covers_tree(dir) && remains(scan, disk, &dir.join(b"HEAD"));
            is_repository && !disk.join(&marker).exists() && disk.create(&marker, b"").is_ok()
        } else {
            // A new directory reaches the server once it has stopped growing, so its `.git` has arrived by then.
            let is_complete = item.base.is_some() && item.now.remote.is_some();
            is_complete && is_project_without_git_dir(scan, disk, dir) && disk.mkdir(&marker, 0o755).is_ok()
        };
        created.extend(is_created.then_some(marker));
    }
    created
}

/// Whether the directory has a `.gitignore`, and is a submodule, a further work tree or outside every repository.
fn is_project_without_git_dir(scan: &Scan, disk: &Disk, dir: &RelPath) -> bool {
    let has_dot_git = |dir: &RelPath| {
        let dot_git = dir.join(DOT_GIT.as_bytes());
        scan.items.contains_key(&dot_git) || disk.join(&dot_git).exists()
    };
    remains(scan, disk, &dir.join(GIT_IGNORE_FILE.as_bytes()))
        && (disk.join(dir).join(DOT_GIT).is_file()
            || !dir.ancestry().chain([RelPath::default()]).any(|it| has_dot_git(&it)))
}

/// Whether the file exists, and the server has not deleted it. A new marker would undo the deletion of its project.
fn remains(scan: &Scan, disk: &Disk, file: &RelPath) -> bool {
    scan.items.get(file).is_none_or(|item| item.base.is_none() || item.now.remote.is_some())
        && disk.join(file).is_file()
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
            match disk.mkdir(&marker, 0o755) {
                Ok(_) => created.push(dir),
                Err(error) => scan.errors.push((marker, error)),
            }
        }
    }
    created
}
