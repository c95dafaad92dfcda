//! Lets `mount DIR` succeed on a waiting automount, where checking the directory already mounts it.

use super::helper::{flags_after, unchanged};
use super::mountinfo::{MountEntry, read, resolve};
use super::options::MountOptions;
use std::ffi::OsStr;
use std::path::Path;

/// Whether the next access to `dir` triggers an automount.
pub fn is_waiting(dir: &Path) -> bool {
    top_mount(dir).is_some_and(|entry| entry.fstype == "autofs")
}

/// Whether `source` is mounted on `dir` with these options.
pub fn has_mounted(source: &OsStr, dir: &Path, options: &MountOptions) -> bool {
    top_mount(dir).is_some_and(|entry| {
        entry.is_kfs()
            && entry.source == source
            && flags_after(&entry, options) == flags_after(&entry, &MountOptions::default())
            && unchanged(dir, options).is_empty()
    })
}

fn top_mount(dir: &Path) -> Option<MountEntry> {
    resolve(dir, &read().ok()?).ok()?.1
}
