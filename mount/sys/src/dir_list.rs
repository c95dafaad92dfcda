//! Remembers a user's mountpoints and synced folders, as symlinks in the state directory.
//!
//! A list is only a hint, so a failure to change it is ignored.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

/// Beyond this, the entries that were added first are dropped.
const MAX_ENTRIES: usize = 256;

pub struct DirList(PathBuf);

impl DirList {
    pub fn mountpoints(state_dir: &Path) -> DirList {
        DirList(state_dir.join("mountpoints"))
    }

    pub fn synced_folders(state_dir: &Path) -> DirList {
        DirList(state_dir.join("folders"))
    }

    pub fn add(&self, dir: &Path) {
        let _ = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .and_then(|()| symlink(dir, self.link(dir)));
        let mut links = self.links();
        links.sort_by_cached_key(|link| link.symlink_metadata().and_then(|meta| meta.modified()).ok());
        for oldest in links.iter().rev().skip(MAX_ENTRIES) {
            let _ = fs::remove_file(oldest);
        }
    }

    pub fn remove(&self, dir: &Path) {
        let _ = fs::remove_file(self.link(dir));
    }

    /// Does not touch the directories, which may hang.
    pub fn dirs(&self) -> Vec<PathBuf> {
        self.links().iter().filter_map(|link| link.read_link().ok()).collect()
    }

    fn links(&self) -> Vec<PathBuf> {
        self.0.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    fn link(&self, dir: &Path) -> PathBuf {
        self.0.join(&blake3::hash(dir.as_os_str().as_bytes()).to_hex()[..32])
    }
}
