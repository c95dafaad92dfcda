//! A client's settings.

use super::ConnectError;
use proto::clock::Clock;
use proto::keys::{KeyPair, NamespaceKey};
use proto::log::Log;
use proto::login::DeviceCredential;
use proto::message::{ShareLogin, UserName};
use proto::{NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// The cluster, the user and the timeouts of a client.
#[derive(Clone)]
pub struct ClientConfig {
    pub log: Arc<dyn Log>,
    /// The brokers as the user wrote them; for messages and `status` only.
    pub brokers: String,
    /// The cluster's topic prefix; logins are bound to it.
    pub prefix: String,
    pub user: UserName,
    pub secret: Secret,
    /// The limit for connecting, and the timeout of [`crate::Client::patience`].
    pub timeout: Duration,
    /// Calls wait for ever instead of `timeout`.
    pub hard: bool,
    /// With a journal, sessions accept delegations, and changes can complete locally.
    pub journal: Option<JournalConfig>,
    /// The local clock.
    pub clock: Clock,
}

/// The user's credential.
#[derive(Clone)]
pub enum Secret {
    Password(Zeroizing<String>),
    Device(DeviceCredential),
    /// The client has no credential, and calls this for each new session. It blocks.
    Lent(Arc<dyn Fn() -> Result<Loan, ConnectError> + Send + Sync>),
}

/// How a client opens its first session.
pub struct Start {
    pub config: ClientConfig,
    /// Takes the place of the first login.
    pub loan: Option<Loan>,
    /// Saves a short job's round trips: connecting returns at once, and the first reads travel with the session's open.
    /// If that open fails, they do. A client with a journal ignores this.
    pub is_eager: bool,
}

impl From<ClientConfig> for Start {
    fn from(config: ClientConfig) -> Start {
        Start { config, loan: None, is_eager: false }
    }
}

/// A mount's session in each namespace, or none unless it has sent all its changes.
pub type FlushedSessions = BTreeMap<NamespaceId, SessionId>;

/// The ticket and keys with which a process opens a session of its own under another's login.
#[derive(Serialize, Deserialize)]
pub struct Loan {
    pub(crate) ticket: ShareLogin,
    pub(crate) pair: KeyPair,
    pub(crate) home: NamespaceKey,
    pub(crate) user: UserName,
    pub(crate) brokers: String,
    pub(crate) prefix: String,
    /// The lender's directory for pinned keys.
    pub(crate) state: Option<PathBuf>,
    pub(crate) timeout: Duration,
    pub(crate) round_trip: Duration,
    pub(crate) flushed: FlushedSessions,
}

/// The location and limits of the journal, which keeps pending changes for the next start.
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// Made with mode 0700 if it is missing.
    pub dir: PathBuf,
    /// The size limit of one journal file. A change that does not fit is not journaled.
    pub max_bytes: u64,
    /// No chunk is journaled while the disk has less free space than this, which other programs need.
    pub leaves_bytes: u64,
}

impl JournalConfig {
    /// Leaves 128 MiB of the disk free.
    pub fn new(dir: PathBuf, max_bytes: u64) -> JournalConfig {
        JournalConfig { dir, max_bytes, leaves_bytes: 128 << 20 }
    }
}
