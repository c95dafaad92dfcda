//! Translates the calls on attributes, extended attributes, symlink targets and filesystem usage.

use super::convert::{file_attr, log_errno, route_errno, xattr_reply};
use super::credentials::{caller_uid, group_check};
use super::{KfsFuse, compat32, routed};
use bytes::Bytes;
use fuser::{Errno, FileHandle, INodeNo, ReplyAttr, ReplyData, ReplyEmpty, ReplyStatfs, ReplyXattr, Request};
use kfs_fs::error::FsError;
use kfs_fs::{SetAttr, acl_kind};
use kfs_routing::{RouteError, is_past, is_shared_link, is_virtual};
use kfs_sys::group::acts_as_owner;
use kfs_sys::interrupt::Kind;
use proto::message::XattrHow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The unit of `statfs`, in bytes.
const STATFS_BLOCK_BYTES: u64 = 4096;

impl KfsFuse {
    pub(super) fn on_getattr(&self, req: &Request, ino: INodeNo, reply: ReplyAttr) {
        if let Some(call) = self.helper_call(req) {
            return call.getattr(ino, reply);
        }
        if is_past(ino.0) {
            return self.getattr_past(req, ino, reply);
        }
        let ((router, wait_limit), inodes) = (self.router_and_wait_limit(req, ino), self.inodes.clone());
        let tid = req.pid();
        let attempt = self.retries.attempt(tid);
        let work = async move { attempt.getattr(router.getattr(ino.0, tid, &wait_limit).await).await };
        self.run_call("getattr", reply, work, move |reply, (stat, ttl)| reply.attr(&ttl, &file_attr(&stat, &inodes)));
    }

