//! Errors of background work, kept until a write, fsync or close can report them.

use crate::error::FsError;
use proto::Ino;
use proto::mutex::lock;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Background errors, reported as Linux does with `errseq_t`. Each open handle gets the latest error once from a write
/// or fsync. Until then every close reports it too, because the closing process may not be the writer.
#[derive(Default)]
pub struct Failures {
    count: u64,
    last: Option<FsError>,
    /// Whether any handle has reported `last`.
    is_reported: bool,
}

impl Failures {
    pub fn add(&mut self, failure: FsError) {
        *self = Failures { count: self.count + 1, last: Some(failure), is_reported: false };
    }

    pub fn last(&self) -> Option<&FsError> {
        self.last.as_ref()
    }

    /// The latest error, if no handle has reported it.
    pub fn unreported(&self) -> Option<&FsError> {
        self.last().filter(|_| !self.is_reported)
    }
}

/// The number of [`Failures`] that one open handle has already reported.
pub struct FailureCursor(AtomicU64);

impl FailureCursor {
    /// The cursor for a new handle. It skips errors that other handles have reported.
    pub fn new(failures: &Failures) -> FailureCursor {
        FailureCursor(AtomicU64::new(failures.count - u64::from(failures.unreported().is_some())))
    }

    /// Fails if there is an error after the cursor. Does not advance the cursor.
    pub fn check(&self, failures: &mut Failures) -> Result<(), FsError> {
        match &failures.last {
            Some(last) if self.0.load(Ordering::Relaxed) < failures.count => {
                failures.is_reported = true;
                Err(last.clone())
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::check`], but advances the cursor, so each error is reported once.
    pub fn report(&self, failures: &mut Failures) -> Result<(), FsError> {
        let unreported = self.check(failures);
        self.0.store(failures.count, Ordering::Relaxed);
        unreported
    }
}

/// The failures of a whole volume. Unlike those of a file, they outlast its last close.
#[derive(Default)]
pub struct Losses {
    failures: Mutex<Failures>,
    /// The latest losses in words, oldest first.
    notes: Mutex<VecDeque<Note>>,
}

struct Note {
    what: String,
    /// The file that lacks failed writes, and the number of reasons to say so.
    incomplete: Option<(Ino, u64)>,
    /// Whether a flush has reported it.
    is_reported: bool,
}

impl Note {
    fn is_about(&self, ino: Ino) -> bool {
        self.incomplete.is_some_and(|(of, _)| of == ino)
    }
}

fn push_note(notes: &mut VecDeque<Note>, note: Note) {
    notes.push_back(note);
    if notes.len() > MAX_NOTES {
        notes.pop_front();
    }
}

/// Older losses remain only in the log.
const MAX_NOTES: usize = 64;

impl Losses {
    /// Adds a loss in words. Returns `false` if it is listed already and not reported yet.
    pub(super) fn note(&self, what: &str) -> bool {
        let mut notes = lock(&self.notes);
        notes.retain(|note| note.what != what || !note.is_reported);
        let is_new = notes.iter().all(|note| note.what != what);
        if is_new {
            push_note(&mut notes, Note { what: what.to_owned(), incomplete: None, is_reported: false });
        }
        is_new
    }

    /// Adds one reason to call a file incomplete.
    pub(crate) fn note_incomplete(&self, ino: Ino, what: String) {
        let mut notes = lock(&self.notes);
        let earlier = notes.iter().position(|note| note.is_about(ino)).and_then(|at| notes.remove(at));
        let reasons = earlier.filter(|note| !note.is_reported).and_then(|note| note.incomplete).map_or(0, |(_, n)| n);
        push_note(&mut notes, Note { what, incomplete: Some((ino, reasons + 1)), is_reported: false });
    }

    /// Removes this many reasons to call a file incomplete, and the note with the last one.
    pub(crate) fn withdraw(&self, ino: Ino, reasons: u64) {
        lock(&self.notes).retain_mut(|note| match &mut note.incomplete {
            Some((of, left)) if *of == ino => {
                *left = left.saturating_sub(reasons);
                *left > 0
            }
            _ => true,
        });
    }

    /// Replaces the words of the notes on incomplete files, whose paths may have changed.
    pub(crate) fn reword(&self, describe: impl Fn(Ino) -> String) {
        for note in lock(&self.notes).iter_mut() {
            if let Some((ino, _)) = note.incomplete {
                note.what = describe(ino);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0 && lock(&self.notes).is_empty()
    }

    /// The latest losses in words.
    pub fn described(&self) -> Vec<String> {
        lock(&self.notes).iter().map(|note| note.what.clone()).collect()
    }

    /// What [`Self::take_unreported`] would return.
    #[doc(hidden)]
    pub fn unreported(&self) -> Vec<String> {
        lock(&self.notes).iter().filter(|note| !note.is_reported).map(|note| note.what.clone()).collect()
    }

    /// Those of [`Self::described`] that are new since the last call.
    pub fn take_unreported(&self) -> Vec<String> {
        // Each failure has a note too.
        let _ = self.report();
        let take = |note: &mut Note| (!std::mem::replace(&mut note.is_reported, true)).then(|| note.what.clone());
        lock(&self.notes).iter_mut().filter_map(take).collect()
    }

    /// Records a failure for the volume, and returns it for the file's own record.
    pub fn record(&self, failure: FsError) -> FsError {
        lock(&self.failures).add(failure.clone());
        failure
    }

    pub fn count(&self) -> u64 {
        lock(&self.failures).count
    }

    /// The last failure, if there has been one since [`Self::count`] returned `count`.
    pub fn since(&self, count: u64) -> Option<FsError> {
        let failures = lock(&self.failures);
        failures.last().filter(|_| failures.count > count).cloned()
    }

    pub fn has_unreported(&self) -> bool {
        lock(&self.failures).unreported().is_some() || lock(&self.notes).iter().any(|note| !note.is_reported)
    }

    /// Fails if there has been a failure since the last call.
    pub fn report(&self) -> Result<(), FsError> {
        let mut failures = lock(&self.failures);
        FailureCursor::new(&failures).report(&mut failures)
    }
}

/// Wraps a background error as the loss of a write or change to `ino`.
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
