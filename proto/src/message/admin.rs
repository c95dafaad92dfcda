//! User and cluster administration. Programs that hold the cluster key write these requests to partition 0, and get
//! frames of kind `AdminAnswer` on `replies`.

use super::quota::{Quota, Usage};
use super::refusal::Refusal;
use super::server::Progress;
use crate::ids::{NamespaceId, Position, ServerId};
use crate::login::CredentialId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A user's name: 1 to 64 of `a-z A-Z 0-9 . _ -`, not starting with `-` or `.`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UserName(String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a user name is 1 to 64 of a-z A-Z 0-9 . _ - and does not start with - or .")]
pub struct UserNameError;

impl UserName {
    pub const MAX_BYTES: usize = 64;

    pub fn new(name: &str) -> Result<UserName, UserNameError> {
        let valid = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
        if name.is_empty()
            || name.len() > UserName::MAX_BYTES
            || name.starts_with(['-', '.'])
            || !name.bytes().all(valid)
        {
            return Err(UserNameError);
        }
        Ok(UserName(name.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for UserName {
    type Error = UserNameError;
    fn try_from(name: String) -> Result<UserName, UserNameError> {
        UserName::new(&name)
    }
}

impl From<UserName> for String {
    fn from(name: UserName) -> String {
        name.0
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminRequest {
    /// The partition of `replies` that the program reads.
    pub replies_partition: u32,
    pub admin: Admin,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admin {
    /// → `State`.
    State,
    /// Stages part of an import that exceeds one record. The users are kept until the sender's run sends `UserAdd` or
    /// ends. → `Done`.
    UserStage { users: Vec<NewUser> },
    /// Atomically adds the staged users and then `users`, and numbers their namespaces from `first_namespace`.
    /// `Conflict` if that is not the next free number; from machine version 2 it may be higher. `UserExists` if a name
    /// is taken. → `Done`.
    UserAdd { first_namespace: NamespaceId, users: Vec<NewUser> },
    /// Replaces the user's password and ends the user's sessions. If `public_key` is given, also replaces the key pair
    /// and removes all other credentials; `namespace_keys` are then encrypted to the new key. → `Done`.
    UserPasswd {
        user: UserName,
        /// The position that `User` returned. `Conflict` if the user has changed since.
        seen: Position,
        credential: NewCredential,
        #[serde(with = "serde_bytes")]
        public_key: Vec<u8>,
        namespace_keys: Vec<SealedNamespaceKey>,
    },
    /// Adds a device credential. → `Done`.
    DeviceAdd { user: UserName, seen: Position, credential: NewCredential },
    /// Removes the user's login and ends their sessions. Their content stays. → `Done`.
    UserRemove { user: UserName },
    /// Sets the user's quota. `Conflict` if the user has changed since `seen`. → `Done`.
    UserQuota { user: UserName, seen: Position, quota: Quota },
    /// Reads the usage of at most [`Admin::MAX_USAGES`] namespaces. Must be sent to their partition. → `Usages`.
    Usage { namespaces: Vec<NamespaceId> },
    /// → `User`.
    User { user: UserName },
    /// Up to 1000 users by name. → `Users`.
    UserList { after: Option<UserName> },
    /// The registered servers. → `Servers`.
    Servers,
}

impl Admin {
    pub const MAX_USAGES: usize = 1000;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewUser {
    pub name: UserName,
    /// `uid` and `gid` are the owner that a root mount shows for files from the user's unprivileged mounts.
    pub uid: u32,
    pub gid: u32,
    pub credentials: Vec<NewCredential>,
    #[serde(with = "serde_bytes")]
    pub public_key: Vec<u8>,
    pub namespace_keys: Vec<SealedNamespaceKey>,
}

/// A password or device credential as servers store it. It gives no shortcut for guessing the secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCredential {
    pub id: CredentialId,
    /// The OPAQUE record.
    #[serde(with = "serde_bytes")]
    pub record: Vec<u8>,
    /// The user's private key under a key from the OPAQUE export key.
    #[serde(with = "serde_bytes")]
    pub wrapped_private_key: Vec<u8>,
}

/// One generation of a namespace's key, encrypted to one recipient with HPKE.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedNamespaceKey {
    pub key_epoch: u32,
    /// The recipient's public key: the user's, or the cluster's recovery key.
    #[serde(with = "serde_bytes")]
    pub recipient: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
}

/// The body of a frame of kind `AdminAnswer`; sender and number are the request's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminReply {
    pub at: Position,
    pub result: Result<AdminOutcome, Refusal>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminOutcome {
    Done,
    State {
        next_namespace: NamespaceId,
        users: u64,
        version: u32,
    },
    User {
        info: UserInfo,
        seen: Position,
        namespace_keys: Vec<SealedNamespaceKey>,
    },
    Users {
        users: Vec<UserInfo>,
        end: bool,
    },
    /// In the order of the request's namespaces.
    Usages(Vec<Usage>),
    /// `now_ms` uses the same clock as the times in `servers`. `version` is the cluster's machine version.
    Servers {
        servers: Vec<ServerInfo>,
        now_ms: i64,
        version: u32,
    },
}

/// A registered server, as of its last heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInfo {
    pub server: ServerId,
    /// The newest machine version that the server supports.
    pub supports: u32,
    /// Whether the server claimed to be active.
    pub answers: bool,
    /// Whether the server reported that it is not running.
    #[serde(default)]
    pub ended: bool,
    /// The time of the last heartbeat, by the broker's clock, or in log time if the broker does not timestamp records.
    pub heard_ms: i64,
    /// When the server last reported new data on its disk.
    pub progressed_ms: i64,
    /// Sorted by partition.
    pub partitions: Vec<Progress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    pub name: UserName,
    pub uid: u32,
    pub gid: u32,
    pub namespace: NamespaceId,
    pub partition: u32,
    pub devices: Vec<String>,
    pub quota: Quota,
}
