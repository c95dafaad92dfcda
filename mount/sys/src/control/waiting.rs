//! Lists the mounts that wait for a broker or server, and so have no control socket yet.
//!
//! Each writes a note for `kfs status` in the socket directory, and locks it while it waits.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{ControlError, LINE_BYTES_MAX, RunDir, SOCKETS_MAX, run_dirs};

const SUFFIX: &str = "waits";

/// The content of a waiting mount's note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingMount {
    pub source: String,
    pub mountpoint: PathBuf,
    pub pid: u32,
    /// Why the last attempt to connect failed.
    pub why: String,
}

/// A waiting mount's status file, which is removed on drop.
#[derive(Debug)]
pub struct Note {
    file: File,
    path: PathBuf,
}

impl Note {
    /// Creates an empty note for this process.
    ///
    /// # Errors
    /// There is no writable socket directory.
    pub fn begin() -> Result<Self, ControlError> {
        let dir = RunDir::mine()?.path;
        let path = dir.join(format!("{}.{SUFFIX}", std::process::id()));
        let begin = || -> io::Result<File> {
            let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
            file.try_lock()?;
            Ok(file)
        };
        let file = begin().map_err(|error| ControlError::Dir { dir, why: error.to_string() })?;
        Ok(Self { file, path })
    }

    /// Replaces the note's content.
    ///
    /// # Errors
    /// The write fails, usually on a full disk.
    pub fn say(&self, waiting: &WaitingMount) -> io::Result<()> {
        // Readers take only the first line, so the rest of a longer, earlier note does no harm.
        let mut line = serde_json::to_vec(waiting)?;
        line.push(b'\n');
        self.file.write_all_at(&line, 0)
    }
}

impl Drop for Note {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// This user's mounts that wait.
pub fn all() -> Vec<WaitingMount> {
    run_dirs(rustix::process::geteuid().as_raw()).flat_map(|dir| read_all(&dir)).collect()
}

fn read_all(dir: &Path) -> Vec<WaitingMount> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.flatten().take(SOCKETS_MAX).map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|end| end == SUFFIX)).filter_map(|path| read(&path)).collect()
}

/// Removes the note and returns `None` if its mount no longer waits.
fn read(path: &Path) -> Option<WaitingMount> {
    let file = File::open(path).ok()?;
    if !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        let _ = std::fs::remove_file(path);
        return None;
    }
    let mut line = String::new();
    BufReader::new(file.take(LINE_BYTES_MAX as u64)).read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_shows_the_latest_reason_and_is_removed_with_its_mount() {
        let dir = tempfile::tempdir().expect("makes a directory");
        let path = dir.path().join("1.waits");
        let file = File::create(&path).expect("makes a file");
        file.try_lock().expect("nobody has it");
        let note = Note { file, path: path.clone() };
        assert_eq!(read_all(dir.path()), [], "it has said nothing");
        let waiting =
            |why: &str| WaitingMount { source: "kfs:".into(), mountpoint: "/mnt".into(), pid: 1, why: why.into() };
        for why in ["no broker answers", "no server"] {
            note.say(&waiting(why)).expect("there is space");
            assert_eq!(read_all(dir.path()), [waiting(why)]);
        }
        drop(note);
        assert!(!path.exists());
        std::fs::write(&path, "killed").expect("makes a file");
        assert_eq!(read_all(dir.path()), []);
        assert!(!path.exists());
    }
}
