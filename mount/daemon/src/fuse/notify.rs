//! Replies to the calls of the `notify` helper from memory. None changes a file, and the kernel may cache no reply.

use super::KfsFuse;
use super::convert::{empty_reply, file_attr, xattr_reply};
use crate::notify::{Emitter, ScriptedReply, is_placeholder};
use fuser::{
    Errno, FileAttr, FileHandle, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyXattr, Request,
};
use kfs_fs::{ROOT, Stat, acl_kind};
use proto::message::FileKind;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// The handle of every file that the helper opens. It identifies the helper in RELEASE, which has no pid.
pub(super) const HELPER_HANDLE: FileHandle = FileHandle(u64::MAX);
/// How long an `open` may take after its lookup.
const OPEN_TIME: Duration = Duration::from_secs(5);

pub(super) struct HelperCall<'a> {
    fuse: &'a KfsFuse,
    emitter: &'a Emitter,
}

impl KfsFuse {
    pub(super) fn helper_call(&self, req: &Request) -> Option<HelperCall<'_>> {
        let emitter = &*self.notify.as_ref()?.emitter;
        emitter.is_helper(req.pid()).then_some(HelperCall { fuse: self, emitter })
    }
}

impl HelperCall<'_> {
    pub fn lookup(&self, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let response = self.emitter.script().lookup(dir.0, name.as_bytes(), &mut self.emitter.names());
        self.entry(response.map_err(errno), reply);
    }

    pub fn getattr(&self, ino: INodeNo, reply: ReplyAttr) {
        let response = match is_placeholder(ino.0) {
            true => self.emitter.script().placeholder().ok(),
            false => self.emitter.names().stat(ino.0).cloned().map(ScriptedReply::Held),
        };
        match response {
            Some(response) => reply.attr(&Duration::ZERO, &self.attributes(response).0),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// Changes nothing. The kernel always adopts the size in this reply, so an open file needs its current size.
    pub fn setattr(&self, req: &Request, ino: INodeNo, reply: ReplyAttr) {
        if !self.emitter.script().sets_time() {
            return reply.error(Errno::EPERM);
        }
        let fs = self.fuse.router.nearest(ino.0);
        let may_be_opening = self.emitter.names().looked_up(ino.0).is_some_and(|at| at.elapsed() < OPEN_TIME);
        // A request takes a lease, which slows the writer.
        if !may_be_opening && !fs.files().is_open_file(ino.0) {
            return self.getattr(ino, reply);
        }
        let ((router, wait_limit), inodes) = (self.fuse.router_and_wait_limit(req, ino), self.fuse.inodes.clone());
        let tid = req.pid();
        let work = async move { router.getattr(ino.0, tid, &wait_limit).await };
        self.fuse.run_call("getattr", reply, work, move |reply, (stat, _)| {
            reply.attr(&Duration::ZERO, &file_attr(&stat, &inodes))
        });
    }

    /// Replies to `mknod` or `mkdir`.
    pub fn make(&self, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let response = self.emitter.script().make(dir.0, name.as_bytes(), &mut self.emitter.names());
        self.entry(response.map_err(errno), reply);
    }

    pub fn remove(&self, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty_reply(reply, self.change(dir, name));
    }

    pub fn rename(&self, (from_dir, from): (INodeNo, &OsStr), (to_dir, to): (INodeNo, &OsStr), reply: ReplyEmpty) {
        let result = self.change(from_dir, from).and(self.change(to_dir, to));
        if result.is_ok() {
            self.emitter.names().rename((from_dir.0, from.as_bytes()), (to_dir.0, to.as_bytes()), false);
        }
        empty_reply(reply, result);
    }

    pub fn open(&self, reply: ReplyOpen) {
        reply.opened(HELPER_HANDLE, FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH);
    }

    /// Replies with the cached ACL, which the kernel requests for each permission check on another owner's inode.
    pub fn getxattr(&self, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let Some(which) = acl_kind(name.as_bytes()).filter(|_| !kfs_routing::is_virtual(ino.0)) else {
            return reply.error(Errno::ENODATA);
        };
        match self.fuse.router.nearest(ino.0).cached().last_acl(ino.0, which) {
            Some(acl) => {
                // The kernel then uses the ACL for this check only.
                self.emitter.discard_attributes(ino.0);
                xattr_reply(reply, &acl, size);
            }
            // The kernel then checks the mode. It would cache `ENODATA` as "no ACL" for all processes.
            None => reply.error(Errno::EAGAIN),
        }
    }

    fn change(&self, dir: INodeNo, name: &OsStr) -> Result<(), Errno> {
        self.emitter.script().change(dir.0, name.as_bytes()).map_err(errno)
    }

    fn entry(&self, response: Result<ScriptedReply, Errno>, reply: ReplyEntry) {
        match response.map(|response| self.attributes(response)) {
            Ok((attr, generation)) => reply.entry(&Duration::ZERO, &attr, generation),
            Err(errno) => reply.error(errno),
        }
    }

    fn attributes(&self, response: ScriptedReply) -> (FileAttr, Generation) {
        let (generation, stat) = match response {
            ScriptedReply::Placeholder { stat, generation } => (generation, stat),
            ScriptedReply::Held(held) => (self.fuse.router.generation(held.ino), self.latest(held)),
        };
        (file_attr(&stat, &self.fuse.inodes), Generation(generation))
    }

    /// The inode's newest cached attributes, or else `held`. All processes share the kernel's inode, so an old size or
    /// mode must not replace a newer one.
    fn latest(&self, held: Stat) -> Stat {
        let fs = self.fuse.router.nearest(held.ino);
        let cached =
            if held.ino == ROOT { Some(fs.cached().last_root_stat()) } else { fs.cached().last_stat(held.ino) };
        if cached.is_none() || held.kind != FileKind::Dir {
            self.emitter.discard_attributes(held.ino);
        }
        cached.map_or(held, |cached| self.fuse.router.adjusted(cached))
    }
}

fn errno(errno: rustix::io::Errno) -> Errno {
    Errno::from_i32(errno.raw_os_error())
}
