//! The calls by path. They use rustix, because the standard library would hide `EINTR` by retrying.

use super::{CONTENT, Case, XATTR};
use rustix::fs::{self, Access, AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::{self, Errno, Result};
use std::os::fd::OwnedFd;
use std::path::Path;

pub type Call = (&'static str, fn(&Path) -> Result<()>);

const TIME: Timespec = Timespec { tv_sec: 1_000_000, tv_nsec: 0 };
const TIMES: Timestamps = Timestamps { last_access: TIME, last_modification: TIME };

const ANY_INODE: &[Call] = &[
    ("stat", |path| fs::stat(path).map(drop)),
    ("lstat", |path| fs::lstat(path).map(drop)),
    ("access", |path| fs::access(path, Access::READ_OK)),
    ("statfs", |path| fs::statfs(path).map(drop)),
    ("fstat", |path| fs::fstat(open(path, OFlags::PATH)?).map(drop)),
    ("listxattr", |path| fs::listxattr(path, &mut [0_u8; 256]).map(drop)),
    ("chmod", |path| fs::chmod(path, Mode::RWXU)),
    ("chown", |path| fs::chown(path, Some(rustix::process::geteuid()), None)),
    ("utimens", |path| fs::utimensat(CWD, path, &TIMES, AtFlags::SYMLINK_NOFOLLOW)),
];
const FILE: &[Call] = &[
    ("getxattr", |path| fs::getxattr(path, XATTR, &mut [0_u8; 16]).map(drop)),
    ("truncate", |path| fs::ftruncate(open(path, OFlags::WRONLY)?, CONTENT.len() as u64)),
    ("flock", |path| fs::flock(open(path, OFlags::RDONLY)?, fs::FlockOperation::NonBlockingLockShared)),
    ("write and fsync", |path| {
        let file = open(path, OFlags::WRONLY | OFlags::CREATE)?;
        io::write(&file, CONTENT.as_bytes())?;
        fs::fsync(file)
    }),
    SETXATTR,
    LINK,
];
const DIR: &[Call] = &[
    ("readdir", |path| fs::Dir::new(open(path, OFlags::DIRECTORY)?)?.try_for_each(|entry| entry.map(drop))),
    ("fchmod", |path| fs::fchmod(open(path, OFlags::DIRECTORY)?, Mode::RWXU)),
    ("fsync", |path| fs::fsync(open(path, OFlags::DIRECTORY)?)),
    SETXATTR,
];
const NAMES: &[Call] = &[
    ("unlink", |path| fs::unlink(path)),
    ("rename", |path| fs::rename(path, path.with_extension("renamed"))),
    ("create", |path| open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC).map(drop)),
    ("removexattr", |path| fs::removexattr(path, XATTR)),
    ("mknod", |path| fs::mknodat(CWD, path, FileType::RegularFile, Mode::RWXU, 0)),
    ("symlink", |path| fs::symlink("target", path.with_extension("symlink"))),
    ("mkdir and rmdir", |path| {
        fs::mkdir(path.with_extension("dir"), Mode::RWXU).and_then(|()| fs::rmdir(path.with_extension("dir")))
    }),
];
const SETXATTR: Call = ("setxattr", |path| fs::setxattr(path, XATTR, b"seen", XattrFlags::empty()));
const LINK: Call = ("link", |path| fs::link(path, path.with_extension("link")));
const READLINK: Call = ("readlink", |path| expect(fs::readlink(path, Vec::new())?.as_bytes(), "file"));
const READ: Call = ("read", |path| {
    let mut buffer = [0_u8; 64];
    let len = io::read(open(path, OFlags::RDONLY)?, &mut buffer)?;
    expect(&buffer[..len], CONTENT)
});

/// The calls that suit a name.
pub fn cases(name: &'static str) -> Vec<Case> {
    let special = match name {
        "file" => [FILE, &[READ; 5]].concat(),
        "symlink" => [FILE, &[READ, READLINK]].concat(),
        "fifo" => vec![LINK, ("open", |path| open(path, OFlags::RDWR).map(drop))],
        "dir" => DIR.to_vec(),
        _ => [FILE, NAMES].concat(),
    };
    ANY_INODE.iter().chain(&special).map(|call| (name, *call)).collect()
}

fn open(path: &Path, flags: OFlags) -> Result<OwnedFd> {
    fs::open(path, flags | OFlags::CLOEXEC, Mode::RWXU)
}

fn expect(found: &[u8], expected: &str) -> Result<()> {
    if found == expected.as_bytes() { Ok(()) } else { Err(Errno::BADMSG) }
}
