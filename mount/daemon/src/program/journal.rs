//! Decides the size of a mount's journal.

use kfs_config::MountConfig;
use kfs_sys::mountinfo;
use std::path::Path;

/// The filesystems that end with their container, or at a reboot.
const VOLATILE_TYPES: [&str; 6] = ["overlay", "fuse.fuse-overlayfs", "aufs", "tmpfs", "ramfs", "rootfs"];

/// The configured size. By default it is 0 where no later mount might find the journal, so that `close` waits for the
/// server.
pub fn size(config: &MountConfig, state_dir: Option<&Path>) -> u64 {
    let is_volatile =
        |dir| mountinfo::holding(dir).is_some_and(|mount| VOLATILE_TYPES.contains(&mount.fstype.as_str()));
    if config.is_default_journal && state_dir.is_some_and(is_volatile) { 0 } else { config.journal }
}
