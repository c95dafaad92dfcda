//! Times, versions, restore and undelete, for the command line and for mounts of the past.

pub mod author;
pub mod before_sharing;
pub mod compare;
mod created;
pub mod deleted;
pub mod editor_files;
mod emptying;
pub mod glob;
pub mod guesses;
mod identity;
pub mod original;
pub mod past;
pub mod purge;
pub mod renames;
pub mod restore;
pub mod snapshots;
pub mod undelete;
pub mod versions;
pub mod when;

use crate::error::{Error, message};
use crate::remote::session::{Session, SessionError};
use crate::remote::{is_generated, is_moved};
use proto::Name;
use proto::message::{HistoryRequest, Refusal};
use std::time::Duration;

/// Whether kfs itself uses the name, during a transfer, a restore or the creation of a share.
pub fn is_internal(name: &Name) -> bool {
    is_generated(name.as_bytes()) || restore::is_leftover(name) || is_moved(name.as_bytes())
}

/// Explains why the server refused to erase history.
pub async fn explain_refusal(session: &Session, error: SessionError) -> Error {
    if let SessionError::Refused(Refusal::NotPermitted) = error
        && let Ok(usage) = session.manage(HistoryRequest::Usage).await
        && let Some(status) = usage.status.filter(|status| status.protect_ms > 0)
    {
        return message!(
            "the history of the last {} is protected; an administrator can change that with `kfs-server user history`",
            duration_text(status.protect_ms)
        );
    }
    error.into()
}

pub fn duration_text(ms: u64) -> String {
    const DAY_MS: u64 = 86_400_000;
    match ms {
        // humantime would print fractions of its average month.
        ms if ms > DAY_MS && ms.is_multiple_of(DAY_MS) => format!("{} days", ms / DAY_MS),
        ms => humantime::format_duration(Duration::from_millis(ms)).to_string(),
    }
}
