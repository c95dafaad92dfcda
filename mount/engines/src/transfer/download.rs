//! Downloads the extents of a remote file that are not available locally.

use super::extents::{ExtentId, end_of, extent_id, find_data, holds, read_extent};
use super::flow::Allowance;
use super::partial::Partial;
use crate::remote::session::Session;
use crate::remote::{PageReader, RemoteError, Tree};
use anyhow::{Result, ensure};
use indicatif::ProgressBar;
use kfs_client::Client;
use kfs_sys::text::shown;
use proto::message::{Attr, FileKind, StoredExtent};
use proto::{Ino, Time};
use rustix::fs::{Timespec, Timestamps, UTIME_OMIT};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// If a chunk takes longer than this, fewer are requested at once, because small files queue behind them.
const MAX_CHUNK_DELAY: Duration = Duration::from_secs(1);
const FIRST_WINDOW: usize = 4;
/// Two chunks for each of the most connections.
pub(super) const MAX_WINDOW: usize = 32;

/// One file's download. Each method reads one version and returns its attributes, or fails with [`Overwritten`].
pub struct Download<'a> {
    pub tree: &'a Tree,
    /// For error messages.
    pub path: &'a OsStr,
    pub ino: Ino,
    pub allowance: &'a Allowance<'a>,
    pub progress: &'a ProgressBar,
}

#[derive(Debug, thiserror::Error)]
#[error("{0} changed during the download; try again when nothing writes to it, or use --at")]
pub struct Overwritten(pub(super) String);

#[derive(Debug, thiserror::Error)]
#[error("the contents differ")]
struct Differs;

