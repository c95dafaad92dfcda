//! The data directory of `kfs dev`, by default `$XDG_DATA_HOME/kfs/dev`. Only one process can use it at a time, and it
//! is never inside the mountpoint.

use kfs_engines::error::{Context, Result, bail};
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The data directory, locked until this is dropped.
pub(super) struct DataDir {
    dir: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if needed, and locks it.
    pub fn open(dir: PathBuf) -> Result<DataDir> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .with_context(|| format!("cannot create the data directory {}", dir.display()))?;
        let path = dir.join("lock");
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .with_context(|| format!("cannot open {}", path.display()))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                // The pid is only for the error message.
                let _ = lock.read_to_string(&mut pid);
                bail!(
                    "another `kfs dev` (pid {}) uses {}; stop it, or choose another directory with --data",
                    pid.trim(),
                    dir.display()
                );
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("cannot lock {}", path.display()));
            }
        }
        lock.set_len(0)?;
        lock.seek(SeekFrom::Start(0))?;
        writeln!(lock, "{}", std::process::id())?;
        Ok(DataDir { dir, _lock: lock })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn server(&self) -> PathBuf {
        self.dir.join("server")
    }

    pub fn credential(&self) -> PathBuf {
        self.dir.join("credential")
    }

    pub fn guest_credential(&self) -> PathBuf {
        self.dir.join("guest-credential")
    }

    pub fn recovery_key(&self) -> PathBuf {
        self.dir.join("recovery.key")
    }

    pub fn journal(&self) -> PathBuf {
        self.dir.join("journal")
    }

    pub fn bin(&self) -> PathBuf {
        self.dir.join("bin")
    }

    pub fn shell(&self) -> PathBuf {
        self.dir.join("shell")
    }

    /// Links `bin/NAME` to the running executable, so that the printed commands work wherever `kfs` is installed.
    pub fn link_program(&self, name: &str) -> Result<()> {
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let bin = self.bin();
        std::fs::create_dir_all(&bin).with_context(|| format!("cannot create {}", bin.display()))?;
        let link = bin.join(name);
        match std::fs::remove_file(&link) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot replace {}", link.display()));
            }
            _ => {}
        }
        std::os::unix::fs::symlink(program, &link).with_context(|| format!("cannot create {}", link.display()))
    }
}

/// The absolute path of the given data directory, or the default.
pub(super) fn resolve_dir(given: Option<PathBuf>) -> Result<PathBuf> {
    match given {
        Some(dir) => Ok(std::path::absolute(dir)?),
        None => default_dir(),
    }
}

fn default_dir() -> Result<PathBuf> {
    let base = match std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute()) {
        Some(dir) => dir,
        None => {
            let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
            PathBuf::from(home.context("neither XDG_DATA_HOME nor HOME is set; choose a directory with --data")?)
                .join(".local/share")
        }
    };
    Ok(base.join("kfs/dev"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_data_directory_reports_its_holder() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let first = DataDir::open(dir.path().join("data")).expect("nobody has it");
        let refused = DataDir::open(dir.path().join("data")).err().expect("the first still has it").to_string();
        assert!(refused.contains(&format!("pid {}", std::process::id())), "{refused}");
        drop(first);
        DataDir::open(dir.path().join("data")).expect("the first has let go");
    }
}
