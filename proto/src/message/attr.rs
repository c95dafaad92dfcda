//! Attributes of an inode, as they cross the wire and as they are stored.

use super::acl::Rights;
use crate::ids::{Ino, Position, Time};
use serde::{Deserialize, Serialize};

/// The type of an inode. The variants are stored, so their meaning must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    File,
    Dir,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
}

/// An inode's user or group. An unprivileged mount stores `Namespace`, which it shows as the mounting user. A root
/// mount stores numeric ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Owner {
    Namespace,
    Number(u32),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    pub ino: Ino,
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky (07777).
    pub mode: u32,
    pub uid: Owner,
    pub gid: Owner,
    pub nlink: u32,
    /// Bytes; for a symlink the length of its target.
    pub size: u64,
    /// The bytes that extents cover. `st_blocks` reports this in units of 512.
    pub allocated: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    pub rdev: u32,
    /// The position of the last change to a file's extent map or a directory's entries.
    pub version: Position,
    /// The directory that holds all of the inode's names. `None` if the inode is unlinked, or has ever had names in
    /// several directories. Its attributes then have their own lease instead of the directory's.
    pub parent: Option<Ino>,
    pub has_xattrs: bool,
    /// Must be the last field, because it is omitted when empty and stored rows have no field names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rights: Option<Box<Rights>>,
}
