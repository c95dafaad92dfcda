//! Decides the size of a mount's journal.

use kfs_config::MountConfig;
use kfs_sys::mountinfo;
use std::path::Path;

/// The filesystems that end with their container, or at a reboot.
const VOLATILE_TYPES: [&str; 6] = ["overlay", "fuse.fuse-overlayfs", "aufs", "tmpfs", "ramfs", "rootfs"];
/// Docker and Podman create these files.
const CONTAINER_MARKERS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];

/// The configured size. By default it is 0 where no later mount might find the journal, so that `close` waits for the
/// server.
pub fn size(config: &MountConfig, state_dir: Option<&Path>) -> u64 {
    let is_container = CONTAINER_MARKERS.iter().any(|marker| Path::new(marker).exists());
    let is_volatile =
        |dir| mountinfo::holding(dir).is_some_and(|mount| is_volatile(&mount.fstype, &mount.mountpoint, is_container));
    if config.is_default_journal && state_dir.is_some_and(is_volatile) { 0 } else { config.journal }
}

/// A container's own layer can also be on btrfs or ZFS.
fn is_volatile(fstype: &str, mountpoint: &Path, is_container: bool) -> bool {
    VOLATILE_TYPES.contains(&fstype) || is_container && mountpoint == Path::new("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_own_layer_is_volatile_on_any_filesystem() {
        assert!(is_volatile("zfs", "/".as_ref(), true));
        assert!(!is_volatile("zfs", "/".as_ref(), false));
        assert!(!is_volatile("zfs", "/volume".as_ref(), true));
        assert!(is_volatile("tmpfs", "/volume".as_ref(), false));
    }
}
