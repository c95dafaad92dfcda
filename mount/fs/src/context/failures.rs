//! Errors of background work, kept until a write, fsync or close can report them.

use crate::error::FsError;
use proto::Ino;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What has gone wrong behind programs' backs. Whoever has the file open is told of the last of it, as on Linux (`errseq_t`):
/// once by a write or an fsync, and until then by each close, which may be another program's.
#[derive(Default)]
pub struct Failures {
    count: u64,
    last: Option<FsError>,
    /// Somebody has been told of the last one.
    is_reported: bool,
}

impl Failures {
    pub fn add(&mut self, failure: FsError) {
        *self = Failures { count: self.count + 1, last: Some(failure), is_reported: false };
    }

    pub fn last(&self) -> Option<&FsError> {
        self.last.as_ref()
    }

    /// The last one, if nobody has been told of it.
    pub fn unreported(&self) -> Option<&FsError> {
        self.last().filter(|_| !self.is_reported)
    }
}

/// How many of these the program knows of that has something open.
pub struct FailureCursor(AtomicU64);

impl FailureCursor {
    /// Of what is opened now: what others have been told of is no matter.
    pub fn new(failures: &Failures) -> FailureCursor {
        FailureCursor(AtomicU64::new(failures.count - u64::from(failures.unreported().is_some())))
    }

    /// Fails with what has gone wrong since the program was told last.
    pub fn check(&self, failures: &mut Failures) -> Result<(), FsError> {
        match &failures.last {
            Some(last) if self.0.load(Ordering::Relaxed) < failures.count => {
                failures.is_reported = true;
                Err(last.clone())
            }
            _ => Ok(()),
        }
    }

    /// The same, and the program is told by that.
    pub fn report(&self, failures: &mut Failures) -> Result<(), FsError> {
        let unreported = self.check(failures);
        self.0.store(failures.count, Ordering::Relaxed);
        unreported
    }
}

/// The failures of a whole volume. Unlike those of a file, they outlast its last close.
#[derive(Default)]
pub struct Losses(Mutex<Failures>);

impl Losses {
    /// Returns the failure, for the file's own record.
    pub fn record(&self, failure: FsError) -> FsError {
        self.failures().add(failure.clone());
        failure
    }

    pub fn count(&self) -> u64 {
        self.failures().count
    }

    /// The last failure, if there has been one since [`Self::count`] returned `count`.
    pub fn since(&self, count: u64) -> Option<FsError> {
        let failures = self.failures();
        failures.last().filter(|_| failures.count > count).cloned()
    }

    pub fn has_unreported(&self) -> bool {
        self.failures().unreported().is_some()
    }

    /// Fails if there has been a failure since the last call.
    pub fn report(&self) -> Result<(), FsError> {
        let mut failures = self.failures();
        FailureCursor::new(&failures).report(&mut failures)
    }

    fn failures(&self) -> MutexGuard<'_, Failures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub fn lost(ino: Ino, error: &FsError) -> FsError {
    match error {
        FsError::Lost { .. } => error.clone(),
        _ => FsError::Lost { ino: ino.0, reason: error.to_string(), errno: i32::from(error.errno()) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_stays_until_it_is_reported() {
        let losses = Losses::default();
        losses.record(FsError::WrongAnswer { op: "write" });
        assert!(losses.since(0).is_some() && losses.since(losses.count()).is_none());
        assert!(losses.has_unreported() && losses.report().is_err());
        assert!(!losses.has_unreported() && losses.report().is_ok());
    }
}
