//! The walk of a local source skips kfs mounts and secrets, unless the user names them.
//!
//! A kfs mount may hold the target, so that each run would copy the one before it. A secret would reach the members of a
//! share.

use super::own_files::is_issued_secret;
use kfs_base::escape::shown;
use kfs_sys::mountinfo::{self, MountEntry};
use rustix::fs::makedev;
use std::cell::{LazyCell, RefCell};
use std::collections::HashMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub struct KfsMounts {
    at_start: LazyCell<Vec<MountEntry>>,
    /// Whether each device is one. An automount appears only once the walk has entered it.
    devices: RefCell<HashMap<u64, bool>>,
}

impl Default for KfsMounts {
    fn default() -> KfsMounts {
        KfsMounts { at_start: LazyCell::new(kfs_mounts), devices: RefCell::default() }
    }
}

impl KfsMounts {
    /// Does not touch the mount, which may hang.
    pub fn has_mountpoint(&self, path: &Path) -> bool {
        let is_here = |mount: &MountEntry| {
            mount.mountpoint.file_name() == path.file_name()
                && super::dir_of(path).canonicalize().is_ok_and(|dir| mount.mountpoint.parent() == Some(&dir))
        };
        self.at_start.iter().any(is_here)
    }

    /// Whether the step from `dir` to `entry` enters a mount, as a symlink can.
    pub fn are_entered(&self, dir: &Metadata, entry: &Metadata) -> bool {
        let is_kfs = || kfs_mounts().iter().any(|mount| makedev(mount.device.0, mount.device.1) == entry.dev());
        entry.dev() != dir.dev() && *self.devices.borrow_mut().entry(entry.dev()).or_insert_with(is_kfs)
    }

    /// The notice for an entry of a local directory that a walk skips, for callers that do their own walk.
    pub fn reason_to_skip(&self, path: &Path) -> Option<String> {
        if self.has_mountpoint(path) {
            return Some(mount_notice(path));
        }
        let meta = path.metadata().ok()?;
        if self.are_entered(&super::dir_of(path).metadata().ok()?, &meta) {
            return Some(mount_notice(path));
        }
        is_issued_secret(path, &meta).then(|| super::own_files::notice(path))
    }
}

pub(super) fn mount_notice(path: &Path) -> String {
    format!("skipped {}: it is a kfs mount, or in one; to copy it, name it in the command", shown(path))
}

/// Without /proc, there are none.
fn kfs_mounts() -> Vec<MountEntry> {
    mountinfo::read().unwrap_or_default().into_iter().filter(MountEntry::is_kfs).collect()
}
