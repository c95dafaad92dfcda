//! The kinds of errors, and whether each ends a job or is worth a retry.

use kfs_client::{AccountError, CallError, ConnectError};
use proto::log::LogError;
use proto::message::{AccountRefusal, Refusal};
use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A remote path is missing.
    NotFound,
    /// A remote directory that the job needs is missing.
    NoDirectory,
    /// A local source is missing.
    NoSource,
    /// A source was removed after it was listed. A program's short-lived file may do that.
    Vanished {
        is_short_lived: bool,
    },
    Refused(Refusal),
    /// The path is malformed or reserved, or the call does not apply to it.
    InvalidInput,
    /// The path is `/Shared` or an owner in it.
    OutsideShares,
    CrossesShares,
    HasMembers,

    /// The path, or a directory above it, has moved since it was listed.
    Moved,
    /// The entry has changed since it was listed.
    Changed,
    /// A remote file has changed while it was read.
    Overwritten,
    /// A local file has changed while it was read.
    Rewritten {
        is_large: bool,
    },
    Busy(Busy),

    /// History lacks the version.
    Expired,
    /// A watch cannot continue, so only a scan finds the files that it has missed.
    CursorLost,
    /// Kafka has lost a change after acknowledging it.
    Lost,

    /// A request has failed without a refusal.
    Call(Cause),
    /// A login, a share or an account request has failed. Unlike `Call`, this does not concern other paths.
    Login(Cause),
    /// The settings or the credential cannot be used.
    Config,
    Local(io::ErrorKind),
    /// Standard output cannot be written, or its reader has left.
    Output {
        is_closed: bool,
    },

    /// The command line is wrong.
    Usage,
    Interrupted,
    /// A comparison has found a difference.
    Differs,
    /// The transfer continues in the background.
    InBackground,
    /// The server has lost changes that a sync has seen.
    RolledBack,
    /// A synced directory has become a share, or has moved.
    RootShared,
    /// A sync cannot continue without its user.
    Fatal,
    /// A local database is damaged.
    Damaged,
    Other,
}

/// A race with another program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Busy {
    #[error("it keeps changing")]
    Changed,
    #[error("a program has it open for writing; close it there")]
    Open,
    /// It ends by itself, so the path stays pending and never counts as an error.
    #[error("a program is overwriting it")]
    Overwriting,
    #[error("it depends on another change that has failed")]
    Blocked,
    #[error("it is a symlink to a missing file")]
    Dangling,
}

/// Why a request or a login has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A later attempt may succeed.
    Transient,
    Refused(Refusal),
    /// The server knows no such password or device.
    WrongLogin,
    LoginRefused,
    NoShare,
    /// A setting is invalid, or a topic is missing.
    Config,
    /// The servers or this client need an upgrade.
    Incompatible,
    Unreadable,
    Other,
}

/// When a retry can succeed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    /// Another program or client was faster, so a new look at the path may succeed.
    AtOnce,
    AfterOutage,
    Never,
}

impl Kind {
    /// Whether requests for other paths would fail too. Damaged content concerns only its file.
    pub fn is_connection_failure(self) -> bool {
        matches!(self, Kind::Call(cause) if cause != Cause::Unreadable)
    }

    /// Whether another program or client has got in the way.
    pub fn is_race(self) -> bool {
        self.retry() == Retry::AtOnce
    }

    pub fn is_outage(self) -> bool {
        self.retry() == Retry::AfterOutage
    }

    pub fn is_local(self) -> bool {
        matches!(self, Kind::Local(_) | Kind::NoSource)
    }

    /// Whether the quota or the server's disk is full.
    pub fn lacks_space(self) -> bool {
        matches!(self, Kind::Refused(Refusal::QuotaExceeded | Refusal::NoSpace))
    }

    fn retry(self) -> Retry {
        use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty, IsADirectory, NotADirectory};
        match self {
            Kind::NotFound
            | Kind::NoSource
            | Kind::Vanished { .. }
            | Kind::Overwritten
            | Kind::Rewritten { .. }
            | Kind::Busy(_)
            | Kind::Local(AlreadyExists | DirectoryNotEmpty | IsADirectory | NotADirectory | io::ErrorKind::NotFound)
            | Kind::Refused(
                Refusal::Conflict
                | Refusal::Exists
                | Refusal::NotEmpty
                | Refusal::NotFound
                | Refusal::NotWithoutEarlier
                | Refusal::Overtaken
                | Refusal::Stale,
            ) => Retry::AtOnce,
            Kind::Call(Cause::Transient) | Kind::Login(Cause::Transient) => Retry::AfterOutage,
            Kind::NoDirectory
            | Kind::Refused(_)
            | Kind::InvalidInput
            | Kind::OutsideShares
            | Kind::CrossesShares
            | Kind::HasMembers
            | Kind::Moved
            | Kind::Changed
            | Kind::Expired
            | Kind::CursorLost
            | Kind::Lost
            | Kind::Call(_)
            | Kind::Login(_)
            | Kind::Config
            | Kind::Local(_)
            | Kind::Output { .. }
            | Kind::Usage
            | Kind::Interrupted
            | Kind::Differs
            | Kind::InBackground
            | Kind::RolledBack
            | Kind::RootShared
            | Kind::Fatal
            | Kind::Damaged
            | Kind::Other => Retry::Never,
        }
    }
}

impl Cause {
    pub fn of_call(error: &CallError) -> Cause {
        match error {
            CallError::Refused { refusal, .. } => Cause::Refused(*refusal),
            CallError::TimedOut { .. }
            | CallError::NotOpened { .. }
            | CallError::Interrupted
            | CallError::SessionLost
            | CallError::Closed
            | CallError::Overloaded => Cause::Transient,
            CallError::ShutOut => Cause::LoginRefused,
            CallError::Log(error) => Cause::of_log(error),
            CallError::ChunkMissing { .. } | CallError::Corrupt { .. } => Cause::Unreadable,
            CallError::Unsendable { .. } | CallError::WrongAnswer { .. } => Cause::Other,
        }
    }

    pub fn of_account(error: &AccountError) -> Cause {
        match error {
            AccountError::Refused(AccountRefusal::Revoked) => Cause::LoginRefused,
            AccountError::Refused(AccountRefusal::NoSuchShare) => Cause::NoShare,
            AccountError::Refused(AccountRefusal::Conflict) => Cause::Transient,
            AccountError::Request(error) => Cause::of_call(error),
            AccountError::Connect(error) => Cause::of_connect(error),
            AccountError::Refused(_) | AccountError::Keys(_) | AccountError::Suspended(_) => Cause::Other,
        }
    }

    pub fn of_connect(error: &ConnectError) -> Cause {
        match error {
            ConnectError::WrongLogin { .. } => Cause::WrongLogin,
            ConnectError::AnotherUser { .. } | ConnectError::SlowDown { .. } => Cause::LoginRefused,
            ConnectError::OldServers { .. } | ConnectError::OldClient => Cause::Incompatible,
            ConnectError::NoServer { .. } | ConnectError::Lender { .. } => Cause::Transient,
            ConnectError::Log(error) => Cause::of_log(error),
            ConnectError::Settings { .. } => Cause::Config,
            ConnectError::Protocol { .. } | ConnectError::Keys { .. } | ConnectError::Left { .. } => Cause::Other,
        }
    }

    pub fn of_log(error: &LogError) -> Cause {
        match error {
            LogError::Refused { .. } => Cause::LoginRefused,
            LogError::NoTopic { .. } => Cause::Config,
            LogError::TooLarge { .. } => Cause::Other,
            _ => Cause::Transient,
        }
    }
}
