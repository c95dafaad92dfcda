//! The preconditions that a job sends with a change (machine version 9).
//!
//! A job lists a tree first and changes it later, by inode number. Other clients move and save files meanwhile, so each
//! change says what it was meant for.

use super::Attr;
use crate::ids::{Ino, Name, Position, Time};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assumptions {
    /// The server refuses the change unless all of them hold. At most [`Assumptions::MAX_GUARDS`].
    pub guards: Vec<Guard>,
    /// The change builds a file that is to replace the one with this name, so the quota charges only their difference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<(Ino, Name)>,
}

/// Holds if `names` lead from `dir` to `ino`. They lie in the session's namespace or, from a share, in its user's home.
///
/// Otherwise the refusal is `Moved` if the inode is elsewhere, and `Stale` if it is gone. With `unchanged`, it is
/// `NotFound` if the last name is free, and else `Conflict`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guard {
    pub dir: Ino,
    /// At most [`Guard::MAX_NAMES`].
    pub names: Vec<Name>,
    pub ino: Ino,
    /// Must be the last field, because checkpoints have no field names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchanged: Option<Unchanged>,
}

/// The state in which a file was listed. It omits the ctime, which the removal of another hard link changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unchanged {
    pub version: Position,
    pub mtime: Option<Time>,
}

impl Assumptions {
    /// Enough for both ends of a rename in a share.
    pub const MAX_GUARDS: usize = 4;

    pub fn is_within_limits(&self) -> bool {
        self.guards.len() <= Assumptions::MAX_GUARDS
            && self.guards.iter().all(|guard| guard.names.len() <= Guard::MAX_NAMES)
    }

    /// The approximate size in bytes.
    pub fn bytes(&self) -> usize {
        rmp_serde::to_vec(self).expect("assumptions have an encoding").len()
    }
}

impl From<Vec<Guard>> for Assumptions {
    fn from(guards: Vec<Guard>) -> Assumptions {
        Assumptions { guards, replaces: None }
    }
}

impl Guard {
    /// As many as the longest path that a command takes can have.
    pub const MAX_NAMES: usize = 16_384;

    pub fn path(dir: Ino, names: Vec<Name>, ino: Ino) -> Guard {
        Guard { dir, names, ino, unchanged: None }
    }

    /// The name still refers to the listed file, which has the same content.
    pub fn content(dir: Ino, name: Name, listed: &Attr) -> Guard {
        let unchanged = Some(Unchanged { version: listed.version, mtime: None });
        Guard { dir, names: vec![name], ino: listed.ino, unchanged }
    }

    /// [`Guard::content`] that also notices `touch`, because a job may have selected the file by its age.
    pub fn content_and_mtime(dir: Ino, name: Name, listed: &Attr) -> Guard {
        let unchanged = Some(Unchanged { version: listed.version, mtime: Some(listed.mtime) });
        Guard { unchanged, ..Guard::content(dir, name, listed) }
    }
}

impl Unchanged {
    pub fn holds_for(&self, attr: &Attr) -> bool {
        attr.version == self.version && self.mtime.is_none_or(|mtime| mtime == attr.mtime)
    }
}