impl Download<'_> {
    /// Downloads the extents that `partial` lacks. `reuse` sees every extent, and may supply its content.
    pub async fn fill(
        &self,
        partial: &Partial,
        mut reuse: impl FnMut(&StoredExtent) -> Result<Option<Vec<u8>>>,
    ) -> Result<Attr> {
        let is_present = |extent: &StoredExtent| match reuse(extent)? {
            Some(content) => Ok(partial.write(extent, &content).map(|()| true)?),
            None => Ok(partial.has(extent)),
        };
        let write = |extent: &StoredExtent, content: &[u8]| Ok(partial.write(extent, content)?);
        let attr = self.read(is_present, write, |hole| Ok(partial.clear(hole)?)).await?;
        partial.resize(attr.size)?;
        Ok(attr)
    }

    /// Downloads to a new file, which is created only when content arrives. A kill would otherwise leave an empty file
    /// for each request in flight.
    pub(super) async fn create(&self, file: &Path, mode: u32) -> Result<(Attr, Partial)> {
        let mut created: Option<Partial> = None;
        let write = |extent: &StoredExtent, content: &[u8]| -> Result<()> {
            let partial = created.take().map_or_else(|| Partial::create(file, mode), Ok)?;
            Ok(created.insert(partial).write(extent, content)?)
        };
        let attr = self.read(|_| Ok(false), write, |_| Ok(())).await?;
        let partial = created.map_or_else(|| Partial::create(file, mode), Ok)?;
        partial.resize(attr.size)?;
        Ok((attr, partial))
    }

    /// Compares the remote file with `local`, and returns `None` if they differ. Downloads only the extents that
    /// `holds` cannot confirm. `visit` sees every extent.
    pub async fn compare(
        &self,
        local: &File,
        client: &Client,
        visit: impl FnMut(&StoredExtent),
    ) -> Result<Option<Attr>> {
        self.compare_with(local, Some(client), visit).await
    }

    /// Whether `local` has the content of the listed file. Sizes and times cannot show that.
    pub(super) async fn equals(&self, listed: &Attr, local: &File) -> Result<bool> {
        if listed.kind != FileKind::File || listed.size != local.metadata()?.len() {
            return Ok(false);
        }
        let client = if let Session::Direct(client) = &self.tree.session { Some(client) } else { None };
        let uncounted = Download { progress: &ProgressBar::hidden(), ..*self };
        match Box::pin(uncounted.compare_with(local, client, |_| ())).await {
            Err(error) if matches!(error.downcast_ref(), Some(RemoteError::Failed { .. })) => Err(error),
            // A file that cannot be compared is transferred.
            compared => Ok(matches!(compared, Ok(Some(_)))),
        }
    }

    async fn compare_with(
        &self,
        local: &File,
        client: Option<&Client>,
        mut visit: impl FnMut(&StoredExtent),
    ) -> Result<Option<Attr>> {
        let size = local.metadata()?.len();
        let data = |extent: &StoredExtent, content: &[u8]| {
            ensure!(read_extent(local, extent).is_some_and(|local| local == content), Differs);
            Ok(())
        };
        let hole = |hole: Range<u64>| {
            ensure!(hole.end <= size && find_data(local, hole)?.is_none(), Differs);
            Ok(())
        };
        let is_equal = |extent: &StoredExtent| {
            visit(extent);
            Ok(client.zip(read_extent(local, extent)).is_some_and(|(client, plain)| holds(client, extent, &plain)))
        };
        match self.read(is_equal, data, hole).await {
            Err(error) if error.is::<Differs>() => Ok(None),
            attr => Ok(Some(attr?).filter(|attr| attr.size == size)),
        }
    }

    /// Downloads the extents for which `skip` is false, and passes them to `data` in order. Holes go to `hole`.
    async fn read(
        &self,
        skip: impl FnMut(&StoredExtent) -> Result<bool>,
        data: impl FnMut(&StoredExtent, &[u8]) -> Result<()>,
        hole: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<Attr> {
        self.read_range(0..u64::MAX, skip, data, hole).await
    }

    /// [`Download::read`] for the extents that overlap `wanted`.
    pub(super) async fn read_range(
        &self,
        wanted: Range<u64>,
        mut skip: impl FnMut(&StoredExtent) -> Result<bool>,
        mut data: impl FnMut(&StoredExtent, &[u8]) -> Result<()>,
        mut hole: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<Attr> {
        let Download { tree, path, ino, allowance, progress } = *self;
        let mut gap = |range: Range<u64>| {
            progress.inc(range.end.saturating_sub(range.start));
            if range.is_empty() { Ok(()) } else { hole(range) }
        };
        let (mut end, mut window) = (wanted.start, FIRST_WINDOW);
        let (mut first_version, mut earlier) = (None, blake3::Hasher::new());
        loop {
            let mut page = tree.extents(path, ino, end).await?;
            page.extents.retain(|extent| extent.offset < wanted.end);
            page.next = page.next.filter(|next| *next < wanted.end);
            if *first_version.get_or_insert(page.attr.version) != page.attr.version && page.next.is_none() {
                // The file has changed. Accept that if the extents read so far are the same, as after an append.
                ensure!(self.digest(wanted.start..end).await? == earlier.finalize(), Overwritten(shown(path)));
            }
            page.extents.iter().for_each(|extent| _ = earlier.update(&extent_id(extent)[..]));
            let mut reader = PageReader::new(&tree.session, &page);
            let (mut extents, mut running) = (page.extents.iter(), VecDeque::new());
            loop {
                if running.len() < allowance.window(window)
                    && let Some(extent) = extents.next()
                {
                    gap(std::mem::replace(&mut end, end_of(extent))..extent.offset)?;
                    if skip(extent)? {
                        progress.inc(extent.len.into());
                        // Yield, so that Ctrl-C is handled during a long run of skipped extents.
                        tokio::task::yield_now().await;
                        continue;
                    }
                    let turn = allowance.pace(extent.len as usize);
                    let read = reader.read(extent);
                    if extent.inline.is_some() && page.extents.len() == 1 {
                        turn.await;
                        data(extent, &read.await?)?;
                        progress.inc(extent.len.into());
                        continue;
                    }
                    // Tasks keep downloading while `data` blocks.
                    let task = tokio::spawn(async move {
                        turn.await;
                        let started = Instant::now();
                        (read.await, started.elapsed())
                    });
                    running.push_back((extent, task));
                    continue;
                }
                let Some((extent, task)) = running.pop_front() else { break };
                let (content, delay) = task.await?;
                window = if delay > MAX_CHUNK_DELAY { window - 1 } else { window + 1 }.clamp(2, MAX_WINDOW);
                data(extent, &content?)?;
                progress.inc(extent.len.into());
            }
            if page.next.is_none() {
                return gap(end..page.attr.size).map(|()| page.attr.clone());
            }
        }
    }

    async fn digest(&self, range: Range<u64>) -> Result<blake3::Hash> {
        let mut digest = blake3::Hasher::new();
        list_range(self.tree, self.path, self.ino, range, |id| _ = digest.update(&id[..])).await?;
        Ok(digest.finalize())
    }
}

/// Visits the extents that start below `end`, in order.
pub async fn list_ids(tree: &Tree, path: &OsStr, ino: Ino, end: u64, visit: impl FnMut(ExtentId)) -> Result<()> {
    list_range(tree, path, ino, 0..end, visit).await
}

async fn list_range(
    tree: &Tree,
    path: &OsStr,
    ino: Ino,
    range: Range<u64>,
    mut visit: impl FnMut(ExtentId),
) -> Result<()> {
    let (mut next, end) = (Some(range.start), range.end);
    while let Some(from) = next.filter(|from| *from < end) {
        let page = tree.extents(path, ino, from).await?;
        page.extents.iter().filter(|extent| extent.offset < end).map(extent_id).for_each(&mut visit);
        next = page.next;
    }
    Ok(())
}

/// Sets the modification time and leaves the access time.
pub fn only_mtime(mtime: Time) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: mtime.secs, tv_nsec: mtime.nanos.into() },
    }
}
