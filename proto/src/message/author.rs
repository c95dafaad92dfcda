//! Who made a change. Servers record this from machine version 3.

use super::UserName;
use crate::ids::Position;
use serde::{Deserialize, Serialize};

/// The login of a session, with the names that it had at that time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Author {
    pub user: UserName,
    /// `None` for a password login.
    pub device: Option<String>,
}

impl Author {
    pub fn new(user: UserName, device: Option<String>) -> Author {
        Author { user, device }
    }
}

/// The known authors of a [`Version`](super::Version).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionAuthors {
    /// Who created the inode, or last changed its content or entries.
    pub written_by: Option<Author>,
    /// The last such change by anyone else, unless the file was emptied since.
    pub others_at: Option<Position>,
    /// Someone else who then gave it this path, by a rename or a link.
    pub placed_by: Option<Author>,
    /// In a list of former entries: who deleted the entry.
    pub deleted_by: Option<Author>,
}

impl VersionAuthors {
    pub(super) fn is_empty(&self) -> bool {
        *self == VersionAuthors::default()
    }
}
