//! Lets other commands check and sync a folder whose sync is stopped.

use super::turn::Turn;
use crate::location::{FolderSync, Location};
use kfs_base::escape::shown;
use kfs_engines::error::{Kind, Result};
use kfs_sync::status::path::{self, PathStatus, Unsent};
use kfs_sync::status::{Report, is_running};
use kfs_sync::{Direction, Pairing};
use std::path::Path;
use std::time::{Duration, Instant};

/// A process that holds the folder's turn answers requests well within this time.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Syncs a stopped folder once, if the command's paths have changes that the server lacks.
pub fn catch_up(sync: FolderSync, location: &Location) -> Result<FolderSync> {
    let paths = sync.local(location.paths());
    let Some(dir) = sync.stopped_folder() else { return Ok(sync) };
    if paths.is_empty() {
        return Ok(sync);
    }
    let Some(_turn) = keep_stopped(&dir)? else { return Ok(sync) };
    // If this fails, a sync finds the cause.
    let unsent = || path::unsent(&dir, &paths).unwrap_or(Unsent::Changes);
    let should_sync = match unsent() {
        Unsent::Nothing => return Ok(sync.having_sent_all(true)),
        Unsent::Changes => true,
        // A read may be meant to get the deleted files back.
        Unsent::Deletions => location.intent().is_change(),
    };
    let only_receives = Pairing::load(&dir)?.is_some_and(|pairing| pairing.choices.direction == Direction::ReceiveOnly);
    if !should_sync || only_receives || location.is_preview() {
        return Ok(sync);
    }
    let deadline = Instant::now() + FolderSync::TIMEOUT;
    match super::once_until(dir.clone(), Some(deadline)) {
        Err(error) if error.kind() == Kind::Interrupted => return Err(error),
        // The command may be the remedy, such as a deletion that frees the quota.
        Err(error) if Instant::now() < deadline => {
            kfs_base::errln!("kfs: warning: cannot sync {}: {error:#}", shown(&dir));
        }
        _ => {}
    }
    Ok(sync.having_sent_all(unsent() == Unsent::Nothing))
}

pub fn path_status(dir: &Path, path: &Path, report: &Report) -> Result<Option<PathStatus>> {
    let _turn = keep_stopped(dir)?;
    path::read(dir, path, report)
}

/// Makes a sync that starts now wait, because only one process can open the folder's state. `None` if one runs.
fn keep_stopped(dir: &Path) -> Result<Option<Turn>> {
    if is_running(dir) {
        return Ok(None);
    }
    let turn = Turn::wait(dir, Some(Instant::now() + TURN_TIMEOUT));
    // A sync or flush may have started during the wait.
    if is_running(dir) { Ok(None) } else { turn.map(Some) }
}
