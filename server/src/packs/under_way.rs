//! What has been asked of the disk and has not come. One that hangs gives no error, so somebody has to look.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// What takes too long gets this much more from when that is seen: the whole process may have stood still.
const SECOND_LOOK: Duration = Duration::from_secs(1);

/// Askings under way, in the order in which they began.
#[derive(Default)]
pub(super) struct UnderWay(Mutex<Askings>);

#[derive(Default)]
struct Askings {
    last: u64,
    /// When each began, and how long it may take.
    since: BTreeMap<u64, (Instant, Duration)>,
    /// The oldest one that was seen to take longer, and when that was first seen.
    late: Option<(u64, Instant)>,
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
        let mut askings = self.lock();
        let (&number, &(since, _)) = askings.since.iter().find(|(_, (since, within))| *since + *within <= now)?;
        let (_, seen) = askings.late.filter(|(late, _)| *late == number).unwrap_or((number, now));
        askings.late = Some((number, seen));
        (now >= seen + SECOND_LOOK).then(|| now - since)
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

#[test]
fn a_process_that_has_stood_still_gets_a_moment_before_its_disk_is_taken_to_hang() {
    let (under_way, second) = (UnderWay::default(), Duration::from_secs(1));
    let _asking = under_way.begin(10 * second);
    let woken = Instant::now() + 60 * second;
    assert_eq!([under_way.overdue(woken), under_way.overdue(woken + second / 2)], [None; 2]);
    assert!(under_way.overdue(woken + second).is_some());
}
