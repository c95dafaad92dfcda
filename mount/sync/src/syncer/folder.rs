//! The lock of a synced folder, and its `.kfs` directory.

use crate::model::{LOCK_FILE, STAGING_DIR, STATE_DIR, STATE_FILE, host};
use crate::status::{self, Monitor};
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result, bail, ensure};
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Excludes other syncers while it exists.
pub struct Folder {
    state_dir: PathBuf,
    _lock: File,
}

impl Folder {
    pub fn create(dir: &Path, monitor: &Arc<Monitor>) -> Result<Folder> {
        let state_dir = dir.join(STATE_DIR);
        fs::create_dir_all(dir)
            .and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(&state_dir))
            .with_context(|| format!("cannot create {}", shown(&state_dir)))?;
        Folder::open(dir, monitor)
    }

    /// Fails unless the filesystem can store what sync downloads.
    pub(super) fn check_filesystem(dir: &Path) -> Result<()> {
        let probe = dir.join(STATE_DIR).join("probe");
        let is_supported = || {
            let chmod = File::create(&probe)?.set_permissions(fs::Permissions::from_mode(0o641));
            let keeps_modes = chmod.is_ok() && fs::metadata(&probe)?.mode() & 0o777 == 0o641;
            let folds_case = probe.with_file_name("PROBE").exists();
            fs::remove_file(&probe).map(|()| keeps_modes && !folds_case)
        };
        ensure!(
            is_supported().with_context(|| format!("cannot create {}", shown(&probe)))?,
            "the filesystem of {} ignores case or file modes; choose a folder on another one, or use --send-only",
            shown(dir)
        );
        Ok(())
    }

    pub fn open(dir: &Path, monitor: &Arc<Monitor>) -> Result<Folder> {
        let state_dir = dir.join(STATE_DIR);
        let unusable = || format!("cannot use {}", shown(&state_dir));
        let meta = fs::symlink_metadata(&state_dir).with_context(unusable)?;
        // The pairing names files that the login reads.
        let is_own = meta.is_dir() && meta.uid() == rustix::process::geteuid().as_raw();
        ensure!(is_own, "{} is not a directory of this user; run sync as the folder's owner", shown(&state_dir));
        let lock = File::options().append(true).create(true).open(state_dir.join(LOCK_FILE)).with_context(unusable)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "{} is already being synced; stop that process first, which `kfs status` with this path shows",
                    shown(dir)
                )
            }
            locked => locked.with_context(unusable)?,
        }
        fs::create_dir_all(state_dir.join(STAGING_DIR)).with_context(unusable)?;
        for leftover in fs::read_dir(state_dir.join(STAGING_DIR)).with_context(unusable)? {
            fs::remove_file(leftover?.path()).with_context(unusable)?;
        }
        // Keeps `git clean` and `git add` away. After a failure, the next start tries again.
        let for_git = state_dir.join(".gitignore");
        if !fs::read(&for_git).is_ok_and(|rules| rules == b"*\n") {
            let _ = fs::write(for_git, "*\n");
        }
        // The thread of the socket would outlive a simulated process.
        if host::simulated().is_none() {
            status::serve(dir, Arc::clone(monitor)).with_context(unusable)?;
        }
        Ok(Folder { state_dir, _lock: lock })
    }

    pub fn state_file(&self) -> PathBuf {
        self.state_dir.join(STATE_FILE)
    }
}
