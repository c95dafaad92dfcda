//! A client's settings.

use proto::clock::Clock;
use proto::log::Log;
use proto::login::DeviceCredential;
use proto::message::UserName;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Who connects, whereto, and how patient they are.
#[derive(Clone)]
pub struct ClientConfig {
    pub log: Arc<dyn Log>,
    /// The brokers as the user wrote them; for messages and `status` only.
    pub brokers: String,
    /// The cluster's topic prefix; logins are bound to it.
    pub prefix: String,
    pub user: UserName,
    pub secret: Secret,
    /// How long connecting may take, and what [`crate::Client::patience`] gives.
    pub timeout: Duration,
    /// Calls wait for ever instead of `timeout`.
    pub hard: bool,
    /// With one, sessions can be delegated what nobody else has to do with, and the client's user answer for it.
    pub journal: Option<JournalConfig>,
    /// What this machine takes for civil time.
    pub clock: Clock,
}

/// What proves who the user is.
#[derive(Clone)]
pub enum Secret {
    Password(Zeroizing<String>),
    Device(DeviceCredential),
}

/// Where what is not known to be applied is kept for the next start.
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// Made with mode 0700 if it is missing.
    pub dir: PathBuf,
    /// Of one journal file; what does not fit is not journaled.
    pub max_bytes: u64,
    /// No content is kept on a disk that has less left: others need that.
    pub leaves_bytes: u64,
}

impl JournalConfig {
    /// Leaves 128 MiB of the disk.
    pub fn new(dir: PathBuf, max_bytes: u64) -> JournalConfig {
        JournalConfig { dir, max_bytes, leaves_bytes: 128 << 20 }
    }
}
