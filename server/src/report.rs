//! What a server reports to commands and metrics about its users.

use crate::unreadable::UnreadableFile;
use kfs_machine::StoredUsage;
use proto::message::UserName;
use proto::{NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One page of a report. An empty page ends it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    Usage(Vec<(NamespaceId, StoredUsage)>),
    Sessions(Vec<(SessionId, SessionReport)>),
    Damage(Vec<UnreadableFile>),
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
