//! Reconstructs inodes' paths for messages to the user.

use super::Cache;
use proto::{Ino, Name};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Bounds the walk to the root, because parents cached at different times can form a cycle.
const MAX_DEPTH: usize = 256;

impl Cache {
    /// The path from `root` by which an inode was last known.
    pub fn last_path(&self, root: Ino, ino: Ino) -> Option<PathBuf> {
        let mut inner = self.inner();
        let mut names: Vec<Name> = Vec::new();
        let mut at = ino;
        while at != root {
            let parent = inner.attrs.get(&at)?.attr.parent.filter(|_| names.len() < MAX_DEPTH)?;
            let mut in_parent = inner.dirs.get(&parent)?.names.iter();
            let ((_, name), _) = in_parent.find(|(_, target)| target.is_some_and(|(of, _)| of == at))?;
            names.push(name.clone());
            at = parent;
        }
        Some(names.iter().rev().map(|name| Path::new(OsStr::from_bytes(name.as_bytes()))).collect())
    }
}
