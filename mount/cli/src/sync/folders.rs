//! The list of this user's synced folders, for `kfs status` and `kfs doctor` without a path.

use crate::location::Origin;
use kfs_engines::error::Result;
use kfs_sync::status::{self, Report};
use kfs_sys::dir_list::DirList;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Adds a folder. Without a state directory, the commands find the folder only from inside.
pub fn register(dir: &Path) {
    if let Some(list) = list() {
        list.add(dir);
    }
}

/// The reports of the listed folders and of the one around the working directory. Drops those that are gone.
pub fn reports() -> Vec<(PathBuf, Result<Report>)> {
    let mut dirs = BTreeSet::new();
    if let Some(list) = list() {
        for dir in list.dirs() {
            if kfs_sync::is_in_mount(&dir) || dir.join(kfs_sync::STATE_DIR).exists() {
                dirs.insert(dir);
            } else {
                // Its next sync adds it again.
                list.remove(&dir);
            }
        }
    }
    if let Ok(Some(Origin::Folder { dir, .. })) = Origin::containing(Path::new(".")) {
        dirs.insert(dir);
    }
    dirs.into_iter().filter_map(|dir| status::read(&dir).transpose().map(|report| (dir, report))).collect()
}

fn list() -> Option<DirList> {
    Some(DirList::synced_folders(&kfs_client::state_dir()?))
}
