//! Keeps backups and data directories out of each other: deleting the outer one would delete both.

use anyhow::{Result, ensure};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// Fails if `new` is inside `outer`. `new` need not exist. A disk that is mounted below `outer` counts as outside.
pub(crate) fn ensure_outside(new: &Path, outer: &Path, outer_kind: &str) -> Result<()> {
    let id = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let Some(outer_id) = id(outer) else { return Ok(()) };
    let resolved = resolve(new)?;
    let mut on_same_disk = resolved.ancestors().filter_map(id).take_while(|(device, _)| *device == outer_id.0);
    ensure!(
        // Callers have better messages for the directory itself.
        id(&resolved) == Some(outer_id) || !on_same_disk.any(|ancestor| ancestor == outer_id),
        "{new:?} is inside the {outer_kind} {outer:?} and would be deleted with it; choose a directory outside"
    );
    Ok(())
}

/// The absolute path, without symlinks or `..`, of the directory that `mkdir -p path` would create.
pub(crate) fn resolve(path: &Path) -> Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    Ok(resolved)
}

#[test]
fn links_and_parent_references_do_not_hide_nesting() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    std::fs::create_dir_all(path("data/packs")).unwrap();
    std::os::unix::fs::symlink("data/packs", path("link")).unwrap();
    let is_outside = |name: &str| ensure_outside(&path(name), &path("data"), "data directory").is_ok();
    assert_eq!(["data/a/b", "link", "link/../a", "new/../data/a"].map(is_outside), [false; 4]);
    assert_eq!(["data2", "data/../a", "."].map(is_outside), [true; 3]);
}
