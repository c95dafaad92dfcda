//! Keeps a backup, restore, compaction or state copy from filling a server's disk.
//!
//! A server whose disk is low erases history, so these commands stop a little before that.

use super::{Databases, Files, reserve_bytes};
use anyhow::{Result, ensure};
use rustix::fs::{Dev, makedev};
use std::fs::{self, File};
use std::future::poll_fn;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// In a data directory: the last destination of a backup on that directory's disk.
const BACKUP_NOTE: &str = "backup-on-this-disk";
/// Where the Debian package's timer writes.
const PACKAGED_BACKUPS: &str = "/var/backups/kfs-server";

/// The disk that a command writes to.
pub(crate) struct TargetDisk {
    /// A directory on it, if a server uses it too.
    shared_dir: Option<PathBuf>,
}

/// The command has stopped to protect a server.
#[derive(Debug, thiserror::Error)]
#[error(
    "a server uses the disk of {0:?} too, and would run low on space and erase history. Mount another disk there, or \
     free space"
)]
pub(crate) struct WouldRunLow(PathBuf);

impl TargetDisk {
    /// The disk of `target`, which need not exist. `data` is the directory of a server that this process may not see.
    pub fn of(target: &Path, data: Option<&Path>) -> TargetDisk {
        let target = std::path::absolute(target).unwrap_or_default();
        let mut used = running_servers_devices();
        used.extend(data.into_iter().flat_map(storage_dirs).filter_map(|dir| device(&dir)));
        let is_used = |dir: &&Path| device(dir).is_some_and(|device| used.contains(&device));
        TargetDisk { shared_dir: target.ancestors().find(|dir| dir.exists()).filter(is_used).map(Path::to_owned) }
    }

    pub fn is_shared(&self) -> bool {
        self.shared_dir.is_some()
    }

    /// Fails with [`WouldRunLow`] unless a server can spare `bytes`.
    pub fn ensure_spare(&self, bytes: u64) -> Result<()> {
        let Some(dir) = &self.shared_dir else { return Ok(()) };
        let Some(space) = Files.space(dir) else { return Ok(()) };
        // The margin covers what the command and the server have buffered.
        let margin_bytes = reserve_bytes(space.total_bytes) / 2;
        ensure!(space.spare_bytes() >= bytes.saturating_add(margin_bytes), WouldRunLow(dir.clone()));
        Ok(())
    }

    /// Runs `work`, and cancels it once a server can spare no more.
    pub async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = pin!(work);
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        poll_fn(|context| {
            // The timer covers other threads' writes. A fast disk takes megabytes between two ticks, so every step checks.
            while self.is_shared() && ticks.poll_tick(context).is_ready() {}
            self.ensure_spare(0)?;
            work.as_mut().poll(context)
        })
        .await
    }
}

/// Lets `doctor` find a backup on the disk of the data directory.
pub(crate) fn note_backup(data: &Path, dest: &Path) {
    let dest = std::path::absolute(dest).unwrap_or_default();
    let note = data.join(BACKUP_NOTE);
    // A new file, so that root follows no link. The packaged backup cannot write here, but `doctor` knows its path.
    let _ = fs::remove_file(&note);
    let _ = File::create_new(&note).and_then(|mut file| file.write_all(dest.as_os_str().as_encoded_bytes()));
}

/// A destination of backups that is on the disk of the data directory.
pub(crate) fn backups_beside(data: &Path) -> Option<PathBuf> {
    let noted = fs::read_to_string(data.join(BACKUP_NOTE)).ok().map(PathBuf::from);
    let has_entries = |dir: &PathBuf| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    let packaged = Some(PathBuf::from(PACKAGED_BACKUPS)).filter(has_entries);
    noted
        .into_iter()
        .chain(packaged)
        .find(|dest| storage_dirs(data).iter().any(|dir| device(dir).is_some() && device(dir) == device(dest)))
}

/// The files in which a data directory keeps its rows and its content.
pub(crate) fn stored_files(data: &Path) -> Vec<PathBuf> {
    let entries = storage_dirs(data).into_iter().flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| !path.is_dir()).collect()
}

/// Either may be a mount point.
fn storage_dirs(data: &Path) -> [PathBuf; 2] {
    [data.join("state"), data.join("packs")]
}

pub(super) fn device(path: &Path) -> Option<Dev> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

/// The disks on which some `kfs-server run` has locked or opened its databases.
fn running_servers_devices() -> Vec<Dev> {
    let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
    let mut devices = Vec::new();
    for (process, locked) in locks.lines().filter_map(parse_lock).filter(|(process, _)| is_server(process)) {
        devices.push(locked);
        // btrfs and overlays show another device in `stat`. Only the server's user and root can see its descriptors.
        let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_database = |fd: &PathBuf| fd.read_link().is_ok_and(|file| file.extension() == Some("redb".as_ref()));
        devices.extend(descriptors.filter(is_database).filter_map(|fd| device(&fd)));
    }
    devices
}

/// The process and the device of a line such as `3: FLOCK ADVISORY WRITE 234 00:1f:191372 0 EOF`.
fn parse_lock(line: &str) -> Option<(PathBuf, Dev)> {
    let [_, "FLOCK", _, _, pid, file, ..] = Vec::from_iter(line.split_whitespace())[..] else { return None };
    let mut numbers = file.split(':').map(|number| u32::from_str_radix(number, 16).ok());
    Some((Path::new("/proc").join(pid), makedev(numbers.next()??, numbers.next()??)))
}

fn is_server(process: &Path) -> bool {
    let command = fs::read(process.join("cmdline")).unwrap_or_default();
    let mut words = command.split(|byte| *byte == 0);
    words.next().is_some_and(|program| program.ends_with(b"kfs-server")) && words.next() == Some(b"run")
}

#[test]
fn a_lock_names_its_process_and_device() {
    let lock = parse_lock("3: FLOCK  ADVISORY  WRITE 234 103:1f:191372 0 EOF");
    assert_eq!(lock, Some(("/proc/234".into(), makedev(259, 31))));
    assert_eq!(parse_lock("1: OFDLCK ADVISORY  WRITE -1 00:1f:191372 0 EOF"), None);
}
