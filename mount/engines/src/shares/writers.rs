//! Waits for the files of a folder that programs have open for writing. After a move, their writes would fail.

use super::inventory::Inventory;
use crate::error::{Result, ensure};
use crate::remote::session::{Session, SessionError};
use crate::report::Reporter;
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::{Preflight, PreflightResponse};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_NAMES: usize = 10;

/// Waits until the folder's files are closed, or fails with their names. A file that is newer than the listing `folder`
/// is not checked, because it makes the commit fail anyway.
pub async fn wait(home: &Session, folder: &Inventory, reporter: &dyn Reporter) -> Result<()> {
    let mut deadline = None;
    loop {
        let open = open_files(home, folder.top.ino).await?;
        let files =
            BTreeSet::from_iter(folder.items().filter(|item| open.contains(&item.attr.ino)).map(|item| item.path));
        if files.is_empty() {
            return Ok(());
        }
        let mut names = Vec::from_iter(files.iter().take(MAX_NAMES).map(|file| shown(folder.path.join(file))));
        names.extend((files.len() > MAX_NAMES).then(|| format!("and {} more", files.len() - MAX_NAMES)));
        let deadline = *deadline.get_or_insert_with(|| {
            reporter.notice(format!("waiting up to {} s for programs to close their files", TIMEOUT.as_secs()));
            Instant::now() + TIMEOUT
        });
        ensure!(
            Instant::now() < deadline,
            "files are open for writing on this or another machine: {}; close them and try again",
            names.join(", ")
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks the other sessions which files they have open for writing.
async fn open_files(home: &Session, dir: Ino) -> Result<BTreeSet<Ino>, SessionError> {
    let round = u64::from_le_bytes(proto::seal::random());
    home.preflight(Preflight::AskWriters { dir, round }).await?;
    match home.preflight(Preflight::Writers).await? {
        PreflightResponse::Writers(files) => Ok(files.into_iter().collect()),
        _ => Err(SessionError::wrong_reply()),
    }
}
