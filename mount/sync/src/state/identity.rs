//! Tells when the base may not describe the folder.

use crate::local::{Disk, stat};
use crate::model::{FileId, LOCK_FILE, STATE_DIR, STATE_FILE};
use kfs_engines::error::Result;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Merge {
    /// Deletes nothing remote.
    NewChoices,
    /// Deletes nothing on either side.
    CopiedFolder,
}

/// Changes when a folder or its state is copied, but not when the folder is renamed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    root: FileId,
    lock: FileId,
    /// The state file's inode number. Without a birth time, its [`FileId`] would change with each write.
    state_ino: u64,
}

impl Identity {
    pub fn of(disk: &Disk) -> Result<Identity> {
        let id = |name| stat(&disk.root.join(STATE_DIR).join(name)).map(|node| node.id);
        Ok(Identity { root: stat(&disk.root)?.id, lock: id(LOCK_FILE)?, state_ino: id(STATE_FILE)?.ino })
    }
}
