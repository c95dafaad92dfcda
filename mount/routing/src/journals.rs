//! Handles the journals that earlier mounts left for shares, without waiting for someone to use those shares.

use anyhow::Context;
use kfs_client::{AccountError, CallError, Client, ConnectError, JournalConfig, unheld_journals};
use proto::message::ShareInfo;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch::Sender;
use tokio::task::spawn_blocking;

const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Opens a share with the home client's journal settings. Journals of earlier mounts are replayed first, even if this
/// mount keeps no journal.
pub async fn open(home: &Client, share: &ShareInfo, journals: Option<&JournalConfig>) -> Result<Client, AccountError> {
    if let (None, Some(journals)) = (home.recovery().journal_config(), journals) {
        settle(home, share, journals).await?;
    }
    home.open_share(share.namespace, home.recovery().journal_config().cloned()).await
}

/// Periodically replays shares' orphaned journals. Sets `replayed` once those from before the start are handled.
/// `shares` returns `None` while the list of shares is outdated.
pub async fn watch(
    home: Client,
    journals: JournalConfig,
    replayed: Sender<bool>,
    shares: impl Fn() -> Option<Arc<[ShareInfo]>>,
) {
    // Journals that remain after a pass are other users', or unreadable.
    let mut settled = None;
    loop {
        let (dir, shares) = (journals.dir.clone(), shares());
        let mut is_complete = shares.is_some();
        if let Some(shares) = shares.filter(|shares| !shares.is_empty())
            && let Ok(unheld) = list_unheld(dir).await.inspect_err(|_| is_complete = false)
            && !unheld.is_empty()
            && settled.replace((unheld.clone(), shares.clone())) != Some((unheld, shares.clone()))
        {
            for share in shares.iter().filter(|share| may_have_journals(share)) {
                if let Err(error) = settle(&home, share, &journals).await {
                    tracing::info!("cannot replay the journal of the share {:?} yet: {error}", share.name);
                    settled = None;
                    // Without the share's keys, this mount cannot have written to it.
                    is_complete &= home.account().share_keys(share).is_err();
                }
            }
        }
        if is_complete {
            replayed.send_replace(true);
        }
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

async fn list_unheld(dir: PathBuf) -> io::Result<Vec<PathBuf>> {
    match spawn_blocking(move || unheld_journals(&dir)).await? {
        // This account cannot keep a journal there.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EACCES | libc::ENOTDIR)) => Ok(Vec::new()),
        listed => listed.inspect_err(|error| tracing::warn!("cannot list the journals of earlier mounts: {error}")),
    }
}

/// No mount writes to an unfinished share. It may be created again, so its key must not be pinned.
fn may_have_journals(share: &ShareInfo) -> bool {
    share.is_committed || share.role.is_none()
}

/// [`settle`] for all shares.
///
/// # Errors
/// A journal cannot be replayed, or its conflicts cannot be saved.
pub async fn settle_all(home: &Client, shares: &[ShareInfo], journals: &JournalConfig) -> anyhow::Result<()> {
    if list_unheld(journals.dir.clone()).await?.is_empty() {
        return Ok(());
    }
    // Without a share's keys, this mount cannot have written to it.
    for share in shares.iter().filter(|share| may_have_journals(share) && home.account().share_keys(share).is_ok()) {
        let context = || format!("cannot replay the journal of the share {:?}", share.name);
        if let Some(unsaved) = settle(home, share, journals).await.with_context(context)? {
            return Err(unsaved.into());
        }
    }
    Ok(())
}

/// Replays the journals that earlier mounts left for a share. For a former member, saves their changes as conflicts.
/// Returns why conflicts could not be saved, if some remain in a journal.
pub async fn settle(
    home: &Client,
    share: &ShareInfo,
    journals: &JournalConfig,
) -> Result<Option<io::Error>, AccountError> {
    let (keys, client, config, is_former) =
        (home.account().share_keys(share)?, home.clone(), journals.clone(), share.role.is_none());
    let needs_replay = spawn_blocking(move || {
        let is_left = client.recovery().has_orphaned_journals(&keys, &config);
        if is_left && is_former {
            client.recovery().abandon_journals(&keys, &config)?;
        }
        io::Result::Ok(is_left && !is_former)
    });
    match needs_replay.await.unwrap_or(Ok(false)) {
        Ok(true) => {}
        result => return Ok(result.err()),
    }
    let (client, waited) = (home.open_share(share.namespace, Some(journals.clone())).await?, home.timeout());
    client.durability().drain(waited).await;
    let is_done = client.durability().unanswered().is_empty();
    let unsaved = client.durability().save_conflicts().await.err();
    client.close().await;
    if is_done { Ok(unsaved) } else { Err(ConnectError::Left { error: CallError::TimedOut { waited } }.into()) }
}
