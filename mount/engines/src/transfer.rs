//! The transfer engine behind `kfs put`, `get`, `cp` and `sync`.
//!
//! Many files are in flight at once, so a round trip is not paid per file. Each gets its name only when it is complete:
//! readers see the old content or the new. An interrupted large file stays under a temporary name, and the next
//! transfer keeps the parts that it can verify.

pub mod attributes;
pub mod copy;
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
mod stream;
mod target;
mod unfinished;
pub mod upload;

pub use file_list::FileList;
pub use filter::Filter;
pub use get::{get, get_entry, get_one};
pub use put::{UnreadableSource, Uploaders, put, put_one};
pub use stream::{is_standard_input, write_entry, write_range};
pub use target::TargetMode;

use crate::job::{Change, Effect};
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, is_generated};
use crate::report::Reporter;
use exclude::Root;
use kfs_base::escape::shown;
use proto::Time;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, Refusal};
use std::cell::Cell;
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
    /// Skip files whose target has a later mtime.
    pub keep_newer: bool,
    pub target: TargetMode,
    /// Copy what symlinks lead to.
    pub dereference: bool,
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
    /// Also move files that NFS clients of this machine can write.
    pub allow_nfs_export: bool,
    pub totals: Option<&'a Totals>,
    pub bwlimit: flow::Rate,
    pub own_files: Option<&'a own_files::OwnFiles>,
    /// Replaces the index in the user's state directory.
    pub index: Option<&'a delta::Index>,
}

/// The progress of a transfer.
#[derive(Default)]
pub struct Totals {
    pub files: Cell<u64>,
    /// The size of `files`, which can be more than was sent.
    pub bytes: Cell<u64>,
    /// Files that were left as they are at the target.
    pub skipped: Cell<u64>,
    /// Those of `files` that have replaced another.
    pub replaced: Cell<u64>,
    /// The files that a mirror has deleted.
    pub deleted: Cell<u64>,
}

impl Options<'_> {
    fn report(&self, effect: Effect, path: impl AsRef<Path>, is_dir: bool) {
        self.on_change.iter().for_each(|on_change| on_change(Change { effect, path: path.as_ref(), is_dir }));
    }

    /// Notes a file or symlink that has arrived at `target`.
    fn count(&self, target: impl AsRef<Path>, has_replaced: bool, size: u64) {
        self.report(if has_replaced { Effect::Replace } else { Effect::Create }, target, false);
        if let Some(totals) = self.totals {
            totals.files.update(|files| files + 1);
            totals.replaced.update(|files| files + u64::from(has_replaced));
            totals.bytes.update(|bytes| bytes.saturating_add(size));
        }
    }

    fn skip(&self, size: u64, bar: &indicatif::ProgressBar) {
        bar.inc(size);
        self.totals.iter().for_each(|totals| totals.skipped.update(|files| files + 1));
    }

    fn excludes(&self, top: &Root, path: &Path, is_dir: bool) -> bool {
        let is_match = self.filter.is_some_and(|filter| filter.excludes(top, path, is_dir));
        let below = path.strip_prefix(top.path()).unwrap_or(path);
        self.files_from.is_some_and(|list| !list.visit(below, is_dir, is_match)) || is_match
    }

    /// Whether the filter selects a file that is not excluded.
    fn picks(&self, top: &Root, path: &Path, size: u64, mtime: Time) -> bool {
        self.filter.is_none_or(|filter| filter.picks(top, path, size, mtime))
    }

    /// `--update` needs the sources' times, or its next run would take a copy for a later edit.
    fn keeps_mtimes(&self) -> bool {
        self.preserve || self.update
    }

    /// The mode that `-p` gives an existing target, if that differs from `old`.
    ///
    /// Only `--delete` makes the target an exact copy, which may open it to more users. It never does that to a top
    /// directory, which may be what keeps the tree private.
    fn carried_mode(&self, old: u32, source: u32, is_top_dir: bool) -> Option<u32> {
        let executable_by_readers = (old & 0o044) >> 2;
        let allowed = if self.delete && !is_top_dir { 0o777 } else { 0o700 | old | executable_by_readers };
        let mode = (old & 0o7000) | (source & allowed & 0o777);
        let is_mirror = self.preserve && (self.update || self.delete);
        (is_mirror && !self.dry_run && mode != old & 0o7777).then_some(mode)
    }

    /// Whether to skip a source that the command names.
    fn excludes_source(&self, top: &Root, is_dir: bool, reporter: &dyn Reporter) -> anyhow::Result<bool> {
        let Some(filter) = self.filter else { return Ok(false) };
        filter.check(top)?;
        let is_excluded = filter.excludes(top, top.path(), is_dir);
        if is_excluded {
            reporter.notice(format!("skipped {}: it matches --exclude", shown(top.path())));
        }
        Ok(is_excluded)
    }

    fn index(&self) -> delta::Index {
        self.index.cloned().unwrap_or_else(delta::Index::of_user)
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

/// The time since a file was last written or renamed. Unlike the mtime, programs cannot set it.
fn age_of(meta: &std::fs::Metadata) -> Duration {
    (UNIX_EPOCH + Duration::new(meta.ctime().max(0) as u64, meta.ctime_nsec() as u32)).elapsed().unwrap_or_default()
}

/// The uploaded file, or `None` if `--no-clobber` has kept another. Nothing else causes `Exists`.
fn published(path: &OsStr, result: anyhow::Result<Attr>) -> anyhow::Result<Option<Attr>> {
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(SessionError::Refused(Refusal::Exists))) => Ok(None),
        result => result.map(Some).map_err(|error| with_path(path, error)),
    }
}

fn with_path(path: &OsStr, error: anyhow::Error) -> anyhow::Error {
    error.downcast::<SessionError>().map_or_else(|other| other, |error| RemoteError::call(path)(error).into())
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
