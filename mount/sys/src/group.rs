//! Reads a caller's groups and capabilities from `/proc`, because FUSE passes only one group and no capabilities.
//! Also finds the groups of a mount's owner.

use crate::process::{self, Status};
use nix::unistd::{Gid, Uid, User, geteuid, getgrouplist, getgroups};
use std::ffi::CString;

/// CAP_FSETID, as a bit of the effective capabilities.
const FSETID: u64 = 1 << 4;

/// CAP_CHOWN and CAP_FOWNER, which let a process become a file's owner or act as it.
const OWNER_CAPABILITIES: u64 = 1 | 1 << 3;

/// Whether the thread `tid` may act as the owner of any inode. If `/proc` is unreadable, or the capability may belong
/// to another user namespace, this relies on the kernel's own check.
pub fn acts_as_owner(tid: u32) -> bool {
    process::status(tid).map_or(true, |status| status.capeff & OWNER_CAPABILITIES != 0)
}

/// Whether the thread `tid`, running as `uid` and `gid`, may keep the setgid bit of a file in `group`.
pub fn keeps_setgid(tid: u32, uid: u32, gid: u32, group: u32) -> bool {
    gid == group || check_status(tid, uid, |status| status.groups.contains(&group) || has_fsetid(status, uid))
}

/// Whether the thread `tid`, running as `uid`, may keep the setuid and setgid bits of a file that it changes.
pub fn keeps_setid(tid: u32, uid: u32) -> bool {
    check_status(tid, uid, |status| has_fsetid(status, uid))
}

/// The groups of `uid` besides its primary one: those of this process if it runs as `uid`, or else the account's.
pub fn secondary_groups(uid: u32) -> Vec<u32> {
    let uid = Uid::from_raw(uid);
    let account = User::from_uid(uid).ok().flatten();
    let groups = match &account {
        _ if uid == geteuid() => getgroups().ok(),
        Some(user) => CString::new(user.name.as_str()).ok().and_then(|name| getgrouplist(&name, user.gid).ok()),
        None => None,
    };
    let primary = account.map(|user| user.gid);
    groups.into_iter().flatten().filter(|group| Some(*group) != primary).map(Gid::as_raw).collect()
}

fn check_status(tid: u32, uid: u32, check: impl FnOnce(&Status) -> bool) -> bool {
    match process::status(tid) {
        Ok(status) => check(&status),
        // The thread is hidden or in another pid namespace, so assume that only root is privileged.
        Err(_) => uid == 0,
    }
}

fn has_fsetid(status: &Status, uid: u32) -> bool {
    // Capabilities in a private user namespace look the same, so they count only for root.
    uid == 0 && status.capeff & FSETID != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_capabilities_are_found() {
        let mut status = process::own_status().unwrap();
        status.capeff = 0x10;
        assert!(!has_fsetid(&status, 5), "a capability of who is not root may be of another namespace");
        assert!(has_fsetid(&status, 0));
        status.capeff = 0;
        assert!(!has_fsetid(&status, 0));
        let is_member = |group: u32| keeps_setgid(std::process::id(), 1, 1, group);
        assert!(getgroups().unwrap().iter().all(|group| is_member(group.as_raw())) && !is_member(123_456));
        assert!(keeps_setgid(std::process::id(), 1, 100, 100));
        assert!(keeps_setgid(u32::MAX, 0, 1, 100) && !keeps_setgid(u32::MAX, 1, 1, 100));
        assert!(keeps_setid(u32::MAX, 0) && !keeps_setid(u32::MAX, 1) && !keeps_setid(std::process::id(), 1));
    }
}
