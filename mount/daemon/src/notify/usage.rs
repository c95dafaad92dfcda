//! Finds the inodes whose paths a process can see: working directories, programs, open files and mountpoints.
//!
//! The kernel does not tell a filesystem about most of these, so this module reads `/proc`. A process must look a name
//! up to start using it, so a scan is valid for each inode that has had no lookup since.

use super::names::KernelNames;
use foldhash::HashSet;
use kfs_fs::ROOT;
use kfs_sys::mountinfo::{self, MountEntry};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The time for a system call to finish after its lookup, so that `/proc` shows its result.
const SETTLE_TIME: Duration = Duration::from_millis(20);
/// A scan is reused for this multiple of its duration, which limits the CPU time that deferred events take.
const REUSE_FACTOR: u32 = 20;

/// Maps the kernel's inode numbers to those of the filesystem.
pub type InodeMap = Arc<dyn Fn(u64) -> u64 + Send + Sync>;

pub struct Usage {
    device: (u32, u32),
    to_fs: InodeMap,
    misses_other_users: bool,
    last_scan: tokio::sync::Mutex<Option<Scan>>,
}

struct Scan {
    started: Instant,
    expires: Instant,
    /// The inodes in use, and the directories above them.
    inodes: HashSet<u64>,
}

impl Usage {
    pub fn new(device: (u32, u32), to_fs: InodeMap) -> Usage {
        let allows_other = |mount: &MountEntry| mount.device == device && mount.super_options.contains("allow_other");
        let is_private = mountinfo::read().is_ok_and(|mounts| !mounts.iter().any(allows_other));
        let misses_other_users = !is_private && !rustix::process::geteuid().is_root();
        Usage { device, to_fs, misses_other_users, last_scan: tokio::sync::Mutex::default() }
    }

    /// Whether the mount admits users whose processes it may not inspect.
    pub fn misses_other_users(&self) -> bool {
        self.misses_other_users
    }

    /// Whether the inode, last looked up at `looked_up`, or anything below it is in use.
    pub async fn is_in_use(&self, ino: u64, looked_up: Instant, names: &Mutex<KernelNames>) -> bool {
        let (mut scan, settled) = (self.last_scan.lock().await, looked_up + SETTLE_TIME);
        if scan.as_ref().is_none_or(|scan| scan.started < settled || scan.expires < Instant::now()) {
            sleep_until(settled).await;
            *scan = self.scan(names).await;
        }
        scan.as_ref().is_none_or(|scan| scan.inodes.contains(&ino))
    }

    async fn scan(&self, names: &Mutex<KernelNames>) -> Option<Scan> {
        let (started, device) = (Instant::now(), self.device);
        let read = tokio::task::spawn_blocking(move || (open_inodes(device), mountinfo::read()));
        let (open, mounts) = read.await.ok()?;
        let (mounts, names) = (mounts.ok()?, super::lock(names));
        let child = |dir, name: &std::ffi::OsStr| Some(names.get(dir, name.as_bytes())?.ino);
        let mounted = mounts.iter().filter_map(|mount| covered_path(mount, &mounts, device));
        let mounted = mounted.filter_map(|path| path.iter().skip(1).try_fold(ROOT, child));
        let inodes = names.with_ancestors(open.into_iter().map(&*self.to_fs).chain(mounted).collect());
        Some(Scan { started, expires: started + started.elapsed() * REUSE_FACTOR, inodes })
    }
}

fn open_inodes(device: (u32, u32)) -> Vec<u64> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let links =
        |process: PathBuf| list(process.join("fd")).chain(["cwd", "root", "exe"].map(|link| process.join(link)));
    // With `DONT_SYNC`, the kernel sends the filesystem no request.
    let stat = |link: PathBuf| statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok();
    let stats = list("/proc".into()).flat_map(links).filter_map(stat);
    stats.filter(|stat| (stat.stx_dev_major, stat.stx_dev_minor) == device).map(|stat| stat.stx_ino).collect()
}

/// The path that `mount` covers in the filesystem on `device`, from that filesystem's root.
fn covered_path(mount: &MountEntry, mounts: &[MountEntry], device: (u32, u32)) -> Option<PathBuf> {
    let parent = mounts.iter().find(|parent| parent.id == mount.parent && parent.device == device)?;
    Some(parent.root.join(mount.mountpoint.strip_prefix(&parent.mountpoint).ok()?))
}
