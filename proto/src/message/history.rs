//! Requests that read and manage a namespace's history.

use super::{Attr, VersionAuthors};
use crate::ids::{Ino, Name, Position, Time};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Numbers a namespace's marks from 1, in log order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MarkId(pub u64);

impl MarkId {
    /// Stands for any position before the first mark. Version-1 history has gaps, so only single files are readable there.
    pub const LEGACY: MarkId = MarkId(0);
}

/// A point in the log at which the server can show the whole tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub id: MarkId,
    /// The mark shows all changes before this position.
    pub at: Position,
    /// The time of the last change that it shows.
    pub time: Time,
    /// When the mark was set. The tree did not change between `time` and this.
    pub until: Time,
}

impl Mark {
    pub fn new(id: MarkId, at: Position, time: Time, until: Time) -> Mark {
        Mark { id, at, time, until }
    }
}

/// Selects a mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    Now,
    /// The last mark that shows no later change.
    Time(Time),
    Mark(MarkId),
    Snapshot(String),
    /// See [`MarkId::LEGACY`].
    Legacy(Position),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryRequest {
    /// → `Mark`, or `NotFound`. Sets a mark if the current tree is selected and has none.
    Resolve(When),
    /// The versions of a path, oldest first, starting at a position. → `Versions`.
    Versions { path: Vec<Name>, from: Position },
    /// The names removed from a directory, in listing order. → `Deleted`.
    Deleted { dir: Ino, after: Option<Name> },
    /// → `Snapshots`, oldest first.
    Snapshots,
    /// → `Usage`. `Exists` if the name belongs to another mark, `TooLarge` beyond [`Snapshot::MAX_COUNT`],
    /// `QuotaExceeded` if snapshots keep too much.
    CreateSnapshot { name: String, mark: Mark },
    /// → `Usage`, whether or not the snapshot existed.
    DeleteSnapshot { name: String },
    /// → `Usage`.
    Usage,
    /// → `Usage`. `NotPermitted` below the protected time. A home's shares inherit only a longer retention.
    SetRetention { retention_ms: u64 },
    /// Expires all marks before this one, or all marks. Snapshots stay. → `Usage`. `NotPermitted` if one is protected.
    Purge { before: Option<Mark> },
    /// Keeps `source` and the current tree during a restore and for a day after it. → `Mark` of the current tree.
    /// `Stale` if the source has expired, `TooLarge` if too many restores are running.
    Hold { source: Mark },
    /// The ended entries of a directory, which need not exist any more, or those with one name. → `Former`.
    Former { dir: Ino, name: Option<Name>, after: Option<(Name, Position)> },
    /// Removes deleted inodes from every mark, all or none. → `Usage`. `Exists` if one is still linked or open,
    /// `Conflict` if a snapshot or a running restore needs one, `NotPermitted` if one is protected.
    PurgeInodes { inodes: Vec<Ino>, is_dry_run: bool },
    /// The inodes that saves and restores connect with these, themselves included. → `Relatives`. An inode that was never
    /// part of either is left out.
    Relatives { inodes: Vec<Ino>, after: Option<(Ino, Ino)> },
    /// For each inode that has lost its name, the linked inode that continues its file, if any. → `Successors`.
    Successors { inodes: Vec<Ino> },
    /// Grants [`Lease::history`](super::Lease::history). → `Usage`.
    Watch,
    /// `SetRetention` in a home that also shortens the retention of the shares that inherit it.
    SetRetentionWithShares { retention_ms: u64 },
}

impl HistoryRequest {
    pub const MAX_PURGED_INODES: usize = 1024;
    /// The most inodes in `Relatives` and `Successors`.
    pub const MAX_TRACED_INODES: usize = 1024;

    /// Whether the request ends [`Lease::history`](super::Lease::history).
    pub fn changes_history(&self) -> bool {
        matches!(
            self,
            HistoryRequest::CreateSnapshot { .. }
                | HistoryRequest::DeleteSnapshot { .. }
                | HistoryRequest::SetRetention { .. }
                | HistoryRequest::SetRetentionWithShares { .. }
                | HistoryRequest::Purge { .. }
                | HistoryRequest::PurgeInodes { is_dry_run: false, .. }
        )
    }

    /// Older state machines refuse the request with `NotUnderstood`.
    pub fn machine_version(&self) -> u32 {
        match self {
            HistoryRequest::Hold { .. } | HistoryRequest::Former { .. } | HistoryRequest::PurgeInodes { .. } => 3,
            HistoryRequest::Relatives { .. } | HistoryRequest::Successors { .. } => Relative::MACHINE_VERSION,
            HistoryRequest::Watch => 8,
            HistoryRequest::SetRetentionWithShares { .. } => 9,
            _ => 2,
        }
    }
}

