//! Keeps a backup, restore, compaction or state copy from filling a server's disk.
//!
//! A server whose disk is low erases history, so these commands stop a little before that.

use super::{Databases, Files, reserve_bytes};
use anyhow::{Result, ensure};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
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
        let mut used = running_servers_files();
        used.extend(data.into_iter().flat_map(storage_dirs));
        let existing = target.ancestors().find(|dir| dir.exists());
        TargetDisk { shared_dir: existing.filter(|dir| is_on_any(dir, &used)).map(Path::to_owned) }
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
        let running_low = async {
            loop {
                self.ensure_spare(0)?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            error = running_low, if self.is_shared() => error,
            result = work => result,
        }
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
    noted.into_iter().chain(packaged).find(|dest| is_on_any(dest, &storage_dirs(data)))
}

/// Deletes the rows and the content in a data directory.
pub(crate) fn delete_storage(dir: &Path) {
    for storage in storage_dirs(dir) {
        for file in fs::read_dir(storage).into_iter().flatten().flatten().filter(|file| !file.path().is_dir()) {
            if let Err(error) = fs::remove_file(file.path()) {
                tracing::warn!("cannot delete {:?}: {error}; delete it yourself", file.path());
            }
        }
    }
}

/// Either may be a mount point.
fn storage_dirs(data: &Path) -> [PathBuf; 2] {
    [data.join("state"), data.join("packs")]
}

fn is_on_any(path: &Path, others: &[PathBuf]) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    device(path).is_some_and(|own| others.iter().any(|other| device(other) == Some(own)))
}

/// The descriptors of the databases that each `kfs-server run` has open, as far as this user can see them.
fn running_servers_files() -> Vec<PathBuf> {
    let is_server = |process: &PathBuf| {
        let command = fs::read(process.join("cmdline")).unwrap_or_default();
        let mut words = command.split(|byte| *byte == 0);
        words.next().is_some_and(|program| program.ends_with(b"kfs-server")) && words.next() == Some(b"run")
    };
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_database = |fd: &PathBuf| fd.read_link().is_ok_and(|file| file.extension().is_some_and(|end| end == "redb"));
    let servers = entries("/proc".into()).filter(is_server);
    servers.flat_map(|process| entries(process.join("fd"))).filter(is_database).collect()
}
