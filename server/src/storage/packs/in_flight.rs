//! Tracks disk operations in flight. A hung disk returns no error, so only their age reveals it.

use kfs_base::mutex::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Extra time for an operation after it is first seen overdue, because the whole process may have been paused.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

/// The disk operations in flight, oldest first.
#[derive(Default)]
pub(super) struct InFlightIo(Mutex<Operations>);

#[derive(Default)]
struct Operations {
    last: u64,
    /// Each operation's start time and timeout.
    since: BTreeMap<u64, (Instant, Duration)>,
    /// The oldest overdue operation, and when it was first seen overdue.
    late: Option<(u64, Instant)>,
}

/// Counts as an operation in flight until it is dropped.
pub(super) struct IoGuard<'a> {
    of: &'a InFlightIo,
    number: u64,
}

impl InFlightIo {
    pub fn begin(&self, timeout: Duration) -> IoGuard<'_> {
        let mut operations = lock(&self.0);
        operations.last += 1;
        let number = operations.last;
        operations.since.insert(number, (Instant::now(), timeout));
        IoGuard { of: self, number }
    }

    /// The age of the oldest overdue operation, once [`CONFIRMATION_DELAY`] has passed.
    pub fn overdue(&self, now: Instant) -> Option<Duration> {
        let mut operations = lock(&self.0);
        let (&number, &(since, _)) = operations.since.iter().find(|(_, (since, timeout))| *since + *timeout <= now)?;
        let (_, seen) = operations.late.filter(|(late, _)| *late == number).unwrap_or((number, now));
        operations.late = Some((number, seen));
        (now >= seen + CONFIRMATION_DELAY).then(|| now - since)
    }

    /// The start of the oldest operation.
    pub fn oldest(&self) -> Option<Instant> {
        lock(&self.0).since.values().next().map(|(since, _)| *since)
    }
}

impl Drop for IoGuard<'_> {
    fn drop(&mut self) {
        lock(&self.of.0).since.remove(&self.number);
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
