//! Makes `--gitignore` follow a project into a share, or away from its marker, by giving it a marker of its own.

use super::Scan;
use crate::local::Disk;
use crate::model::{GIT_MARKER, RelPath};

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
