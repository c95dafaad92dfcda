//! Errors that name a remote path.

use super::session::SessionError;
use crate::error::{Cause, Error, Hint, Kind};
use kfs_base::escape::printable;
use kfs_client::ConnectError;
use proto::message::Refusal;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// An error of an operation on a remote path.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error("{path}: no such file or directory")]
    NotFound { path: String },
    #[error("{path}: no such directory")]
    NoDirectory { path: String },
    #[error("{path}: permission denied")]
    NotPermitted { path: String },
    #[error("{path}: {refusal}")]
    Refused { path: String, refusal: Refusal },
    #[error("{path}: is a directory")]
    IsDirectory { path: String },
    #[error("{path}: cannot be moved into itself")]
    IntoItself { path: String },
    #[error("{path}: invalid name ({reason})")]
    BadName { path: String, reason: &'static str },
    #[error("{path}: {why}")]
    Failed { path: String, why: SessionError },
    /// The share does not open. Unlike `Failed`, this does not concern other paths.
    #[error("{path}: {why}")]
    LockedShare { path: String, why: SessionError },
    #[error("{path}: this version has expired or is incomplete; `kfs history` shows the available range")]
    Expired { path: String },
    #[error("{path}: not inside a share; `kfs shares` lists them")]
    OutsideShares { path: String },
    #[error("{path}: a shared folder cannot be moved into another share; copy it instead")]
    CrossShare { path: String },
    #[error(
        "{path}: a shared folder with members can be emptied, but not removed or replaced; run `kfs unshare` first"
    )]
    HasMembers { path: String },
    #[error("{path}: it or a directory above it was moved meanwhile, so kfs has left it alone; try again")]
    Moved { path: String },
    #[error("{path}: it has changed since it was listed, so it stays")]
    Changed { path: String },
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl From<RemoteError> for Error {
    fn from(error: RemoteError) -> Error {
        let (kind, path) = match &error {
            RemoteError::NotFound { path } => (Kind::NotFound, path),
            RemoteError::NoDirectory { path } => (Kind::NoDirectory, path),
            RemoteError::NotPermitted { path } => (Kind::Refused(Refusal::NotPermitted), path),
            RemoteError::Refused { path, refusal } => (Kind::Refused(*refusal), path),
            RemoteError::IsDirectory { path } => (Kind::Refused(Refusal::IsDirectory), path),
            RemoteError::IntoItself { path } | RemoteError::BadName { path, .. } => (Kind::InvalidInput, path),
            RemoteError::Failed { path, why } => (why.kind(), path),
            RemoteError::LockedShare { path, why } => (Kind::Login(why.cause()), path),
            RemoteError::Expired { path } => (Kind::Expired, path),
            RemoteError::OutsideShares { path } => (Kind::OutsideShares, path),
            RemoteError::CrossShare { path } => (Kind::CrossesShares, path),
            RemoteError::HasMembers { path } => (Kind::HasMembers, path),
            RemoteError::Moved { path } => (Kind::Moved, path),
            RemoteError::Changed { path } => (Kind::Changed, path),
            RemoteError::Connect(cause) => return Error::with_source(Kind::Login(Cause::of_connect(cause)), error),
        };
        let path = path.clone();
        let needs_recursion = matches!(error, RemoteError::IsDirectory { .. });
        let converted = Error::with_source(kind, error).with_path(path);
        if needs_recursion { converted.with_hint(Hint::RemoveRecursively) } else { converted }
    }
}

impl RemoteError {
    /// Returns a function that adds `path` to a call's error.
    pub fn call<E: Into<SessionError>>(path: &OsStr) -> impl Fn(E) -> RemoteError {
        let path = printable(path.as_bytes());
        move |error| {
            let path = path.clone();
            match error.into() {
                SessionError::Refused(Refusal::NotFound | Refusal::Stale) => RemoteError::NotFound { path },
                SessionError::Refused(Refusal::NotPermitted) => RemoteError::NotPermitted { path },
                SessionError::Refused(Refusal::Moved) => RemoteError::Moved { path },
                SessionError::Refused(refusal) => RemoteError::Refused { path, refusal },
                why => RemoteError::Failed { path, why },
            }
        }
    }
}

/// The error for a reply of an unexpected type.
pub fn wrong(path: &OsStr) -> RemoteError {
    RemoteError::Failed { path: printable(path.as_bytes()), why: SessionError::wrong_reply() }
}

pub fn no_directory(path: &OsStr) -> RemoteError {
    RemoteError::NoDirectory { path: printable(path.as_bytes()) }
}
