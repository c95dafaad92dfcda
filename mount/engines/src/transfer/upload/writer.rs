//! Writes blocks to a temporary remote file, except those that an interrupted upload has already sent.

use super::Block;
use super::quota::Claim;
use super::requests::Requests;
use crate::remote::pipeline;
use crate::remote::session::SessionError;
use crate::transfer::extents::{end_of, holds, is_zero};
use crate::transfer::flow::Allowance;
use anyhow::Result;
use bytes::Bytes;
use futures_util::FutureExt;
use indicatif::ProgressBar;
use kfs_client::{Client, SealedContent};
use proto::Ino;
use proto::chunk::{CHUNK_BYTES, INLINE_BYTES, SEALED_OVERHEAD_BYTES};
use proto::message::{FallocateHow, Op, Outcome, Piece, Range, Source, StoredExtent, Upload, View, WriteAt};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Smaller content is encrypted faster than another thread wakes.
const SMALL_BYTES: usize = 64 << 10;
/// The most uploaded chunks that wait for a write request. An interruption loses them and those in flight: up to 15
/// MiB.
const MAX_UNWRITTEN_PIECES: usize = 14;
/// Uploaded chunks are written to the file after this time, even if a slow link has delivered only a few.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_MOVE_BYTES: u64 = 2 * CHUNK_BYTES as u64;

