//! Converts between the types of [`kfs_fs`] and FUSE, and builds the replies that several calls share. Nothing here
//! blocks.

use super::inodes::InodeNumbers;
use fuser::{
    Errno, FileAttr, FileType, FopenFlags, Generation, INodeNo, LockType, Mode, ReplyEmpty, ReplyEntry, ReplyLock,
    ReplyLseek, ReplyXattr, TimeOrNow,
};
use kfs_client::CallError;
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Opened, Pages, SetTime, Stat};
use kfs_routing::{Entry, RouteError, Router};
use proto::Time;
use proto::message::{FallocateHow, FileKind, LockHolder, LockMode};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The preferred I/O size (`st_blksize`).
const BLOCK_BYTES: u32 = 64 * 1024;
/// Inode numbers are never used twice, so they need no generation.
pub(super) const GENERATION: Generation = Generation(0);

/// Logs and counts an error, and returns its errno. Expected errors are logged only at trace level.
pub(super) fn log_errno(op: &'static str, error: FsError) -> Errno {
    match &error {
        FsError::Call(CallError::Refused { .. } | CallError::Interrupted) | FsError::NoAttribute => {
            tracing::trace!(op, %error);
        }
        _ => tracing::debug!(op, %error),
    }
    let errno = error.errno();
    crate::metrics::count_error(errno);
    Errno::from_i32(errno)
}

/// Replies to a lookup. The kernel can cache a negative result too.
pub(super) fn lookup_reply(reply: ReplyEntry, router: &Router, inodes: &InodeNumbers, entry: Entry) {
    match entry {
        Entry { stat: Some(stat), attr_ttl, name_ttl } => reply.entry_with_ttls(
            &attr_ttl,
            &name_ttl,
            &file_attr(&stat, inodes),
            Generation(router.generation(stat.ino)),
        ),
        Entry { name_ttl: Duration::ZERO, .. } => reply.error(Errno::ENOENT),
        Entry { name_ttl, .. } => reply.entry(&name_ttl, &absent_attr(), GENERATION),
    }
}

pub(super) fn route_errno(error: RouteError) -> Errno {
    let errno = match error {
        RouteError::ReadOnly => Errno::EROFS,
        RouteError::Denied => Errno::EACCES,
        RouteError::Closed => Errno::ESTALE,
        RouteError::CrossShare => Errno::EXDEV,
    };
    crate::metrics::count_error(errno.into());
    errno
}

/// The mode that a lock call requests; `None` for an unlock.
pub(super) fn lock_mode(typ: LockType) -> Option<LockMode> {
    match typ {
        LockType::Read => Some(LockMode::Shared),
        LockType::Write => Some(LockMode::Exclusive),
        LockType::Unlock => None,
    }
}

pub(super) fn lock_reply(reply: ReplyLock, holder: Option<LockHolder>) {
    let Some(LockHolder { range, mode, pid }) = holder else { return reply.locked(0, 0, LockType::Unlock, 0) };
    let typ = if mode == LockMode::Shared { LockType::Read } else { LockType::Write };
    reply.locked(range.start, range.end, typ, pid);
}

