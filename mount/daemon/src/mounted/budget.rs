//! Shares `umount_timeout=` between the umount helper's wait and the mount's own, so that a shutdown waits once.

use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// If the helper's wait ended longer ago than this, it belongs to an earlier unmount and is not deducted.
const SAME_UNMOUNT: Duration = Duration::from_secs(10);

pub(super) struct UnmountBudget {
    total: Duration,
    /// The helper's latest wait, unless everything was sent during it.
    wait: Mutex<Option<Range<Instant>>>,
}

impl UnmountBudget {
    pub fn new(total: Duration) -> Self {
        Self { total, wait: Mutex::new(None) }
    }

    pub fn total(&self) -> Duration {
        self.total
    }

    pub fn record(&self, wait: Range<Instant>) {
        *self.wait.lock().expect("not poisoned") = Some(wait);
    }

    pub fn reset(&self) {
        *self.wait.lock().expect("not poisoned") = None;
    }

    pub fn remaining(&self, now: Instant) -> Duration {
        match &*self.wait.lock().expect("not poisoned") {
            Some(wait) if now < wait.end + SAME_UNMOUNT => self.total.saturating_sub(wait.end - wait.start),
            _ => self.total,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_unfinished_wait_counts() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let (budget, end) = (UnmountBudget::new(seconds(60)), start + seconds(45));
        budget.record(start..end);
        assert_eq!(budget.remaining(end + seconds(1)), seconds(15));
        assert_eq!(budget.remaining(end + SAME_UNMOUNT), seconds(60));
        budget.reset();
        assert_eq!(budget.remaining(end), seconds(60));
    }
}
