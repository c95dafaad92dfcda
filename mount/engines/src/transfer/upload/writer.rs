//! Writes blocks to a temporary remote file, except what it can clone or an interrupted upload has already sent.

use super::Block;
use super::clones::clone_all;
use super::quota::Claim;
use super::requests::Requests;
use crate::error::Result;
use crate::remote::session::SessionError;
use crate::transfer::delta::{Extent, Layout, Locator, Planner, Reuse, Segment};
use crate::transfer::extents::{end_of, is_zero};
use crate::transfer::flow::Allowance;
use bytes::Bytes;
use futures_util::FutureExt;
use indicatif::ProgressBar;
use kfs_client::content::{ChunkWriter, SealedPiece, Started, start};
use kfs_client::reply::Extents;
use proto::Ino;
use proto::chunk::{CHUNK_BYTES, INLINE_BYTES, SEALED_OVERHEAD_BYTES};
use proto::log::Topic;
use proto::message::{FallocateHow, Op, Outcome, Piece, Range, Source, StoredExtent, Upload, View, WriteAt};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Inline content waits for more only while it is smaller than this.
const MIN_PAYLOAD_BYTES: usize = 64 << 10;
/// The most uploaded chunks that wait for a write request. An interruption loses them and those in flight: up to 15
/// MiB.
const MAX_UNWRITTEN_PIECES: usize = 14;
/// Uploaded chunks are written to the file after this time, even if a slow link has delivered only a few.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_MOVE_BYTES: u64 = 2 * CHUNK_BYTES as u64;
/// How many chunks of content all uploads keep for pending clones. It is sent after all if a source has changed.
const MAX_UNCLONED_CHUNKS: usize = 64;
const MAX_INLINE_BYTES: usize = INLINE_BYTES + SEALED_OVERHEAD_BYTES;

pub struct Writer<'a> {
    requests: &'a Requests,
    ino: Ino,
    claim: Claim<'a>,
    allowance: &'a Allowance<'a>,
    progress: &'a ProgressBar,
    offset: u64,
    /// The remote file's size once everything is written.
    size: u64,
    chunks: ChunkWriter,
    uploads: VecDeque<JoinHandle<Result<SealedPiece, SessionError>>>,
    pieces: Vec<Piece>,
    /// The inline content of `pieces`.
    payload: Vec<u8>,
    written_at: Instant,
    /// The write request in flight. Uploads continue meanwhile.
    writing: Option<Started<Result<Outcome, SessionError>>>,
    uncloned: Vec<(Reuse, Bytes)>,
    /// The extents that the file gets, in no order.
    extents: Vec<Extent>,
    /// The next extents of the interrupted upload.
    earlier: VecDeque<StoredExtent>,
    has_more_earlier: bool,
}

