//! The client's errors.

use super::MAX_WAITING;
use crate::leases::Grant;
use proto::Position;
use proto::chunk::ChunkName;
use proto::log::LogError;
use proto::message::{AccountRefusal, Lease, Refusal, UserName};
use std::time::Duration;

/// Why connecting failed.
#[derive(Debug, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum ConnectError {
    #[error("cannot log in as {user}: wrong user name or password, or a revoked device or disabled user")]
    WrongLogin { user: UserName },
    #[error("{user} was removed and added again, so this mount's keys are invalid; mount again")]
    AnotherUser { user: UserName },
    #[error("cannot log in as {user}: too many failed attempts; try again in {} s", retry.as_secs_f64().ceil())]
    SlowDown { user: UserName, retry: Duration },
    #[error(
        "Kafka is reachable at {brokers}, but no kfs-server with prefix {prefix:?} replied within {} s; start \
         kfs-server, or check the prefix",
        waited.as_secs()
    )]
    NoServer { brokers: String, prefix: String, waited: Duration },
    #[error(
        "the cluster is too old for this kfs, which needs machine version {needed}; upgrade the servers first, and run \
         them without --machine-version (`kfs-server status` shows their versions)"
    )]
    OldServers { needed: u32 },
    #[error("the servers no longer support this release of kfs; upgrade kfs on this machine")]
    OldClient,
    #[error("invalid reply from the server ({reason}); check that the server and client versions are compatible")]
    Protocol { reason: String },
    #[error("cannot use the keys of {user}: {reason}")]
    Keys { user: UserName, reason: String },
    #[error("{reason}")]
    Settings { reason: String },
    /// The mount or sync whose login a command has borrowed is gone or silent.
    #[error("{reason}")]
    Lender { reason: String },
    /// An orphaned journal could not be replayed. A later attempt may succeed.
    #[error("cannot replay an earlier mount's journal: {error}; its changes are kept")]
    #[serde(skip)]
    Left { error: CallError },
    #[error(transparent)]
    Log(#[from] LogError),
}

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The server refused the request. A refusal can grant leases, for example to cache that a name is absent.
    #[error("{refusal}")]
    Refused { refusal: Refusal, at: Position, order: u64, granted: Vec<(Lease, Grant)> },
    #[error("no reply within {} s; if this was a change, it may still take effect", (waited.as_secs_f64() * 10.0).round() / 10.0)]
    TimedOut { waited: Duration },
    /// An eager session got no reply to its open.
    #[error("{reason}")]
    NotOpened { reason: String },
    #[error("interrupted; if this was a change, it may still take effect")]
    Interrupted,
    /// The server no longer accepts the client's credential.
    #[error(
        "authentication failed: the device was revoked, the password has changed or the user is disabled or removed; \
         run `kfs login` or give a valid password or credential, then repeat the command or mount again. If only \
         a share is affected, ask its owner for access"
    )]
    ShutOut,
    /// The session ended before the result was known. The request may have been applied.
    #[error("the session ended before the result was known")]
    SessionLost,
    #[error("the client is closed")]
    Closed,
    #[error("too many pending requests (the limit is {})", MAX_WAITING)]
    Overloaded,
    #[error(transparent)]
    Log(LogError),
    /// The request cannot be put into a record.
    #[error("cannot send the request: {reason}")]
    Unsendable { reason: String },
    #[error("{op} got a reply meant for another operation")]
    WrongAnswer { op: &'static str },
    #[error("the server does not have the chunk {chunk}")]
    ChunkMissing { chunk: ChunkName },
    #[error("the chunk {chunk} failed verification repeatedly")]
    Corrupt { chunk: ChunkName },
}

impl CallError {
    /// The server's refusal, if it is one.
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            CallError::Refused { refusal, .. } => Some(*refusal),
            _ => None,
        }
    }
}

/// Why a request about credentials or shares failed.
#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    #[error(transparent)]
    Refused(#[from] AccountRefusal),
    #[error(transparent)]
    Request(#[from] CallError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{0}")]
    Keys(String),
    /// The text is from [`crate::suspension`].
    #[error("{0}")]
    Suspended(String),
}

impl AccountError {
    pub(crate) const UNEXPECTED: AccountError = AccountError::Request(CallError::WrongAnswer { op: "account request" });

    pub fn refusal(&self) -> Option<AccountRefusal> {
        match self {
            AccountError::Refused(refusal) => Some(*refusal),
            _ => None,
        }
    }

    /// The caller's own credential is no longer valid.
    pub fn is_revoked(&self) -> bool {
        matches!(self, AccountError::Refused(AccountRefusal::Revoked) | AccountError::Request(CallError::ShutOut))
    }

    pub(crate) fn keys(error: impl ToString) -> AccountError {
        AccountError::Keys(error.to_string())
    }
}
