//! The process that makes the system calls behind the events. A thread that waited for its own mount could not be killed.
//!
//! * It holds no descriptor of the mount between calls, and ends when its socket closes.
//! * Anywhere else its calls would be real, so the mount must first confirm each directory.

use bytes::Bytes;
use rustix::fs::{
    self, Access, AtFlags, FallocateFlags, FileType, Mode, OFlags, RenameFlags, ResolveFlags, Timespec, Timestamps,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// The only argument of `kfs-mount` as the helper.
pub const FLAG: &str = "--notify-helper";
/// The helper looks this name up to confirm that a directory is in the mount. It is too long for a real file.
pub(super) const PROBE_NAME: &[u8] = &[b'?'; 256];
/// The mount's reply to [`PROBE_NAME`]. No other lookup fails with this error.
pub(super) const PROBE_ERRNO: Errno = Errno::ISCONN;
/// The path does not lead to the expected directory.
pub(super) const UNREACHABLE_ERRNO: Errno = Errno::XDEV;

#[derive(Serialize, Deserialize)]
pub struct Call {
    pub operation: Operation,
    pub target: Target,
}

#[derive(Serialize, Deserialize)]
pub enum Operation {
    Mknod,
    Mkdir,
    /// Looks up this second name of the target first, which moves the kernel's entry out of the way.
    MkdirAfterLookup(Bytes),
    Unlink,
    Rmdir,
    Rename(Target),
    Write,
    /// Gives `IN_MODIFY` without `IN_CLOSE_WRITE`.
    SetTime,
    /// Gives `IN_ATTRIB` for the target.
    TouchFile,
    /// Gives `IN_ATTRIB` for the target's directory.
    Touch,
}

#[derive(Serialize, Deserialize)]
pub struct Target {
    /// Relative to the mountpoint.
    pub dir: Bytes,
    pub name: Bytes,
}

/// The mount's handle to the helper process.
pub(super) struct Helper {
    child: Child,
    socket: UnixStream,
}

impl Helper {
    pub fn spawn() -> io::Result<Helper> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let (socket, theirs) = (UnixStream::from_std(ours)?, OwnedFd::from(theirs));
        // This path still works after an upgrade has replaced the program.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("kfs-mount").arg(FLAG).current_dir("/").process_group(0);
        let child = command.stdin(theirs.try_clone()?).stdout(theirs).stderr(Stdio::null()).spawn()?;
        Ok(Helper { child, socket })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Has the helper make a system call, and returns its result. The outer error means that the helper has gone.
    pub async fn call(&mut self, mountpoint: &Path, call: Call) -> io::Result<Result<(), Errno>> {
        let request = (Bytes::copy_from_slice(mountpoint.as_os_str().as_bytes()), call);
        self.socket.write_all(&rmp_serde::to_vec(&request).map_err(io::Error::other)?).await?;
        Ok(match self.socket.read_i32().await? {
            0 => Ok(()),
            errno => Err(Errno::from_raw_os_error(errno)),
        })
    }

    /// Kills the helper and waits for it, so that none of its calls remains in the kernel.
    pub async fn kill(mut self) {
        let _ = self.child.kill();
        let _ = tokio::task::spawn_blocking(move || self.child.wait()).await;
    }
}

pub fn main() -> ExitCode {
    let _ = rustix::thread::set_name(c"kfs-notify");
    let (mut requests, mut replies) = (io::stdin().lock(), io::stdout().lock());
    while let Ok((mountpoint, call)) = rmp_serde::from_read::<_, (Bytes, Call)>(&mut requests) {
        let errno = execute(&mountpoint, &call).err().map_or(0, Errno::raw_os_error);
        if replies.write_all(&errno.to_be_bytes()).and_then(|()| replies.flush()).is_err() {
            break;
        }
    }
    ExitCode::SUCCESS
}

fn execute(mountpoint: &[u8], Call { operation, target }: &Call) -> Result<(), Errno> {
    let (dir, name) = (open_confirmed(mountpoint, target)?, &target.name[..]);
    match operation {
        Operation::Mknod => fs::mknodat(&dir, name, FileType::RegularFile, Mode::RWXU, 0),
        Operation::Mkdir => fs::mkdirat(&dir, name, Mode::RWXU),
        Operation::MkdirAfterLookup(alias) => {
            // A `mkdir` that the kernel refuses would leave the entry under the alias.
            fs::access(proc_path(&dir), Access::WRITE_OK)?;
            fs::openat(&dir, &alias[..], OFlags::PATH, Mode::empty())?;
            fs::mkdirat(&dir, name, Mode::RWXU)
        }
        Operation::Unlink => fs::unlinkat(&dir, name, AtFlags::empty()),
        Operation::Rmdir => fs::unlinkat(&dir, name, AtFlags::REMOVEDIR),
        Operation::Rename(to) => {
            fs::renameat_with(&dir, name, open_confirmed(mountpoint, to)?, &to.name[..], RenameFlags::NOREPLACE)
        }
        Operation::Write => {
            let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::NOFOLLOW;
            let file = fs::openat2(&dir, name, flags, Mode::empty(), ResolveFlags::NO_XDEV)?;
            // Many watchers know only `IN_MODIFY`. This call gives it and leaves the kernel's size and pages alone.
            let _ = fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 1);
            Ok(())
        }
        Operation::SetTime => {
            let file = fs::openat2(&dir, name, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV)?;
            let [last_access, last_modification] =
                [fs::UTIME_OMIT, fs::UTIME_NOW].map(|tv_nsec| Timespec { tv_sec: 0, tv_nsec });
            fs::utimensat(fs::CWD, proc_path(&file), &Timestamps { last_access, last_modification }, AtFlags::empty())
        }
        Operation::TouchFile => touch(&fs::openat(&dir, name, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())?),
        Operation::Touch => touch(&dir),
    }
}

fn touch(inode: &OwnedFd) -> Result<(), Errno> {
    // The kernel checks no permissions for this prefix.
    fs::removexattr(proc_path(inode), "system.kfs")
}

fn proc_path(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

fn open_confirmed(mountpoint: &[u8], target: &Target) -> Result<OwnedFd, Errno> {
    let path = [mountpoint, &target.dir[..]].join(&b'/');
    let dir = fs::open(path, OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).map_err(|_| UNREACHABLE_ERRNO)?;
    let probe = fs::statat(&dir, PROBE_NAME, AtFlags::SYMLINK_NOFOLLOW);
    if probe.err() == Some(PROBE_ERRNO) { Ok(dir) } else { Err(UNREACHABLE_ERRNO) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_not_the_mount_is_left_alone() {
        let below = tempfile::tempdir().unwrap();
        std::fs::write(below.path().join("f"), "1").unwrap();
        let call = Call { operation: Operation::Unlink, target: Target { dir: Bytes::new(), name: "f".into() } };
        assert_eq!(execute(below.path().as_os_str().as_bytes(), &call), Err(UNREACHABLE_ERRNO));
        assert!(below.path().join("f").exists());
    }
}
