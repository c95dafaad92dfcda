//! Reads a caller's groups and capabilities from `/proc`, because FUSE passes only one group and no capabilities.
//! Also finds the groups of a mount's owner.

use nix::unistd::{Gid, Uid, User, geteuid, getgrouplist, getgroups};
use std::ffi::CString;

/// CAP_FSETID, as a bit of the effective capabilities.
const FSETID: u64 = 1 << 4;

/// CAP_CHOWN and CAP_FOWNER, which let a process become a file's owner or act as it.
const OWNER_CAPABILITIES: u64 = 1 | 1 << 3;

/// Whether the thread `tid` may act as the owner of any inode. If `/proc` is unreadable, or the capability may belong
/// to another user namespace, this relies on the kernel's own check.
pub fn acts_as_owner(tid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{tid}/status"));
    status.map_or(true, |status| capabilities(&status) & OWNER_CAPABILITIES != 0)
}

/// Whether the thread `tid`, running as `uid` and `gid`, may keep the setgid bit of a file in `group`.
pub fn keeps_setgid(tid: u32, uid: u32, gid: u32, group: u32) -> bool {
    gid == group || check_status(tid, uid, |status| is_member(status, group) || has_fsetid(status, uid))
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

fn check_status(tid: u32, uid: u32, check: impl FnOnce(&str) -> bool) -> bool {
    match std::fs::read_to_string(format!("/proc/{tid}/status")) {
        Ok(status) => check(&status),
        // The thread is hidden or in another pid namespace, so assume that only root is privileged.
        Err(_) => uid == 0,
    }
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

fn is_member(status: &str, group: u32) -> bool {
    let mut groups = field(status, "Groups").unwrap_or_default().split_ascii_whitespace();
    groups.any(|id| id.parse() == Ok(group))
}

fn capabilities(status: &str) -> u64 {
    field(status, "CapEff").and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0)
}

fn has_fsetid(status: &str, uid: u32) -> bool {
    // Capabilities in a private user namespace look the same, so they count only for root.
    uid == 0 && capabilities(status) & FSETID != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_capabilities_are_found() {
        let status = "Name:\tx\nUid:\t5\t5\t5\t5\nGroups:\t4 24 1000 \nCapEff:\t0000000000000010\n";
        assert!(is_member(status, 24) && is_member(status, 1000) && !is_member(status, 100));
        assert!(!has_fsetid(status, 5), "a capability of who is not root may be of another namespace");
        assert!(has_fsetid(status, 0) && !has_fsetid("Groups:\t\nCapEff:\t0000000000000000\n", 0));
        assert!(keeps_setgid(std::process::id(), 1, 100, 100));
        assert!(keeps_setgid(u32::MAX, 0, 1, 100) && !keeps_setgid(u32::MAX, 1, 1, 100));
        assert!(keeps_setid(u32::MAX, 0) && !keeps_setid(u32::MAX, 1) && !keeps_setid(std::process::id(), 1));
    }
}
