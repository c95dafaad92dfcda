//! Gives a complete file its name in one request, in place of any file that has it (machine version 8).

use super::history::{Expected, Mark};
use crate::chunk::WrappedKey;
use crate::ids::{Ino, Time};
use serde::{Deserialize, Serialize};

/// The file replaces another as in a rename, and a refusal changes nothing. → `Renamed`, without leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    pub content: NewContent,
    /// `None` for the time at which the content was written.
    pub mtime: Option<Time>,
    pub overwrite: Overwrite,
    pub inherit: Inherit,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewContent {
    /// For a create: the request's payload, as in [`InitialContent`](super::InitialContent).
    Inline { size: u32, key: Option<WrappedKey> },
    /// For a create: the content of a file in the namespace, now or at a mark. `TooLarge` if it has more extents than
    /// one write holds.
    Copy { ino: Ino, mark: Option<Mark> },
    /// For a rename: the file that moves, which has no extended attributes. It counts as created with this mode.
    Temporary { mode: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overwrite {
    Always,
    /// Fails with `Exists` if the name is taken.
    Never,
    /// Fails with `Conflict` unless the target is in the expected state.
    Only(Expected),
}

/// What a file keeps of the owner, group, mode, ACL and extended attributes of the regular file that it replaces. It
/// never keeps setuid, setgid or sticky bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inherit {
    /// For a caller that has found no file to replace.
    Nothing,
    /// The requested mode applies, even in a directory with a default ACL.
    AllButMode,
    All,
}

/// Whether an xattr is kept when a file is replaced. Capabilities and signatures apply only to the old content.
///
/// The state machine uses this, so a change needs a new machine version.
pub fn outlives_content(xattr: &[u8]) -> bool {
    !matches!(xattr, b"" | b"security.capability" | b"security.ima" | b"security.evm")
}
