//! Downloads the extents of a remote file that are not available locally.

use super::extents::{end_of, extent_id, find_data, read_extent};
use super::flow::Allowance;
use super::partial::Partial;
use crate::error::{Error, Hint, Kind, Result, ensure};
use crate::remote::Tree;
use bytes::Bytes;
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_client::content::MAX_WINDOW;
use proto::Ino;
use proto::log::Topic;
use proto::message::{Attr, FileKind, StoredExtent};
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::path::Path;

/// One file's download. Each method reads one version and returns its attributes, or fails with [`Overwritten`].
pub struct Download<'a> {
    pub tree: &'a Tree,
    /// For error messages.
    pub path: &'a OsStr,
    pub ino: Ino,
    pub allowance: &'a Allowance<'a>,
    pub progress: &'a ProgressBar,
}

/// The error for a remote file that has changed during this `work`.
pub(super) fn overwritten(path: &OsStr, work: &str) -> Error {
    let path = shown(path);
    let error = Error::new(Kind::Overwritten, format!("{path} changed during the {work}")).with_path(path);
    error.with_advice("try again when nothing writes to it").with_hint(Hint::ReadFixedVersion)
}

fn differs() -> Error {
    Error::new(Kind::Differs, "the contents differ")
}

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
        let attr = self.read(0..u64::MAX, is_present, write, |hole| Ok(partial.clear(hole)?)).await?;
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
        let attr = self.read(0..u64::MAX, |_| Ok(false), write, |_| Ok(())).await?;
        let partial = created.map_or_else(|| Partial::create(file, mode), Ok)?;
        partial.resize(attr.size)?;
        Ok((attr, partial))
    }

    /// Whether `local` has the content of the listed file. Sizes and times cannot show that.
    pub(super) async fn equals(&self, listed: &Attr, local: &File) -> Result<bool> {
        Ok(self.equal_version(listed, local).await?.is_some())
    }

    /// [`Download::equals`] that returns the version which it has found equal.
    pub(super) async fn equal_version(&self, listed: &Attr, local: &File) -> Result<Option<Attr>> {
        if listed.kind != FileKind::File || listed.size != local.metadata()?.len() {
            return Ok(None);
        }
        let uncounted = Download { progress: &ProgressBar::hidden(), ..*self };
        match Box::pin(uncounted.compare(local, |_| ())).await {
            Err(error) if matches!(error.kind(), Kind::Call(_)) => Err(error),
            // A file that cannot be compared is transferred.
            compared => Ok(compared.unwrap_or_default()),
        }
    }

    /// Compares the remote file with `local`, and returns `None` if they differ. Downloads only the extents that
    /// `holds` cannot confirm. `visit` sees every extent.
    pub async fn compare(&self, local: &File, mut visit: impl FnMut(&StoredExtent)) -> Result<Option<Attr>> {
        let client = self.tree.session.client();
        let size = local.metadata()?.len();
        let data = |extent: &StoredExtent, content: &[u8]| {
            ensure!(read_extent(local, extent).is_some_and(|local| local == content), differs());
            Ok(())
        };
        let hole = |hole: Range<u64>| {
            ensure!(hole.end <= size && find_data(local, hole)?.is_none(), differs());
            Ok(())
        };
        let is_equal = |extent: &StoredExtent| {
            visit(extent);
            Ok(read_extent(local, extent).is_some_and(|plain| client.content().holds(extent, &plain)))
        };
        match self.read_pages(0..u64::MAX, false, is_equal, data, hole).await {
            Err(error) if error.kind() == Kind::Differs => Ok(None),
            attr => Ok(Some(attr?).filter(|attr| attr.size == size)),
        }
    }

    /// Downloads the extents in `wanted` for which `skip` is false, and passes them to `data` in order.
    /// Holes go to `hole`.
    pub(super) async fn read(
        &self,
        wanted: Range<u64>,
        skip: impl FnMut(&StoredExtent) -> Result<bool>,
        data: impl FnMut(&StoredExtent, &[u8]) -> Result<()>,
        hole: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<Attr> {
        self.read_pages(wanted, true, skip, data, hole).await
    }

    /// [`Download::read`]. `with_content` saves a round trip for small extents, but transfers even the skipped ones.
    async fn read_pages(
        &self,
        wanted: Range<u64>,
        with_content: bool,
        mut skip: impl FnMut(&StoredExtent) -> Result<bool>,
        mut data: impl FnMut(&StoredExtent, &[u8]) -> Result<()>,
        mut hole: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<Attr> {
        let Download { tree, path, ino, allowance, progress } = *self;
        let mut gap = |range: Range<u64>| {
            progress.inc(range.end.saturating_sub(range.start));
            if range.is_empty() { Ok(()) } else { hole(range) }
        };
        let mut deliver = |(extent, content): (StoredExtent, Bytes)| {
            data(&extent, &content).inspect(|()| progress.inc(extent.len.into()))
        };
        let _open = if with_content { tree.keep_open(ino) } else { None };
        let mut end = wanted.start;
        let mut reader = tree.session.reader(2..=MAX_WINDOW);
        // New connections would idle for a second while the reader's window grows to two chunks for each.
        let least_window = || 2 * tree.session.client().content().download_connections();
        let (mut first_version, mut earlier) = (None, blake3::Hasher::new());
        loop {
            let mut page =
                if with_content { tree.extents(path, ino, end).await? } else { tree.layout(path, ino, end).await? };
            page.extents.retain(|extent| extent.offset < wanted.end);
            page.next = page.next.filter(|next| *next < wanted.end);
            if *first_version.get_or_insert(page.attr.version) != page.attr.version && page.next.is_none() {
                // The file has changed. Accept that if the extents read so far are the same, as after an append.
                let mut now = blake3::Hasher::new();
                tree.each_extent(path, ino, wanted.start..end, |it| _ = now.update(&extent_id(it)[..])).await?;
                ensure!(now.finalize() == earlier.finalize(), overwritten(path, "download"));
            }
            page.extents.iter().for_each(|extent| _ = earlier.update(&extent_id(extent)[..]));
            reader.turn_page(page.payload);
            for extent in page.extents {
                while !reader.has_room(|window| allowance.window(window.max(least_window())))
                    && let Some(done) = reader.finish_oldest().await?
                {
                    deliver(done)?;
                }
                gap(std::mem::replace(&mut end, end_of(&extent))..extent.offset)?;
                if skip(&extent)? {
                    progress.inc(extent.len.into());
                    // Yield, so that Ctrl-C is handled during a long run of skipped extents.
                    tokio::task::yield_now().await;
                } else {
                    allowance.announce(tree.session.client(), Topic::Bulk, extent.len as usize);
                    let turn = allowance.pace(extent.len as usize);
                    reader.start(extent, turn);
                }
            }
            if page.next.is_none() {
                while let Some(done) = reader.finish_oldest().await? {
                    deliver(done)?;
                }
                return gap(end..page.attr.size).map(|()| page.attr);
            }
        }
    }
}
