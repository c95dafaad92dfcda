//! The mount's side of `kfs flush`.
//!
//! Unlike fsync, it also waits for the server's replies, because only they show which changes became conflicts.

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use kfs_fs::Fs;
use kfs_routing::Volumes;
use kfs_sys::mountinfo::MountIdentity;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

pub async fn run(volumes: Arc<Volumes>, identity: MountIdentity, timeout: Duration) -> Result<()> {
    let Ok(result) = tokio::time::timeout(timeout, flush(&volumes, identity)).await else {
        let example = volumes.unsent().first().map(|unsent| format!(" (pending: {})", unsent.what)).unwrap_or_default();
        bail!("timed out{example}; the mount keeps sending: see `kfs status`, or raise --timeout");
    };
    result
}

async fn flush(volumes: &Arc<Volumes>, identity: MountIdentity) -> Result<()> {
    ensure!(
        !volumes.has_orphaned_journals().await?,
        "an earlier mount has left changes in its journal; this mount replays them within 20 s, so try again then. \
         If that fails, the mount's log names the journal and the cause"
    );
    let is_in_use = volumes.all().iter().any(Fs::has_open_files);
    let mapped = if is_in_use { spawn_blocking(move || write_mapped(&identity)).await? } else { Ok(()) };
    let (all, wait_limit) = (volumes.all(), volumes.root().client().patience().without_timeout());
    let replies = join_all(all.iter().map(|fs| fs.wait_for_replies(&wait_limit))).await;
    volumes.fsync_all(&wait_limit).await?;
    join_all(all.iter().map(|fs| fs.client().save_conflicts())).await;
    let conflicts = check_conflicts(volumes.clone()).await;
    let failures = Vec::from_iter(all.iter().filter_map(|fs| fs.losses().report().err()));
    conflicts?;
    if let Some(error) = failures.first() {
        bail!("a change has failed since the last flush: {error}; fix the cause and repeat the change");
    }
    replies.into_iter().collect::<Result<(), _>>()?;
    let lost: u64 = all.iter().map(|fs| fs.client().lost_changes()).sum();
    ensure!(lost == 0, "Kafka has lost changes of this mount ({lost}); mount again and repeat them");
    mapped
}

/// Makes the kernel write out memory-mapped files. Uses another process, because a thread that is blocked on its own
/// mount could keep the daemon from exiting.
fn write_mapped(identity: &MountIdentity) -> Result<()> {
    let Some(mount) = identity.now() else { return Ok(()) };
    let status = Command::new("sync").arg("-f").arg(mount.mountpoint()).stdin(Stdio::null()).status();
    let status = status.context("cannot run `sync -f` to write memory-mapped files")?;
    ensure!(status.success(), "`sync -f` could not write the memory-mapped files ({status}); see the mount's log");
    Ok(())
}

async fn check_conflicts(volumes: Arc<Volumes>) -> Result<()> {
    let conflicts = spawn_blocking(move || super::conflicts(&volumes)).await?.unwrap_or_default();
    let count = conflicts.listed.len() + conflicts.unlisted;
    let first = conflicts.listed.first().map(|first| format!(". The first: {}", first.what)).unwrap_or_default();
    ensure!(
        count == 0,
        "changes are saved as conflicts on this machine ({count}); run `kfs recover` as the mount's user, then \
         delete them from conflicts/ in the state directory{first}"
    );
    Ok(())
}
