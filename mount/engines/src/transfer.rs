//! The transfer engine behind `kfs put`, `get`, `cp` and `sync`.
//!
//! Many files are in flight at once, so a round trip is not paid per file. Each gets its name only when it is complete:
//! readers see the old content or the new. An interrupted large file stays under a temporary name, and the next
//! transfer keeps the parts that it can verify.

pub mod attributes;
mod copies;
mod copy;
pub mod delta;
pub mod download;
pub mod exclude;
pub mod extents;
mod file_list;
mod filter;
pub mod flow;
mod get;
mod mirror;
pub mod own_files;
pub mod partial;
mod put;
pub mod ranges;
pub mod rechunk;
mod run;
mod sources;
mod stream;
mod target;
mod tops;
mod unfinished;
pub mod unnamed;
pub mod upload;
pub mod writers;

pub use file_list::FileList;
pub use filter::Filter;
pub use put::Uploaders;
pub use run::{Direction, Transfer, get, get_one, put, put_one};
pub use stream::{is_standard_input, write_entry, write_range};
pub use target::TargetMode;

use crate::error::{Error, Kind};
use crate::job::plan::{Existing, Extras, Policy};
use crate::job::{Change, Settings, Totals};
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, is_generated, umask};
use kfs_base::escape::shown;
use proto::chunk::CHUNK_BYTES;
use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// The name of standard input and output.
pub const STANDARD: &str = "-";
const LARGE_BYTES: u64 = 1 << 20;
/// How long an interrupted transfer is kept for resuming.
const PARTIAL_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The flags of `put`, `get` and `cp`.
#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    pub recursive: bool,
    /// Keep modification times. With `update` or `delete`, also change modes.
    pub preserve: bool,
    /// Skip files that exist at the target.
    pub no_clobber: bool,
    /// Skip files whose content equals the target's.
    pub update: bool,
    /// With `update`, read every file again, and trust nothing that earlier runs have found.
    pub checksum: bool,
    /// Skip files whose target has a later mtime.
    pub keep_newer: bool,
    pub target: TargetMode,
    /// Copy what symlinks lead to.
    pub dereference: bool,
    /// Skip the local directories that are on another filesystem than their parents.
    pub one_file_system: bool,
    /// Delete what the source's directories lack from their targets.
    pub delete: bool,
    /// Delete nothing if more files than this would go.
    pub max_delete: Option<u64>,
    /// Change nothing, but report what would change.
    pub dry_run: bool,
    pub filter: Option<&'a Filter>,
    /// Copy only these paths below the source.
    pub files_from: Option<&'a FileList>,
    pub on_change: Option<&'a dyn Fn(Change<'_>)>,
    /// Upload only files of at least this age, and delete them.
    pub move_after: Option<Duration>,
    /// After a move, delete the empty directories below the sources.
    pub delete_empty_dirs: bool,
    /// Also move files that NFS clients of this machine can write.
    pub allow_nfs_export: bool,
    pub totals: Option<&'a Totals>,
    pub bwlimit: flow::Rate,
    pub own_files: Option<&'a own_files::OwnFiles>,
    /// Replaces the index in the user's state directory.
    pub index: Option<&'a delta::Index>,
    /// Replaces the user's state directory as the place for the record of `update`.
    pub state_dir: Option<&'a Path>,
}

impl<'a> Options<'a> {
    fn policy(&self, direction: Direction) -> Policy {
        let existing = match (self.no_clobber, self.update) {
            // A file that is skipped would stay in its outbox without a word.
            (true, _) if self.move_after.is_some() => Existing::Refuse,
            (true, _) => Existing::Skip,
            (_, true) => Existing::Update,
            _ => Existing::Replace,
        };
        Policy {
            existing,
            extras: if self.delete { Extras::DeleteLast } else { Extras::Keep },
            keeps_newer: self.keep_newer,
            preserves: self.preserve,
            local_umask: (direction == Direction::Get).then(umask),
            ..Policy::default()
        }
    }

    fn settings(&self) -> Settings<'a> {
        Settings { dry_run: self.dry_run, max_delete: self.max_delete, on_change: self.on_change, totals: self.totals }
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

/// The time since a file was last written or renamed. Unlike the mtime, programs cannot set it.
fn age_of(meta: &std::fs::Metadata) -> Duration {
    (UNIX_EPOCH + Duration::new(meta.ctime().max(0) as u64, meta.ctime_nsec() as u32)).elapsed().unwrap_or_default()
}

fn with_path(path: &OsStr, error: Error) -> Error {
    match error.kind() {
        _ if error.path().is_some() => error,
        Kind::Refused(refusal) => RemoteError::call(path)(SessionError::Refused(refusal)).into(),
        Kind::Call(_) => error.context(shown(path)).with_path(shown(path)),
        _ => error,
    }
}

fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// One chunk, or less at the end. `size` is a hint that saves reallocations.
pub fn read_chunk(local: impl Read, size: u64) -> std::io::Result<Option<Vec<u8>>> {
    let mut plain = Vec::with_capacity(size.min(CHUNK_BYTES as u64) as usize);
    local.take(CHUNK_BYTES as u64).read_to_end(&mut plain)?;
    Ok(Some(plain).filter(|plain| !plain.is_empty()))
}
