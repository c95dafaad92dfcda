//! Translates the ioctl of `kfs warm`.

use super::{KfsFuse, routed};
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
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let work = async move { fs.files().warm(fh.0, request, &wait_limit).await };
        self.run_call("ioctl", reply, work, |reply, response| match encode(&response) {
            Some(buffer) => reply.ioctl(0, &buffer),
            None => reply.error(Errno::EIO),
        });
    }
}
