//! The handle's error type, and what each interface makes of the engines' errors.

use kfs_base::escape::shown;
use kfs_engines::error::{self as engines, Cause, Kind};
use proto::message::Refusal;
use std::ffi::OsStr;
use std::io;

/// The result of the calls of [`Kfs`](super::Kfs).
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A kind for programs and a message for users. Streams wrap it in an [`io::Error`], and `Error::from` unwraps it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    /// The number of a failed local call.
    errno: Option<i32>,
}

/// The cause of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    NotFound,
    AlreadyExists,
    NotADirectory,
    IsADirectory,
    DirectoryNotEmpty,
    /// The path is malformed or reserved, or the call does not apply to it.
    InvalidInput,
    /// For example, the share is read-only, or the user lost it while a stream was open.
    PermissionDenied,
    /// A shared folder cannot move into another share.
    CrossesShares,
    QuotaExceeded,
    /// The server's disk is full.
    StorageFull,
    /// Another client overwrote the file during the transfer.
    Changed,
    /// The content is damaged or no longer stored, or this login lacks its key.
    Unreadable,
    /// The server no longer has the version, or the changes after the cursor; or the watched shared folder has moved.
    Expired,
    /// The settings, the credential file or the topics are missing or invalid.
    Config,
    /// Kafka or the server refuses the login, or has revoked it.
    LoginRefused,
    /// The request did not complete, usually because of an outage. A change may still take effect.
    Unavailable,
    /// The servers or this library need an upgrade.
    Unsupported,
    /// Kafka lost a change after acknowledging it.
    Lost,
    Other,
    /// A shared folder with members can be emptied, but not removed.
    HasMembers,
}

/// How the interfaces show an [`ErrorKind`].
pub struct Presentation {
    /// The `kind` in a command's JSON.
    pub name: &'static str,
    /// The command's detailed exit code.
    pub code: u8,
    io: io::ErrorKind,
    /// A class in Python's `_errors.py`. `OSError` chooses its subclass from the number.
    exception: &'static str,
    errno: i32,
}

impl Error {
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Not a `From`, which would make the engines' type a part of the public API.
    pub(super) fn from_engine(error: impl Into<engines::Error>) -> Error {
        Error::of(&error.into())
    }

    pub(super) fn of(error: &engines::Error) -> Error {
        Error { kind: public_kind(error.kind()), message: format!("{error:#}"), errno: error.errno() }
    }

    /// The name of Python's exception, and its arguments.
    pub(super) fn for_python(&self) -> (&'static str, i32, &str) {
        let Presentation { exception, errno, .. } = present(self.kind);
        let local = if self.kind == ErrorKind::Other { self.errno } else { None };
        (exception, local.unwrap_or(errno), &self.message)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        io::Error::new(present(error.kind).io, error)
    }
}

/// A local error becomes [`ErrorKind::Other`], so that it cannot pass for one about a remote file.
impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        error.downcast::<Error>().unwrap_or_else(Error::from_engine)
    }
}

pub(super) fn error_at(path: &OsStr, kind: Kind, reason: &str) -> engines::Error {
    let path = shown(path);
    engines::Error::new(kind, format!("{path}: {reason}")).with_path(path)
}

/// Adds `path` to an error that names none.
pub(super) fn located(path: &OsStr, error: engines::Error) -> engines::Error {
    match error.kind() {
        _ if error.path().is_some() => error,
        kind @ Kind::Refused(Refusal::Stale) => {
            error_at(path, kind, "it or its directory was removed or moved into a share meanwhile")
        }
        kind @ Kind::Refused(Refusal::Conflict | Refusal::Overtaken | Refusal::Moved) => {
            error_at(path, kind, "changed during the transfer; try again")
        }
        _ => error.context(shown(path)).with_path(shown(path)),
    }
}

pub fn present(kind: ErrorKind) -> Presentation {
    use io::ErrorKind as Io;
    let (name, code, io, exception, errno) = match kind {
        ErrorKind::NotFound => ("not_found", 3, Io::NotFound, "OSError", libc::ENOENT),
        ErrorKind::Unavailable => ("unavailable", 4, Io::Other, "OSError", libc::ETIMEDOUT),
        ErrorKind::LoginRefused => ("login_refused", 5, Io::Other, "LoginError", libc::EACCES),
        ErrorKind::PermissionDenied => ("permission_denied", 6, Io::PermissionDenied, "OSError", libc::EACCES),
        ErrorKind::QuotaExceeded => ("quota_exceeded", 7, Io::QuotaExceeded, "OSError", libc::EDQUOT),
        ErrorKind::StorageFull => ("storage_full", 8, Io::StorageFull, "OSError", libc::ENOSPC),
        ErrorKind::AlreadyExists => ("other", 1, Io::AlreadyExists, "OSError", libc::EEXIST),
        ErrorKind::NotADirectory => ("other", 1, Io::NotADirectory, "OSError", libc::ENOTDIR),
        ErrorKind::IsADirectory => ("other", 1, Io::IsADirectory, "OSError", libc::EISDIR),
        ErrorKind::DirectoryNotEmpty => ("other", 1, Io::DirectoryNotEmpty, "OSError", libc::ENOTEMPTY),
        ErrorKind::InvalidInput => ("other", 1, Io::InvalidInput, "OSError", libc::EINVAL),
        ErrorKind::CrossesShares => ("other", 1, Io::CrossesDevices, "OSError", libc::EXDEV),
        ErrorKind::HasMembers => ("other", 1, Io::ResourceBusy, "OSError", libc::EBUSY),
        ErrorKind::Unsupported => ("other", 1, Io::Unsupported, "OSError", libc::ENOTSUP),
        ErrorKind::Changed => ("other", 1, Io::Other, "FileChangedError", libc::ESTALE),
        ErrorKind::Expired => ("other", 1, Io::Other, "ExpiredError", libc::ENODATA),
        ErrorKind::Config => ("other", 1, Io::Other, "LoginError", libc::EACCES),
        ErrorKind::Unreadable | ErrorKind::Lost | ErrorKind::Other => ("other", 1, Io::Other, "OSError", libc::EIO),
    };
    Presentation { name, code, io, exception, errno }
}

