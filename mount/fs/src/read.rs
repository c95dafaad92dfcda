//! Assembles file data: chunks from the extent map, zeros for holes, and this mount's unacknowledged writes on top.

use crate::chunks::Chunks;
use crate::context::{Context, Part};
use crate::error::FsError;
use crate::lookahead::{Lookahead, ReadPattern};
use crate::meta::{Changes, Mapped, Meta};
use crate::write::{File, FileHandle, Writer};
use bytes::{Bytes, BytesMut};
use kfs_client::{Reader, WaitLimit};
use proto::planted::{Bug, planted};
use std::pin::pin;
use std::sync::Arc;

/// The most consecutive truncations and copies that one read waits for.
const MAX_EXTENT_CHANGE_WAITS: u32 = 64;
/// How often a read collects pending writes again because they progressed while it fetched the extent map.
const MAX_OVERLAY_RETRIES: u32 = 2;
/// The initial and maximum range that a seek maps per step. It starts small because the target is usually near.
const SEEK_FIRST_BYTES: u64 = 1 << 20;
const SEEK_WINDOW_BYTES: u64 = 1 << 30;

/// The target of lseek(2): `SEEK_DATA` or `SEEK_HOLE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    Data,
    Hole,
}

impl Seek {
    /// Moves `at` from the start of `parts` to the first match, or to their end. Returns whether one matched.
    fn advance(self, at: &mut u64, parts: &[Part]) -> bool {
        for part in parts {
            *at += match (self, part) {
                (Seek::Data, Part::Hole { len }) => *len,
                (Seek::Hole, Part::Data(extent)) => extent.len.into(),
                _ => return true,
            };
        }
        false
    }
}

/// This mount's unacknowledged writes in a range.
#[derive(Default)]
struct PendingWrites {
    /// The offset and data of each write, oldest first.
    overlay: Vec<(u64, Bytes)>,
    /// The highest end offset of all the file's unacknowledged writes.
    end: u64,
    /// The numbers of the last write batch sent and acknowledged when the overlay was taken.
    batch_progress: (u64, u64),
}

/// Where the data of a range is.
enum Located {
    Buffered(Bytes),
    /// The pending writes, and the file's size and extents on the server to overlay them on.
    Layered(PendingWrites, u64, Vec<Part>),
}

/// Reads the files of one volume. It has no state of its own.
pub struct FileReader {
    context: Arc<Context>,
    chunks: Arc<Chunks>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    writer: Arc<Writer>,
    lookahead: Arc<Lookahead>,
}

impl FileReader {
    pub fn new(
        context: Arc<Context>,
        chunks: Arc<Chunks>,
        meta: Arc<Meta>,
        changes: Arc<Changes>,
        writer: Arc<Writer>,
        lookahead: Arc<Lookahead>,
    ) -> FileReader {
        FileReader { context, chunks, meta, changes, writer, lookahead }
    }

    /// Reads up to `len` bytes for the handle with this number and access pattern.
    pub async fn read(
        &self,
        file: &Arc<File>,
        (number, pattern): (Reader, &ReadPattern),
        offset: u64,
        len: u32,
        timeout: &WaitLimit,
    ) -> Result<Bytes, FsError> {
        let ino = file.ino();
        let located = pin!(self.locate(file, offset, len, timeout));
        let located = self.context.or_stale(located, || self.locate_offline(file, offset, len).map(Ok)).await?;
        let (PendingWrites { overlay, end, .. }, size, parts) = match located {
            Located::Buffered(data) => return Ok(data),
            Located::Layered(written, size, parts) => (written, size, parts),
        };
        let size = size.max(end);
        let len = size.saturating_sub(offset).min(u64::from(len)) as usize;
        if len == 0 {
            return Ok(Bytes::new());
        }
        let fetch = self.lookahead.start_read(ino, (number, pattern), offset..offset + len as u64, size, &parts);
        let read = |extent| self.chunks.reader().read(extent, &fetch, timeout);
        if let ([Part::Data(extent)], true) = (&parts[..], overlay.is_empty())
            && extent.len as usize == len
        {
            return Ok(read(extent).await?);
        }
        let mut out = BytesMut::with_capacity(len);
        for part in &parts {
            match part {
                Part::Hole { len } => out.resize(out.len() + *len as usize, 0),
                Part::Data(extent) => out.extend_from_slice(&read(extent).await?),
            }
        }
        out.resize(len, 0);
        for (place, data) in overlay {
            let at = (place - offset) as usize;
            let keep = data.len().min(len.saturating_sub(at));
            out[at..at + keep].copy_from_slice(&data[..keep]);
        }
        Ok(out.freeze())
    }

    /// Finds the next data or hole. Fetches no more of the extent map than the range needs.
    pub async fn seek_in_range(
        &self,
        handle: &FileHandle,
        std::ops::Range { start: offset, end }: std::ops::Range<u64>,
        what: Seek,
        timeout: &WaitLimit,
    ) -> Result<Option<u64>, FsError> {
        self.writer.wait_acknowledged(handle.file(), timeout).await?;
        self.changes.wait_for_extent_changes(handle.ino(), timeout).await?;
        let (mut at, mut window) = (offset, SEEK_FIRST_BYTES);
        while at < end {
            let Mapped { size, parts, .. } =
                self.meta.content(handle.ino(), at, at.saturating_add(window), timeout).await?;
            window = (window * 8).min(SEEK_WINDOW_BYTES);
            if what.advance(&mut at, &parts) {
                return Ok(Some(at));
            }
            if at >= size {
                return Ok((what == Seek::Hole && offset < size).then_some(size));
            }
        }
        Ok(None)
    }

