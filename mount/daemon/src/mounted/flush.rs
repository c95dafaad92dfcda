//! The mount's side of `kfs flush`.
//!
//! Unlike fsync, it also waits for the server's replies, because only they show which changes became conflicts.

use super::losses::LossFinder;
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use kfs_client::LossMark;
use kfs_routing::Volumes;
use kfs_sys::mountinfo::MountIdentity;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// The most losses that one error lists.
const MAX_LISTED: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// The mount's own user, or root.
    Owner,
    /// The user that `uid=` names on a root mount. The state directory's conflicts may be those of other mounts.
    Account,
}

pub async fn run(
    volumes: Arc<Volumes>,
    losses: Arc<LossFinder>,
    identity: MountIdentity,
    caller: Caller,
    timeout: Duration,
) -> Result<()> {
    let Ok(result) = tokio::time::timeout(timeout, flush(&volumes, &losses, identity, caller)).await else {
        let example = volumes.unsent().first().map(|unsent| format!(" (pending: {})", unsent.what)).unwrap_or_default();
        bail!("timed out{example}; the mount keeps sending: see `kfs status`, or raise --timeout");
    };
    result
}

async fn flush(volumes: &Arc<Volumes>, losses: &LossFinder, identity: MountIdentity, caller: Caller) -> Result<()> {
    ensure!(
        !volumes.has_orphaned_journals().await?,
        "an earlier mount has left changes in its journal; this mount replays them within 20 s, so try again then. \
         If that fails, the mount's log names the journal and the cause"
    );
    let is_in_use = volumes.all().iter().any(|fs| fs.flusher().has_open_files());
    let mapped = if is_in_use { write_mapped(volumes, identity).await } else { Ok(()) };
    let (all, wait_limit) = (volumes.all(), volumes.root().client().patience().without_timeout());
    let replies = join_all(all.iter().map(|fs| fs.flusher().wait_for_replies(&wait_limit))).await;
    volumes.fsync_all(&wait_limit).await?;
    let saved = volumes.save_conflicts().await;
    losses.scan().await?;
    let conflicts = saved.and(check_conflicts(volumes.clone(), caller).await);
    let lost = losses.take_unreported();
    if !lost.is_empty() {
        let mut listed = lost[..lost.len().min(MAX_LISTED)].join("\n  ");
        listed.extend((lost.len() > MAX_LISTED).then_some("\n  and more, which the mount's log names"));
        let conflicts = conflicts.err().map(|error| format!("{error:#}. Also, ")).unwrap_or_default();
        bail!("{conflicts}a change has failed since the last flush; check these files and repeat it:\n  {listed}");
    }
    conflicts?;
    replies.into_iter().collect::<Result<(), _>>()?;
    let lost = all.iter().filter_map(|fs| fs.client().durability().check(LossMark::LOGIN).err());
    let lost: u64 = lost.map(|changes| changes.count).sum();
    ensure!(lost == 0, "Kafka has lost changes of this mount ({lost}); mount again and repeat them");
    mapped
}

/// Makes the kernel write out memory-mapped files. Uses another process, because a thread that is blocked on its own
/// mount could keep the daemon from exiting.
async fn write_mapped(volumes: &Volumes, identity: MountIdentity) -> Result<()> {
    let Some(mount) = spawn_blocking(move || identity.now()).await? else {
        join_all(volumes.all().iter().map(|fs| fs.flusher().write_out_mappings())).await;
        return Ok(());
    };
    let sync = move || Command::new("sync").arg("-f").arg(mount.mountpoint()).stdin(Stdio::null()).status();
    let status = spawn_blocking(sync).await?;
    let status = status.context("cannot run `sync -f` to write memory-mapped files")?;
    ensure!(status.success(), "`sync -f` could not write the memory-mapped files ({status}); see the mount's log");
    Ok(())
}

async fn check_conflicts(volumes: Arc<Volumes>, caller: Caller) -> Result<()> {
    let conflicts = spawn_blocking(move || super::conflicts(&volumes)).await?.unwrap_or_default();
    let count = conflicts.listed.len() + conflicts.unlisted;
    let first = conflicts.listed.first().filter(|_| caller == Caller::Owner);
    let first = first.map(|first| format!(". The first: {}", first.what)).unwrap_or_default();
    ensure!(
        count == 0,
        "changes are saved as conflicts on this machine ({count}); run `kfs recover` as the mount's user, then \
         delete them from conflicts/ in the state directory{first}"
    );
    Ok(())
}
