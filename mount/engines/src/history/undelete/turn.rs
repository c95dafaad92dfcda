//! Keeps the notices, questions and progress bars of concurrent paths in the order of those paths.

use crate::error::{Error, Hint, Result};
use crate::report::{Reporter, Work};
use futures_util::future::BoxFuture;
use indicatif::ProgressBar;
use kfs_base::mutex::lock;
use std::sync::Mutex;
use tokio::sync::watch;

/// The reporter of one path. It stays silent until all earlier paths have finished, so nothing covers a question.
pub struct Turn<'a> {
    reporter: &'a dyn Reporter,
    /// The number of paths that have finished.
    finished: &'a watch::Sender<usize>,
    index: usize,
    held: Mutex<Vec<(String, Vec<Hint>)>>,
}

impl<'a> Turn<'a> {
    pub fn new(reporter: &'a dyn Reporter, finished: &'a watch::Sender<usize>, index: usize) -> Turn<'a> {
        Turn { reporter, finished, index, held: Mutex::default() }
    }

    fn has_come(&self) -> bool {
        *self.finished.borrow() == self.index
    }

    fn flush(&self) {
        lock(&self.held).drain(..).for_each(|(text, hints)| self.reporter.advise(text, &hints));
    }
}

impl Reporter for Turn<'_> {
    fn notice(&self, text: String) {
        self.advise(text, &[]);
    }

    fn advise(&self, text: String, hints: &[Hint]) {
        lock(&self.held).push((text, hints.to_vec()));
        if self.has_come() {
            self.flush();
        }
    }

    fn failure(&self, error: &Error) {
        if self.has_come() {
            self.flush();
            self.reporter.failure(error);
        } else {
            self.advise(format!("{error:#}"), error.hints());
        }
    }

    fn confirm(&self, effect: String, remedy: Hint) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.finished.subscribe().wait_for(|finished| *finished == self.index).await?;
            self.flush();
            self.reporter.confirm(effect, remedy).await
        })
    }

    fn progress(&self, work: Work) -> ProgressBar {
        if self.has_come() { self.reporter.progress(work) } else { work.counter() }
    }
}

/// An interrupted command prints its notices too.
impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}
