//! Orders a starting sync and `kfs flush`, which syncs a folder itself if no sync is running.
//!
//! A flush keeps its turn until it ends, and a sync only until it serves requests. So a flush never makes a sync fail
//! to start, and it finds every sync that has started.

use kfs_base::escape::shown;
use kfs_engines::error::{Result, ensure};
use kfs_sync::STATE_DIR;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(50);
/// A starting sync holds the turn for less than this.
const NOTICE_AFTER: Duration = Duration::from_secs(2);

/// A lock on the folder's `.kfs` directory.
pub(super) struct Turn {
    _lock: Option<File>,
}

impl Turn {
    /// Without a deadline, the timeout of the flush that has the turn bounds the wait.
    pub fn wait(dir: &Path, deadline: Option<Instant>) -> Result<Turn> {
        // Opening the folder reports why its directory is unusable.
        let Ok(lock) = File::open(dir.join(STATE_DIR)) else { return Ok(Turn { _lock: None }) };
        let mut notice_at = Some(Instant::now() + NOTICE_AFTER);
        while let Err(TryLockError::WouldBlock) = lock.try_lock() {
            let now = Instant::now();
            ensure!(deadline.is_none_or(|end| now < end), "timed out while another flush is running; raise --timeout");
            if notice_at.take_if(|at| now >= *at).is_some() {
                kfs_base::errln!("kfs: waiting for a `kfs flush` or another command to finish syncing {}", shown(dir));
            }
            std::thread::sleep(POLL);
        }
        Ok(Turn { _lock: Some(lock) })
    }
}
