//! What other commands need from a folder whose sync may be stopped.

use super::turn::Turn;
use crate::location::{FolderSync, Location};
use anyhow::Result;
use kfs_base::escape::shown;
use kfs_sync::status::path::{self, PathStatus};
use kfs_sync::status::{Report, is_running};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A flush that has the turn serves requests long before this.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Syncs a stopped folder once, if the command's paths have changes that the server lacks.
pub fn catch_up(sync: FolderSync, location: &Location) -> FolderSync {
    let paths = sync.local(location.paths());
    let Some(dir) = sync.stopped_folder() else { return sync };
    if has_sent_all(&dir, &paths) {
        return sync.having_sent_all(true);
    }
    if location.is_preview() {
        return sync;
    }
    // The command may be the remedy, such as a deletion that frees the quota.
    if let Err(error) = super::once(dir.clone()) {
        kfs_base::errln!("kfs: warning: cannot sync {}: {error:#}", shown(&dir));
    }
    sync.having_sent_all(has_sent_all(&dir, &paths))
}

pub fn path_status(dir: &Path, path: &Path, report: &Report) -> Result<Option<PathStatus>> {
    let _turn = keep_stopped(dir)?;
    path::read(dir, path, report)
}

/// If that cannot be told, a sync finds the cause.
fn has_sent_all(dir: &Path, paths: &[PathBuf]) -> bool {
    if paths.is_empty() {
        return true;
    }
    let Ok(Some(_turn)) = keep_stopped(dir) else { return false };
    !is_running(dir) && path::has_unsent(dir, paths).is_ok_and(|has_unsent| !has_unsent)
}

/// Makes a sync that starts now wait, because only one process can open the folder's state. `None` if one runs.
fn keep_stopped(dir: &Path) -> Result<Option<Turn>> {
    if is_running(dir) {
        return Ok(None);
    }
    Turn::wait(dir, Some(Instant::now() + TURN_TIMEOUT)).map(Some)
}
