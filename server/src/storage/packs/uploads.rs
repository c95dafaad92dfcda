//! Tracks whether the bucket takes pack files, and when to retry after a refusal.
//!
//! The writer does not wait for a full bucket, because deletions need the writer and a checkpoint. It stages refused
//! content in the index, and further uploads wait in Kafka once the buffer is full.

use super::{PackError, WRITE_TIMEOUT};
use crate::storage::reason::Cause;
use kfs_base::mutex::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The state of pack uploads to the bucket.
#[derive(Default)]
pub(super) struct Uploads(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the first attempt since the last success began.
    pending_since: Option<Instant>,
    retry_at: Option<Instant>,
    /// A retry was refused for lack of space.
    is_out_of_space: bool,
    logged: Option<Instant>,
}

impl Uploads {
    pub fn begin(&self) {
        lock(&self.0).pending_since.get_or_insert_with(Instant::now);
    }

    pub fn stored(&self) {
        if std::mem::take(&mut *lock(&self.0)).retry_at.is_some() {
            tracing::info!("no refused uploads remain");
        }
    }

    pub fn refused(&self, error: &PackError) {
        let (mut state, now) = (lock(&self.0), Instant::now());
        let is_retry = state.retry_at.replace(now + RETRY_INTERVAL).is_some();
        state.is_out_of_space = is_retry && error.reason().cause == Cause::FullBucket;
        if state.logged.is_none_or(|logged| now >= logged + LOG_INTERVAL) {
            state.logged = Some(now);
            tracing::error!(
                "{error}; writes will fail unless a retry succeeds; check the bucket's quota and permissions, or delete files \
                 and purge their history"
            );
        }
    }

    /// The time until the next retry, or `None` unless the last upload was refused.
    pub fn retry_in(&self) -> Option<Duration> {
        lock(&self.0).retry_at.map(|at| at.saturating_duration_since(Instant::now()))
    }

    pub fn is_refused(&self) -> bool {
        lock(&self.0).retry_at.is_some()
    }

    pub fn is_out_of_space(&self) -> bool {
        lock(&self.0).is_out_of_space
    }

    pub fn is_overdue(&self, now: Instant) -> bool {
        lock(&self.0).pending_since.is_some_and(|since| now >= since + WRITE_TIMEOUT)
    }
}
