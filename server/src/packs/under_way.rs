//! What has been asked of the disk and has not come. One that hangs gives no error, so somebody has to look.
#![allow(clippy::disallowed_methods)] // How long a disk takes is no part of the state.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Askings under way, in the order in which they began.
#[derive(Default)]
pub(super) struct UnderWay(Mutex<Askings>);

#[derive(Default)]
struct Askings {
    last: u64,
    /// When each began, and how long it may take.
    since: BTreeMap<u64, (Instant, Duration)>,
}

/// Under way until this is dropped.
pub(super) struct Asking<'a> {
    of: &'a UnderWay,
    number: u64,
}

impl UnderWay {
    pub fn begin(&self, within: Duration) -> Asking<'_> {
        let mut askings = self.lock();
        askings.last += 1;
        let number = askings.last;
        askings.since.insert(number, (Instant::now(), within));
        Asking { of: self, number }
    }

    /// For how long the oldest one is that takes longer than it may.
    pub fn overdue(&self, now: Instant) -> Option<Duration> {
        let askings = self.lock();
        askings.since.values().find(|(since, within)| *since + *within <= now).map(|(since, _)| now - *since)
    }

    fn lock(&self) -> MutexGuard<'_, Askings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.of.lock().since.remove(&self.number);
    }
}
