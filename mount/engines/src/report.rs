//! How engines report to their caller. They print nothing themselves.

use crate::remote::{is_connection_failure, is_short_lived};
use anyhow::{Error, Result};
use futures_util::future::BoxFuture;
use indicatif::{ProgressBar, ProgressDrawTarget};
use kfs_base::consent::NoConsent;
use kfs_base::escape::shown;
use kfs_base::print::PrintError;
use std::cell::{Cell, RefCell};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

pub trait Reporter: Send + Sync {
    /// One line for the user, with names already escaped.
    fn notice(&self, text: String);

    /// One path has failed, and the command continues.
    fn failure(&self, error: &Error) {
        self.notice(format!("{error:#}"));
    }

    /// Fails unless the user consents to a loss. The arguments are those of [`kfs_base::consent::require`].
    fn confirm(&self, effect: String, remedy: &str) -> BoxFuture<'_, Result<()>> {
        let refusal = NoConsent::Unanswered { effect, remedy: remedy.to_owned() };
        Box::pin(std::future::ready(Err(refusal.into())))
    }

    /// A counter that the engine advances, and drops when the work ends.
    fn progress(&self, work: Work) -> ProgressBar {
        work.counter()
    }
}

#[derive(Clone, Copy)]
pub enum Work {
    /// Counts bytes.
    Transfer { files: usize, bytes: u64 },
    /// Counts entries, for a step with this label. The total grows as the engine finds them.
    Entries(&'static str),
}

impl Work {
    /// A counter that draws nothing.
    pub fn counter(self) -> ProgressBar {
        let total = if let Work::Transfer { bytes, .. } = self { bytes } else { 1 };
        ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::hidden())
    }
}

/// The context of a failure whose source was removed after it was listed.
#[derive(Debug, thiserror::Error)]
#[error("{} has vanished", shown(.path))]
pub struct Vanished {
    pub path: PathBuf,
    pub is_dir: bool,
}

/// Lets a command continue after a path has failed. The last failure becomes its result, and the others are reported.
pub struct Failures<'a> {
    reporter: &'a dyn Reporter,
    last: RefCell<Option<Error>>,
    is_serious: Cell<bool>,
    is_fatal: fn(&Error) -> bool,
}

impl<'a> Failures<'a> {
    pub fn new(reporter: &'a dyn Reporter) -> Failures<'a> {
        Failures::ending_at(|_| false, reporter)
    }

    /// For a command that some more errors end.
    pub fn ending_at(is_fatal: fn(&Error) -> bool, reporter: &'a dyn Reporter) -> Failures<'a> {
        Failures { reporter, last: RefCell::default(), is_serious: Cell::new(false), is_fatal }
    }

    /// Notes the result for one path. Fails only if the connection or the output has failed, which ends the command.
    pub fn check<T>(&self, result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
        match result.map_err(Into::<Error>::into) {
            Ok(value) => return Ok(Some(value)),
            Err(error) if is_connection_failure(&error) || error.is::<PrintError>() || (self.is_fatal)(&error) => {
                return Err(error);
            }
            Err(error) => self.add(error),
        }
        Ok(None)
    }

    pub fn add(&self, error: Error) {
        if let Some(Vanished { path, is_dir: false }) = error.downcast_ref()
            && is_short_lived(path.file_name().unwrap_or_default().as_bytes())
        {
            return;
        }
        self.is_serious.update(|is_serious| is_serious || !error.is::<Vanished>());
        self.last.replace(Some(error)).iter().for_each(|earlier| self.reporter.failure(earlier));
    }

    /// Whether a path has failed that has not just [`Vanished`].
    pub fn is_serious(&self) -> bool {
        self.is_serious.get()
    }

    pub fn is_empty(&self) -> bool {
        self.last.borrow().is_none()
    }

    pub fn finish(&self) -> Result<()> {
        self.last.take().map_or(Ok(()), Err)
    }
}

/// A command that ends early still names every failed path.
impl Drop for Failures<'_> {
    fn drop(&mut self) {
        self.last.take().iter().for_each(|error| self.reporter.failure(error));
    }
}

pub struct Silent;

impl Reporter for Silent {
    fn notice(&self, _: String) {}
}
