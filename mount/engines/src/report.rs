//! How engines report to their caller. They print nothing themselves.

use crate::error::{Error, Hint, Kind, Result};
use crate::remote::is_short_lived;
use futures_util::future::BoxFuture;
use indicatif::{ProgressBar, ProgressDrawTarget};
use kfs_base::escape::shown;
use std::cell::{Cell, RefCell};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub trait Reporter: Send + Sync {
    /// One line for the user, with names already escaped.
    fn notice(&self, text: String);

    /// A notice that a command continues with the hints.
    fn advise(&self, text: String, _: &[Hint]) {
        self.notice(text);
    }

    /// One path has failed, and the command continues.
    fn failure(&self, error: &Error) {
        self.advise(format!("{error:#}"), error.hints());
    }

    /// Fails unless the user consents to a loss. `effect` is a clause such as "this deletes 3 files".
    fn confirm(&self, effect: String, remedy: Hint) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Err(Error::other(effect).with_hint(remedy))))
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

/// Marks the failure of a source that was removed after it was listed.
pub fn vanished(error: Error, path: &Path, is_dir: bool) -> Error {
    let is_short_lived = !is_dir && is_short_lived(path.file_name().unwrap_or_default().as_bytes());
    let path = shown(path);
    error.context(format!("{path} has vanished")).with_kind(Kind::Vanished { is_short_lived }).with_path(path)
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
        let error: Error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error.into(),
        };
        let kind = error.kind();
        if kind.is_connection_failure() || matches!(kind, Kind::Output { .. }) || (self.is_fatal)(&error) {
            return Err(error);
        }
        self.add(error);
        Ok(None)
    }

    pub fn add(&self, error: Error) {
        match error.kind() {
            Kind::Vanished { is_short_lived: true } => return,
            Kind::Vanished { is_short_lived: false } => {}
            _ => self.is_serious.set(true),
        }
        self.last.replace(Some(error)).iter().for_each(|earlier| self.reporter.failure(earlier));
    }

    /// Whether a path has failed that has not just [`vanished`].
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
