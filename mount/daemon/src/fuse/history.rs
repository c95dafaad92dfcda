//! Translates the calls on inodes below `.kfs-history` that differ from those on live ones.
//!
//! Those files cannot change, so every lock on them is granted at once.

use super::KfsFuse;
use super::convert::{file_attr, seek_reply, xattr_reply};
use super::credentials::caller_uid;
use fuser::{
    FileHandle, FileType, FopenFlags, INodeNo, ReplyAttr, ReplyData, ReplyEmpty, ReplyLseek, ReplyOpen, ReplyXattr,
    Request,
};
use kfs_fs::Seek;
use kfs_routing::past_attr_ttl;
use kfs_sys::interrupt::Kind;

impl KfsFuse {
    pub(super) fn getattr_past(&self, req: &Request, ino: INodeNo, reply: ReplyAttr) {
        let ((router, wait_limit), inodes) = (self.router_and_wait_limit(req, ino), self.inodes.clone());
        // Version numbers are hashes, which would collide in 32 bits.
        let numbers_versions = self.compat32.is_none();
        let work = async move {
            let (stat, ttl) = router.history().getattr(ino.0, &wait_limit).await?;
            let mut attr = file_attr(&stat, &inodes);
            if numbers_versions && attr.kind != FileType::Directory {
                attr.ino = INodeNo(router.history().version_number(ino.0, &wait_limit).await?);
            }
            Ok((attr, past_attr_ttl(&stat, ttl)))
        };
        self.run_call("getattr", reply, work, |reply, (attr, ttl)| reply.attr(&ttl, &attr));
    }

    pub(super) fn open_past(&self, req: &Request, ino: INodeNo, reply: ReplyOpen) {
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        self.run_call("open", reply, async move { router.history().open(ino.0, &wait_limit).await }, open_reply);
    }

    pub(super) fn opendir_past(&self, req: &Request, ino: INodeNo, reply: ReplyOpen) {
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        self.run_call("opendir", reply, async move { router.history().opendir(ino.0, &wait_limit).await }, open_reply);
    }

    pub(super) fn release_past(&self, fh: FileHandle, reply: ReplyEmpty) {
        self.router.history().release(fh.0);
        reply.ok();
    }

    pub(super) fn read_past(&self, req: &Request, file: (u64, u64), offset: u64, size: u32, reply: ReplyData) {
        let router = self.router.clone();
        let wait_limit = self.io_wait_limit(&router.nearest(file.0), req, Kind::BufferedRead);
        let work = async move { router.history().read(file, offset, size, &wait_limit).await };
        self.run_call("read", reply, work, |reply, data| reply.data(&data));
    }

    pub(super) fn lseek_past(&self, req: &Request, file: (u64, u64), offset: u64, what: Seek, reply: ReplyLseek) {
        let (router, wait_limit) = self.router_and_wait_limit(req, INodeNo(file.0));
        let work = async move { router.history().seek(file, offset, what, &wait_limit).await };
        self.run_call("lseek", reply, work, seek_reply);
    }

    pub(super) fn getxattr_past(&self, req: &Request, ino: INodeNo, name: Vec<u8>, size: u32, reply: ReplyXattr) {
        let (router, wait_limit) = self.router_and_wait_limit(req, ino);
        let work = async move { router.history().getxattr(ino.0, &name, &wait_limit).await };
        self.run_call("getxattr", reply, work, move |reply, value| xattr_reply(reply, &value, size));
    }

    pub(super) fn listxattr_past(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ((router, wait_limit), trusted) = (self.router_and_wait_limit(req, ino), caller_uid(req) == 0);
        let work = async move { router.history().listxattr(ino.0, trusted, &wait_limit).await };
        self.run_call("listxattr", reply, work, move |reply, value| xattr_reply(reply, &value, size));
    }
}

fn open_reply(reply: ReplyOpen, handle: u64) {
    reply.opened(FileHandle(handle), FopenFlags::empty());
}