    async fn locate(&self, file: &Arc<File>, offset: u64, len: u32, timeout: &WaitLimit) -> Result<Located, FsError> {
        // Collect pending writes first: a write that leaves the buffer meanwhile is in the extent map by then.
        let written = self.pending_writes(file, offset, len, timeout).await?;
        if let Some(data) = fully_buffered(&written.overlay, offset, len, || self.known_size(file)) {
            return Ok(Located::Buffered(data));
        }
        let (written, size, parts) = self.map_under_writes(written, file, offset, len, timeout).await?;
        Ok(Located::Layered(written, size, parts))
    }

    fn locate_offline(&self, file: &File, offset: u64, len: u32) -> Option<Located> {
        let (overlay, end) = file.offline_overlay(offset, len.into());
        let (size, parts) = self.changes.last_content(file.ino(), offset, offset.saturating_add(len.into()))?;
        Some(Located::Layered(PendingWrites { overlay, end, batch_progress: file.batch_progress() }, size, parts))
    }

    /// Returns the file's size and the range's extents on the server, with the pending writes that match that version.
    async fn map_under_writes(
        &self,
        mut written: PendingWrites,
        file: &Arc<File>,
        offset: u64,
        len: u32,
        timeout: &WaitLimit,
    ) -> Result<(PendingWrites, u64, Vec<Part>), FsError> {
        let mut retries = 0;
        loop {
            // The file may be truncated again meanwhile, and later writes must not be overlaid on the earlier map.
            for _ in 0..if planted(Bug::ReadWaitsOnce) { 1 } else { MAX_EXTENT_CHANGE_WAITS } {
                if !self.changes.wait_for_extent_changes(file.ino(), timeout).await? {
                    break;
                }
                written = self.pending_writes(file, offset, len, timeout).await?;
            }
            let Mapped { size, parts, .. } =
                self.meta.consistent_content(file.ino(), offset, offset.saturating_add(len.into()), timeout).await?;
            // The map may include changes after the overlay (any client's writes, or a truncation), or appends may have
            // moved.
            let is_unchanged = || !self.writer.is_in_doubt(file) && written.batch_progress == file.batch_progress();
            let is_elsewhere = written.overlay.is_empty() && offset.saturating_add(len.into()) <= size;
            let adds_nothing = written.end == 0 || is_elsewhere;
            if adds_nothing || is_unchanged() || planted(Bug::ReadWaitsOnce) || planted(Bug::ReadOverOthers) {
                return Ok((written, size, parts));
            }
            if retries == MAX_OVERLAY_RETRIES {
                return Ok((PendingWrites::default(), size, parts));
            }
            retries += 1;
            if retries == MAX_OVERLAY_RETRIES {
                // The file is written continuously. Writes after this wait began after the read, which may omit them.
                self.writer.wait_acknowledged(file, timeout).await?;
            }
            written = self.pending_writes(file, offset, len, timeout).await?;
        }
    }

    async fn pending_writes(
        &self,
        file: &Arc<File>,
        offset: u64,
        len: u32,
        timeout: &WaitLimit,
    ) -> Result<PendingWrites, FsError> {
        let overlay = || {
            let (batch_progress, span) = (file.batch_progress(), || self.meta.content_span(file.ino()));
            file.overlay(offset, u64::from(len), span).map(|(overlay, end)| PendingWrites {
                overlay,
                end,
                batch_progress,
            })
        };
        let (mut round, mut has_flushed_all) = (0, false);
        loop {
            match overlay() {
                Some(written) => return Ok(written),
                None if has_flushed_all => return Ok(PendingWrites::default()),
                None => round += 1,
            }
            has_flushed_all = self.writer.resolve_doubt(file, round, timeout).await?;
        }
    }

    /// The file's cached size, including all this mount's changes.
    fn known_size(&self, file: &File) -> Option<u64> {
        let attr = self.meta.cached_attr(file.ino())?;
        // Pending writes first: an acknowledged write enters the cache before it leaves the buffer.
        let written_end = file.pending().map_or(0, |pending| pending.end);
        Some(self.meta.newest_attr(&attr).0.size.max(written_end))
    }
}

/// The data of a read, if a single buffered write covers the range or its part before the end of the file. So a
/// rewritten small file can be read back without its extent map.
fn fully_buffered(
    overlay: &[(u64, Bytes)],
    offset: u64,
    len: u32,
    size: impl FnOnce() -> Option<u64>,
) -> Option<Bytes> {
    match overlay {
        [(at, data)] if *at == offset && (data.len() == len as usize || size() == Some(offset + data.len() as u64)) => {
            Some(data.clone())
        }
        _ => None,
    }
}
