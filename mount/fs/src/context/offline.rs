//! Decides when an operation stops waiting for the server and uses cached data instead.

use super::Context;
use crate::error::FsError;
use kfs_client::CallError;
use proto::clock::monotonic_ms;
use std::pin::Pin;
use std::time::Duration;

/// How often a waiting operation checks the connection.
const POLL: Duration = Duration::from_millis(250);

impl Context {
    /// Whether reads may use cached data without a lease right now. A user who was locked out gets none.
    pub fn serves_stale(&self) -> bool {
        self.config.offline_reads
            && self.client.health().is_stalled()
            && !self.client.health().is_login_refused()
            && !self.client.home().health().is_login_refused()
            && self.leases().allow_stale(monotonic_ms())
    }

    /// With `offline_reads`, the disk cache also takes the content that is not downloaded as a chunk.
    pub fn keep_for_offline(&self, hash: [u8; 32], sealed: &[u8]) {
        if let Some(disk_cache) = self.config.tier.as_ref().filter(|_| self.config.offline_reads) {
            disk_cache.put_copy(hash, sealed);
        }
    }

    /// Waits for `request`, unless stale data may be served and `stale` finds some.
    pub async fn or_stale<T>(&self, request: Pin<&mut impl Future<Output = T>>, stale: impl Fn() -> Option<T>) -> T {
        if !self.config.offline_reads {
            return request.await;
        }
        let cached = || self.serves_stale().then(&stale).flatten();
        // Checked first, so that an outage does not queue a request for every read.
        if let Some(found) = cached() {
            return found;
        }
        tokio::select! {
            biased;
            reply = request => reply,
            found = poll(cached) => found,
        }
    }

    /// For the mountpoint itself: waits for `request` while the server replies and accepts the login, then uses
    /// `known`.
    pub async fn or_known<T>(
        &self,
        request: impl Future<Output = Result<T, FsError>>,
        known: impl FnOnce() -> T,
    ) -> Result<T, FsError> {
        self.or_fallback(request, true, known).await
    }

    /// Like [`Self::or_known`]. Without `is_known`, `fallback` is only a placeholder, so a silent server is awaited
    /// until the client is offline.
    pub async fn or_fallback<T>(
        &self,
        request: impl Future<Output = Result<T, FsError>>,
        is_known: bool,
        fallback: impl FnOnce() -> T,
    ) -> Result<T, FsError> {
        let is_unreachable = || is_known && self.client.health().is_stalled() || self.client.health().is_offline();
        tokio::select! {
            biased;
            reply = request => match reply {
                Err(FsError::Call(CallError::ShutOut)) => Ok(fallback()),
                reply => reply,
            },
            () = poll(|| is_unreachable().then_some(())) => Ok(fallback()),
        }
    }

    /// Returns once the client is offline.
    pub async fn until_offline(&self) {
        poll(|| self.client.health().is_offline().then_some(())).await;
    }
}

async fn poll<T>(check: impl Fn() -> Option<T>) -> T {
    loop {
        if let Some(found) = check() {
            return found;
        }
        tokio::time::sleep(POLL).await;
    }
}
