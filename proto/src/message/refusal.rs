//! The reasons for which the server rejects a request.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("no such file or directory")]
    NotFound,
    #[error("the name already exists")]
    Exists,
    #[error("not a directory")]
    NotDirectory,
    #[error("is a directory")]
    IsDirectory,
    #[error("the directory is not empty")]
    NotEmpty,
    /// The inode does not exist (any more).
    #[error("no such inode")]
    Stale,
    #[error("not valid for this inode")]
    Invalid,
    #[error("the inode belongs to another namespace")]
    CrossNamespace,
    #[error("too many links")]
    TooManyLinks,
    #[error("no such extended attribute")]
    NoAttribute,
    #[error("too large")]
    TooLarge,
    #[error("permission denied for this session")]
    NotPermitted,
    /// A write references a chunk that its session did not upload.
    #[error("the chunk is not available to this session")]
    ForeignChunk,
    #[error("no space is left on the server")]
    NoSpace,
    #[error("quota exceeded")]
    QuotaExceeded,
    /// The number was used before with other content.
    #[error("the request number was already used for another request")]
    NumberReused,
    /// The request is authentic, but the cluster's machine version cannot decode it.
    #[error("the server cannot decode the request: it is older than the client, or the client is faulty")]
    NotUnderstood,
    /// The session has ended (expired, replaced, closed, revoked); log in again.
    #[error("the session has ended")]
    SessionEnded,
    /// Another owner holds a conflicting lock.
    #[error("locked by someone else")]
    WouldBlock,
    /// The holder of a conflicting lock is waiting for the requester.
    #[error("waiting for the lock would be a deadlock")]
    Deadlock,
    /// The file or the session has reached its limit of locks.
    #[error("too many locks")]
    NoLocks,
    /// The request was completed locally, but the session's delegation had ended before it arrived.
    #[error("the delegation has ended")]
    NotDelegated,
    /// The request was not executed, and the client must send it again. It could not stay queued for another session's
    /// delegation, or its session ended meanwhile, or it is a duplicate metadata read that arrived after later changes.
    #[error("the request must be retried")]
    Again,
    /// Another client has changed the target since the position in [`super::Request::seen`].
    #[error("conflicts with another client's change")]
    Overtaken,
    /// The request would remove or replace data after an earlier change was rejected. That change may have been the
    /// copy of this data.
    #[error("rejected because an earlier change failed")]
    NotWithoutEarlier,
    /// The session has given up waiting ([`super::SessionOp::Cancel`]).
    #[error("cancelled")]
    Cancelled,
    #[error("the user already exists")]
    UserExists,
    #[error("no such user")]
    NoSuchUser,
    /// The state that the request was based on has changed. Read it again and retry.
    #[error("changed concurrently; try again")]
    Conflict,
    /// A [`super::Guard`]'s path no longer leads to its inode, which has another one.
    #[error("it or a directory above it was moved meanwhile")]
    Moved,
}