pub(super) fn empty_reply(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

pub(super) fn xattr_reply(reply: ReplyXattr, value: &[u8], size: u32) {
    match value.len() {
        len if size == 0 => reply.size(len as u32),
        len if len > size as usize => reply.error(log_errno("getxattr", FsError::BufferTooSmall(len))),
        _ => reply.data(value),
    }
}

pub(super) fn seek_reply(reply: ReplyLseek, found: Option<u64>) {
    match found {
        Some(offset) => reply.offset(offset),
        None => reply.error(Errno::ENXIO),
    }
}

/// Converts a supported mode of fallocate(2). Linux itself rejects `PUNCH_HOLE` without `KEEP_SIZE`.
pub(super) fn fallocate_mode(mode: i32) -> Option<FallocateHow> {
    match mode {
        0 => Some(FallocateHow::Extend),
        libc::FALLOC_FL_KEEP_SIZE => Some(FallocateHow::Keep),
        _ if mode == libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE => Some(FallocateHow::Clear),
        _ if mode == libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE => Some(FallocateHow::Clear),
        libc::FALLOC_FL_ZERO_RANGE => Some(FallocateHow::ClearAndExtend),
        _ => None,
    }
}

pub(super) fn open_flags(opened: &Opened) -> FopenFlags {
    match opened.pages {
        Pages::Keep => FopenFlags::FOPEN_KEEP_CACHE,
        Pages::Drop => FopenFlags::empty(),
        Pages::Bypass => FopenFlags::FOPEN_DIRECT_IO,
    }
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Dir => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

pub(super) fn file_attr(stat: &Stat, inodes: &InodeNumbers) -> FileAttr {
    FileAttr { ino: inodes.to_kernel(stat.ino), ..unmapped_attr(stat) }
}

fn unmapped_attr(stat: &Stat) -> FileAttr {
    FileAttr {
        ino: INodeNo(stat.ino),
        size: stat.size,
        blocks: stat.blocks,
        atime: SystemTime::from(stat.atime),
        mtime: SystemTime::from(stat.mtime),
        ctime: SystemTime::from(stat.ctime),
        crtime: UNIX_EPOCH,
        kind: file_type(stat.kind),
        perm: (kfs_engines::remote::place::shown_mode(stat.kind, stat.mode) & 0o7777) as u16,
        nlink: stat.nlink,
        uid: stat.uid,
        gid: stat.gid,
        rdev: stat.rdev,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

fn time(time: SystemTime) -> Time {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => Time { secs: since.as_secs() as i64, nanos: since.subsec_nanos() },
        Err(before) => {
            let before = before.duration();
            match before.subsec_nanos() {
                0 => Time { secs: -(before.as_secs() as i64), nanos: 0 },
                nanos => Time { secs: -(before.as_secs() as i64) - 1, nanos: 1_000_000_000 - nanos },
            }
        }
    }
}

pub(super) fn set_time(at: TimeOrNow) -> SetTime {
    match at {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(at) => SetTime::At(time(at)),
    }
}

pub(super) fn mode_bits(mode: Mode) -> u32 {
    mode.bits().into()
}

pub(super) fn node_kind(kind: FileType) -> Option<FileKind> {
    match kind {
        FileType::RegularFile => Some(FileKind::File),
        FileType::NamedPipe => Some(FileKind::Fifo),
        FileType::Socket => Some(FileKind::Socket),
        FileType::CharDevice => Some(FileKind::CharDevice),
        FileType::BlockDevice => Some(FileKind::BlockDevice),
        FileType::Directory | FileType::Symlink => None,
    }
}

pub(super) fn dot_attr(entry: &DirEntry, inodes: &InodeNumbers) -> FileAttr {
    placeholder(inodes.to_kernel(entry.ino).0)
}

/// The attributes of a negative entry, which inode number 0 marks.
fn absent_attr() -> FileAttr {
    placeholder(0)
}

/// Attributes that the kernel does not look at.
fn placeholder(ino: u64) -> FileAttr {
    let zero = Time::default();
    unmapped_attr(&Stat {
        ino,
        kind: FileKind::Dir,
        mode: 0o755,
        uid: 0,
        gid: 0,
        nlink: 2,
        size: 0,
        blocks: 0,
        atime: zero,
        mtime: zero,
        ctime: zero,
        rdev: 0,
        covering: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip() {
        for at in [(0, 0), (1, 999_999_999), (-1, 1), (-1, 0), (1 << 40, 5), (-(1 << 33), 999_999_999)] {
            let at = Time { secs: at.0, nanos: at.1 };
            assert_eq!(time(SystemTime::from(at)), at);
        }
    }
}
