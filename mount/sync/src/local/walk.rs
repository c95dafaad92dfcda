//! The one walk of the local folder for searches beside the scan. Unlike a scan, it can enter ignored directories.

use super::{Disk, is_mountpoint};
use crate::model::{RelPath, is_reserved};
use std::collections::VecDeque;
use std::fs::DirEntry;
use std::os::unix::ffi::OsStrExt;

/// Yields directories breadth first, each with the caller's state and its sorted entries. An unreadable one is empty.
pub struct Walk<'a, S> {
    disk: &'a Disk,
    dirs: VecDeque<(RelPath, S)>,
}

pub struct Listed {
    pub path: RelPath,
    pub is_dir: bool,
    pub entry: DirEntry,
}

impl<'a, S> Walk<'a, S> {
    pub fn new(disk: &'a Disk, tops: impl IntoIterator<Item = (RelPath, S)>) -> Self {
        Walk { disk, dirs: tops.into_iter().collect() }
    }

    /// Visits the entry later, if it is a directory that is neither kfs's own nor on another filesystem.
    pub fn enter(&mut self, Listed { path, is_dir, entry }: &Listed, state: S) {
        if *is_dir && !is_reserved(path.name()) && !is_mountpoint(&entry.path()) {
            self.dirs.push_back((path.clone(), state));
        }
    }
}

impl<S> Iterator for Walk<'_, S> {
    type Item = (RelPath, S, Vec<Listed>);

    fn next(&mut self) -> Option<Self::Item> {
        let (dir, state) = self.dirs.pop_front()?;
        let listed = |entry: DirEntry| {
            Some(Listed {
                path: dir.join(entry.file_name().as_bytes()),
                is_dir: entry.file_type().ok()?.is_dir(),
                entry,
            })
        };
        let mut entries =
            Vec::from_iter(self.disk.join(&dir).read_dir().into_iter().flatten().flatten().filter_map(listed));
        entries.sort_unstable_by(|one, other| one.path.cmp(&other.path));
        Some((dir, state, entries))
    }
}
