//! The settings of a filesystem.

use crate::disk_cache::DiskCache;
use proto::chunk::INLINE_BYTES;
use std::sync::Arc;
use std::time::Duration;

/// The settings of a filesystem.
#[derive(Clone, Debug)]
pub struct FsConfig {
    pub owners: Owners,
    /// The secondary groups of the user in `owners`, which are shown in spite of [`Owners::every_gid`].
    pub own_groups: Vec<u32>,
    /// Whether only the mounting user can enter the mount.
    pub is_private: bool,
    /// The size of the memory cache for decrypted content.
    pub cache_bytes: usize,
    /// The size of the buffer for unacknowledged writes. A write waits while the buffer is full.
    pub dirty_bytes: usize,
    /// The most content sent inline in a write request instead of as a chunk; at most [`INLINE_BYTES`].
    pub inline_bytes: usize,
    /// The longest wait in close(), even on a mount whose other calls wait for ever.
    pub close_timeout: Duration,
    /// Whether reads update atime by the `relatime` rule.
    pub relatime: bool,
    /// The disk cache for downloaded chunks, if any.
    pub tier: Option<Arc<DiskCache>>,
    /// The prefetch thresholds for large directories.
    pub dirs: DirBounds,
    /// When to merge small extents after a read. `None` disables merging, as a read-only mount must.
    pub merge_from: Option<MergeFrom>,
    /// Whether unlink, rename and truncate check first that the rest of a save could follow during an outage, and
    /// fallocate checks the quota. Quota stays reserved for that. Without this, only `O_TRUNC` is guarded.
    pub guard_saves: bool,
    /// Whether creates in quick succession keep or take a directory's delegation although other clients use it.
    pub bursts: bool,
    /// Whether the change feed records closes. The caller must then use [`crate::Files::note_access_mode`].
    pub close_reports: bool,
    /// Whether cached names, attributes and content stay readable while the server is unreachable. They may be stale.
    pub offline_reads: bool,
}

impl FsConfig {
    pub const CACHE_BYTES: usize = 256 << 20;
    pub const DIRTY_BYTES: usize = 64 << 20;

    pub fn new(owners: Owners) -> FsConfig {
        FsConfig {
            owners,
            own_groups: Vec::new(),
            is_private: false,
            cache_bytes: FsConfig::CACHE_BYTES,
            dirty_bytes: FsConfig::DIRTY_BYTES,
            inline_bytes: INLINE_BYTES,
            close_timeout: Duration::from_secs(30),
            relatime: false,
            tier: None,
            merge_from: None,
            guard_saves: false,
            bursts: false,
            close_reports: false,
            offline_reads: false,
            dirs: DirBounds::default(),
        }
    }
}

/// How a mount shows and stores file owners.
#[derive(Clone, Copy, Debug)]
pub struct Owners {
    /// Set for a root mount, which stores callers' numeric ids. An unprivileged mount stores `Owner::Namespace` and
    /// refuses other users as owners.
    pub keep_numbers: bool,
    /// The ids shown for `Owner::Namespace`.
    pub uid: u32,
    pub gid: u32,
    /// Show `uid` or `gid` for every inode, as with `idmap=user`.
    pub every_uid: bool,
    pub every_gid: bool,
    /// Permission bits that are not shown.
    pub umask: u32,
}

/// When a directory counts as large, and how much of it is prefetched. Simulations lower these thresholds because their
/// directories are small.
#[derive(Clone, Copy, Debug)]
pub struct DirBounds {
    /// The entries prefetched on the first lookup miss. Their hashes give an estimate of the directory's size.
    pub first_entries: u32,
    /// A directory with more entries is large.
    pub large_above: u64,
    /// The most memory for one directory's cached names. Beyond that, only their fingerprints are kept.
    pub names_bytes: usize,
    /// The consecutive lookups that must follow a pattern before the next names are prefetched.
    pub steps: u32,
    /// The lookup misses before fingerprints are fetched, and before each page of the full listing.
    pub misses: u32,
    /// How many fingerprints (4-byte hashes of names) one request fetches.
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

/// The extent counts from which small extents are merged.
#[derive(Clone, Copy, Debug)]
pub struct MergeFrom {
    /// The minimum number of adjacent small extents; at least 2.
    pub in_a_row: usize,
    /// The minimum for a file whose whole extent map fits one reply. Small extents arrive inline with that reply,
    /// whereas a merged extent needs a download.
    pub in_all: usize,
}

impl Default for MergeFrom {
    fn default() -> MergeFrom {
        MergeFrom { in_a_row: 16, in_all: 128 }
    }
}

/// The most memory for the cached names of all directories.
pub const NAMES_BYTES: usize = 64 << 20;
