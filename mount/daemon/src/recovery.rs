//! Replays the journals that ended mounts have left, through a separate client.
//!
//! A mount adopts journals only as it starts, so it looks for later ones periodically. A mount without a journal adopts
//! none, so it also looks before it starts.

use kfs_client::connect::Login;
use kfs_client::{CallError, Client, ConnectError, set_aside};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a mount scans for journals. A journal that two scans find is orphaned, because a killed mount restarts
/// sooner.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The delay after the server rejects the password. Each attempt counts as a guess, and could throttle logins with the
/// new password.
const REJECTED_LOGIN_DELAY: Duration = Duration::from_secs(15 * 60);

/// The maximum delay when the server throttles logins.
const MAX_THROTTLE_DELAY: Duration = Duration::from_secs(60);

/// The time limit for one replay. A later scan picks up the remaining changes.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Replays the orphaned journals in `login`'s journal directory now, so that `client`'s changes cannot overtake them.
///
/// # Errors
/// [`ConnectError::Left`] if the replay times out, or the error of its login.
pub async fn replay_before_mount(client: &Client, login: Login) -> anyhow::Result<()> {
    let Some(journals) = &login.journal else { return Ok(()) };
    loop {
        // Waits for other clients first, because a journal that is being replayed does not show as orphaned.
        let replay_lock = client.recovery().turn(journals).await?;
        let left = orphaned_journals(client, &login).await.unwrap_or_default();
        drop(replay_lock);
        if left.is_empty() {
            return Ok(());
        }
        replay(client, login.clone(), login.timeout).await?;
        if tokio::task::spawn_blocking(move || removed_journals(left)).await?.is_empty() {
            return Ok(());
        }
    }
}

/// Scans `login`'s journal directory and replays orphaned journals, for as long as the mount runs.
pub async fn replay_periodically(client: Client, login: Login) {
    // The journals of the previous scan, and those that survived a replay and so are unreadable.
    let (mut before, mut tried): (Vec<PathBuf>, Vec<PathBuf>) = Default::default();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        let Some(left) = orphaned_journals(&client, &login).await else { continue };
        if let Some(journal) = left.iter().find(|journal| before.contains(journal) && !tried.contains(journal)) {
            match replay(&client, login.clone(), REPLAY_TIMEOUT).await {
                // A later scan tries again, because the disk may have space by then.
                Ok(Replayed::WithUnsavedConflicts) => {}
                Ok(Replayed::Completely) => {
                    let all = left.clone();
                    let report = move || {
                        Vec::from_iter(removed_journals(all).into_iter().inspect(|journal| log_replay(journal)))
                    };
                    let gone = tokio::task::spawn_blocking(report).await.unwrap_or_default();
                    // A client adopts a limited number of journals, so keep trying while replays make progress.
                    tried = if gone.is_empty() { left.clone() } else { Vec::new() };
                }
                // Only at info level, because the mount itself reports outages.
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

/// The journals that no client holds. `None` if they cannot be listed.
async fn orphaned_journals(client: &Client, login: &Login) -> Option<Vec<PathBuf>> {
    let (client, dir) = (client.clone(), login.journal.as_ref()?.dir.clone());
    // List them on a blocking thread, because the disk may hang.
    tokio::task::spawn_blocking(move || client.recovery().left_journals(&dir)).await.ok()?.ok()
}

/// Those of `journals` that no longer exist. A replay does not remove the journals that it cannot adopt.
fn removed_journals(mut journals: Vec<PathBuf>) -> Vec<PathBuf> {
    journals.retain(|journal| journal.try_exists().is_ok_and(|is_there| !is_there));
    journals
}

/// Logs a successful replay, unless the journal was damaged and moved to the conflicts.
fn log_replay(journal: &Path) {
    let conflicts = journal.parent().and_then(|dir| set_aside(dir).ok()).unwrap_or_default();
    if !conflicts.iter().any(|kept| kept.with_extension("").file_stem() == journal.file_stem()) {
        tracing::warn!("replayed another mount's journal in {}", journal.display());
    }
}

enum Replayed {
    Completely,
    WithUnsavedConflicts,
}

async fn replay(mount: &Client, login: Login, limit: Duration) -> anyhow::Result<Replayed> {
    let config = tokio::task::spawn_blocking(move || login.connect()).await??;
    // Connecting adopts the journals that no other client holds.
    let client = Client::connect(config).await?;
    client.durability().drain(limit).await;
    client.handles().interrupted_files().into_iter().for_each(|ino| mount.handles().set_interrupted(ino, true));
    let left = client.durability().unanswered();
    let saved = client.durability().save_conflicts().await;
    client.close().await;
    anyhow::ensure!(left.is_empty(), ConnectError::Left { error: CallError::TimedOut { waited: limit } });
    Ok(if saved.is_ok() { Replayed::Completely } else { Replayed::WithUnsavedConflicts })
}
