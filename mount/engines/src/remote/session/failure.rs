//! The message and the typed cause of a failed call.

use kfs_client::{AccountError, CallError, ConnectError, ExtensionError};
use proto::log::LogError;
use proto::message::{AccountRefusal, Refusal};
use serde::{Deserialize, Serialize};

/// A call's failure. Released programs relay only its message, so only a direct session knows the cause.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{message}")]
pub struct Failure {
    pub(super) message: String,
    #[serde(skip)]
    pub cause: Cause,
}

#[derive(Clone, Copy, Debug, Default)]
pub enum Cause {
    /// A later attempt may succeed.
    Transient,
    Refused(Refusal),
    LoginRefused,
    NoShare,
    NoTopic,
    OldServers,
    Unreadable,
    #[default]
    Other,
}

impl Cause {
    pub fn of_call(error: &CallError) -> Cause {
        match error {
            CallError::Refused { refusal, .. } => Cause::Refused(*refusal),
            CallError::TimedOut { .. }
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
            AccountError::Request(ExtensionError::Unsupported) => Cause::OldServers,
            AccountError::Request(ExtensionError::Call(error)) => Cause::of_call(error),
            AccountError::Connect(error) => Cause::of_connect(error),
            _ => Cause::Other,
        }
    }

    pub fn of_connect(error: &ConnectError) -> Cause {
        match error {
            ConnectError::WrongLogin { .. } | ConnectError::AnotherUser { .. } | ConnectError::SlowDown { .. } => {
                Cause::LoginRefused
            }
            ConnectError::NoServer { .. } => Cause::Transient,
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

#[cfg(test)]
mod tests {
    use super::Cause;
    use crate::remote::session::SessionError;

    #[test]
    fn a_failure_is_relayed_in_the_released_format() {
        #[derive(serde::Serialize)]
        enum Released {
            Failed(String),
        }
        let released = rmp_serde::to_vec_named(&Released::Failed("why".to_owned())).unwrap();
        assert_eq!(rmp_serde::to_vec_named(&SessionError::caused(Cause::Transient, "why")).unwrap(), released);
        assert_eq!(proto::msgpack::decode::<SessionError>(&released).unwrap().to_string(), "why");
    }
}
