//! Replays the journals that ended mounts have left, through a separate client.
//!
//! A mount adopts journals only as it starts, so it looks for later ones periodically. A mount without a journal adopts
//! none, so it also looks before it starts.

use kfs_client::connect::Login;
use kfs_client::{CallError, Client, ConnectError, set_aside};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a mount looks. A journal that was there at two looks is nobody's: a killed mount's successor is quicker.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// How long it is not tried again after the server has refused the password: each try counts as a guess, and whoever has the new one
/// may be kept waiting for them.
const REJECTED_LOGIN_DELAY: Duration = Duration::from_secs(15 * 60);

/// The longest that it waits when the server asks it to slow down.
const MAX_THROTTLE_DELAY: Duration = Duration::from_secs(60);

/// How long the client that sends it may take at a time. What is left then stays for the next look.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Sends what is left by now in the directory of `login`'s journal: what `client` does would else come before it.
///
/// # Errors
/// [`ConnectError::Left`] if that is not done within the timeout, or why there is no client for it.
pub async fn replay_before_mount(client: &Client, login: Login) -> anyhow::Result<()> {
    let Some(journals) = &login.journal else { return Ok(()) };
    loop {
        // A journal that another client is sending does not show as left.
        let replay_lock = client.turn(journals).await?;
        let left = orphaned_journals(client, &login).await.unwrap_or_default();
        drop(replay_lock);
        if left.is_empty() {
            return Ok(());
        }
        replay(login.clone(), login.timeout).await?;
        if tokio::task::spawn_blocking(move || removed_journals(left)).await?.is_empty() {
            return Ok(());
        }
    }
}

/// Looks in the directory of `login`'s journal as long as the mount runs.
pub async fn replay_periodically(client: Client, login: Login) {
    // Those of the last look, and those that have been seen to and are there still: they cannot be read.
    let (mut before, mut tried): (Vec<PathBuf>, Vec<PathBuf>) = Default::default();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        let Some(left) = orphaned_journals(&client, &login).await else { continue };
        if let Some(journal) = left.iter().find(|journal| before.contains(journal) && !tried.contains(journal)) {
            match replay(login.clone(), REPLAY_TIMEOUT).await {
                Ok(()) => {
                    let all = left.clone();
                    let report = move || {
                        Vec::from_iter(removed_journals(all).into_iter().inspect(|journal| log_replay(journal)))
                    };
                    let gone = tokio::task::spawn_blocking(report).await.unwrap_or_default();
                    // One client takes only so many: as long as some go, the rest may be next.
                    tried = if gone.is_empty() { left.clone() } else { Vec::new() };
                }
                // The mount itself tells of brokers and servers that are away.
                Err(error) => {
                    tracing::info!("cannot replay the journal in {} yet: {error:#}", journal.display());
                    match error.downcast_ref() {
                        Some(ConnectError::WrongLogin { .. }) => tokio::time::sleep(REJECTED_LOGIN_DELAY).await,
                        Some(ConnectError::SlowDown { retry, .. }) => {
                            tokio::time::sleep((*retry).min(MAX_THROTTLE_DELAY)).await
                        }
                        _ => {}
                    }
                }
            }
        }
        before = left;
    }
}

/// The journals that nobody sends; `None` if that cannot be told.
async fn orphaned_journals(client: &Client, login: &Login) -> Option<Vec<PathBuf>> {
    let (client, dir) = (client.clone(), login.journal.as_ref()?.dir.clone());
    // The disk may hang.
    tokio::task::spawn_blocking(move || client.left_journals(&dir)).await.ok()?.ok()
}

/// Those that are not there any more: a client passes over what it cannot take.
fn removed_journals(mut journals: Vec<PathBuf>) -> Vec<PathBuf> {
    journals.retain(|journal| journal.try_exists().is_ok_and(|is_there| !is_there));
    journals
}

/// A damaged journal is gone too, but to the conflicts.
fn log_replay(journal: &Path) {
    let conflicts = journal.parent().and_then(|dir| set_aside(dir).ok()).unwrap_or_default();
    if !conflicts.iter().any(|kept| kept.with_extension("").file_stem() == journal.file_stem()) {
        tracing::warn!("replayed another mount's journal in {}", journal.display());
    }
}

async fn replay(login: Login, limit: Duration) -> anyhow::Result<()> {
    let config = tokio::task::spawn_blocking(move || login.connect()).await??;
    // It adopts all that nobody holds.
    let client = Client::connect(config).await?;
    client.drain(limit).await;
    let left = client.unanswered();
    client.close().await;
    anyhow::ensure!(left.is_empty(), ConnectError::Left { error: CallError::TimedOut { waited: limit } });
    Ok(())
}
