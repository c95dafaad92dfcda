//! Gives a kind to the errors of the client and of libraries. The engines' own types convert where they are defined.

use super::{Busy, Cause, Error, Kind};
use kfs_base::consent::NoConsent;
use kfs_base::print::PrintError;
use kfs_client::{AccountError, CallError, ConnectError, LostChanges, Unconfirmed};
use kfs_config::ConfigError;
use kfs_config::invitation::InvitationError;
use kfs_sys::control::ControlError;
use proto::keys::KeyFileError;
use proto::log::LogError;
use std::io;

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        let errno = error.raw_os_error();
        let mut converted = Error::with_source(Kind::Local(error.kind()), error);
        converted.0.errno = errno;
        converted
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(error: rustix::io::Errno) -> Error {
        io::Error::from(error).into()
    }
}

impl From<std::fs::TryLockError> for Error {
    fn from(error: std::fs::TryLockError) -> Error {
        io::Error::from(error).into()
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Error {
        let kind = error.refusal().map_or(Kind::Call(Cause::of_call(&error)), Kind::Refused);
        Error::with_source(kind, error)
    }
}

impl From<AccountError> for Error {
    fn from(error: AccountError) -> Error {
        Error::with_source(Kind::Login(Cause::of_account(&error)), error)
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Error {
        Error::with_source(Kind::Login(Cause::of_connect(&error)), error)
    }
}

impl From<LogError> for Error {
    fn from(error: LogError) -> Error {
        Error::with_source(Kind::Login(Cause::of_log(&error)), error)
    }
}

impl From<LostChanges> for Error {
    fn from(error: LostChanges) -> Error {
        Error::with_source(Kind::Lost, error)
    }
}

impl From<Unconfirmed> for Error {
    fn from(error: Unconfirmed) -> Error {
        match error {
            Unconfirmed::Call(error) => error.into(),
            Unconfirmed::Lost(changes) => changes.into(),
        }
    }
}

impl From<PrintError> for Error {
    fn from(error: PrintError) -> Error {
        Error::with_source(Kind::Output { is_closed: matches!(error, PrintError::Closed) }, error)
    }
}

impl From<Busy> for Error {
    fn from(error: Busy) -> Error {
        Error::with_source(Kind::Busy(error), error)
    }
}

impl From<ControlError> for Error {
    fn from(error: ControlError) -> Error {
        let kind = match error {
            ControlError::Busy(_) | ControlError::Silent { .. } => Kind::Login(Cause::Transient),
            ControlError::NoDaemon(_)
            | ControlError::Mute(_)
            | ControlError::Dir { .. }
            | ControlError::Refused { .. }
            | ControlError::Broken { .. }
            | ControlError::Mounts(_) => Kind::Other,
        };
        Error::with_source(kind, error)
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Error {
        Error::with_source(Kind::Config, error)
    }
}

impl From<InvitationError> for Error {
    fn from(error: InvitationError) -> Error {
        Error::with_source(Kind::Config, error)
    }
}

impl From<KeyFileError> for Error {
    fn from(error: KeyFileError) -> Error {
        let kind = match &error {
            KeyFileError::Io { why, .. } => Kind::Local(why.kind()),
            _ => Kind::Config,
        };
        Error::with_source(kind, error)
    }
}

/// The client's settings and pins, the mount and the server's commands report with `anyhow`.
impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Error {
        let kind = match (error.downcast_ref(), error.downcast_ref(), error.downcast_ref()) {
            (Some(KeyFileError::Io { why, .. }), ..) | (_, Some(why), _) => Kind::Local(why.kind()),
            (.., Some(PrintError::Closed)) => Kind::Output { is_closed: true },
            _ => Kind::Other,
        };
        Error::with_source(kind, error)
    }
}

impl From<String> for Error {
    fn from(message: String) -> Error {
        Error::other(message)
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Error {
        Error::other(message)
    }
}

macro_rules! without_kind {
    ($($type:ty),+ $(,)?) => {$(
        impl From<$type> for Error {
            fn from(error: $type) -> Error {
                Error::with_source(Kind::Other, error)
            }
        }
    )+};
}

without_kind!(
    NoConsent,
    globset::Error,
    kfs_client::KeyError,
    kfs_base::print::report::ReportError,
    kfs_sys::attach::AttachError,
    kfs_sys::daemon::DaemonError,
    kfs_sys::options::OptionError,
    kfs_sys::options::SourceError,
    proto::NameError,
    proto::msgpack::Error,
    rmp_serde::encode::Error,
    serde_json::Error,
    std::ffi::NulError,
    std::num::ParseIntError,
    std::num::TryFromIntError,
    std::path::StripPrefixError,
    std::str::Utf8Error,
    std::string::FromUtf8Error,
    tokio::sync::AcquireError,
    tokio::sync::watch::error::RecvError,
    tokio::task::JoinError,
);
