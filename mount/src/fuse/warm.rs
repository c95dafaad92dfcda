//! Translates the ioctl of `kfs warm`.

use super::KfsFuse;
use super::convert::route_errno;
use fuser::{Errno, FileHandle, INodeNo, ReplyIoctl, Request};
use kfs_routing::is_virtual;
use kfs_sys::interrupt::Kind;
use kfs_sys::warm::{decode, encode};

impl KfsFuse {
    pub(super) fn warm(&self, req: &Request, ino: INodeNo, fh: FileHandle, data: &[u8], reply: ReplyIoctl) {
        let ino = self.inodes.to_fs(ino);
        if is_virtual(ino.0) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let Some(request) = decode(data) else { return reply.error(Errno::EINVAL) };
        let fs = match self.router.readable(ino.0) {
            Ok(fs) => fs,
            Err(error) => return reply.error(route_errno(error)),
        };
        let patience = self.patience(&fs, req, Kind::Ordinary);
        let work = async move { fs.warm(fh.0, request, &patience).await };
        self.answer("ioctl", reply, work, |reply, result| {
            match result.and_then(|answer| encode(&answer).ok_or(Errno::EIO)) {
                Ok(buffer) => reply.ioctl(0, &buffer),
                Err(errno) => reply.error(errno),
            }
        });
    }
}
