//! The settings of a filesystem.

use crate::disk_cache::DiskCache;
use proto::chunk::INLINE_BYTES;
use std::sync::Arc;
use std::time::Duration;

/// What a filesystem is made with.
#[derive(Clone, Debug)]
pub struct FsConfig {
    pub owners: Owners,
    /// Plain content kept in memory, in bytes.
    pub cache_bytes: usize,
    /// Written content that the server does not have yet, in bytes; a writer waits for room.
    pub dirty_bytes: usize,
    /// The most content that travels in the request that writes it, in bytes; up to [`INLINE_BYTES`].
    pub inline_bytes: usize,
    /// How long close() waits at most, also where everything else waits for ever.
    pub close_timeout: Duration,
    /// Whether reading moves atime, as relatime has it.
    pub relatime: bool,
    /// Where downloaded content is kept on this machine's disk, if it is.
    pub tier: Option<Arc<DiskCache>>,
    /// What counts as a large directory.
    pub dirs: DirBounds,
    /// Small extents are made one when they have been read; `None` where nothing may be written.
    pub merge_from: Option<MergeFrom>,
}

impl FsConfig {
    pub const CACHE_BYTES: usize = 256 << 20;
    pub const DIRTY_BYTES: usize = 64 << 20;

    pub fn new(owners: Owners) -> FsConfig {
        FsConfig {
            owners,
            cache_bytes: FsConfig::CACHE_BYTES,
            dirty_bytes: FsConfig::DIRTY_BYTES,
            inline_bytes: INLINE_BYTES,
            close_timeout: Duration::from_secs(30),
            relatime: false,
            tier: None,
            merge_from: None,
            dirs: DirBounds::default(),
        }
    }
}

/// How a mount shows and keeps owners.
#[derive(Clone, Copy, Debug)]
pub struct Owners {
    /// A root mount keeps callers' numbers; a plain user's mount keeps
    /// [`Owner::Namespace`] and lets nobody else own anything.
    pub keep_numbers: bool,
    /// What [`Owner::Namespace`] is shown as.
    pub uid: u32,
    pub gid: u32,
    /// Show `uid` or `gid` for every inode, as the options `uid=` and `gid=` of a plain mount ask.
    pub every_uid: bool,
    pub every_gid: bool,
    /// Permission bits that are not shown.
    pub umask: u32,
}

/// From when on a directory is large, and what is asked for then. Simulations, whose directories are small, choose others.
#[derive(Clone, Copy, Debug)]
pub struct DirBounds {
    /// Entries that the first name which is not known brings along; they tell about how many there are.
    pub first_entries: u32,
    /// A directory with more entries is large.
    pub large_above: u64,
    /// Bytes of names that are kept of one directory. Beyond that only their fingerprints stay.
    pub names_bytes: usize,
    /// After so many steps in a row a program is thought to go on like that.
    pub steps: u32,
    /// So many names are asked for one by one before fingerprints are, and before each page of the whole listing.
    pub misses: u32,
    /// Fingerprints in a page.
    pub fingerprints: u32,
}

impl Default for DirBounds {
    fn default() -> DirBounds {
        DirBounds {
            first_entries: 64,
            large_above: 7000,
            names_bytes: NAMES_BYTES / 4,
            steps: 3,
            misses: 16,
            fingerprints: 32_768,
        }
    }
}

/// From how many extents on they are merged.
#[derive(Clone, Copy, Debug)]
pub struct MergeFrom {
    /// Small ones that follow each other; 2 at least.
    pub in_a_row: usize,
    /// Of a file that one answer tells all of. Small content comes along with it, and would have to be downloaded once it is merged.
    pub in_all: usize,
}

impl Default for MergeFrom {
    fn default() -> MergeFrom {
        MergeFrom { in_a_row: 16, in_all: 128 }
    }
}

/// Bytes of names, over all directories.
pub const NAMES_BYTES: usize = 64 << 20;
