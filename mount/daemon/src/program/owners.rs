//! Decides which owners a mount shows and stores, and its other settings that follow from the options.

use kfs_fs::{FsConfig, Owners};
use kfs_sys::group::secondary_groups;
use kfs_sys::options::MountOptions;
use rustix::process::{getegid, geteuid};

/// The settings that follow from the options. Root's mount keeps the stored ids. Another user's mount implies
/// `idmap=user`, because those ids may be the same person's on another machine.
pub fn config(options: &MountOptions, namespace_owner: (u32, u32)) -> FsConfig {
    let is_root = geteuid().is_root();
    let is_mapped = options.idmap_user.unwrap_or(!is_root);
    let (uid, gid) = if is_root { namespace_owner } else { (geteuid().as_raw(), getegid().as_raw()) };
    let owners = Owners {
        keep_numbers: is_root && !is_mapped,
        uid: options.uid.unwrap_or(uid),
        gid: options.gid.unwrap_or(gid),
        every_uid: is_mapped || !is_root && options.uid.is_some(),
        every_gid: is_mapped || !is_root && options.gid.is_some(),
        umask: options.umask.unwrap_or(0),
    };
    // Otherwise `chgrp` would seem to have no effect, and `rsync -a` would never settle. Shares map groups too.
    let own_groups = if is_mapped || !owners.every_gid { secondary_groups(owners.uid) } else { Vec::new() };
    FsConfig {
        own_groups,
        is_private: !options.allow_other,
        relatime: !options.noatime && !options.is_read_only(),
        guard_saves: !options.is_read_only(),
        bursts: true,
        close_reports: true,
        offline_reads: options.offline_reads,
        ..FsConfig::new(owners)
    }
}
