//! Finds out whether the server lets a copy spend reserved quota, which takes machine version 6.
//!
//! The answer holds for one session, because a server that is restored from a backup can have an earlier version.

use super::Meta;
use kfs_client::WaitLimit;
use proto::SessionId;
use proto::clock::monotonic_ms;
use proto::message::Extension;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The delay before asking servers again that were too old. They may have been upgraded by then.
const UNSUPPORTED_MS: u64 = 60_000;

#[derive(Default)]
pub struct CloneSupport(Mutex<Answer>);

#[derive(Default)]
struct Answer {
    supported_in: Option<SessionId>,
    ask_from_ms: u64,
}

impl CloneSupport {
    fn answer(&self) -> MutexGuard<'_, Answer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Meta {
    /// Whether the server is known to support [`Extension::Reserved`].
    pub fn has_reserved_clones(&self) -> bool {
        let supported_in = self.clones.answer().supported_in;
        supported_in.is_some() && supported_in == self.context.client().session()
    }

    /// [`Self::has_reserved_clones`], but asks the server if that is unknown.
    pub async fn ask_about_reserved_clones(&self, timeout: &WaitLimit) -> bool {
        if !self.has_reserved_clones() && monotonic_ms() >= self.clones.answer().ask_from_ms {
            let client = self.context.client();
            let (session, probe) = (client.session(), client.submit_modified(Extension::CARRIER, Extension::Reserved));
            client.somebody_waits();
            match client.wait(probe, timeout).await {
                Ok(Ok(_)) => self.clones.answer().supported_in = session,
                Ok(Err(_)) => self.clones.answer().ask_from_ms = monotonic_ms() + UNSUPPORTED_MS,
                Err(_) => {}
            }
        }
        self.has_reserved_clones()
    }
}