/// A page may be empty; a listing continues from `next` until that is `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryResponse {
    Mark(Mark),
    Versions { versions: Vec<Version>, next: Option<Position> },
    Deleted { entries: Vec<(Name, Version)>, next: Option<Name> },
    Snapshots(Vec<Snapshot>),
    Usage(HistoryUsage),
    Former { entries: Vec<FormerEntry>, next: Option<(Name, Position)> },
    Relatives { relatives: Vec<Relative>, next: Option<(Ino, Ino)> },
    Successors(Vec<(Ino, Ino)>),
}

/// Identifies a file across the inodes that saves and restores give it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FileIdentity(Ino);

impl FileIdentity {
    pub fn starting_with(ino: Ino) -> FileIdentity {
        FileIdentity(ino)
    }

    pub fn first_inode(self) -> Ino {
        self.0
    }
}

/// One of the inodes that a file has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relative {
    pub ino: Ino,
    pub file: FileIdentity,
    /// Orders the inodes of one file.
    pub since: Position,
    /// The source of a restore. It belongs to another file if its own file still existed then.
    pub restored_from: Option<Ino>,
    /// A late mark that shows the inode with a name. `None` if there is none, or if the inode still has a name.
    pub shown_by: Option<Mark>,
}

impl Relative {
    /// The first machine version that records the identity of files.
    pub const MACHINE_VERSION: u32 = 5;

    pub fn new(ino: Ino, file: FileIdentity, since: Position) -> Relative {
        Relative { ino, file, since, restored_from: None, shown_by: None }
    }
}

/// A directory entry that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerEntry {
    pub name: Name,
    /// The inode at the last mark that shows the entry.
    pub version: Version,
    /// The inode got another name instead.
    pub was_renamed: bool,
}

impl FormerEntry {
    pub fn new(name: Name, version: Version, was_renamed: bool) -> FormerEntry {
        FormerEntry { name, version, was_renamed }
    }
}

/// A state of an inode that is the same at all marks from `first` to `last`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub first: Mark,
    pub last: Mark,
    /// Without `rights`, which could overflow a page.
    pub attr: Attr,
    #[serde(default, skip_serializing_if = "VersionAuthors::is_empty")]
    pub authors: VersionAuthors,
}

impl Version {
    pub fn new(first: Mark, last: Mark, attr: Attr) -> Version {
        Version { first, last, attr: Attr { rights: None, ..attr }, authors: VersionAuthors::default() }
    }
}

/// A named mark that never expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub name: String,
    pub mark: Mark,
    pub created: Time,
}

impl Snapshot {
    /// Per namespace. The list fits one record.
    pub const MAX_COUNT: usize = 1000;
    pub const MAX_NAME_BYTES: usize = 128;

    pub fn new(name: String, mark: Mark, created: Time) -> Snapshot {
        Snapshot { name, mark, created }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryUsage {
    /// History that can expire: its rows and the content that they reference.
    pub bytes: u64,
    /// Expired history that snapshots keep.
    pub pinned_bytes: u64,
    /// The limit for each of the two, if there is one.
    pub limit_bytes: Option<u64>,
    pub retention_ms: u64,
    /// The earliest time that [`When::Time`] can select.
    pub oldest: Time,
    /// The server is still freeing rows.
    pub is_freeing: bool,
    /// Present from machine version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<HistoryStatus>,
}

/// The effects of the owner's limit and protection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStatus {
    /// The history of the owner's home and shares, which have one limit.
    pub owner_bytes: u64,
    /// No client can erase history younger than this.
    pub protect_ms: u64,
    pub pressure: HistoryPressure,
    pub early_expiry: Option<EarlyExpiry>,
}

/// How the server bounds protected history, which it cannot thin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryPressure {
    #[default]
    Normal,
    HourlyMarks,
    WritesRefused,
}

impl fmt::Display for HistoryPressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HistoryPressure::Normal => "protected history is within its limit",
            HistoryPressure::HourlyMarks => "protected history exceeds its limit, so new versions are hourly",
            HistoryPressure::WritesRefused => "protected history far exceeds its limit, so writes fail",
        })
    }
}

/// The marks that expired before their retention time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyExpiry {
    pub marks: u64,
    /// When and why the last one expired.
    pub time: Time,
    pub reason: ExpiryReason,
}

impl EarlyExpiry {
    pub fn new(marks: u64, time: Time, reason: ExpiryReason) -> EarlyExpiry {
        EarlyExpiry { marks, time, reason }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExpiryReason {
    Limit,
    LowDisk,
}

impl fmt::Display for ExpiryReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ExpiryReason::Limit => "history exceeded its limit",
            ExpiryReason::LowDisk => "the server's disk was low",
        })
    }
}

/// The inode that a name must refer to for a conditional change to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expected {
    Absent,
    Inode { ino: Ino, version: Position },
}

impl Expected {
    /// Expects the result of a lookup to still hold.
    pub fn of(found: Option<&Attr>) -> Expected {
        found.map_or(Expected::Absent, |attr| Expected::Inode { ino: attr.ino, version: attr.version })
    }
}
