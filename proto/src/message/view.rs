//! Metadata reads. Each sees the namespace's state at its own position in the log.

use super::Sieve;
use crate::ids::{Ino, Name};
use serde::{Deserialize, Serialize};
use std::ops::Range;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum View {
    /// → [`Outcome::Entry`](super::Outcome::Entry), or `NotFound`. A lease covers the negative result too.
    Lookup { dir: Ino, name: Name },
    /// → `Entry`.
    Getattr { ino: Ino },
    /// Entries with their attributes, in cursor order, from after `after`. → `Listing`.
    Readdir {
        dir: Ino,
        after: Option<Cursor>,
        /// The maximum number of entries. The server returns fewer if they would not fit one record.
        limit: u32,
    },
    /// Lists these directories recursively, depth first. Skips non-directories, and directories for which the request
    /// would have to wait. → `Listings`.
    Walk {
        dirs: Vec<Ino>,
        /// The server starts no further directory after this many entries. Each directory also counts as an entry.
        limit: u32,
    },
    /// Looks up several names and returns those that exist, in order. → `Listing`, with `end` set if the reply covers
    /// all names.
    Lookups { dir: Ino, names: Vec<Name> },
    /// The [`Cursor::fingerprint`]s of a directory's names, ascending from `from`. A name whose fingerprint is missing
    /// does not exist. → `Fingerprints`.
    Fingerprints {
        dir: Ino,
        from: u32,
        /// The maximum number of names. The server may return fewer to bound its work.
        limit: u32,
    },
    /// → `Link`.
    Readlink { ino: Ino },
    /// Every extended attribute with its value. → `Xattrs`.
    Xattrs { ino: Ino },
    /// → `Statfs`.
    Statfs,
    /// A file's attributes, and its extents from byte `from`. The payload carries the content that is stored with the
    /// metadata. → `Extents`.
    Extents {
        ino: Ino,
        from: u64,
        /// The maximum number of extents. The server returns fewer if they would not fit one record.
        limit: u32,
    },
    /// [`View::Extents`] without content or leases, for comparing files. From machine version 8.
    Layout { ino: Ino, from: u64, limit: u32 },
    /// [`View::Readdir`] without leases, for jobs. From machine version 9.
    Scan {
        dir: Ino,
        after: Option<Cursor>,
        /// Only names with these hashes, so that the parts of a large directory can be listed at once.
        hashes: Range<u64>,
        /// The maximum number of entries, those that the sieve leaves out included.
        limit: u32,
        sieve: Option<Box<Sieve>>,
    },
}

/// A position in a listing. Entries are ordered by the hash of their name and then by name, so a cursor stays valid
/// while the directory changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    pub hash: u64,
    pub name: Name,
}

impl Cursor {
    /// The cursor of `name`. Its hash is the first 63 bits of BLAKE3, to fit the kernel's signed offset, and at least
    /// [`Cursor::FIRST`].
    pub fn of(name: &Name) -> Cursor {
        let hash = blake3::hash(name.as_bytes());
        let bytes: [u8; 8] = hash.as_bytes()[..8].try_into().expect("a hash has 32 bytes");
        Cursor { hash: (u64::from_be_bytes(bytes) >> 1).max(Cursor::FIRST), name: name.clone() }
    }

    /// The first 32 bits of a name's hash. With a million names, one in 4,000 absent names is a false positive.
    pub fn fingerprint(hash: u64) -> u32 {
        (hash >> 31) as u32
    }

    /// The lowest hash with this fingerprint.
    pub fn first_with(fingerprint: u32) -> u64 {
        u64::from(fingerprint) << 31
    }

    /// All hashes are below this.
    pub const END: u64 = 1 << 63;

    /// The lowest hash: offsets below it are the mount's, for `.` and `..`.
    pub const FIRST: u64 = 16;
}
