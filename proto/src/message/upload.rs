//! Requests that create or change files and directories.

use super::acl::{Acl, AclKind};
use super::attr::{FileKind, Owner};
use crate::chunk::{ChunkName, SealedValue, WrappedKey};
use crate::ids::{Ino, Name, Time};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upload {
    /// A new inode under a new name: file, directory, symlink, fifo, socket or
    /// device. `Exists` if the name is taken. → `Entry`.
    Create { dir: Ino, name: Name, new: NewInode },
    /// Creates a hard link to a non-directory. → `Entry`.
    Link { ino: Ino, dir: Ino, name: Name },
    /// → `Renamed`.
    Rename { from_dir: Ino, from: Name, to_dir: Ino, to: Name, how: RenameHow },
    /// → `Entry`.
    Setattr { ino: Ino, change: AttrChange },
    /// Writes content to a file. Ranges that no piece covers are unchanged. → `Entry`.
    Write {
        ino: Ino,
        at: WriteAt,
        /// Sorted by offset and not overlapping; at most [`Upload::MAX_PIECES`].
        pieces: Vec<Piece>,
        /// The session has reserved quota for the whole write ([`SessionOp::Reserve`](super::SessionOp::Reserve)).
        /// Otherwise the write fails with `QuotaExceeded` if the added bytes do not fit.
        reserved: bool,
    },
    /// → `Entry`.
    SetXattr {
        ino: Ino,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        value: SealedValue,
        how: XattrHow,
    },
    /// → `Entry`, or `NoAttribute`.
    RemoveXattr {
        ino: Ino,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Sets or removes an ACL. An access ACL also updates the mode, and is not stored if the mode alone expresses it.
    /// → `Entry`.
    SetAcl {
        ino: Ino,
        which: AclKind,
        acl: Option<Acl>,
        /// Set if the caller is not in the inode's group.
        clear_setgid: bool,
    },
    /// Updates the atime of at most [`Upload::MAX_ACCESSED`] inodes. Skips an inode that has changed since it was read.
    /// → `Accessed`.
    Accessed { inodes: Vec<Access> },
    /// Applies fallocate(2) to `offset..offset + len`. `Invalid` if `len` is 0. → `Entry`.
    Fallocate { ino: Ino, offset: u64, len: u64, how: FallocateHow },
    /// Copies a range between files or within a file by referencing the same chunks. Stops at the end of the source, or
    /// after [`Upload::MAX_CLONED`] extents. `Invalid` if the ranges overlap. → `Cloned`.
    Clone { from: Range, to: Ino, to_offset: u64 },
    /// Replaces at most [`Upload::MAX_PIECES`] small extents with one piece that has the same bytes. Times, version and
    /// leases are unaffected. `Overtaken` unless `of` is the [`Upload::digest`] of the current extents; `NoSpace` if
    /// the disk or history is short of space. → `Done`.
    Merge {
        ino: Ino,
        piece: Box<Piece>,
        #[serde(with = "serde_bytes")]
        of: [u8; 32],
    },
}

/// Reports that an inode was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub ino: Ino,
    pub atime: Time,
    /// The ctime that the reader saw. A different ctime shows a later change, without comparing the clocks of different
    /// mounts.
    pub ctime: Time,
}

/// A byte range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub ino: Ino,
    pub offset: u64,
    pub len: u64,
}

impl Upload {
    /// Hashes consecutive extents, each given as its chunk, its offset in the chunk and its length.
    pub fn digest(extents: impl Iterator<Item = (ChunkName, u32, u32)>) -> [u8; 32] {
        let mut digest = blake3::Hasher::new();
        for (chunk, from, len) in extents {
            digest.update(&chunk.to_bytes()).update(&from.to_le_bytes()).update(&len.to_le_bytes());
        }
        digest.finalize().into()
    }

    pub const MAX_PIECES: usize = 256;
    /// The maximum number of extents in one [`Upload::Clone`]: 4 GiB of a sequentially written file.
    pub const MAX_CLONED: usize = 8192;
    /// The kernel's own limit for an attribute's name, in bytes.
    pub const MAX_XATTR_NAME_BYTES: usize = 255;
    /// The kernel's own limit for a value, in bytes before it is sealed.
    pub const MAX_XATTR_VALUE_BYTES: usize = 64 * 1024;
    /// The maximum encrypted size of all extended attributes of an inode. They must fit one reply.
    pub const MAX_XATTRS_BYTES: usize = 256 * 1024;
    /// The maximum number of inodes in one [`Upload::Accessed`].
    pub const MAX_ACCESSED: usize = 512;
    /// The maximum number of hard links to one inode.
    pub const MAX_LINKS: u32 = 1_000_000;
    /// The largest file, in bytes.
    pub const MAX_FILE_BYTES: u64 = 1 << 50;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    pub kind: FileKind,
    /// The requested permission bits, before the umask.
    pub mode: u32,
    /// Ignored if the directory has a default ACL.
    pub umask: u32,
    pub uid: Owner,
    /// In a setgid directory the directory's group is taken instead.
    pub gid: Owner,
    /// Device number, for devices only.
    pub rdev: u32,
    /// A symlink's target, for symlinks only.
    pub target: Option<SealedValue>,
    /// A preallocated inode number, or `None` for the next free number. `Exists` if it is in use, `Invalid` if it was
    /// never allocated to a session.
    #[serde(default)]
    pub ino: Option<Ino>,
    /// The session has reserved inode quota for the create ([`SessionOp::Reserve`](super::SessionOp::Reserve)).
    /// Otherwise the create fails with `QuotaExceeded` if no quota is left.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub reserved: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameHow {
    Replace,
    NoReplace,
    Exchange,
}

/// The mode of fallocate(2). No mode reserves space for later writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FallocateHow {
    /// Changes only the file's times.
    Keep,
    /// Extends the file to at least the end of the range.
    Extend,
    /// Punches a hole and keeps the file's size.
    Clear,
    /// Punches a hole and extends the file.
    ClearAndExtend,
}

impl FallocateHow {
    pub fn clears(self) -> bool {
        matches!(self, FallocateHow::Clear | FallocateHow::ClearAndExtend)
    }

    pub fn extends(self) -> bool {
        matches!(self, FallocateHow::Extend | FallocateHow::ClearAndExtend)
    }
}

/// The attributes that `setattr` changes; `None` keeps the current value. `ctime` becomes the request's time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttrChange {
    pub mode: Option<u32>,
    pub uid: Option<Owner>,
    pub gid: Option<Owner>,
    pub size: Option<u64>,
    pub atime: Option<Time>,
    pub mtime: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteAt {
    /// The pieces' offsets are absolute.
    Offsets,
    /// An append: the pieces' offsets are relative to the file's size when the request is applied.
    End,
}

/// One extent of a write. It maps the file range `offset..offset + len` to a part of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub offset: u64,
    pub len: u32,
    pub source: Source,
    /// Where in the chunk's plain content the piece begins.
    pub chunk_from: u32,
    pub key: WrappedKey,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A chunk uploaded before.
    Chunk(ChunkName),
    /// Sealed content in this request's own payload, at `payload_from..payload_from+payload_len`.
    Inline { payload_from: u32, payload_len: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrHow {
    Set,
    Create,
    Replace,
}
