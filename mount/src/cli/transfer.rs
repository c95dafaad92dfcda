//! The transfer engine behind `kfs put`, `get` and `sync`.
//!
//! Many files are in flight at once, so a round trip is not paid per file. Each is written under a temporary name and
//! then renamed: readers see the old content or the new.

pub(super) mod download;
mod get;
mod put;
pub(super) mod upload;

pub(super) use get::{followed, get, get_one};
pub(super) use put::{put, put_one};

use super::list::printable;
use super::remote::RemoteError;
use crate::connect::Access;
use crate::history::session::SessionError;
use futures_util::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use proto::Time;
use proto::chunk::CHUNK_BYTES;
use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

/// Fills the request window, and stays below the usual limit of 1,024 descriptors.
pub(super) const FILES_IN_FLIGHT: usize = 256;
const TEMPORARY_PREFIX: &str = ".kfs-part-";
/// The name of standard input and output.
const STANDARD: &str = "-";

/// What `put` and `get` take.
#[derive(Default, clap::Args)]
pub(super) struct TransferArgs {
    #[command(flatten)]
    pub access: Access,
    /// Copy directories and their contents.
    #[arg(short, long)]
    recursive: bool,
    /// Keep modification times.
    #[arg(short, long)]
    preserve: bool,
    /// Skip files that exist at the target.
    #[arg(short, long)]
    no_clobber: bool,
    /// Hide the progress bar.
    #[arg(short, long)]
    quiet: bool,
    /// Sources, then the target file or directory. `-` is standard input or output; use `./-` for a file of that name.
    #[arg(required = true, num_args = 2..)]
    pub paths: Vec<OsString>,
}

/// Runs up to [`FILES_IN_FLIGHT`] jobs at once. Returns their results in no order, or the first error.
///
/// Only a failed connection stops the other jobs, each of which would wait for its own timeout.
pub(super) async fn pipeline<T>(
    jobs: impl IntoIterator<Item: Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<Vec<T>> {
    let mut running = stream::iter(jobs).buffer_unordered(FILES_IN_FLIGHT);
    let (mut results, mut failure) = (Vec::new(), None);
    while let Some(result) = running.next().await {
        match result {
            Ok(result) => results.push(result),
            Err(error) if matches!(error.downcast_ref(), Some(RemoteError::Failed { .. })) => return Err(error),
            Err(error) if matches!(error.downcast_ref(), Some(SessionError::Failed(_))) => return Err(error),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(results), Err)
}

/// Counts bytes. It is drawn only on a terminal, and disappears when dropped.
pub(super) fn progress(files: usize, bytes: u64, quiet: bool) -> ProgressBar {
    if quiet || !std::io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::hidden());
    }
    let style = ProgressStyle::with_template(
        "{msg} {wide_bar} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}",
    )
    .expect("the template is a constant and well-formed");
    ProgressBar::new(bytes).with_style(style).with_message(format!("{files} file{}", if files == 1 { "" } else { "s" }))
}

pub(super) fn is_temporary(name: &[u8]) -> bool {
    name.starts_with(TEMPORARY_PREFIX.as_bytes())
}

/// A path, escaped for messages.
pub(super) fn shown(path: impl AsRef<OsStr>) -> String {
    printable(path.as_ref().as_bytes())
}

pub(super) fn mtime_of(meta: &std::fs::Metadata) -> Time {
    Time { secs: meta.mtime(), nanos: meta.mtime_nsec() as u32 }
}

/// One chunk, or less at the end. `size` is a hint that saves reallocations.
pub(super) fn read_chunk(local: impl Read, size: u64) -> std::io::Result<Option<Vec<u8>>> {
    let mut plain = Vec::with_capacity(size.min(CHUNK_BYTES as u64) as usize);
    local.take(CHUNK_BYTES as u64).read_to_end(&mut plain)?;
    Ok(Some(plain).filter(|plain| !plain.is_empty()))
}

pub(super) fn join(dir: &OsStr, name: &OsStr) -> OsString {
    let mut path = dir.to_owned();
    if !dir.as_bytes().ends_with(b"/") {
        path.push("/");
    }
    path.push(name);
    path
}
