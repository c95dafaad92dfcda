//! The list of this user's synced folders, for `kfs status` and `kfs doctor` without a path.

use crate::location::Origin;
use kfs_sync::status::{self, Report};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

/// Adds a folder. Without a state directory, the commands find the folder only from inside.
pub fn register(dir: &Path) {
    let Some(list) = list_dir() else { return };
    let link = list.join(&blake3::hash(dir.as_os_str().as_bytes()).to_hex()[..32]);
    let _ = fs::DirBuilder::new().recursive(true).mode(0o700).create(&list).and_then(|()| symlink(dir, link));
}

/// The reports of the listed folders and of the one around the working directory. Drops those that are gone.
pub fn reports() -> Vec<(PathBuf, anyhow::Result<Report>)> {
    let mut dirs = BTreeSet::new();
    for link in list_dir().and_then(|list| list.read_dir().ok()).into_iter().flatten().flatten().map(|it| it.path()) {
        match link.read_link().ok().filter(|dir| kfs_sync::is_in_mount(dir) || dir.join(kfs_sync::STATE_DIR).exists()) {
            Some(dir) => _ = dirs.insert(dir),
            // Its next sync adds it again.
            None => _ = fs::remove_file(link),
        }
    }
    if let Ok(Some(Origin::Folder { dir, .. })) = Origin::containing(Path::new(".")) {
        dirs.insert(dir);
    }
    dirs.into_iter().filter_map(|dir| status::read(&dir).transpose().map(|report| (dir, report))).collect()
}

fn list_dir() -> Option<PathBuf> {
    Some(kfs_client::state_dir()?.join("folders"))
}
