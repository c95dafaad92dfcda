//! Errors of background work, kept until a write, fsync or close can report them.

use crate::error::FsError;
use proto::Ino;
use std::sync::atomic::{AtomicU64, Ordering};

/// What has gone wrong behind programs' backs. Whoever has the file open is told of the last of it, as on Linux (`errseq_t`):
/// once by a write or an fsync, and until then by each close, which may be another program's.
#[derive(Default)]
pub struct Failures {
    count: u64,
    last: Option<FsError>,
    /// Somebody has been told of the last one.
    is_told: bool,
}

impl Failures {
    pub fn add(&mut self, failure: FsError) {
        *self = Failures { count: self.count + 1, last: Some(failure), is_told: false };
    }

    pub fn last(&self) -> Option<&FsError> {
        self.last.as_ref()
    }

    /// The last one, if nobody has been told of it.
    pub fn untold(&self) -> Option<&FsError> {
        self.last().filter(|_| !self.is_told)
    }
}

/// How many of these the program knows of that has something open.
pub struct Told(AtomicU64);

impl Told {
    /// Of what is opened now: what others have been told of is no matter.
    pub fn new(failures: &Failures) -> Told {
        Told(AtomicU64::new(failures.count - u64::from(failures.untold().is_some())))
    }

    /// Fails with what has gone wrong since the program was told last.
    pub fn untold(&self, failures: &mut Failures) -> Result<(), FsError> {
        match &failures.last {
            Some(last) if self.0.load(Ordering::Relaxed) < failures.count => {
                failures.is_told = true;
                Err(last.clone())
            }
            _ => Ok(()),
        }
    }

    /// The same, and the program is told by that.
    pub fn tell(&self, failures: &mut Failures) -> Result<(), FsError> {
        let untold = self.untold(failures);
        self.0.store(failures.count, Ordering::Relaxed);
        untold
    }
}

pub fn lost(ino: Ino, error: &FsError) -> FsError {
    match error {
        FsError::Lost { .. } => error.clone(),
        _ => FsError::Lost { ino: ino.0, reason: error.to_string(), errno: i32::from(error.errno()) },
    }
}