pub struct Writer<'a> {
    requests: &'a Requests,
    ino: Ino,
    claim: Claim<'a>,
    allowance: &'a Allowance<'a>,
    progress: &'a ProgressBar,
    offset: u64,
    /// The remote file's size once everything is written.
    size: u64,
    uploads: VecDeque<JoinHandle<Result<(Piece, Bytes)>>>,
    pieces: Vec<Piece>,
    written_at: Instant,
    unchanged: Vec<Range>,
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
            uploads: VecDeque::new(),
            pieces: Vec::new(),
            written_at: Instant::now(),
            unchanged: Vec::new(),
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

    /// Writes all blocks from `next`. Returns the file's size if that still has to be set.
    pub async fn write_all(
        mut self,
        can_resume: bool,
        mut next: impl AsyncFnMut() -> Result<Option<Block>>,
    ) -> Result<Option<u64>> {
        let end = loop {
            match next().await {
                Ok(Some(block)) => self.add(block).await?,
                end => break end,
            }
            while self.uploads.len() >= self.window() {
                self.complete_one().await?;
            }
        };
        // Finish the chunks in flight even if the source has failed, so that the next attempt can reuse them.
        if end.is_ok() || can_resume {
            self.complete_all().await?;
        }
        end?;
        self.claim.spend(u64::MAX);
        pipeline(self.unchanged.iter().map(async |run| Ok(self.requests.clone_range(*run, self.ino).await?))).await?;
        Ok((self.size != self.offset).then_some(self.offset))
    }

    async fn add(&mut self, block: Block) -> Result<()> {
        let (offset, client) = (self.offset, &self.requests.client);
        match block {
            Block::Pause => self.complete_all().await?,
            Block::Unchanged { ino, len } => {
                self.offset += len;
                match self.unchanged.last_mut() {
                    Some(run) if run.ino == ino && run.offset + run.len == offset => run.len += len,
                    _ => self.unchanged.push(Range { ino, offset, len }),
                }
            }
            Block::Hole { len } => self.leave_hole(len).await?,
            Block::Data(plain) if is_zero(&plain) => self.leave_hole(plain.len() as u64).await?,
            Block::Data(plain) => {
                let len = plain.len() as u64;
                let earlier = self.next_earlier().await?.filter(|extent| extent.offset < offset + len);
                self.offset += len;
                if !earlier.is_some_and(|extent| extent.offset == offset && holds(client, &extent, &plain)) {
                    self.size = self.size.max(self.offset);
                    let (turn, upload) =
                        (self.allowance.pace(plain.len()), upload_piece(client.clone(), offset, plain));
                    self.uploads.push_back(tokio::spawn(async move {
                        turn.await;
                        upload.await
                    }));
                    return Ok(());
                }
            }
        }
        self.progress.inc(self.offset - offset);
        // Yield, so that Ctrl-C is handled during a long run of skipped blocks.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Skips `len` bytes, and clears any data that an interrupted upload has put there.
    async fn leave_hole(&mut self, len: u64) -> Result<(), SessionError> {
        let (ino, offset) = (self.ino, self.offset);
        if self.next_earlier().await?.is_some_and(|extent| extent.offset < offset + len) {
            self.requests.change(Upload::Fallocate { ino, offset, len, how: FallocateHow::Clear }).await?;
        }
        self.offset += len;
        Ok(())
    }

    /// The first extent that ends after the current offset.
    async fn next_earlier(&mut self) -> Result<Option<StoredExtent>, SessionError> {
        while self.earlier.front().is_some_and(|extent| end_of(extent) <= self.offset) {
            self.earlier.pop_front();
        }
        if self.earlier.is_empty() && self.has_more_earlier {
            let view = View::Extents { ino: self.ino, from: self.offset, limit: Upload::MAX_PIECES as u32 };
            let Outcome::Extents { extents, end, .. } = self.requests.view(view).await? else {
                return Err(SessionError::wrong_reply());
            };
            (self.earlier, self.has_more_earlier) = (extents.into(), !end);
        }
        Ok(self.earlier.front().cloned())
    }

    async fn complete_all(&mut self) -> Result<()> {
        while !self.uploads.is_empty() {
            self.complete_one().await?;
        }
        Ok(())
    }

    async fn complete_one(&mut self) -> Result<()> {
        let Some(upload) = self.uploads.front_mut() else { return Ok(()) };
        let result = upload.await;
        // The drop must not poll a completed task again.
        self.uploads.pop_front();
        let (piece, payload) = result??;
        self.progress.inc(piece.len.into());
        self.pieces.push(piece);
        if !payload.is_empty()
            || self.pieces.len() >= self.window().min(MAX_UNWRITTEN_PIECES)
            || self.uploads.is_empty()
            || self.written_at.elapsed() >= WRITE_INTERVAL
        {
            self.written_at = Instant::now();
            let pieces = std::mem::take(&mut self.pieces);
            self.claim.spend(pieces.iter().map(|piece| u64::from(piece.len)).sum());
            let write = Upload::Write { ino: self.ino, at: WriteAt::Offsets, pieces, reserved: false };
            self.requests.call(Op::Upload(write), payload).await?;
        }
        Ok(())
    }

    /// How many chunks may be in flight. They and the unreferenced chunks each get a quarter of the session's window,
    /// so that no chunk waits for a later one.
    fn window(&self) -> usize {
        let client = &self.requests.client;
        self.allowance.window(client.uploads_at_once().min(client.window_bytes() as usize / 4 / CHUNK_BYTES))
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.uploads.iter().for_each(JoinHandle::abort);
        // A long-lived session would keep these chunks in memory forever.
        let uploaded = self.uploads.drain(..).filter_map(|upload| Some(upload.now_or_never()?.ok()?.ok()?.0));
        for piece in uploaded.chain(self.pieces.drain(..)) {
            if let Source::Chunk(name) = piece.source {
                self.requests.client.discard_chunk(&name);
            }
        }
    }
}

/// Encrypts content and uploads it. Content that fits into the write request is returned as its payload instead.
async fn upload_piece(client: Client, offset: u64, plain: Vec<u8>) -> Result<(Piece, Bytes)> {
    let len = plain.len() as u32;
    let content: SealedContent = if plain.len() <= SMALL_BYTES {
        client.keys().seal_content(&plain)?
    } else {
        let client = client.clone();
        proto::task::offload(move || client.keys().seal_content(&plain)).await??
    };
    let (source, payload) = if content.sealed.len() <= INLINE_BYTES + SEALED_OVERHEAD_BYTES {
        (Source::Inline { payload_from: 0, payload_len: content.sealed.len() as u32 }, content.sealed)
    } else {
        let chunk = client.upload_chunk(&content, &client.patience()).await.map_err(SessionError::from)?;
        (Source::Chunk(chunk), Bytes::new())
    };
    Ok((Piece { offset, len, source, chunk_from: 0, key: content.key }, payload))
}
