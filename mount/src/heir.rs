//! What a mount could not send while it had time lies in its journal, and the next mount of the same user sends it. One
//! that had begun before that has not seen the journal. So each mount looks for such journals now and then, and has what is
//! in them sent by a client that does nothing else.

use crate::client::{Client, ConnectError};
use crate::connect::Login;
use std::path::PathBuf;
use std::time::Duration;

/// How often a mount looks. A journal that was there at two looks is nobody's: a killed mount's successor is quicker.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How long it is not tried again after the server has refused the password: each try counts as a guess, and whoever has the new one
/// may be kept waiting for them.
const REFUSED_FOR: Duration = Duration::from_secs(15 * 60);

/// The longest that it waits when the server asks it to slow down.
const SLOW_FOR: Duration = Duration::from_secs(60);

/// How long the client that sends it may take at a time. What is left then stays for the next look.
const SENDS_FOR: Duration = Duration::from_secs(3600);

/// Looks as long as the mount runs.
pub async fn send_what_others_left(client: Client, login: Login) {
    // Those of the last look, and those that have been seen to and are there still: they cannot be read.
    let (mut before, mut tried): (Vec<PathBuf>, Vec<PathBuf>) = Default::default();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let look = client.clone();
        // The disk may hang.
        let Ok(Ok(left)) = tokio::task::spawn_blocking(move || look.left_journals()).await else { continue };
        if let Some(journal) = left.iter().find(|journal| before.contains(journal) && !tried.contains(journal)) {
            match send(login.clone()).await {
                Ok(()) => {
                    let all = left.clone();
                    let gone = tokio::task::spawn_blocking(move || gone(all)).await.unwrap_or_default();
                    for journal in &gone {
                        tracing::warn!("sent what another mount had left in {}", journal.display());
                    }
                    // One client takes only so many: as long as some go, the rest may be next.
                    tried = if gone.is_empty() { left.clone() } else { Vec::new() };
                }
                // The mount itself tells of brokers and servers that are away.
                Err(error) => {
                    tracing::info!("cannot send what is left in {} yet: {error:#}", journal.display());
                    match error.downcast_ref() {
                        Some(ConnectError::WrongLogin { .. }) => tokio::time::sleep(REFUSED_FOR).await,
                        Some(ConnectError::SlowDown { retry, .. }) => tokio::time::sleep((*retry).min(SLOW_FOR)).await,
                        _ => {}
                    }
                }
            }
        }
        before = left;
    }
}

/// Those that are not there any more: a client passes over what it cannot take.
fn gone(mut journals: Vec<PathBuf>) -> Vec<PathBuf> {
    journals.retain(|journal| journal.try_exists().is_ok_and(|is_there| !is_there));
    journals
}

async fn send(login: Login) -> anyhow::Result<()> {
    let config = tokio::task::spawn_blocking(move || login.connect()).await??;
    // It adopts all that nobody holds.
    let client = Client::connect(config).await?;
    client.drain(SENDS_FOR).await;
    let left = client.unanswered();
    client.close().await;
    anyhow::ensure!(left.is_empty(), "{} changes were not answered", left.len());
    Ok(())
}