pub fn public_kind(kind: Kind) -> ErrorKind {
    match kind {
        Kind::NotFound | Kind::NoDirectory | Kind::Vanished { .. } => ErrorKind::NotFound,
        Kind::Refused(refusal) => refusal_kind(refusal),
        Kind::InvalidInput | Kind::OutsideShares | Kind::Usage => ErrorKind::InvalidInput,
        Kind::CrossesShares => ErrorKind::CrossesShares,
        Kind::HasMembers => ErrorKind::HasMembers,
        Kind::Moved | Kind::Changed | Kind::Overwritten => ErrorKind::Changed,
        Kind::Expired | Kind::CursorLost => ErrorKind::Expired,
        Kind::Lost | Kind::RolledBack => ErrorKind::Lost,
        Kind::Call(cause) | Kind::Login(cause) => cause_kind(cause),
        Kind::Config => ErrorKind::Config,
        Kind::NoSource
        | Kind::Rewritten { .. }
        | Kind::Busy(_)
        | Kind::Local(_)
        | Kind::Output { .. }
        | Kind::Interrupted
        | Kind::Differs
        | Kind::InBackground
        | Kind::RootShared
        | Kind::Fatal
        | Kind::Damaged
        | Kind::Other => ErrorKind::Other,
    }
}

fn cause_kind(cause: Cause) -> ErrorKind {
    match cause {
        Cause::Transient => ErrorKind::Unavailable,
        Cause::Refused(refusal) => refusal_kind(refusal),
        Cause::WrongLogin | Cause::LoginRefused => ErrorKind::LoginRefused,
        Cause::NoShare => ErrorKind::NotFound,
        Cause::Config => ErrorKind::Config,
        Cause::Incompatible => ErrorKind::Unsupported,
        Cause::Unreadable => ErrorKind::Unreadable,
        Cause::Other => ErrorKind::Other,
    }
}

fn refusal_kind(refusal: Refusal) -> ErrorKind {
    match refusal {
        Refusal::NotFound | Refusal::Stale => ErrorKind::NotFound,
        Refusal::Exists => ErrorKind::AlreadyExists,
        Refusal::NotDirectory => ErrorKind::NotADirectory,
        Refusal::IsDirectory => ErrorKind::IsADirectory,
        Refusal::NotEmpty => ErrorKind::DirectoryNotEmpty,
        Refusal::Invalid => ErrorKind::InvalidInput,
        Refusal::NotPermitted => ErrorKind::PermissionDenied,
        Refusal::QuotaExceeded => ErrorKind::QuotaExceeded,
        Refusal::NoSpace => ErrorKind::StorageFull,
        Refusal::Conflict | Refusal::Overtaken | Refusal::Moved => ErrorKind::Changed,
        Refusal::NotUnderstood => ErrorKind::Unsupported,
        Refusal::SessionEnded | Refusal::Again => ErrorKind::Unavailable,
        _ => ErrorKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_client::{AccountError, CallError};
    use kfs_engines::remote::session::SessionError;
    use proto::message::AccountRefusal;

    fn kind(error: impl Into<SessionError>) -> ErrorKind {
        public_kind(error.into().kind())
    }

    /// A test with real programs causes the other kinds.
    #[test]
    fn the_rare_kinds_have_their_codes_and_exceptions() {
        for (kind, public, code, exception) in [
            (Kind::Refused(Refusal::NoSpace), ErrorKind::StorageFull, 8, ("OSError", libc::ENOSPC)),
            (Kind::Refused(Refusal::NotEmpty), ErrorKind::DirectoryNotEmpty, 1, ("OSError", libc::ENOTEMPTY)),
            (Kind::Overwritten, ErrorKind::Changed, 1, ("FileChangedError", libc::ESTALE)),
            (Kind::Call(Cause::Unreadable), ErrorKind::Unreadable, 1, ("OSError", libc::EIO)),
            (Kind::Login(Cause::Incompatible), ErrorKind::Unsupported, 1, ("OSError", libc::ENOTSUP)),
            (Kind::Lost, ErrorKind::Lost, 1, ("OSError", libc::EIO)),
        ] {
            let error = Error::of(&engines::Error::new(kind, "cause").context("call").with_advice("remedy"));
            assert_eq!((error.kind(), present(public).code), (public, code));
            assert_eq!(error.for_python(), (exception.0, exception.1, "call: cause; remedy"));
        }
    }

    #[test]
    fn only_transient_failures_are_unavailable() {
        let timeout = CallError::TimedOut { waited: std::time::Duration::ZERO };
        assert_eq!(kind(timeout.clone()), ErrorKind::Unavailable);
        assert_eq!(kind(AccountError::Request(timeout)), ErrorKind::Unavailable);
        assert_eq!(kind(CallError::ShutOut), ErrorKind::LoginRefused);
        assert_eq!(kind(AccountError::Refused(AccountRefusal::Revoked)), ErrorKind::LoginRefused);
        assert_eq!(kind(AccountError::Refused(AccountRefusal::NoSuchShare)), ErrorKind::NotFound);
        assert_eq!(kind(SessionError::Refused(Refusal::NotUnderstood)), ErrorKind::Unsupported);
        assert_eq!(kind(SessionError::wrong_reply()), ErrorKind::Other);
    }
}
