//! The message and the typed cause of a failed call.

use kfs_client::{AccountError, CallError, ConnectError};
use proto::log::LogError;
use proto::message::{AccountRefusal, Refusal};

/// A call's failure.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub(super) message: String,
    pub cause: Cause,
}

#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// A later attempt may succeed.
    Transient,
    Refused(Refusal),
    LoginRefused,
    NoShare,
    NoTopic,
    /// The servers or this client need an upgrade.
    Incompatible,
    Unreadable,
    Other,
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
            _ => Cause::Other,
        }
    }

    pub fn of_connect(error: &ConnectError) -> Cause {
        match error {
            ConnectError::WrongLogin { .. } | ConnectError::AnotherUser { .. } | ConnectError::SlowDown { .. } => {
                Cause::LoginRefused
            }
            ConnectError::OldServers { .. } | ConnectError::OldClient => Cause::Incompatible,
            ConnectError::NoServer { .. } | ConnectError::Lender { .. } => Cause::Transient,
            ConnectError::Log(error) => Cause::of_log(error),
            _ => Cause::Other,
        }
    }

    pub fn of_log(error: &LogError) -> Cause {
        match error {
            LogError::Refused { .. } => Cause::LoginRefused,
            LogError::NoTopic { .. } => Cause::NoTopic,
            LogError::TooLarge { .. } => Cause::Other,
            _ => Cause::Transient,
        }
    }
}
