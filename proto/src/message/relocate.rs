//! Requests that move a directory tree into a share while other clients may be using it.

use super::{InitialContent, Lease};
use crate::ids::{Ino, NamespaceId, Time};
use serde::{Deserialize, Serialize};

/// Identifies one pass of copying a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPass {
    pub dir: Ino,
    pub share: NamespaceId,
    /// Random, so that the passes of two commands differ.
    pub token: u64,
}

impl CopyPass {
    pub fn new(dir: Ino, share: NamespaceId, token: u64) -> CopyPass {
        CopyPass { dir, share, token }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relocate {
    /// Modifier of the carrier: starts watching the tree for changes, and cancels the directory's earlier pass.
    /// `linked` lists the tree's inodes that have no `Attr::parent`. `Stale` if the tree has already moved.
    Begin { pass: CopyPass, linked: Vec<Ino> },
    /// Modifier of a change to the copy: `Cancelled` once the pass has been committed or replaced. From machine
    /// version 4, a directory that it creates keeps its `rdev`, in which the client identifies the source.
    Copy(CopyPass),
    /// Modifier of an exchange whose target is the directory. `Conflict` if the tree has changed since `Begin`,
    /// `WouldBlock` if it has locks. It sets `ShareInfo::is_committed`. The old tree can then only be read and
    /// deleted; other changes are `Stale`.
    Commit(CopyPass),
    /// Modifier of a removal: `Cancelled` unless its directory has moved.
    Discard,
    /// `Copy` for a create, from machine version 4: it makes a complete file that inherits nothing from its directory.
    CopyFile { pass: CopyPass, content: Box<InitialContent>, atime: Time },
    /// Call, from machine version 4.
    Preflight(Preflight),
}

impl Relocate {
    /// The list must fit one record.
    pub const MAX_LINKED: usize = 50_000;
}

/// Finds out whether moving a tree would do harm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preflight {
    /// Measures how much deleting these inodes would add to history, from byte `from` of the first inode. → `Cost`.
    Measure { inodes: Vec<Ino>, from: u64 },
    /// Asks the other sessions which files they have open for writing. → `Done`, once each has replied or lost its
    /// lease. A new `round` discards the earlier replies.
    AskWriters { dir: Ino, round: u64 },
    /// A session's reply to [`Preflight::question`]. It precedes the confirmation. → `Done`.
    Writing(Vec<Ino>),
    /// The reported files that may be below `dir`. → `Writers`. `Conflict` if this session has not asked.
    Writers,
}

impl Preflight {
    pub const MACHINE_VERSION: u32 = 4;
    /// The maximum number of inodes in a request or response.
    pub const MAX_INODES: usize = 1024;

    /// The server asks for writers by invalidating this lease, which it never grants. Older clients just confirm that.
    pub fn question(namespace: NamespaceId) -> Lease {
        Lease::Inode(Ino::root(namespace))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreflightResponse {
    Done,
    Cost(RelocationCost),
    Writers(Vec<Ino>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocationCost {
    /// The growth of history, not counting the inodes' names.
    pub history_bytes: u64,
    /// The index of the inode and the byte at which the next request continues.
    pub next: Option<(u32, u64)>,
    /// How much content the server can add before its low disk expires history, if it knows.
    pub spare_disk_bytes: Option<u64>,
}
