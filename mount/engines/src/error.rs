//! The one error of everything above the client: the engines, sync, the library and the commands.
//!
//! Callers decide by its [`Kind`], never by its text or its source. An error of another type converts only if
//! `error/convert.rs` gives it a kind.

mod convert;
#[cfg(feature = "database")]
mod database;
mod hint;
mod kind;

pub use crate::{bail, ensure, message};
pub use hint::Hint;
pub use kind::{Busy, Cause, Kind};

use std::fmt::{self, Debug, Display};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// `{}` prints the outermost message, and `{:#}` its causes too. Neither prints the hints.
pub struct Error(Box<Details>);

struct Details {
    kind: Kind,
    path: Option<String>,
    /// The message and its causes.
    source: anyhow::Error,
    hints: Vec<Hint>,
    has_advice: bool,
    errno: Option<i32>,
}

/// Adds a message in front of an error's, or makes an error of `None`.
pub trait Context<T>: Sized {
    fn with_context<M: Display>(self, message: impl FnOnce() -> M) -> Result<T>;

    fn context(self, message: impl Display) -> Result<T> {
        self.with_context(|| message)
    }
}

impl Error {
    pub fn new(kind: Kind, message: impl Display) -> Error {
        Error::with_source(kind, anyhow::Error::msg(format!("{message:#}")))
    }

    /// An error that no caller treats specially.
    pub fn other(message: impl Display) -> Error {
        Error::new(Kind::Other, message)
    }

    /// [`Error::other`] for the error of a library that the engines do not know.
    pub fn wrap(source: impl std::error::Error + Send + Sync + 'static) -> Error {
        Error::with_source(Kind::Other, source)
    }

    pub fn kind(&self) -> Kind {
        self.0.kind
    }

    /// The path that the message names, escaped for terminals.
    pub fn path(&self) -> Option<&str> {
        self.0.path.as_deref()
    }

    pub fn hints(&self) -> &[Hint] {
        &self.0.hints
    }

    /// Whether the message ends with what to do.
    pub fn has_advice(&self) -> bool {
        self.0.has_advice
    }

    /// The number of a failed system call.
    pub fn errno(&self) -> Option<i32> {
        self.0.errno
    }

    pub fn with_kind(mut self, kind: Kind) -> Error {
        self.0.kind = kind;
        self
    }

    /// Records the path that the message already names.
    pub fn with_path(mut self, path: impl Into<String>) -> Error {
        self.0.path = Some(path.into());
        self
    }

    pub fn with_hint(mut self, hint: Hint) -> Error {
        self.0.hints.push(hint);
        self
    }

    /// Appends what to do, in words that suit every interface.
    pub fn with_advice(mut self, advice: impl Display) -> Error {
        self.0.source = anyhow::Error::msg(format!("{:#}; {advice}", self.0.source));
        self.0.has_advice = true;
        self
    }

    pub fn context(mut self, message: impl Display) -> Error {
        self.0.source = self.0.source.context(message.to_string());
        self
    }

    pub(crate) fn with_source(kind: Kind, source: impl Into<anyhow::Error>) -> Error {
        let source = source.into();
        Error(Box::new(Details { kind, path: None, source, hints: Vec::new(), has_advice: false, errno: None }))
    }
}

impl Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(&self.0.source, out)
    }
}

impl Debug for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}: {:?}", self.0.kind, self.0.source)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source.source()
    }
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    fn with_context<M: Display>(self, message: impl FnOnce() -> M) -> Result<T> {
        self.map_err(|error| error.into().context(message()))
    }
}

impl<T> Context<T> for Option<T> {
    fn with_context<M: Display>(self, message: impl FnOnce() -> M) -> Result<T> {
        self.ok_or_else(|| Error::other(message()))
    }
}

/// `Ok` for a closure or an async block whose error type nothing else fixes.
pub fn ok<T>(value: T) -> Result<T> {
    Ok(value)
}

/// Formats an [`Error::other`].
#[macro_export]
macro_rules! message {
    ($($text:tt)+) => {
        $crate::error::Error::other(format_args!($($text)+))
    };
}

/// Returns an error, or a [`message!`].
#[macro_export]
macro_rules! bail {
    ($text:literal $($arguments:tt)*) => {
        return Err($crate::message!($text $($arguments)*))
    };
    ($error:expr $(,)?) => {
        return Err($crate::error::Error::from($error))
    };
}

/// [`bail!`] unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($error:tt)+) => {
        if !$condition {
            $crate::bail!($($error)+)
        }
    };
}
