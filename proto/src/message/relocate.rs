//! Requests that move a directory tree into a share while other clients may be using it.

use crate::ids::{Ino, NamespaceId};
use serde::{Deserialize, Serialize};

/// Identifies one pass of copying a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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
#[non_exhaustive]
pub enum Relocate {
    /// Modifier of the carrier: starts watching the tree for changes, and cancels the directory's earlier pass.
    /// `linked` lists the tree's inodes that have no `Attr::parent`. `Stale` if the tree has already moved.
    Begin { pass: CopyPass, linked: Vec<Ino> },
    /// Modifier of a change to the copy: `Cancelled` once the pass has been committed or replaced.
    Copy(CopyPass),
    /// Modifier of an exchange whose target is the directory. `Conflict` if the tree has changed since `Begin`,
    /// `WouldBlock` if it has locks. It sets `ShareInfo::is_committed`. The old tree can then only be read and
    /// deleted; other changes are `Stale`.
    Commit(CopyPass),
    /// Modifier of a removal: `Cancelled` unless its directory has moved.
    Discard,
}

impl Relocate {
    /// The list must fit one record.
    pub const MAX_LINKED: usize = 50_000;
}
