//! What a server reports to commands and metrics about its users.

use crate::storage::unreadable::UnreadableFile;
use kfs_machine::StoredUsage;
use proto::message::UserName;
use proto::{Ino, NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One page of a report. An empty page ends it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    Usage(Vec<(NamespaceId, StoredUsage)>),
    Sessions(Vec<(SessionId, SessionReport)>),
    Damage(Vec<UnreadableFile>),
    Locks(Vec<(Ino, LockedFile)>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LockedFile {
    /// As its users see it. `None` if the server could not find it.
    pub path: Option<String>,
    pub lockers: BTreeSet<Locker>,
}

/// A process that holds or awaits locks of one mode on a file.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Locker {
    pub is_waiting: bool,
    pub session: SessionId,
    /// On the client's machine; 0 if unknown.
    pub pid: u32,
    pub is_exclusive: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SessionReport {
    pub user: UserName,
    /// `None` after a login with the password.
    pub device: Option<String>,
    pub version: Option<String>,
    pub in_share: bool,
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
}

/// The usage of each home. Removed users have no name, and keep their shares that have members.
pub(crate) struct Storage {
    pub by_home: BTreeMap<NamespaceId, StoredUsage>,
    pub names: Vec<(NamespaceId, UserName)>,
}
