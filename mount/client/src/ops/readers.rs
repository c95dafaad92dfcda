//! Reads that leave a delegation with its holder.

use crate::Client;
use crate::types::CallError;
use proto::message::{Outcome, Refusal, View};

impl Client {
    /// Makes metadata reads recall no delegation. They can then lack changes that a mount has completed locally, so the
    /// caller must follow the change feed, which announces those changes when they arrive.
    pub fn skip_recalls(&self) {
        self.inner.session.skip_recalls();
    }

    /// After [`Client::skip_recalls`]: runs one metadata read that does wait for mounts' locally completed changes.
    /// Returns `None` if its subject does not exist, or if all reads wait anyway.
    pub async fn catch_up(&self, view: View) -> Result<Option<Outcome>, CallError> {
        let Some(submitted) = self.inner.session.submit_recalling(view) else { return Ok(None) };
        match self.inner.session.wait_for(submitted, &self.patience()).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::Stale)) => Ok(None),
            reply => Ok(Some(reply?.outcome)),
        }
    }

    /// How often this client has sent its queued changes because another client wanted to read them.
    pub fn flushes(&self) -> u64 {
        self.inner.session.inspect(|core| core.flushes())
    }

    /// Whether a request is queued on the server for another session's delegation.
    pub fn awaits_recall(&self) -> bool {
        self.inner.session.inspect(|core| core.awaits_recall())
    }
}
