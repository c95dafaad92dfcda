//! What has been asked of the disk and has not come. One that hangs gives no error, so somebody has to look.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// What takes too long gets this much more from when that is seen: the whole process may have stood still.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

/// Askings under way, in the order in which they began.
#[derive(Default)]
pub(super) struct InFlightIo(Mutex<Operations>);

#[derive(Default)]
struct Operations {
    last: u64,
    /// When each began, and how long it may take.
    since: BTreeMap<u64, (Instant, Duration)>,
    /// The oldest one that was seen to take longer, and when that was first seen.
    late: Option<(u64, Instant)>,
}

/// Under way until this is dropped.
pub(super) struct IoGuard<'a> {
    of: &'a InFlightIo,
    number: u64,
}

impl InFlightIo {
    pub fn begin(&self, timeout: Duration) -> IoGuard<'_> {
        let mut operations = self.lock();
        operations.last += 1;
        let number = operations.last;
        operations.since.insert(number, (Instant::now(), timeout));
        IoGuard { of: self, number }
    }

    /// For how long the oldest one is that takes longer than it may.
    pub fn overdue(&self, now: Instant) -> Option<Duration> {
        let mut operations = self.lock();
        let (&number, &(since, _)) = operations.since.iter().find(|(_, (since, timeout))| *since + *timeout <= now)?;
        let (_, seen) = operations.late.filter(|(late, _)| *late == number).unwrap_or((number, now));
        operations.late = Some((number, seen));
        (now >= seen + CONFIRMATION_DELAY).then(|| now - since)
    }

    fn lock(&self) -> MutexGuard<'_, Operations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for IoGuard<'_> {
    fn drop(&mut self) {
        self.of.lock().since.remove(&self.number);
    }
}

#[test]
fn a_paused_process_does_not_report_a_hung_disk_at_once() {
    let (in_flight, second) = (InFlightIo::default(), Duration::from_secs(1));
    let _guard = in_flight.begin(10 * second);
    let woken = Instant::now() + 60 * second;
    assert_eq!([in_flight.overdue(woken), in_flight.overdue(woken + second / 2)], [None; 2]);
    assert!(in_flight.overdue(woken + second).is_some());
}
