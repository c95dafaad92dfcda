//! Sleeps until the session's next deadline, and wakes early if that moves closer.

use proto::clock::monotonic_ms;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// A timer that is this late was stopped by a system suspend.
const OVERSLEPT_MS: u64 = 1000;

pub(super) struct Timer {
    armed_ms: AtomicU64,
    sleeps_until_ms: AtomicU64,
    wake: Notify,
}

impl Timer {
    pub fn new() -> Timer {
        Timer { armed_ms: u64::MAX.into(), sleeps_until_ms: u64::MAX.into(), wake: Notify::new() }
    }

    /// Records the next deadline. Call this under the session's lock, so that no earlier deadline is missed.
    pub fn arm(&self, wake_ms: u64) {
        self.armed_ms.store(wake_ms, Ordering::Release);
    }

    pub fn wake_by(&self, now_ms: u64, wake_ms: u64) {
        let has_overslept = now_ms > self.sleeps_until_ms.load(Ordering::Acquire).saturating_add(OVERSLEPT_MS);
        if wake_ms < self.armed_ms.load(Ordering::Acquire) || has_overslept {
            self.wake.notify_one();
        }
    }

    pub async fn sleep_until(&self, wake_ms: u64) {
        // The minimum prevents a busy loop.
        let now_ms = monotonic_ms();
        let sleep_ms = wake_ms.saturating_sub(now_ms).clamp(2, 60_000);
        self.sleeps_until_ms.store(now_ms + sleep_ms, Ordering::Release);
        tokio::select! {
            biased;
            () = tokio::time::sleep(Duration::from_millis(sleep_ms)) => {}
            () = self.wake.notified() => {}
        }
    }
}
