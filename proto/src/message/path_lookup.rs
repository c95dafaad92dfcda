//! The lookup of a whole path in one request.

use super::history::Mark;
use crate::ids::{Ino, Name};
use serde::{Deserialize, Serialize};

/// Looks up each name in the directory that the previous one has found, exactly as [`View::Lookup`](super::View) does.
///
/// → `Entry` of the last name, or `Extents` if it is read. If the path ends at a symlink or does not exist, → `Listing`
/// of the names that were found, in the order of the path and with the symlink's target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLookup {
    pub dir: Ino,
    /// From one to [`PathLookup::MAX_NAMES`].
    pub names: Vec<Name>,
    /// Asks for up to this many of a file's first extents. The server omits them if the content is delegated.
    pub extents: u32,
    /// As [`Extension::At`](super::Extension::At), without leases.
    pub mark: Option<Mark>,
    /// As [`Extension::NoRecall`](super::Extension::NoRecall).
    pub no_recall: bool,
}

impl PathLookup {
    pub const MACHINE_VERSION: u32 = 7;
    /// This many entries fit one reply, even with the largest ACLs.
    pub const MAX_NAMES: usize = 32;

    pub fn new(dir: Ino, names: Vec<Name>, extents: u32, mark: Option<Mark>) -> PathLookup {
        PathLookup { dir, names, extents, mark, no_recall: false }
    }
}
