//! Finds the files that programs saved below a mountpoint between the detach of one mount and the next mount.
//!
//! Only root can swap mounts atomically. Nor can the directory be made read-only meanwhile, because `fusermount3`
//! requires write access to it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// File times come from a coarse clock, which lags by up to a tick.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// The directory below a mount, which programs could reach for a time.
#[derive(Debug)]
pub struct Exposed {
    dir: File,
    since: SystemTime,
}

impl Exposed {
    /// Opens the directory, which has been bare `since` then. Call it before mounting.
    pub(crate) fn open(dir: &Path, since: SystemTime) -> Option<Exposed> {
        Some(Exposed { dir: File::open(dir).ok()?, since: since - CLOCK_TICK })
    }

    /// The entries that have changed since the exposure began. A program that entered the directory then can still add
    /// more.
    pub fn saved_names(&self) -> Vec<OsString> {
        let changed = |meta: fs::Metadata| {
            SystemTime::UNIX_EPOCH + Duration::new(meta.ctime().max(0) as u64, meta.ctime_nsec() as u32)
        };
        let entries = fs::read_dir(self.path()).into_iter().flatten().flatten();
        let saved = entries.filter(|entry| entry.metadata().is_ok_and(|meta| changed(meta) >= self.since));
        saved.map(|entry| entry.file_name()).collect()
    }

    /// Moves an entry into `to`, which is created for this user alone. Never replaces a file there. Another user's
    /// entry stays, because its owner could not reach it there.
    pub fn move_out(&self, name: &OsStr, to: &Path) -> io::Result<()> {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        if self.path().join(name).symlink_metadata()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(to)?;
        Ok(renameat_with(&self.dir, name, CWD, to.join(name), RenameFlags::NOREPLACE)?)
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.dir.as_raw_fd()).into()
    }
}
