//! Translates the calls that open, list, sync and close directories.

use super::convert::{dot_attr, empty_reply, file_attr, file_type, log_errno};
use super::{KfsFuse, routed};
use fuser::{
    FileHandle, FopenFlags, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyOpen, Request,
};
use kfs_fs::DirEntry;
use kfs_fs::error::FsError;
use kfs_routing::{is_past, is_virtual, past_attr_ttl};
use std::ffi::OsStr;
use std::future::Future;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

impl KfsFuse {
    pub(super) fn on_opendir(&self, req: &Request, ino: INodeNo, reply: ReplyOpen) {
        if is_past(ino.0) {
            return self.opendir_past(req, ino, reply);
        }
        if is_virtual(ino.0) {
            return reply.opened(FileHandle(0), FopenFlags::empty());
        }
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let work = async move { router.open(ino.0, &wait_limit).await.map(|fs| fs.directories().opendir(ino.0)) };
        self.run_call("opendir", reply, work, |reply, handle| reply.opened(FileHandle(handle), FopenFlags::empty()));
    }

    pub(super) fn on_readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let (work, inodes) = (self.list(req, ino, fh, offset, false), self.inodes.clone());
        self.run_call("readdir", reply, work, move |mut reply, entries| {
            for DirEntry { name, ino, kind, offset, .. } in &entries {
                // The reply is full. The kernel continues from the last offset.
                if reply.add(inodes.to_kernel(*ino), *offset, file_type(*kind), OsStr::from_bytes(name)) {
                    break;
                }
            }
            reply.ok();
        });
    }

    pub(super) fn on_readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let (showing, inodes) = (self.router.nearest(ino.0).showing(), self.inodes.clone());
        let past_ttl = is_past(ino.0).then(|| self.router.history().listing_ttl(ino.0));
        let (work, router) = (self.list(req, ino, fh, offset, true), self.router.clone());
        self.run_call("readdirplus", reply, work, move |mut reply, entries| {
            for entry in &entries {
                // For `.` and `..`, the kernel uses only the name, type and offset.
                let attr =
                    entry.stat.as_ref().map_or_else(|| dot_attr(entry, &inodes), |stat| file_attr(stat, &inodes));
                let keep = |stat| past_ttl.unwrap_or_else(|| showing.entry(ino.0, &entry.name, stat));
                let ttl = entry.stat.as_ref().map_or(Duration::ZERO, keep);
                let attr_ttl = entry.stat.as_ref().zip(past_ttl).map_or(ttl, |(stat, ttl)| past_attr_ttl(stat, ttl));
                let (name, generation) = (OsStr::from_bytes(&entry.name), Generation(router.generation(entry.ino)));
                if reply.add_with_ttls(entry.offset, name, &attr_ttl, &ttl, &attr, generation) {
                    break;
                }
            }
            reply.ok();
        });
    }

    pub(super) fn on_releasedir(&self, ino: INodeNo, fh: FileHandle, reply: ReplyEmpty) {
        if let Some(offsets) = &self.compat32 {
            offsets.release((ino.0, fh.0));
        }
        if is_past(ino.0) {
            return self.release_past(fh, reply);
        }
        let released = self.router.nearest(ino.0).directories().releasedir(fh.0);
        empty_reply(reply, released.map_err(|e| log_errno("releasedir", e)));
        self.busy_poll.wait_for_call();
    }

    pub(super) fn on_fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, reply: ReplyEmpty) {
        if is_virtual(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.fsync_wait_limit(&fs, req);
        let router = self.router.clone();
        let work = async move { router.fsyncdir((ino.0, fh.0), &wait_limit).await };
        self.run_call("fsyncdir", reply, work, |reply, ()| reply.ok());
    }

    pub(super) fn on_syncfs(&self, req: &Request, reply: ReplyEmpty) {
        // The mount's own `sync -f` and remounts only write out mapped pages, and must not wait for the server.
        let own_pid = std::process::id() as i32;
        if kfs_sys::process::status(req.pid()).is_ok_and(|caller| [caller.tgid, caller.ppid].contains(&own_pid)) {
            return reply.ok();
        }
        let fs = self.router.nearest(kfs_fs::ROOT);
        // Even with `hard`, because every `sync` on the machine waits for this mount.
        let wait_limit = self.fsync_wait_limit(&fs, req).bounded(fs.client().timeout());
        let router = self.router.clone();
        let work = async move { router.syncfs(&wait_limit).await };
        self.run_call("syncfs", reply, work, |reply, ()| reply.ok());
    }

    /// The entries after `offset`, with the offsets that the kernel is to see.
    fn list(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        stats: bool,
    ) -> impl Future<Output = Result<Vec<DirEntry>, FsError>> + Send + use<> {
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let (dir, offsets) = ((ino.0, fh.0), self.compat32.clone());
        let tid = req.pid();
        async move {
            let real = offsets.as_ref().map_or(offset, |offsets| offsets.widen(dir, offset));
            let mut entries = router.readdir(dir, real, stats, tid, &wait_limit).await?;
            if let Some(offsets) = offsets {
                offsets.shorten(dir, offset, &mut entries);
            }
            Ok(entries)
        }
    }
}
