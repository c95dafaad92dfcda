//! The errors of filesystem operations, and their only mapping to errno values. The matches have no `_` arm, so a new
//! refusal does not compile until it has an errno.

use fuser018::Errno;
use kfs_client::CallError;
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
    #[error("unsupported flag")]
    BadFlags,
}

impl FsError {
    /// A refusal decided locally, because the cache shows that the server would refuse.
    pub fn refused(refusal: Refusal) -> FsError {
        FsError::Call(CallError::Refused { refusal, at: Default::default(), order: 0, granted: Vec::new() })
    }

    /// The errno that the program sees.
    pub fn errno(&self) -> Errno {
        match self {
            FsError::Call(error) => call_errno(error),
            FsError::Name(NameError::TooLong) => Errno::ENAMETOOLONG,
            FsError::Name(NameError::Invalid) => Errno::EINVAL,
            FsError::Lost { errno, .. } => Errno::from_i32(*errno),
            FsError::LockLost => Errno::EIO,
            FsError::BadHandle(_) => Errno::EBADF,
            FsError::BufferFull { .. } => Errno::ETIMEDOUT,
            FsError::QuotaExceeded => Errno::EDQUOT,
            FsError::Owner => Errno::EPERM,
            FsError::Unsupported(_) => Errno::EOPNOTSUPP,
            FsError::NoAttribute => Errno::ENODATA,
            FsError::AttributeTooLarge => Errno::E2BIG,
            FsError::BadAcl => Errno::EINVAL,
            FsError::BufferTooSmall(_) => Errno::ERANGE,
            FsError::FileTooLarge { .. } => Errno::EFBIG,
            FsError::TargetTooLong => Errno::ENAMETOOLONG,
            FsError::Sealed { .. } => Errno::EIO,
            FsError::WrongAnswer { .. } => Errno::EIO,
            FsError::NotDirectory => Errno::ENOTDIR,
            FsError::NotLookedUp => Errno::ENOMEM,
            FsError::BadFlags => Errno::EINVAL,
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

fn call_errno(error: &CallError) -> Errno {
    match error {
        CallError::Refused { refusal, .. } => refusal_errno(*refusal),
        CallError::TimedOut { .. } => Errno::ETIMEDOUT,
        CallError::Interrupted => Errno::EINTR,
        CallError::ShutOut => Errno::EACCES,
        CallError::SessionLost => Errno::EIO,
        CallError::Closed => Errno::ENOTCONN,
        CallError::Overloaded => Errno::EAGAIN,
        CallError::Log(_) => Errno::EIO,
        CallError::Unsendable { .. } => Errno::EIO,
        CallError::WrongAnswer { .. } => Errno::EIO,
        CallError::ChunkMissing { .. } | CallError::Corrupt { .. } => Errno::EIO,
    }
}

fn refusal_errno(refusal: Refusal) -> Errno {
    match refusal {
        Refusal::NotFound => Errno::ENOENT,
        Refusal::Exists => Errno::EEXIST,
        Refusal::NotDirectory => Errno::ENOTDIR,
        Refusal::IsDirectory => Errno::EISDIR,
        Refusal::NotEmpty => Errno::ENOTEMPTY,
        Refusal::Stale => Errno::ESTALE,
        // Not ESTALE: Linux would retry the call, and so undo other clients' changes.
        Refusal::Overtaken | Refusal::NotWithoutEarlier => Errno::EBUSY,
        Refusal::Invalid => Errno::EINVAL,
        Refusal::CrossNamespace => Errno::EXDEV,
        Refusal::TooManyLinks => Errno::EMLINK,
        Refusal::NoAttribute => Errno::ENODATA,
        Refusal::TooLarge => Errno::EFBIG,
        Refusal::NotPermitted => Errno::EPERM,
        Refusal::NoSpace => Errno::ENOSPC,
        Refusal::QuotaExceeded => Errno::EDQUOT,
        Refusal::WouldBlock => Errno::EAGAIN,
        Refusal::Deadlock => Errno::EDEADLK,
        Refusal::NoLocks => Errno::ENOLCK,
        Refusal::Cancelled => Errno::EINTR,
        // These indicate a bug or version mismatch in kfs, not a mistake by the caller.
        Refusal::ForeignChunk
        | Refusal::NumberReused
        | Refusal::SessionEnded
        | Refusal::NotDelegated
        | Refusal::Again => Errno::EIO,
        Refusal::NotUnderstood => Errno::ENOTSUP,
        Refusal::UserExists => Errno::EEXIST,
        Refusal::NoSuchUser => Errno::ENOENT,
        Refusal::Conflict => Errno::EAGAIN,
    }
}