impl<'a> Writer<'a> {
    pub fn new(
        requests: &'a Requests,
        ino: Ino,
        claim: Claim<'a>,
        allowance: &'a Allowance<'a>,
        progress: &'a ProgressBar,
    ) -> Writer<'a> {
        Writer {
            requests,
            ino,
            claim,
            allowance,
            progress,
            offset: 0,
            size: 0,
            chunks: ChunkWriter::default(),
            uploads: VecDeque::new(),
            pieces: Vec::new(),
            written_at: Instant::now(),
            writing: None,
            payload: Vec::new(),
            uncloned: Vec::new(),
            extents: Vec::new(),
            earlier: VecDeque::new(),
            has_more_earlier: false,
        }
    }

    /// Moves the first `size` bytes of an interrupted upload here. A clone counts towards the quota, so each step takes
    /// only `free_bytes`. Without that space, the rest is sent again.
    pub async fn take_over(&mut self, ino: Ino, size: u64, free_bytes: u64) -> Result<(), SessionError> {
        let mut offset = 0;
        // No upload ends at this size, so the real one is always set.
        (self.size, self.has_more_earlier) = (u64::MAX, true);
        while offset < size {
            // A chunk that is split between steps could not be compared.
            let len = (size - offset).min((free_bytes - free_bytes % CHUNK_BYTES as u64).max(MIN_MOVE_BYTES));
            match self.requests.clone_range(Range { ino, offset, len }, self.ino).await {
                Err(SessionError::Refused(_)) => break,
                cloned => cloned?,
            }
            if offset + len < size {
                self.requests.change(Upload::Fallocate { ino, offset, len, how: FallocateHow::Clear }).await?;
            }
            offset += len;
        }
        Ok(())
    }

    /// Writes `first` and all blocks from `next`. Returns the file's size if that still has to be set, and its layout.
    pub async fn write_all(
        mut self,
        can_resume: bool,
        mut planner: Option<&mut Planner>,
        first: Option<Block>,
        mut next: impl AsyncFnMut() -> Result<Option<Block>>,
    ) -> Result<(Option<u64>, Layout)> {
        let mut read = Ok(first);
        let end = loop {
            match read {
                Ok(Some(block)) => self.add(block, planner.as_deref_mut()).await?,
                end => break end,
            }
            read = next().await;
        };
        if end.is_ok() {
            self.add_segments(planner.map(|planner| planner.skip(0)).unwrap_or_default()).await?;
            self.clone_pending().await?;
        }
        // Finish the chunks in flight even if the source has failed, so that the next attempt can reuse them.
        if end.is_ok() || can_resume {
            self.complete_all().await?;
        }
        end?;
        let layout = Layout::new(std::mem::take(&mut self.extents), &Locator::default());
        Ok(((self.size != self.offset).then_some(self.offset), layout))
    }

    async fn add(&mut self, block: Block, planner: Option<&mut Planner>) -> Result<()> {
        let (ino, offset) = (self.ino, self.offset);
        let len = match block {
            Block::Pause => {
                self.clone_pending().await?;
                return self.complete_all().await;
            }
            Block::Hole { len } => len,
            Block::Data(plain) if is_zero(&plain) => plain.len() as u64,
            Block::Data(plain) => {
                self.offset += plain.len() as u64;
                self.size = self.size.max(self.offset);
                let segments = match planner {
                    Some(planner) => planner.push(plain.into()),
                    None => vec![Segment::New { offset, plain: plain.into() }],
                };
                return self.add_segments(segments).await;
            }
        };
        self.add_segments(planner.map(|planner| planner.skip(len)).unwrap_or_default()).await?;
        // An interrupted upload may have put data into the hole.
        if self.next_earlier(offset).await?.is_some_and(|extent| extent.offset < offset + len) {
            self.requests.change(Upload::Fallocate { ino, offset, len, how: FallocateHow::Clear }).await?;
        }
        self.offset += len;
        self.progress.inc(len);
        Ok(())
    }

    async fn add_segments(&mut self, segments: Vec<Segment>) -> Result<()> {
        for segment in segments {
            match segment {
                Segment::Known(reuse, plain) => self.uncloned.push((reuse, plain)),
                Segment::New { offset, plain } => match self.next_earlier(offset).await? {
                    Some(extent)
                        if extent.offset == offset && self.requests.client.content().holds(&extent, &plain) =>
                    {
                        self.progress.inc(extent.len.into());
                        self.extents.push(Extent::from(&extent));
                    }
                    _ => self.upload(offset, plain).await?,
                },
            }
        }
        // A slice keeps its whole block in memory, so the distance counts instead of the bytes.
        let limit = (self.allowance.share(MAX_UNCLONED_CHUNKS) * CHUNK_BYTES) as u64;
        if let [(first, _), .., (last, _)] = &self.uncloned[..]
            && last.extent.offset() - first.extent.offset() >= limit
        {
            self.clone_pending().await?;
            // Chunks must not wait for their write request throughout a long unchanged range.
            if self.written_at.elapsed() >= WRITE_INTERVAL {
                self.complete_all().await?;
            }
        }
        // Yield, so that Ctrl-C is handled during a long run of skipped blocks.
        tokio::task::yield_now().await;
        Ok(())
    }

    async fn clone_pending(&mut self) -> Result<()> {
        let reuses = std::mem::take(&mut self.uncloned);
        let bytes = reuses.iter().map(|(_, plain)| plain.len() as u64).sum();
        self.claim.spend(bytes);
        if reuses.is_empty() || clone_all(self.requests, &reuses, self.ino).await? {
            self.progress.inc(bytes);
            self.extents.extend(reuses.iter().map(|(reuse, _)| reuse.extent));
            return Ok(());
        }
        for (reuse, plain) in reuses {
            self.upload(reuse.extent.offset(), plain).await?;
        }
        Ok(())
    }

    async fn upload(&mut self, offset: u64, plain: Bytes) -> Result<()> {
        let turn = self.allowance.pace(plain.len());
        let client = &self.requests.client;
        self.allowance.announce(client, Topic::Chunks, plain.len());
        let piece = self.chunks.piece(client.content(), offset, plain);
        self.uploads.push_back(tokio::spawn(async move {
            turn.await;
            Ok(piece.await?)
        }));
        while self.uploads.len() >= self.window() {
            self.complete_one().await?;
        }
        Ok(())
    }

    /// The interrupted upload's first extent that ends after `offset`, which must not decrease.
    async fn next_earlier(&mut self, offset: u64) -> Result<Option<StoredExtent>, SessionError> {
        while self.earlier.front().is_some_and(|extent| end_of(extent) <= offset) {
            self.earlier.pop_front();
        }
        if self.earlier.is_empty() && self.has_more_earlier {
            let view = View::Extents { ino: self.ino, from: offset, limit: Upload::MAX_PIECES as u32 };
            let Extents { extents, end, .. } = self.requests.view(view).await?;
            (self.earlier, self.has_more_earlier) = (extents.into(), !end);
        }
        Ok(self.earlier.front().cloned())
    }

    async fn complete_all(&mut self) -> Result<()> {
        while !self.uploads.is_empty() {
            self.complete_one().await?;
        }
        self.complete_write().await
    }

    async fn complete_write(&mut self) -> Result<()> {
        if let Some(write) = self.writing.take() {
            write.await.map_err(SessionError::from)??;
        }
        Ok(())
    }

    async fn complete_one(&mut self) -> Result<()> {
        let Some(upload) = self.uploads.front_mut() else { return Ok(()) };
        let result = upload.await;
        // The drop must not poll a completed task again.
        self.uploads.pop_front();
        let SealedPiece { mut piece, hash, payload, .. } = result??;
        if self.payload.len() + payload.len() > MAX_INLINE_BYTES {
            self.write_pieces().await?;
        }
        if let Source::Inline { payload_from, .. } = &mut piece.source {
            *payload_from = self.payload.len() as u32;
            self.payload.extend_from_slice(&payload);
        }
        self.progress.inc(piece.len.into());
        self.extents.push(Extent::whole_chunk(piece.offset, piece.len, hash));
        self.pieces.push(piece);
        let chunks = self.pieces.iter().filter(|piece| matches!(piece.source, Source::Chunk(_))).count();
        if self.payload.len() >= MIN_PAYLOAD_BYTES
            || self.pieces.len() == Upload::MAX_PIECES
            || chunks >= self.window().min(MAX_UNWRITTEN_PIECES)
            || self.uploads.is_empty()
            || self.written_at.elapsed() >= WRITE_INTERVAL
        {
            self.write_pieces().await?;
        }
        Ok(())
    }

    async fn write_pieces(&mut self) -> Result<()> {
        self.complete_write().await?;
        self.written_at = Instant::now();
        let (mut pieces, payload) = (std::mem::take(&mut self.pieces), std::mem::take(&mut self.payload));
        // The content of a failed clone comes late.
        pieces.sort_unstable_by_key(|piece| piece.offset);
        self.claim.spend(pieces.iter().map(|piece| u64::from(piece.len)).sum());
        let write = Upload::Write { ino: self.ino, at: WriteAt::Offsets, pieces, reserved: false };
        let requests = self.requests.clone();
        self.writing = Some(start(async move { requests.call(Op::Upload(write), payload.into()).await }));
        Ok(())
    }

    /// How many chunks may be in flight. They get at most half of the session's window and the unreferenced chunks less
    /// than that, so that no chunk waits for a later one.
    fn window(&self) -> usize {
        let client = &self.requests.client;
        self.allowance
            .window(client.content().uploads_at_once().min(client.content().window_bytes() as usize / 2 / CHUNK_BYTES))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.uploads.iter().for_each(JoinHandle::abort);
        // A long-lived session would keep these chunks in memory forever.
        let uploaded = self.uploads.drain(..).filter_map(|upload| Some(upload.now_or_never()?.ok()?.ok()?.piece));
        for piece in uploaded.chain(self.pieces.drain(..)) {
            if let Source::Chunk(name) = piece.source {
                self.requests.client.content().discard_chunk(&name);
            }
        }
    }
}
