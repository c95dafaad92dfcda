//! Keeps one FUSE thread away from the device while the other keeps up with a stream of short calls.
//!
//! The kernel wakes a thread that is blocked in `read` for every call, even if the other one is already polling for it.
//! At most one thread stands by. It returns within two [`INTERVAL`]s if the other blocks, falls behind or becomes idle.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

pub(super) const INTERVAL: Duration = Duration::from_millis(5);
/// The minimum calls per interval for a thread to keep standing by. With fewer calls, there are few wake-ups to save.
const MIN_CALLS: u64 = 8;
/// Bounds the time on standby, because the thread is inside a callback, which keeps its filesystem open.
const MAX_INTERVALS: usize = 200;
/// The number of calls before a thread tries to stand by again. The second value applies after a backlog.
const RETRY_CALLS: u64 = 64;
const BACKLOG_RETRY_CALLS: u64 = 1024;

#[derive(Default)]
pub(super) struct Standby {
    calls: AtomicU64,
    /// The number of calls that ended while another call was waiting.
    backlogged: AtomicU64,
    /// The value of `calls` from which a thread may stand by again. The thread that stands by holds the lock.
    next_attempt: Mutex<u64>,
}

impl Standby {
    /// Counts a finished call, and calls `sleep` for each interval in which this thread is not needed.
    pub fn after_call(&self, has_backlog: bool, mut sleep: impl FnMut()) {
        let number = self.calls.fetch_add(1, Relaxed);
        if has_backlog {
            self.backlogged.fetch_add(1, Relaxed);
            return;
        }
        let Some(mut next_attempt) = self.next_attempt.try_lock().ok().filter(|next| number >= **next) else { return };
        for _ in 0..MAX_INTERVALS {
            let before = (self.calls.load(Relaxed), self.backlogged.load(Relaxed));
            sleep();
            let total = self.calls.load(Relaxed);
            let (calls, backlogged) = (total - before.0, self.backlogged.load(Relaxed) - before.1);
            let is_behind = 3 * backlogged > 2 * calls;
            if is_behind || calls < MIN_CALLS {
                *next_attempt = total + if is_behind { BACKLOG_RETRY_CALLS } else { RETRY_CALLS };
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The intervals that a thread sleeps, if the other finishes these calls in each.
    fn intervals(standby: &Standby, calls: u64, has_backlog: bool) -> usize {
        let mut slept = 0;
        standby.after_call(false, || {
            slept += 1;
            (0..calls).for_each(|_| standby.after_call(has_backlog, || panic!("both threads sleep")));
        });
        slept
    }

    #[test]
    fn a_thread_stands_by_only_while_the_other_keeps_up() {
        assert_eq!(intervals(&Standby::default(), MIN_CALLS, false), MAX_INTERVALS);
        for (calls, has_backlog) in [(0, false), (100, true)] {
            let standby = Standby::default();
            assert_eq!([(); 2].map(|()| intervals(&standby, calls, has_backlog)), [1, 0]);
        }
    }
}
