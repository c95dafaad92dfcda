//! Errors of background work, kept until a write, fsync or close can report them.

use crate::error::FsError;
use kfs_base::mutex::lock;
use proto::Ino;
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
    notes: Mutex<Notes>,
}

#[derive(Default)]
struct Notes {
    /// Oldest first; at most [`MAX_NOTES`].
    kept: VecDeque<Note>,
    /// The notes that were dropped before a flush reported them.
    dropped: u64,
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

impl Notes {
    fn push(&mut self, note: Note) {
        if self.kept.len() == MAX_NOTES {
            let oldest = self.kept.iter().position(|note| note.is_reported).unwrap_or(0);
            self.dropped += u64::from(self.kept.remove(oldest).is_some_and(|note| !note.is_reported));
        }
        self.kept.push_back(note);
    }

    fn describe_dropped(&self) -> Option<String> {
        (self.dropped > 0).then(|| format!("earlier losses are named only in the mount's log ({})", self.dropped))
    }

    fn unreported(&self) -> Vec<String> {
        let kept = self.kept.iter().filter(|note| !note.is_reported).map(|note| note.what.clone());
        kept.chain(self.describe_dropped()).collect()
    }
}

/// Older losses are only counted, so a program that repeats its failed write can no longer withdraw them.
const MAX_NOTES: usize = 1024;

/// The most notes that the status shows.
const MAX_DESCRIBED: usize = 64;

impl Losses {
    /// Adds a loss in words. Returns `false` if it is listed already and not reported yet.
    pub(super) fn note(&self, what: &str) -> bool {
        let mut notes = lock(&self.notes);
        notes.kept.retain(|note| note.what != what || !note.is_reported);
        let is_new = notes.kept.iter().all(|note| note.what != what);
        if is_new {
            notes.push(Note { what: what.to_owned(), incomplete: None, is_reported: false });
        }
        is_new
    }

    /// Adds one reason to call a file incomplete.
    pub(crate) fn note_incomplete(&self, ino: Ino, what: String) {
        let mut notes = lock(&self.notes);
        let earlier = notes.kept.iter().position(|note| note.is_about(ino)).and_then(|at| notes.kept.remove(at));
        let reasons = earlier.filter(|note| !note.is_reported).and_then(|note| note.incomplete).map_or(0, |(_, n)| n);
        notes.push(Note { what, incomplete: Some((ino, reasons + 1)), is_reported: false });
    }

    /// Removes this many reasons to call a file incomplete, and the note with the last one.
    pub(crate) fn withdraw(&self, ino: Ino, reasons: u64) {
        lock(&self.notes).kept.retain_mut(|note| match &mut note.incomplete {
            Some((of, left)) if *of == ino => {
                *left = left.saturating_sub(reasons);
                *left > 0
            }
            _ => true,
        });
    }

    /// Replaces the words of the notes on incomplete files, whose paths may have changed.
    pub(crate) fn reword(&self, describe: impl Fn(Ino) -> String) {
        for note in &mut lock(&self.notes).kept {
            if let Some((ino, _)) = note.incomplete {
                note.what = describe(ino);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        let is_empty = |notes: &Notes| notes.kept.is_empty() && notes.dropped == 0;
        self.count() == 0 && is_empty(&lock(&self.notes))
    }

    /// The latest losses in words.
    pub fn described(&self) -> Vec<String> {
        let notes = lock(&self.notes);
        let latest = notes.kept.iter().skip(notes.kept.len().saturating_sub(MAX_DESCRIBED));
        notes.describe_dropped().into_iter().chain(latest.map(|note| note.what.clone())).collect()
    }

    /// What [`Self::take_unreported`] would return.
    pub fn unreported(&self) -> Vec<String> {
        lock(&self.notes).unreported()
    }

    /// The losses in words that are new since the last call.
    pub fn take_unreported(&self) -> Vec<String> {
        // Each failure has a note too.
        let _ = self.report();
        let mut notes = lock(&self.notes);
        let unreported = notes.unreported();
        notes.kept.iter_mut().for_each(|note| note.is_reported = true);
        notes.dropped = 0;
        unreported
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
        lock(&self.failures).unreported().is_some() || !self.unreported().is_empty()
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
        _ => FsError::Lost { ino: ino.0, reason: error.to_string(), errno: error.errno() },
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

    /// The writes to this many files fail, and are then repeated.
    fn fail_and_repeat(losses: &Losses, files: usize) {
        let inos = (1..=files as u64).map(Ino);
        inos.clone().for_each(|ino| losses.note_incomplete(ino, format!("file {}", ino.0)));
        assert!(losses.described().len() <= MAX_DESCRIBED + 1);
        inos.for_each(|ino| losses.withdraw(ino, 1));
    }

    #[test]
    fn later_failures_do_not_hide_a_loss() {
        for (files, expected) in [(MAX_NOTES - 1, "table"), (MAX_NOTES, "only in the mount's log (1)")] {
            let losses = Losses::default();
            losses.note("table");
            fail_and_repeat(&losses, files);
            assert!(losses.has_unreported() && !losses.is_empty());
            let reported = losses.take_unreported();
            assert!(matches!(&reported[..], [only] if only.ends_with(expected)), "{reported:?}");
            assert!(!losses.has_unreported());
        }
    }

    #[test]
    fn reported_losses_make_way_without_failing_a_flush() {
        let losses = Losses::default();
        (0..MAX_NOTES).for_each(|number| assert!(losses.note(&number.to_string())));
        assert_eq!(losses.take_unreported().len(), MAX_NOTES);
        fail_and_repeat(&losses, MAX_NOTES);
        assert!(!losses.has_unreported());
    }
}