    pub(super) fn on_setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        set: SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        if let Some(call) = self.helper_call(req) {
            return call.setattr(req, ino, reply);
        }
        match self.router.writable(ino.0) {
            Ok(_) | Err(RouteError::Closed) => {}
            // A backup has a copy of `/Shared`, and restoring it sets the link's owner and times.
            Err(_) if is_shared_link(ino.0) => return self.on_getattr(req, ino, reply),
            Err(error) => return reply.error(route_errno(error)),
        }
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let (inodes, is_in_group) = (self.inodes.clone(), group_check(req));
        let (tid, uid, needs_owner) = (req.pid(), caller_uid(req), set.is_owners());
        let attempt = self.retries.attempt(tid);
        let truncates_by_path = set.size == Some(0) && fh.is_none();
        let work = async move {
            let fs = router.open(ino.0, &wait_limit).await?;
            let showing = fs.showing();
            let change = async {
                if needs_owner {
                    fs.attributes().is_owner(ino.0, uid, &set, || acts_as_owner(tid), &wait_limit).await?;
                }
                let set = fs.attributes().disarming(ino.0, set, || !kill_suid_gid, is_in_group, &wait_limit).await?;
                // The kernel sends `O_TRUNC` after the open, and without its handle.
                let stat = match truncates_by_path && fs.attributes().is_open_for_writing(ino.0) {
                    true => Box::pin(fs.attributes().truncate_on_open(ino.0, set, &wait_limit)).await,
                    false => fs.attributes().setattr(ino.0, set, &wait_limit).await,
                };
                stat.map(|stat| router.adjusted(stat))
            };
            let stat =
                attempt.finish(attempt.step(&[ino.0], change.await, || fs.cached().removed_stat(ino.0)).await)?;
            let ttl = showing.attributes(&stat);
            Ok((stat, ttl))
        };
        self.run_call("setattr", reply, work, move |reply, (stat, ttl)| reply.attr(&ttl, &file_attr(&stat, &inodes)));
    }

    pub(super) fn on_readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let attempt = self.retries.attempt(req.pid());
        let work = async move { attempt.track_stale(router.readlink(ino.0, &wait_limit).await) };
        self.run_call("readlink", reply, work, |reply, target| reply.data(&target));
    }

    pub(super) fn on_statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let ino = if is_virtual(ino.0) { INodeNo::ROOT } else { ino };
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let is_capped = self.compat32.is_some();
        let work = async move { fs.usage().statfs_at(ino.0, &wait_limit).await };
        self.run_call("statfs", reply, work, move |reply, usage| {
            let usage = if is_capped { compat32::cap(usage, STATFS_BLOCK_BYTES) } else { usage };
            let blocks = usage.bytes_total / STATFS_BLOCK_BYTES;
            let free = blocks.saturating_sub(usage.bytes_used.div_ceil(STATFS_BLOCK_BYTES));
            let inodes_free = usage.inodes_total.saturating_sub(usage.inodes_used);
            let unit = STATFS_BLOCK_BYTES as u32;
            reply.statfs(blocks, free, free, usage.inodes_total, inodes_free, unit, 255, unit);
        });
    }

    pub(super) fn on_setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        (name, value): (&OsStr, &[u8]),
        flags: i32,
        clears_setgid: bool,
        reply: ReplyEmpty,
    ) {
        let fs = routed!(reply, self.router.writable(ino.0));
        let how = match flags {
            0 => XattrHow::Set,
            libc::XATTR_CREATE => XattrHow::Create,
            libc::XATTR_REPLACE => XattrHow::Replace,
            _ => return reply.error(log_errno("setxattr", FsError::BadFlags)),
        };
        let (name, value) = (name.to_owned(), value.to_vec());
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        if let Some(which) = acl_kind(name.as_bytes()) {
            let (tid, uid, is_in_group) = (req.pid(), caller_uid(req), group_check(req));
            // The kernel also knows the groups of a caller that `/proc` hides.
            let is_told = self.is_told_to_clear_setgid;
            let keeps_setgid = move |group| if is_told { !clears_setgid } else { is_in_group(group) };
            let work = async move {
                fs.attributes().is_owner(ino.0, uid, &SetAttr::default(), || acts_as_owner(tid), &wait_limit).await?;
                fs.attributes().set_acl(ino.0, which, &value, keeps_setgid, &wait_limit).await
            };
            let attempt = self.retries.attempt(req.pid());
            let work = async move { attempt.finish(attempt.step(&[ino.0], work.await, || Ok(())).await) };
            return self.run_call("setxattr", reply, work, |reply, ()| reply.ok());
        }
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.attributes().setxattr(ino.0, name.as_bytes(), &value, how, &wait_limit).await;
            attempt.finish(attempt.step(&[ino.0], result, || Ok(())).await)
        };
        self.run_call("setxattr", reply, work, |reply, ()| reply.ok());
    }

    pub(super) fn on_getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if let Some(call) = self.helper_call(req) {
            return call.getxattr(ino, name, size, reply);
        }
        if is_past(ino.0) {
            return self.getxattr_past(req, ino, name.as_bytes().to_vec(), size, reply);
        }
        if self.router.lacks_xattrs(ino.0, req.pid()) {
            return reply.error(Errno::ENODATA);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.attributes().getxattr(ino.0, name.as_bytes(), &wait_limit).await;
            let if_removed = || fs.cached().check_no_removed_xattrs(ino.0).and(Err(FsError::NoAttribute));
            attempt.step(&[ino.0], result, if_removed).await
        };
        self.run_call("getxattr", reply, work, move |reply, value| xattr_reply(reply, &value, size));
    }

    pub(super) fn on_listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        if is_past(ino.0) {
            return self.listxattr_past(req, ino, size, reply);
        }
        if self.router.lacks_xattrs(ino.0, req.pid()) {
            return xattr_reply(reply, &[], size);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let (wait_limit, trusted) = (self.wait_limit(&fs, req, Kind::Ordinary), caller_uid(req) == 0);
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.attributes().listxattr(ino.0, trusted, &wait_limit).await.map(Bytes::from);
            attempt.step(&[ino.0], result, || fs.cached().check_no_removed_xattrs(ino.0).map(|()| Bytes::new())).await
        };
        self.run_call("listxattr", reply, work, move |reply, value| xattr_reply(reply, &value, size));
    }

    pub(super) fn on_removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if self.helper_call(req).is_some() {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.writable(ino.0));
        let (name, wait_limit) = (name.to_owned(), self.wait_limit(&fs, req, Kind::Ordinary));
        let attempt = self.retries.attempt(req.pid());
        let work = async move {
            let result = fs.attributes().removexattr(ino.0, name.as_bytes(), &wait_limit).await;
            attempt.step(&[ino.0], result, || Ok(())).await
        };
        self.run_call("removexattr", reply, work, |reply, ()| reply.ok());
    }
}
