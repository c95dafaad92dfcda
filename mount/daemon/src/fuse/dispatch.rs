//! Receives every FUSE callback, maps its inode numbers to those of the filesystem, and passes it to its handler.

use super::KfsFuse;
use super::convert::{lock_mode, mode_bits, set_time};
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents, PollNotifier, RenameFlags, ReplyAttr,
    ReplyBmap, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request,
    RequestId, SecurityContext, StatxMask, Whence, WriteFlags, XattrFlags,
};
use kfs_fs::{LockCall, SetAttr};
use proto::message::{LockKind, LockRange};
use std::ffi::OsStr;
use std::io;
use std::path::Path;

impl Filesystem for KfsFuse {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.on_init(config);
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> Result<(), Errno> {
        self.interrupts.add(request_id);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.on_lookup(req, self.inodes.to_fs(parent), name, reply);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.on_forget(self.inodes.to_fs(ino), nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        self.on_getattr(req, self.inodes.to_fs(ino), reply);
    }

    /// Replies `ENOSYS`, so that the kernel uses `getattr`. fuser's default does the same, but logs a warning.
    fn statx(&self, _: &Request, _: INodeNo, _: Option<FileHandle>, _: StatxMask, reply: ReplyStatx) {
        reply.error(Errno::ENOSYS);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fuser::SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let mode = mode.map(mode_bits);
        let set = SetAttr { mode, uid, gid, size, atime: atime.map(set_time), mtime: mtime.map(set_time) };
        self.on_setattr(req, self.inodes.to_fs(ino), set, fh, kill_suid_gid, reply);
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.on_readlink(req, self.inodes.to_fs(ino), reply);
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.on_mknod(
            req,
            (self.inodes.to_fs(parent), name),
            (kind, mode_bits(mode)),
            rdev,
            (owner, mode_bits(umask)),
            reply,
        );
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.on_mkdir(req, (self.inodes.to_fs(parent), name), mode_bits(mode), (owner, mode_bits(umask)), reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.on_unlink(req, self.inodes.to_fs(parent), name, reply);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.on_rmdir(req, self.inodes.to_fs(parent), name, reply);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.on_symlink(req, self.inodes.to_fs(parent), name, target, owner, reply);
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (from, to) = ((self.inodes.to_fs(parent), name), (self.inodes.to_fs(newparent), newname));
        self.on_rename(req, from, to, flags, owner, reply);
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        self.on_link(req, self.inodes.to_fs(ino), self.inodes.to_fs(newparent), newname, reply);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        self.on_open(req, self.inodes.to_fs(ino), flags, reply);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.on_create(
            req,
            (self.inodes.to_fs(parent), name),
            mode_bits(mode),
            flags.0,
            (owner, mode_bits(umask)),
            reply,
        );
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.on_tmpfile(req, self.inodes.to_fs(parent), mode_bits(mode), flags.0, (owner, mode_bits(umask)), reply);
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.on_read(req, self.inodes.to_fs(ino), fh, offset, size, reply);
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.on_write(req, (self.inodes.to_fs(ino), fh), offset, data, (write_flags, flags), reply);
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        self.on_flush(req, self.inodes.to_fs(ino), fh, lock_owner, reply);
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.on_release(self.inodes.to_fs(ino), fh, reply);
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.on_fsync(req, self.inodes.to_fs(ino), fh, reply);
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.on_opendir(req, self.inodes.to_fs(ino), reply);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        self.on_readdir(req, self.inodes.to_fs(ino), fh, offset, reply);
    }

    fn readdirplus(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        self.on_readdirplus(req, self.inodes.to_fs(ino), fh, offset, reply);
    }

    fn releasedir(&self, _req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.on_releasedir(self.inodes.to_fs(ino), fh, reply);
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.on_fsyncdir(req, self.inodes.to_fs(ino), fh, reply);
    }

    fn syncfs(&self, req: &Request, _ino: INodeNo, reply: ReplyEmpty) {
        self.on_syncfs(req, reply);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.on_statfs(req, self.inodes.to_fs(ino), reply);
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        self.on_setxattr(req, self.inodes.to_fs(ino), (name, value), flags.bits(), kill_sgid, reply);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.on_getxattr(req, self.inodes.to_fs(ino), name, size, reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.on_listxattr(req, self.inodes.to_fs(ino), size, reply);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.on_removexattr(req, self.inodes.to_fs(ino), name, reply);
    }

    /// The kernel checks permissions itself (`default_permissions`) and never sends this call.
    fn access(&self, _req: &Request, _ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        reply.ok();
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let call = range_call(lock_owner, 0, LockRange { start, end });
        self.on_getlk(req, (self.inodes.to_fs(ino), fh), call, lock_mode(typ), reply);
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let call = range_call(lock_owner, pid, LockRange { start, end });
        self.on_setlk(req, (self.inodes.to_fs(ino), fh), call, lock_mode(typ), sleep, reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let call = LockCall { owner: lock_owner.0, kind: Some(LockKind::Flock), pid, range: LockRange::WHOLE };
        self.on_setlk(req, (self.inodes.to_fs(ino), fh), call, lock_mode(typ), sleep, reply);
    }

    /// kfs has no block device.
    fn bmap(&self, _req: &Request, _ino: INodeNo, _blocksize: u32, _idx: u64, reply: ReplyBmap) {
        reply.error(Errno::EINVAL);
    }

    /// Serves the ioctl of `kfs warm`. All others get `ENOTTY`, which programs expect when they probe a file.
    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        if cmd == kfs_sys::warm::COMMAND {
            return self.warm(req, ino, fh, in_data, reply);
        }
        reply.error(Errno::ENOTTY);
    }

    /// After `ENOSYS`, the kernel treats all files as always ready, as on a local filesystem.
    fn poll(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _events: PollEvents,
        _notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        self.on_fallocate(req, (self.inodes.to_fs(ino), fh), offset, length, mode.bits(), reply);
    }

    fn lseek(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        self.on_lseek(req, self.inodes.to_fs(ino), fh, offset, whence, reply);
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let from = (self.inodes.to_fs(ino_in), fh_in, offset_in);
        let to = (self.inodes.to_fs(ino_out), fh_out, offset_out);
        self.on_copy_file_range(req, from, to, len, reply);
    }
}

/// An `fcntl` lock. FUSE does not distinguish open file description locks from process locks.
fn range_call(owner: LockOwner, pid: u32, range: LockRange) -> LockCall {
    LockCall { owner: owner.0, kind: Some(LockKind::Process), pid, range }
}
