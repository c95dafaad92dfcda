//! Unmounts one specific mount: with umount2(2) as root, and otherwise with `fusermount3 -u`.
//!
//! * A [`MountIdentity`] names the mount, so a newer mount on the same directory is left alone. Root's lazy detach uses
//!   a descriptor of the mount, which excludes races. The other methods check just before they unmount.
//! * Nothing here waits for the filesystem's daemon.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::mount::UnmountFlags;

use super::attach::is_root;
use super::mountinfo::{MountEntry, MountIdentity, at, open_mountpoint, read};

/// How to unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetachMode {
    /// Fails with [`DetachError::Busy`] if the mount is in use.
    Idle,
    /// Removes the mount from the tree now. It ends when its last user has left.
    Lazy,
    /// Like `Lazy`, and aborts the requests that wait for the daemon, which loses their data. Without root, the abort
    /// needs `/sys/fs/fuse/connections`.
    Force,
}

/// The result of a successful [`detach`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detached {
    /// This call has unmounted the filesystem.
    Done,
    /// The filesystem was already unmounted.
    WasGone,
}

/// Why unmounting failed.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error("{} is in use; stop the processes that `kfs status -v` lists, or detach it: umount -l {}", .0.display(), .0.display())]
    Busy(PathBuf),
    #[error("{} is covered by another mount; unmount that one first: umount {}", .0.display(), .0.display())]
    Covered(PathBuf),
    #[error("not permitted to unmount {}: {why}; try as root or as the user who mounted it", .dir.display())]
    NotPermitted { dir: PathBuf, why: String },
    #[error("fusermount3 is not installed, and only root can unmount without it; install it: apt install fuse3")]
    NoFusermount,
    #[error("cannot unmount {}: {why}", .dir.display())]
    Other { dir: PathBuf, why: io::Error },
}

/// Unmounts the mount `identity`, wherever in this mount namespace it has been moved to.
pub fn detach(identity: &MountIdentity, mode: DetachMode) -> Result<Detached, DetachError> {
    let other = |why: io::Error| DetachError::Other { dir: identity.mountpoint().to_owned(), why };
    let mounts = read().map_err(other)?;
    let Some(entry) = identity.find(&mounts) else { return Ok(Detached::WasGone) };
    let dir = entry.mountpoint.clone();
    if at(&mounts, &dir).is_some_and(|top| top.id != entry.id) {
        return Err(DetachError::Covered(dir));
    }
    let handle = match open_mountpoint(&dir) {
        Ok(handle) => handle,
        // An unprivileged user may have no access to a mount of root's.
        Err(why) => return Err(DetachError::NotPermitted { dir, why: why.to_string() }),
    };
    if !identity.is(&handle).map_err(other)? {
        return Ok(Detached::WasGone);
    }
    let result = if is_root() {
        let lazily = |flags: UnmountFlags| {
            let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
            rustix::mount::unmount(path, flags | UnmountFlags::DETACH).map_err(|e| unmount_error(&dir, e))
        };
        match mode {
            DetachMode::Lazy => lazily(UnmountFlags::empty()),
            DetachMode::Force => lazily(UnmountFlags::FORCE),
            DetachMode::Idle => {
                // A descriptor of the mount would keep it busy.
                drop(handle);
                rustix::mount::unmount(&dir, UnmountFlags::NOFOLLOW).map_err(|e| unmount_error(&dir, e))
            }
        }
    } else {
        drop(handle);
        if mode == DetachMode::Force {
            abort_through_sysfs(entry);
        }
        detach_with_fusermount(&dir, mode != DetachMode::Idle)
    };
    match result {
        Ok(()) => {
            if is_root() {
                // A stale entry is harmless, because umount(8) ignores it.
                let _ = super::utab::remove(&entry.source, &dir);
            }
            Ok(Detached::Done)
        }
        // Another process may have unmounted it first.
        Err(_) if read().is_ok_and(|mounts| identity.find(&mounts).is_none()) => Ok(Detached::WasGone),
        Err(e) => Err(e),
    }
}

/// Aborts the requests that wait for a dead daemon, if possible. The mount stays, and returns errors.
pub(super) fn abort(identity: &MountIdentity) {
    let Ok(mounts) = read() else { return };
    let Some(entry) = identity.find(&mounts) else { return };
    if !is_root() {
        return abort_through_sysfs(entry);
    }
    // A forced unmount aborts the requests first, and then fails because this descriptor keeps the mount busy.
    if let Ok(handle) = open_mountpoint(&entry.mountpoint)
        && identity.is(&handle).unwrap_or(false)
    {
        let _ = rustix::mount::unmount(format!("/proc/self/fd/{}", handle.as_raw_fd()), UnmountFlags::FORCE);
    }
}

/// Aborts without root. The FUSE connection's files belong to the user who mounted.
fn abort_through_sysfs(entry: &MountEntry) {
    let _ = std::fs::write(format!("/sys/fs/fuse/connections/{}/abort", entry.device.1), "1");
}

fn unmount_error(dir: &Path, errno: rustix::io::Errno) -> DetachError {
    use rustix::io::Errno;
    let dir = dir.to_owned();
    match errno {
        Errno::BUSY => DetachError::Busy(dir),
        Errno::PERM | Errno::ACCESS => DetachError::NotPermitted { dir, why: errno.to_string() },
        _ => DetachError::Other { dir, why: errno.into() },
    }
}

fn detach_with_fusermount(dir: &Path, lazily: bool) -> Result<(), DetachError> {
    let helper = find_fusermount().ok_or(DetachError::NoFusermount)?;
    let mut command = Command::new(helper);
    command.arg("-u").env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    if lazily {
        command.arg("-z");
    }
    let output = command.arg("--").arg(dir).output().map_err(|why| DetachError::Other { dir: dir.to_owned(), why })?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.trim().trim_start_matches("fusermount3:").trim().replace('\n', "; ");
    let dir = dir.to_owned();
    Err(if message.contains("busy") {
        DetachError::Busy(dir)
    } else if message.contains("ermission denied")
        || message.contains("not permitted")
        || message.contains("not found in")
    {
        DetachError::NotPermitted { dir, why: message }
    } else {
        DetachError::Other { dir, why: io::Error::other(message) }
    })
}

/// Where `fusermount3` is: on `PATH`, or where systems install it.
pub(super) fn find_fusermount() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual =
        ["/usr/bin", "/bin", "/usr/sbin", "/sbin", "/usr/local/bin"].map(|dir| OsStr::from_bytes(dir.as_bytes()));
    std::env::split_paths(&path)
        .chain(usual.iter().map(PathBuf::from))
        .filter(|dir| dir.is_absolute())
        .map(|dir| dir.join("fusermount3"))
        .find(|file| rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok())
}
