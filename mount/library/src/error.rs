//! The handle's error type, and the kind of each error of the engines.

use kfs_base::escape::shown;
use kfs_client::LostChanges;
use kfs_engines::remote::session::{Cause, SessionError};
use kfs_engines::remote::{Advised, RemoteError};
use kfs_engines::transfer::download::Overwritten;
use kfs_engines::watch::WatchError;
use proto::message::Refusal;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io;

/// The result of the calls of [`Kfs`](super::Kfs).
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A kind for programs and a message for users. Streams wrap it in an [`io::Error`], and `Error::from` unwraps it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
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

impl Error {
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(super) fn new(kind: ErrorKind, message: impl Display) -> Error {
        Error { kind, message: format!("{message:#}") }
    }

    pub(super) fn at(path: &OsStr, kind: ErrorKind, reason: impl Display) -> Error {
        Error { kind, message: format!("{}: {reason:#}", shown(path)) }
    }

    pub(super) fn from_engine(error: impl Into<anyhow::Error>) -> Error {
        let error: anyhow::Error = error.into();
        Error::new(engine_kind(&error), error)
    }

    pub(super) fn from_engine_at(path: &OsStr, error: anyhow::Error) -> Error {
        match engine_kind(&error) {
            // These come from `ensure_file`, which has named the path.
            kind @ (ErrorKind::IsADirectory | ErrorKind::InvalidInput) if error.is::<Error>() => {
                Error::new(kind, error)
            }
            kind if matches!(error.downcast_ref(), Some(RemoteError::Moved { .. } | RemoteError::Changed { .. })) => {
                Error::new(kind, error)
            }
            // Reword these errors, because the engines' messages name commands and flags.
            kind @ ErrorKind::Changed => Error::at(path, kind, "changed during the transfer; try again"),
            kind @ ErrorKind::CrossesShares => {
                Error::at(path, kind, "a shared folder cannot move into another share; copy it instead")
            }
            kind if matches!(error.downcast_ref(), Some(SessionError::Refused(Refusal::Stale))) => {
                Error::at(path, kind, "it or its directory was removed or moved into a share meanwhile")
            }
            kind if error.is::<RemoteError>() || error.is::<WatchError>() => Error::new(kind, error),
            kind => Error::at(path, kind, error),
        }
    }
}

/// The kinds that `std::io` has too.
const IO_KINDS: [(ErrorKind, io::ErrorKind); 12] = [
    (ErrorKind::NotFound, io::ErrorKind::NotFound),
    (ErrorKind::AlreadyExists, io::ErrorKind::AlreadyExists),
    (ErrorKind::NotADirectory, io::ErrorKind::NotADirectory),
    (ErrorKind::IsADirectory, io::ErrorKind::IsADirectory),
    (ErrorKind::DirectoryNotEmpty, io::ErrorKind::DirectoryNotEmpty),
    (ErrorKind::InvalidInput, io::ErrorKind::InvalidInput),
    (ErrorKind::PermissionDenied, io::ErrorKind::PermissionDenied),
    (ErrorKind::CrossesShares, io::ErrorKind::CrossesDevices),
    (ErrorKind::QuotaExceeded, io::ErrorKind::QuotaExceeded),
    (ErrorKind::StorageFull, io::ErrorKind::StorageFull),
    (ErrorKind::Unsupported, io::ErrorKind::Unsupported),
    (ErrorKind::HasMembers, io::ErrorKind::ResourceBusy),
];

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = IO_KINDS.iter().find(|(own, _)| *own == error.kind).map_or(io::ErrorKind::Other, |(_, kind)| *kind);
        io::Error::new(kind, error)
    }
}

/// A local error becomes [`ErrorKind::Other`], so that it cannot pass for one about a remote file.
impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        error.downcast::<Error>().unwrap_or_else(|local| Error::new(ErrorKind::Other, local))
    }
}

pub fn engine_kind(error: &anyhow::Error) -> ErrorKind {
    (error.downcast_ref().map(Error::kind))
        .or_else(|| error.downcast_ref().map(remote_kind))
        .or_else(|| error.downcast_ref().map(session_kind))
        .or_else(|| error.downcast_ref().map(watch_kind))
        .or_else(|| error.downcast_ref().map(Cause::of_log).map(cause_kind))
        .or_else(|| error.downcast_ref().map(Cause::of_call).map(cause_kind))
        .or_else(|| error.downcast_ref().map(Cause::of_connect).map(cause_kind))
        .or_else(|| error.downcast_ref().map(Cause::of_account).map(cause_kind))
        .or_else(|| error.downcast_ref().map(|advised: &Advised| engine_kind(&advised.error)))
        .or_else(|| error.is::<Overwritten>().then_some(ErrorKind::Changed))
        .or_else(|| error.is::<LostChanges>().then_some(ErrorKind::Lost))
        .unwrap_or(ErrorKind::Other)
}

fn watch_kind(error: &WatchError) -> ErrorKind {
    match error {
        WatchError::Expired(_) | WatchError::Diverged(_) | WatchError::BecameShare(_) | WatchError::ShareMoved(_) => {
            ErrorKind::Expired
        }
        WatchError::Remote(error) => remote_kind(error),
    }
}

fn remote_kind(error: &RemoteError) -> ErrorKind {
    match error {
        RemoteError::NotFound { .. } | RemoteError::NoDirectory { .. } => ErrorKind::NotFound,
        RemoteError::NotPermitted { .. } => ErrorKind::PermissionDenied,
        RemoteError::Refused { refusal, .. } => refusal_kind(*refusal),
        RemoteError::IsDirectory { .. } => ErrorKind::IsADirectory,
        RemoteError::IntoItself { .. } | RemoteError::BadName { .. } | RemoteError::OutsideShares { .. } => {
            ErrorKind::InvalidInput
        }
        RemoteError::Failed { why, .. } | RemoteError::LockedShare { why, .. } => session_kind(why),
        RemoteError::Moved { .. } | RemoteError::Changed { .. } => ErrorKind::Changed,
        RemoteError::Expired { .. } => ErrorKind::Expired,
        RemoteError::CrossShare { .. } => ErrorKind::CrossesShares,
        RemoteError::HasMembers { .. } => ErrorKind::HasMembers,
        RemoteError::Connect(error) => cause_kind(Cause::of_connect(error)),
    }
}

fn session_kind(error: &SessionError) -> ErrorKind {
    match error {
        SessionError::Refused(refusal) => refusal_kind(*refusal),
        SessionError::Failed(failure) => cause_kind(failure.cause),
    }
}

fn cause_kind(cause: Cause) -> ErrorKind {
    match cause {
        Cause::Transient => ErrorKind::Unavailable,
        Cause::Refused(refusal) => refusal_kind(refusal),
        Cause::LoginRefused => ErrorKind::LoginRefused,
        Cause::NoShare => ErrorKind::NotFound,
        Cause::NoTopic => ErrorKind::Config,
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
    use proto::message::AccountRefusal;

    fn kind(error: impl Into<SessionError>) -> ErrorKind {
        session_kind(&error.into())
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
