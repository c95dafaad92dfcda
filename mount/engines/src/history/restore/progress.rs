//! Counts a restore's entries and reports the skipped ones.

use crate::remote::{RemoteError, VISITS_IN_FLIGHT};
use crate::report::{Reporter, Work};
use futures_util::stream::{self, StreamExt};
use indicatif::ProgressBar;
use proto::message::Refusal;
use std::cell::Cell;

pub struct Progress<'a> {
    pub reporter: &'a dyn Reporter,
    pub bar: ProgressBar,
    failed: Cell<u64>,
}

impl<'a> Progress<'a> {
    pub fn new(reporter: &'a dyn Reporter) -> Progress<'a> {
        let bar = reporter.progress(Work::Restore);
        bar.set_length(0);
        Progress { reporter, bar, failed: Cell::new(0) }
    }

    pub fn expect(&self, entries: usize) {
        self.bar.inc_length(entries as u64);
    }

    /// Like [`Progress::check`], but also advances the progress bar, for entries outside a walk.
    pub fn record<T>(&self, result: Result<T, RemoteError>) -> Result<Option<T>, RemoteError> {
        self.bar.inc(1);
        self.check(result)
    }

    /// Reports a conflict on one entry and continues. Any other error ends the restore.
    pub fn check<T>(&self, result: Result<T, RemoteError>) -> Result<Option<T>, RemoteError> {
        let (path, reason) = match result {
            Err(
                RemoteError::NotFound { path }
                | RemoteError::Refused { path, refusal: Refusal::Conflict | Refusal::Exists | Refusal::NotEmpty },
            ) => (path, "it changed during the restore"),
            Err(RemoteError::Refused { path, refusal: Refusal::IsDirectory }) => {
                (path, "it is now a directory; move that away, or use --delete")
            }
            result => return result.map(Some),
        };
        self.failed.update(|failed| failed + 1);
        self.reporter.notice(format!("skipped {path}: {reason}"));
        Ok(None)
    }

    pub async fn record_all(
        &self,
        work: impl ExactSizeIterator<Item = impl Future<Output = Result<(), RemoteError>>>,
    ) -> Result<(), RemoteError> {
        self.expect(work.len());
        let mut results = stream::iter(work).buffer_unordered(VISITS_IN_FLIGHT);
        while let Some(result) = results.next().await {
            self.record(result)?;
        }
        Ok(())
    }

    pub fn finish(self) -> anyhow::Result<()> {
        self.bar.finish_and_clear();
        anyhow::ensure!(self.failed.get() == 0, "some entries were skipped ({})", self.failed.get());
        Ok(())
    }
}
