//! Requests that read a namespace's change feed, and the report from which it learns of closed files.
//!
//! Paths start at the namespace's root and have no leading slash; the root's own path is empty.

use super::{Author, FileKind};
use crate::ids::{Epoch, Ino, Position, Time};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Except for `Writing` and the `Abandoned` kinds, the first request starts the namespace's feed, and a session that
/// has sent one gets no more leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedRequest {
    /// → `Head`, if the feed contains `since`.
    Head { since: Option<FeedCursor> },
    /// → `Page`: the changes after a cursor that affect `path`. With `wait`, the request is queued while there are no
    /// changes at all. It cancels the session's previous queued request.
    Changes { after: FeedCursor, path: Bytes, wait: bool },
    /// `Changes`, with [`ChangeKind::Close`] and [`Change::is_unclosed`].
    ChangesAndCloses { after: FeedCursor, path: Bytes, wait: bool },
    /// → `Closed`. A mount names all files that it is still writing. This closes its other files, unless they changed
    /// after the record at `seen`, so a late or repeated report does no harm.
    ///
    /// After the first report, each file that the session or a successor creates or writes is unclosed until the next.
    Writing { files: Vec<Ino>, seen: Position },
    /// → `Unclosed`, with one entry for each live session that is writing the file.
    Unclosed { ino: Ino },
    /// → `Files`: those of `files` that a restore has deleted, as far as the feed reaches back.
    DeletedByRestore { files: Vec<Ino> },
    /// → `Files`: those of `files` that were unclosed in this session. Their mount has ended with them open, so the
    /// feed records one rescan instead of their closes.
    Abandoned { files: Vec<Ino> },
    /// `Abandoned` for all unclosed files but `files`, or for the empty ones among them. The reply lists none.
    AbandonedExcept { files: Vec<Ino>, only_empty: bool },
    /// → `Head`. From the first such request on, a home's feed also records the changes in its shared folders.
    HeadWithShares,
    /// `Changes` or `ChangesAndCloses` that treats a home's shared folders as directories. A `Rescan` names a folder
    /// whose earlier changes are missing. With the kind `Symlink`, it names one that has stopped being a folder.
    ChangesWithShares { after: FeedCursor, path: Bytes, wait: bool, has_closes: bool },
}

impl FeedRequest {
    /// The most files in one request.
    pub const MAX_FILES: usize = 4096;

    /// A `Writing` that closes nothing.
    pub fn start_reports() -> FeedRequest {
        FeedRequest::Writing { files: Vec::new(), seen: Position::default() }
    }

    /// Older state machines refuse the request with `NotUnderstood`.
    pub fn machine_version(&self) -> u32 {
        match self {
            FeedRequest::Head { .. } | FeedRequest::Changes { .. } => 2,
            FeedRequest::HeadWithShares | FeedRequest::ChangesWithShares { .. } => 9,
            _ => 4,
        }
    }

    /// Whether the server queues the request until there is a change.
    pub fn waits(&self) -> bool {
        matches!(
            self,
            FeedRequest::Changes { wait: true, .. }
                | FeedRequest::ChangesAndCloses { wait: true, .. }
                | FeedRequest::ChangesWithShares { wait: true, .. }
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedResponse {
    Head {
        cursor: FeedCursor,
        epoch: Epoch,
    },
    /// The page may be empty. The feed continues after `next`, which `is_head` if nothing follows yet.
    Page {
        changes: Vec<Change>,
        next: FeedCursor,
        is_head: bool,
    },
    /// The server is still indexing names. Repeating the request continues that.
    Indexing,
    /// Changes after the cursor have been dropped.
    Expired,
    /// The cursor belongs to another feed, or the server has lost changes before it.
    Diverged,
    Closed {
        /// Some files changed after `seen`, and need another report.
        has_more: bool,
        /// Without a feed, nobody waits for reports.
        has_feed: bool,
    },
    Unclosed(Vec<UnclosedFile>),
    Files(Vec<Ino>),
}

/// The state of a file that a mount has written and not yet closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnclosedFile {
    pub kind: WriteKind,
    /// The time since `kind` last changed.
    pub age_ms: u64,
    /// The time since the last write.
    pub idle_ms: u64,
}

impl UnclosedFile {
    pub fn new(kind: WriteKind, age_ms: u64, idle_ms: u64) -> UnclosedFile {
        UnclosedFile { kind, age_ms, idle_ms }
    }
}

/// A file has the greatest kind among its writes since the last close.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WriteKind {
    Append,
    Create,
    /// Existing content was truncated or replaced.
    Overwrite,
}

/// Identifies a change and all changes before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FeedCursor {
    pub number: u64,
    /// A hash chain, which detects a rollback that reuses numbers.
    pub hash: u64,
}

impl FeedCursor {
    pub fn new(number: u64, hash: u64) -> FeedCursor {
        FeedCursor { number, hash }
    }
}

impl fmt::Display for FeedCursor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{:016x}", self.number, self.hash)
    }
}

impl FromStr for FeedCursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<FeedCursor, Self::Err> {
        text.split_once('-')
            .filter(|(_, hash)| hash.len() == 16)
            .and_then(|(number, hash)| Some(FeedCursor::new(number.parse().ok()?, u64::from_str_radix(hash, 16).ok()?)))
            .ok_or("not a cursor; use the first field of a line that `kfs watch` printed")
    }
}

/// A change, with the paths that were valid when it happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub cursor: FeedCursor,
    pub time: Time,
    pub kind: ChangeKind,
    pub file_kind: FileKind,
    pub path: Bytes,
    /// The source of a `Rename`, `Replace` or `Exchange`.
    pub from: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
    /// A mount is writing the file, and a `Close` follows unless the file is deleted or the mount never returns.
    /// Transfers publish complete files and older mounts report no closes, so their changes never have this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unclosed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    Create,
    Write,
    Attributes,
    Delete,
    Rename,
    /// A rename onto an existing name.
    Replace,
    Exchange,
    /// Something below the path has changed, but its path is too long or it has too many names.
    Rescan,
    /// A mount has finished writing the file, and the server has all of it.
    Close,
}

impl Change {
    pub fn new(time: Time, kind: ChangeKind, file_kind: FileKind, path: Bytes) -> Change {
        Change {
            cursor: FeedCursor::default(),
            time,
            kind,
            file_kind,
            path,
            from: None,
            author: None,
            is_unclosed: false,
        }
    }

    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        self.from.iter().chain([&self.path]).map(|path| &path[..])
    }

    /// Whether the change is at or below `watched`, or moves a directory above it.
    pub fn affects(&self, watched: &[u8]) -> bool {
        let is_recursive = self.from.is_some() || self.kind == ChangeKind::Rescan;
        let contains = |dir, path| Change::relative(dir, path).is_some();
        self.paths().any(|path| contains(watched, path) || is_recursive && contains(path, watched))
    }

    /// `path` relative to `dir`, if it is `dir` or below it.
    pub fn relative<'a>(dir: &[u8], path: &'a [u8]) -> Option<&'a [u8]> {
        let rest = path.strip_prefix(dir)?;
        if dir.is_empty() || rest.is_empty() { Some(rest) } else { rest.strip_prefix(b"/") }
    }
}
