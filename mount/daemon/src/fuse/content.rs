//! Translates the calls that read and change an open file's content.

use super::convert::{fallocate_mode, log_errno, route_errno, seek_reply};
use super::credentials::{group_check, setid_check};
use super::notify::HELPER_HANDLE;
use super::{KfsFuse, routed};
use fuser::{
    Errno, FileHandle, INodeNo, OpenFlags, ReplyCopyFileRange, ReplyData, ReplyEmpty, ReplyLseek, ReplyWrite, Request,
    Whence, WriteFlags,
};
use futures_util::TryFutureExt;
use kfs_fs::error::FsError;
use kfs_fs::{Seek, WriteHow};
use kfs_routing::is_past;
use kfs_sys::interrupt::Kind;

impl KfsFuse {
    pub(super) fn on_read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        reply: ReplyData,
    ) {
        if is_past(ino.0) {
            return self.read_past(req, (ino.0, fh.0), offset, size, reply);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.io_wait_limit(&fs, req, Kind::BufferedRead);
        let work = async move { fs.files().read(fh.0, offset, size, &wait_limit).await };
        self.run_call("read", reply, work, |reply, data| reply.data(&data));
    }

    pub(super) fn on_write(
        &self,
        req: &Request,
        (ino, fh): (INodeNo, FileHandle),
        offset: u64,
        data: &[u8],
        (write_flags, flags): (WriteFlags, OpenFlags),
        reply: ReplyWrite,
    ) {
        // No program waits for the write-back of a memory mapping, so its failure is a loss.
        let is_cached = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let mapped_in = is_cached.then(|| self.router.nearest(ino.0));
        let lose = move |errno: i32| mapped_in.iter().for_each(|fs| fs.flusher().lose_mapped_write(ino.0, errno));
        let fail = |reply: ReplyWrite, errno: Errno| {
            lose(errno.into());
            reply.error(errno);
        };
        let fs = match self.router.writable(ino.0) {
            Ok(fs) => fs,
            Err(error) => return fail(reply, route_errno(error)),
        };
        let how = WriteHow { appends: flags.0 & libc::O_APPEND != 0, syncs: flags.0 & libc::O_DSYNC != 0 };
        // Write-back of a memory mapping has no calling process, so it does not clear setuid bits.
        let clears_privileges = !is_cached && fs.attributes().is_armed(ino.0);
        if !clears_privileges {
            let timer = crate::metrics::CALLS.start("write");
            // The common case copies straight from the kernel's buffer.
            match fs.files().write_now(fh.0, offset, data, how) {
                Ok(Some(written)) => {
                    reply.written(written);
                    drop(timer);
                    return self.busy_poll.wait_for_call();
                }
                Err(error) => return fail(reply, log_errno("write", error)),
                Ok(None) => _ = timer.map(|timer| timer.stop_and_discard()),
            }
        }
        let (data, wait_limit) = (data.to_vec(), self.io_wait_limit(&fs, req, Kind::Ordinary));
        let is_in_group = group_check(req);
        let work = async move {
            if clears_privileges {
                let keeps_setid = || !write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
                fs.attributes().disarm(ino.0, keeps_setid, is_in_group, &wait_limit).await?;
            }
            let mut written = fs.files().write_as(fh.0, offset, &data, how, &wait_limit).await?;
            // The kernel treats a short write-back of its cached pages as complete, so write all of the data.
            while is_cached && (written as usize) < data.len() {
                let rest = &data[written as usize..];
                written += fs.files().write_as(fh.0, offset + u64::from(written), rest, how, &wait_limit).await?;
            }
            Ok::<_, FsError>(written)
        };
        let work = work.inspect_err(move |error: &FsError| lose(error.errno()));
        self.run_call("write", reply, work, ReplyWrite::written);
    }

    pub(super) fn on_fallocate(
        &self,
        req: &Request,
        (ino, fh): (INodeNo, FileHandle),
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        if fh == HELPER_HANDLE {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.writable(ino.0));
        let Some(what) = fallocate_mode(mode) else { return reply.error(Errno::EOPNOTSUPP) };
        let (wait_limit, keeps_setid) = (self.wait_limit(&fs, req, Kind::Ordinary), setid_check(req));
        let is_in_group = group_check(req);
        let work = async move {
            fs.attributes().disarm(ino.0, keeps_setid, is_in_group, &wait_limit).await?;
            fs.files().fallocate(fh.0, offset, length, what, &wait_limit).await
        };
        self.run_call("fallocate", reply, work, |reply, ()| reply.ok());
    }

    /// Finds the next data or hole.
    pub(super) fn on_lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let what = match whence {
            Whence::Data => Seek::Data,
            Whence::Hole => Seek::Hole,
        };
        if is_past(ino.0) {
            return self.lseek_past(req, (ino.0, fh.0), offset, what, reply);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let wait_limit = self.wait_limit(&fs, req, Kind::Ordinary);
        let work = async move { fs.files().seek(fh.0, offset, what, &wait_limit).await };
        self.run_call("lseek", reply, work, seek_reply);
    }

    pub(super) fn on_copy_file_range(
        &self,
        req: &Request,
        (ino_in, fh_in, offset_in): (INodeNo, FileHandle, u64),
        (ino_out, fh_out, offset_out): (INodeNo, FileHandle, u64),
        len: u64,
        reply: ReplyCopyFileRange,
    ) {
        let fs = routed!(reply, self.router.writable_from(ino_in.0, ino_out.0));
        let (wait_limit, keeps_setid) = (self.wait_limit(&fs, req, Kind::Ordinary), setid_check(req));
        let is_in_group = group_check(req);
        let work = async move {
            fs.attributes().disarm(ino_out.0, keeps_setid, is_in_group, &wait_limit).await?;
            fs.files().copy_range((fh_in.0, offset_in), (fh_out.0, offset_out), len, &wait_limit).await
        };
        self.run_call("copy_file_range", reply, work, ReplyCopyFileRange::copied);
    }
}
