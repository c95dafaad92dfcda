//! Decides when writes bypass the kernel's page cache.
//!
//! The kernel splits a write into separate FUSE requests at pages that are not fully cached. Programs such as tar fill
//! new files with such unaligned writes. Without the page cache, each write is one request.
//!
//! * Only a write-only handle that creates a file starts a bypass. The file has no cached pages yet, and the handle
//!   cannot map it.
//! * The bypass needs many creates in quick succession. Such files are small; the pages of a large file are worth
//!   keeping for later reads.
//! * Either all handles on an inode bypass the cache or none does, so a handle opened meanwhile bypasses it too. Pages
//!   mapped meanwhile are invalidated after each write.

use kfs_base::mutex::lock;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// This many creates within [`WINDOW`] enable the bypass.
const MIN_CREATES: usize = 16;
const WINDOW: Duration = Duration::from_secs(1);

/// The times of the latest creates.
#[derive(Default)]
pub struct CreateRate(Mutex<VecDeque<Instant>>);

impl CreateRate {
    /// Records a create. Returns whether the rate is high enough for the bypass.
    pub fn record(&self, now: Instant) -> bool {
        let mut last = lock(&self.0);
        let first = if last.len() == MIN_CREATES { last.pop_front() } else { None };
        last.push_back(now);
        first.is_some_and(|first| now.duration_since(first) <= WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sixteen_creates_within_a_second_enable_the_bypass() {
        let (create_rate, begin) = (CreateRate::default(), Instant::now());
        let at = |ms| begin + Duration::from_millis(ms);
        assert!((0..16).all(|number| !create_rate.record(at(number * 10))));
        assert!(create_rate.record(at(160)) && create_rate.record(at(1010)));
        assert!(!create_rate.record(at(1100)), "the sixteenth before was made too long ago");
    }
}
