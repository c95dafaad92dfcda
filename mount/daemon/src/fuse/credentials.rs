//! The ids and privileges of the process that makes a FUSE call.

use fuser::{Owner, Request};
use kfs_fs::Caller;
use kfs_sys::group::{keeps_setgid, keeps_setid};

pub(super) fn caller(owner: Owner, umask: u32) -> Caller {
    Caller { uid: owner.uid, gid: owner.gid, umask }
}

/// The caller's uid. Only idmapped mounts omit the caller's ids, and `init` does not allow those.
pub(super) fn caller_uid(req: &Request) -> u32 {
    req.uid().unwrap_or(u32::MAX)
}

/// Returns a check whether the caller may keep setuid and setgid bits. It is valid only while the caller waits for the
/// reply.
pub(super) fn setid_check(req: &Request) -> impl FnOnce() -> bool + Send + use<> {
    let (tid, uid) = (req.pid(), caller_uid(req));
    move || keeps_setid(tid, uid)
}

/// Returns a check whether the caller is in a group, or privileged enough to keep its setgid bit. It is valid only
/// while the caller waits for the reply.
pub(super) fn group_check(req: &Request) -> impl Fn(u32) -> bool + Send + use<> {
    let (tid, uid, gid) = (req.pid(), caller_uid(req), req.gid().unwrap_or(u32::MAX));
    move |group| keeps_setgid(tid, uid, gid, group)
}
