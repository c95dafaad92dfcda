//! The transfer engine behind `kfs put`, `get` and `sync`.
//!
//! Many files are in flight at once, so a round trip is not paid per file. Each gets its name only when it is complete:
//! readers see the old content or the new. An interrupted large file stays under a temporary name, and the next
//! transfer keeps the parts that it can verify.

pub mod attributes;
pub mod delta;
pub mod download;
pub mod extents;
pub mod flow;
mod get;
pub mod own_files;
pub mod partial;
mod put;
pub mod scrub;
pub mod upload;

pub use get::{followed, get, get_one, write_content, write_entry};
pub use put::{Uploaders, put, put_one};

use crate::remote::is_generated;
use proto::Time;
use proto::chunk::CHUNK_BYTES;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// The name of standard input and output.
pub const STANDARD: &str = "-";
const LARGE_BYTES: u64 = 1 << 20;
/// How long an interrupted transfer is kept for resuming.
const PARTIAL_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The flags of `put` and `get`.
#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    pub recursive: bool,
    /// Keep modification times.
    pub preserve: bool,
    /// Skip files that exist at the target.
    pub no_clobber: bool,
    pub bwlimit: flow::Rate,
    pub own_files: Option<&'a own_files::OwnFiles>,
    /// Replaces the index in the user's state directory.
    pub index: Option<&'a delta::Index>,
}

impl Options<'_> {
    fn index(&self) -> delta::Index {
        self.index.cloned().unwrap_or_else(delta::Index::of_user)
    }

    fn exclusions(&self, top: &std::path::Path) -> own_files::Exclusions {
        self.own_files.map(|files| files.below(top)).unwrap_or_default()
    }
}

/// Identifies the temporary file of an interrupted transfer. A matching key does not imply matching content.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResumeKey(u64);

impl ResumeKey {
    pub fn of(parts: &[&[u8]]) -> ResumeKey {
        let hash = blake3::derive_key("kfs 2026-12 resume key v1", &parts.join(&0));
        ResumeKey(u64::from_le_bytes(*hash.first_chunk().expect("a hash has 32 bytes")))
    }

    fn parse(text: &str) -> Option<ResumeKey> {
        u64::from_str_radix(text, 16).ok().map(ResumeKey)
    }
}

impl std::fmt::Display for ResumeKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:016x}", self.0)
    }
}

/// Whether a file counts as large. Transfers of large files can resume, and yield bandwidth to small ones.
pub fn is_large(size: u64) -> bool {
    size > LARGE_BYTES
}

pub fn mtime_of(meta: &std::fs::Metadata) -> Time {
    Time { secs: meta.mtime(), nanos: meta.mtime_nsec() as u32 }
}

/// One chunk, or less at the end. `size` is a hint that saves reallocations.
pub fn read_chunk(local: impl Read, size: u64) -> std::io::Result<Option<Vec<u8>>> {
    let mut plain = Vec::with_capacity(size.min(CHUNK_BYTES as u64) as usize);
    local.take(CHUNK_BYTES as u64).read_to_end(&mut plain)?;
    Ok(Some(plain).filter(|plain| !plain.is_empty()))
}
