//! The errors of filesystem operations, and their only mapping to errno values. The matches have no `_` arm, so a new
//! refusal does not compile until it has an errno.

use kfs_client::CallError;
use kfs_client::content::ReadError;
use proto::NameError;
use proto::message::Refusal;
use std::time::Duration;

/// The reason that a filesystem operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FsError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Name(#[from] NameError),
    /// The server could not store an earlier write or change.
    #[error("an earlier change to inode {ino} could not be saved and is lost: {reason}")]
    Lost { ino: u64, reason: String, errno: i32 },
    /// The handle's locks were lost when their session ended.
    #[error("a lock taken on this open file was lost; open the file again")]
    LockLost,
    #[error("{0} is not open")]
    BadHandle(u64),
    #[error("the write buffer has been full for {waited:?}; kfs status shows what is pending")]
    BufferFull { waited: Duration },
    #[error("quota exceeded")]
    QuotaExceeded,
    #[error("only the mounting user may own files here; mount as root to keep other owners")]
    Owner,
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error("no such extended attribute")]
    NoAttribute,
    #[error("an extended attribute's name or value is too large")]
    AttributeTooLarge,
    #[error("invalid access control list")]
    BadAcl,
    #[error("the buffer is too small for the value of {0} bytes")]
    BufferTooSmall(usize),
    #[error("a file cannot be larger than {max} bytes")]
    FileTooLarge { max: u64 },
    #[error("a symlink's target has more than 4095 bytes")]
    TargetTooLong,
    #[error("cannot decrypt {what} with this namespace's keys: {reason}")]
    Sealed { what: &'static str, reason: String },
    #[error("{op} got a reply meant for another operation")]
    WrongAnswer { op: &'static str },
    #[error("not a directory")]
    NotDirectory,
    /// Fails a lookup without making the kernel drop its cached directory entry.
    #[error("cannot look up a name that may be a mountpoint")]
    NotLookedUp,
    #[error("the shared folder has members, so it cannot be removed or replaced")]
    HasMembers,
    #[error("unsupported flag")]
    BadFlags,
}

impl From<ReadError> for FsError {
    fn from(error: ReadError) -> FsError {
        match error {
            ReadError::Call(error) => FsError::Call(error),
            ReadError::Unreadable(reason) => FsError::Sealed { what: "content", reason },
        }
    }
}

impl FsError {
    /// A refusal decided locally, because the cache shows that the server would refuse.
    pub fn refused(refusal: Refusal) -> FsError {
        FsError::Call(CallError::Refused { refusal, at: Default::default(), order: 0, granted: Vec::new() })
    }

    /// The errno that the program sees.
    pub fn errno(&self) -> i32 {
        match self {
            FsError::Call(error) => call_errno(error),
            FsError::Name(NameError::TooLong) => libc::ENAMETOOLONG,
            FsError::Name(NameError::Invalid) => libc::EINVAL,
            FsError::Lost { errno, .. } => *errno,
            FsError::LockLost => libc::EIO,
            FsError::BadHandle(_) => libc::EBADF,
            FsError::BufferFull { .. } => libc::ETIMEDOUT,
            FsError::QuotaExceeded => libc::EDQUOT,
            FsError::Owner => libc::EPERM,
            FsError::Unsupported(_) => libc::EOPNOTSUPP,
            FsError::NoAttribute => libc::ENODATA,
            FsError::AttributeTooLarge => libc::E2BIG,
            FsError::BadAcl => libc::EINVAL,
            FsError::BufferTooSmall(_) => libc::ERANGE,
            FsError::FileTooLarge { .. } => libc::EFBIG,
            FsError::TargetTooLong => libc::ENAMETOOLONG,
            FsError::Sealed { .. } => libc::EIO,
            FsError::WrongAnswer { .. } => libc::EIO,
            FsError::NotDirectory => libc::ENOTDIR,
            FsError::NotLookedUp => libc::ENOMEM,
            FsError::HasMembers => libc::EBUSY,
            FsError::BadFlags => libc::EINVAL,
        }
    }

    /// Whether the call failed without a definite result: it was not refused or interrupted, and the name was valid.
    pub fn is_silence(&self) -> bool {
        !matches!(self, FsError::Call(CallError::Refused { .. } | CallError::Interrupted) | FsError::Name(_))
    }

    /// Whether the operation was refused for this reason.
    pub fn is(&self, refusal: Refusal) -> bool {
        matches!(self, FsError::Call(CallError::Refused { refusal: r, .. }) if *r == refusal)
    }
}

fn call_errno(error: &CallError) -> i32 {
    match error {
        CallError::Refused { refusal, .. } => refusal_errno(*refusal),
        CallError::TimedOut { .. } | CallError::NotOpened { .. } => libc::ETIMEDOUT,
        CallError::Interrupted => libc::EINTR,
        CallError::ShutOut => libc::EACCES,
        CallError::SessionLost => libc::EIO,
        CallError::Closed => libc::ENOTCONN,
        CallError::Overloaded => libc::EAGAIN,
        CallError::Log(_) => libc::EIO,
        CallError::Unsendable { .. } => libc::EIO,
        CallError::WrongAnswer { .. } => libc::EIO,
        CallError::ChunkMissing { .. } | CallError::Corrupt { .. } => libc::EIO,
    }
}

fn refusal_errno(refusal: Refusal) -> i32 {
    match refusal {
        Refusal::NotFound => libc::ENOENT,
        Refusal::Exists => libc::EEXIST,
        Refusal::NotDirectory => libc::ENOTDIR,
        Refusal::IsDirectory => libc::EISDIR,
        Refusal::NotEmpty => libc::ENOTEMPTY,
        Refusal::Stale => libc::ESTALE,
        // Not ESTALE: Linux would retry the call, and so undo other clients' changes.
        Refusal::Overtaken | Refusal::NotWithoutEarlier => libc::EBUSY,
        Refusal::Invalid => libc::EINVAL,
        Refusal::CrossNamespace => libc::EXDEV,
        Refusal::TooManyLinks => libc::EMLINK,
        Refusal::NoAttribute => libc::ENODATA,
        Refusal::TooLarge => libc::EFBIG,
        Refusal::NotPermitted => libc::EPERM,
        Refusal::NoSpace => libc::ENOSPC,
        Refusal::QuotaExceeded => libc::EDQUOT,
        Refusal::WouldBlock => libc::EAGAIN,
        Refusal::Deadlock => libc::EDEADLK,
        Refusal::NoLocks => libc::ENOLCK,
        Refusal::Cancelled => libc::EINTR,
        // These indicate a bug or version mismatch in kfs, not a mistake by the caller.
        Refusal::ForeignChunk
        | Refusal::NumberReused
        | Refusal::SessionEnded
        | Refusal::NotDelegated
        | Refusal::Again => libc::EIO,
        Refusal::NotUnderstood => libc::ENOTSUP,
        Refusal::UserExists => libc::EEXIST,
        Refusal::NoSuchUser => libc::ENOENT,
        Refusal::Conflict | Refusal::Moved => libc::EAGAIN,
    }
}
