//! Mounts whose source path lies in a share.

use super::journals;
use kfs_client::{CallError, Client, JournalConfig};
use kfs_engines::remote::place::{Place, is_visible, locate};
use kfs_engines::remote::session::Session;
use kfs_fs::error::FsError;
use proto::Name;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The client of the namespace that holds `path`, and the path within that namespace.
pub async fn enter(home: &Client, path: &Path, journals: Option<&JournalConfig>) -> anyhow::Result<(Client, PathBuf)> {
    let parts = || path.iter().filter(|part| *part != "/");
    let names: Vec<Name> = parts().map(|part| Name::new(part.as_bytes())).collect::<Result<_, _>>()?;
    let find = async {
        let mut shares = if names.is_empty() { Vec::new() } else { home.account().shares().await? };
        if shares.is_empty() {
            return Ok(Place::Home);
        }
        shares.retain(is_visible);
        locate(&Session(home.clone()), &names, &shares).await
    };
    // This timeout comes first, so that `hard` does not hang and `bg` recognises an outage.
    let place = tokio::select! {
        biased;
        () = tokio::time::sleep(home.timeout()) => return Err(FsError::Call(CallError::TimedOut { waited: home.timeout() }).into()),
        place = find => place?,
    };
    match place {
        Place::Home => Ok((home.clone(), path.to_owned())),
        Place::Directory(_) => anyhow::bail!("it only lists shares; mount one of them, or the root"),
        Place::Share { share, depth } => {
            Ok((journals::open(home, &share, journals).await?, parts().skip(depth).collect()))
        }
    }
}

/// Closes a client that [`enter`] returned, and its home client.
pub async fn close(client: &Client) {
    if client.namespace().is_share() {
        client.clone().close().await;
    }
    client.home().clone().close().await;
}
