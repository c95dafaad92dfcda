//! Reads and writes file content, for mounts, commands, sync and the library.
//!
//! Callers choose what to transfer and when. Only this module encrypts and decrypts a session's chunks. It decides which
//! thread does that, what travels inside a request, and which blocks of a chunk a small read needs.

mod reader;

pub use crate::chunks::Throttle;
pub use reader::{ExtentReader, MAX_WINDOW};

use crate::auth::{KeyError, SealedContent};
use crate::chunks::{Bandwidth, Download, Downloader, Partial, Reader, Uploader, download_blocks};
use crate::context::ClientContext;
use crate::retention::Retention;
use crate::session::Session;
use crate::types::{CallError, WaitLimit};
use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, FutureExt, TryFutureExt};
use kfs_base::mutex::lock;
use proto::chunk::{CHUNK_BYTES, ChunkName, INLINE_BYTES, SEALED_MAX_BYTES, SEALED_OVERHEAD_BYTES, WrappedKey};
use proto::message::{Piece, Source, StoredExtent};
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Up to this size, content is encrypted or decrypted faster than another thread wakes.
const SMALL_BYTES: usize = 64 << 10;
/// The embedded broker keeps only a few megabytes of requests.
const VOLATILE_INLINE_BYTES: usize = 64 << 10;
/// Under a bandwidth limit, read-ahead covers this many seconds.
const READ_AHEAD_SECONDS: u64 = 2;
const POLL: Duration = Duration::from_millis(5);

pub struct Content {
    pub(crate) context: Arc<ClientContext>,
    pub(crate) session: Arc<Session>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) uploader: Arc<Uploader>,
    pub(crate) downloader: Arc<Downloader>,
    /// A home and its shares have one limit.
    pub(crate) bandwidth: Arc<Bandwidth>,
}

/// The result of [`start`].
pub type Started<T> = BoxFuture<'static, Result<T, CallError>>;

pub struct SealedPiece {
    pub piece: Piece,
    /// The hash of the encrypted content.
    pub hash: [u8; 32],
    /// The encrypted content, if it travels in the write request.
    pub payload: Bytes,
}

pub enum ChunkPart {
    Plain(Bytes),
    /// The server has sent the whole encrypted chunk.
    Whole(Bytes),
}

impl Content {
    /// Encrypts at most one chunk, and uploads it unless it fits into the write request.
    pub async fn new_piece(&self, offset: u64, plain: Bytes) -> Result<SealedPiece, CallError> {
        let len = plain.len() as u32;
        let content = self.encrypt(plain).await.map_err(|reason| CallError::Unsendable { reason })?;
        let mut piece = inline_piece(&content, offset, len, 0);
        if content.sealed.len() <= self.inline_bytes() + SEALED_OVERHEAD_BYTES {
            return Ok(SealedPiece { piece, hash: content.hash, payload: content.sealed });
        }
        piece.source = Source::Chunk(self.upload_chunk(&content, &self.context.wait_limit()).await?);
        Ok(SealedPiece { piece, hash: content.hash, payload: Bytes::new() })
    }

    /// The most content that travels inside a write request instead of as a chunk.
    pub fn inline_bytes(&self) -> usize {
        if self.context.identity.volatile { VOLATILE_INLINE_BYTES } else { INLINE_BYTES }
    }

    /// Starts to encrypt at most one chunk. The error is the reason.
    pub fn encrypt(&self, plain: Bytes) -> impl Future<Output = Result<SealedContent, String>> + use<> {
        let context = Arc::clone(&self.context);
        run_cipher(plain.len(), move || context.identity.keys.seal_content(&plain))
    }

    /// Decrypts a chunk whose extent has `len` bytes. The error is the reason.
    pub async fn decrypt(&self, key: WrappedKey, hash: [u8; 32], len: u32, sealed: Bytes) -> Result<Bytes, String> {
        let context = Arc::clone(&self.context);
        run_cipher(sealed.len().max(len as usize), move || context.identity.keys.open_content(&key, &hash, &sealed))
            .await
    }

    /// Downloads only the blocks that hold `len` plain bytes of a chunk. `None` if that needs the whole chunk. `on_reply`
    /// gets the start and the size of each download of blocks.
    pub async fn read_blocks(
        &self,
        (name, key, from, len): (&ChunkName, &WrappedKey, u32, u32),
        reader: Option<Reader>,
        wait_limit: &WaitLimit,
        on_reply: impl Fn(Instant, usize),
    ) -> Result<Option<ChunkPart>, CallError> {
        let Ok(key) = self.context.identity.keys.unwrap(&name.hash, key) else { return Ok(None) };
        let range = from as usize..from as usize + len as usize;
        let encodings = || lock(&self.downloader.encodings);
        let mut known = encodings().of_chunks.get(name).cloned();
        loop {
            let blocks =
                known.as_ref().map_or_else(|| encodings().guess_blocks(reader, &range), |it| it.blocks(&range));
            let Some(blocks) = blocks else { return Ok(None) };
            if reader.is_some() {
                self.context.counters.waits.fetch_add(1, Ordering::Relaxed);
            }
            let started = Instant::now();
            let excerpt = match download_blocks(&self.downloader, name, blocks, wait_limit).await? {
                Some(Partial::Blocks(excerpt)) => excerpt,
                Some(Partial::Whole(sealed)) => return Ok(Some(ChunkPart::Whole(sealed))),
                None => return Ok(None),
            };
            on_reply(started, blocks.runs(SEALED_MAX_BYTES).iter().map(Range::len).sum());
            let Some(encoding) = known.clone().or_else(|| excerpt.encoding(&key)) else { return Ok(None) };
            if known.is_none() {
                encodings().of_chunks.put(*name, encoding.clone());
                encodings().of_readers.put(reader, encoding.clone());
            }
            let plain = excerpt.open(&key, &encoding, &range);
            if plain.is_some() || known.replace(encoding).is_some() {
                return Ok(plain.map(ChunkPart::Plain));
            }
        }
    }

    /// [`Content::encrypt`] on the calling thread, for small content.
    pub fn encrypt_now(&self, plain: &[u8]) -> Result<SealedContent, KeyError> {
        self.context.identity.keys.seal_content(plain)
    }

    /// [`Content::decrypt`] on the calling thread, for small content.
    pub fn decrypt_now(&self, key: &WrappedKey, hash: &[u8; 32], sealed: &[u8]) -> Result<Bytes, KeyError> {
        self.context.identity.keys.open_content(key, hash, sealed)
    }

    /// Whether the extent certainly holds `plain`. One that covers only a part of its chunk never does.
    pub fn holds(&self, extent: &StoredExtent, plain: &[u8]) -> bool {
        let StoredExtent { len, chunk, chunk_from, key, .. } = extent;
        let has_content = |key| proto::chunk::has_content(&key, &chunk.hash, plain);
        (*chunk_from, *len as usize) == (0, plain.len())
            && self.context.identity.keys.unwrap(&chunk.hash, key).is_ok_and(has_content)
    }

    /// Uploads sealed content as a chunk and returns its name. Waits while too many uploaded bytes are in no
    /// acknowledged request. Uploads again if the log reports no offset.
    pub async fn upload_chunk(&self, content: &SealedContent, wait_limit: &WaitLimit) -> Result<ChunkName, CallError> {
        let upload = self.uploader.upload(content, self.wait_for_copy_space());
        wait_limit.wait_for_content(upload, self.session.progress()).await?
    }

    /// Frees the copy of an uploaded chunk that no request will reference.
    pub fn discard_chunk(&self, name: &ChunkName) {
        self.uploader.take_copy(name);
    }

    /// How many concurrent chunk uploads fill the link, from 2 to [`crate::UPLOADS_MOST`].
    pub fn uploads_at_once(&self) -> usize {
        self.uploader.uploads_at_once()
    }

    /// Whether uploads are blocked until the server acknowledges the writes that reference earlier chunks.
    pub fn uploads_wait(&self) -> bool {
        self.uploader.uploads_wait()
    }

    /// The limit on uploaded bytes that no acknowledged request references; 0 while no session is open.
    pub fn window_bytes(&self) -> u64 {
        self.context.link().map_or(0, |link| link.window_bytes)
    }

    /// Announces content that will soon cross `topic`, so that the connections which helped before open at once.
    pub fn prepare_transfer(&self, topic: proto::log::Topic, bytes: u64) {
        let bandwidth = &self.bandwidth;
        if bandwidth.up.rate().or(bandwidth.down.rate()).is_none() {
            self.context.config.log.prepare_transfer(topic, bytes);
        }
    }

    /// [`Content::prepare_transfer`] for a writer that knows no size in advance: a large write queues many chunks at once.
    pub fn prepare_queued_uploads(&self) {
        self.prepare_transfer(proto::log::Topic::Chunks, self.uploader.bytes_in_flight());
    }

    /// Downloads a sealed chunk and verifies its hash. Without a `reader`, it has the priority of read-ahead.
    /// Concurrent downloads of one chunk share a request, and the bytes in flight are bounded.
    pub async fn download(
        &self,
        chunk: &ChunkName,
        reader: Option<Reader>,
        wait_limit: &WaitLimit,
    ) -> Result<Bytes, CallError> {
        let started = self.downloader.download(std::slice::from_ref(chunk), reader).pop();
        self.downloaded(started.ok_or(CallError::Closed)?, wait_limit).await
    }

    /// Begins to download several chunks, in as few records as they fit in.
    pub fn download_all(&self, chunks: &[ChunkName], reader: Option<Reader>) -> Vec<Download> {
        self.downloader.download(chunks, reader)
    }

    /// Moves the queued downloads of these chunks before read-ahead, because `reader` now waits for them.
    pub fn hurry(&self, chunks: &[ChunkName], reader: Reader) {
        self.downloader.prioritize(chunks, reader);
    }

    /// Waits for a download's sealed content.
    pub async fn downloaded(&self, download: Download, wait_limit: &WaitLimit) -> Result<Bytes, CallError> {
        wait_limit.wait_for_content(download.done(), || self.download_progress()).await?
    }

    /// The number of chunks downloaded so far, which readers use as a progress counter.
    pub fn downloaded_chunks(&self) -> u64 {
        self.context.counters.downloaded.load(Ordering::Relaxed)
    }

    /// Rises while downloads advance. On a slow link, that starts long before a chunk is complete.
    pub fn download_progress(&self) -> u64 {
        self.downloaded_chunks()
            + self.context.config.log.link_status().slow_download_bytes
            + self.downloader.throttle_ticks()
            + self.downloader.delays()
    }

    /// How many connections share the downloads.
    pub fn download_connections(&self) -> usize {
        self.context.config.log.link_status().extra_download_connections.max(1)
    }

    /// Limits file content in each direction, for the home and all shares together. 0 lifts the limit.
    pub fn set_bwlimit(&self, bytes_per_second: u64) {
        self.bandwidth.up.set_rate(bytes_per_second);
        self.bandwidth.down.set_rate(bytes_per_second);
    }

    /// Bytes per second; 0 is unlimited.
    pub fn bwlimit(&self) -> u64 {
        self.bandwidth.up.rate().unwrap_or(0)
    }

    pub fn has_bwlimit(&self) -> bool {
        self.bandwidth.up.rate().is_some()
    }

    /// Waits until the limit admits a write. The caller's timeout starts afterwards.
    pub async fn pace_write(&self, bytes: usize, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if self.has_bwlimit() {
            let pace = Box::pin(self.bandwidth.up.pace(bytes));
            wait_limit.clone().without_timeout().wait(pace).await?;
            wait_limit.renew();
        }
        Ok(())
    }

    /// Rises while the limit delays a read or a write.
    pub fn throttle_ticks(&self) -> u64 {
        self.bandwidth.up.ticks() + self.downloader.throttle_ticks()
    }

    pub fn max_read_ahead_bytes(&self) -> u64 {
        let rate = self.bandwidth.down.rate();
        rate.map_or(u64::MAX, |rate| rate.saturating_mul(READ_AHEAD_SECONDS).max(CHUNK_BYTES as u64))
    }

    /// Holds a new upload back during a replay, for a slow server, and while a checkpoint would free space for its copy.
    async fn wait_for_copy_space(&self) {
        loop {
            let is_journal_full = self.retention.is_journal_nearly_full();
            let (is_full, is_replaying) = self.session.inspect(|core| {
                let may_release = core.retained.entries().len() > 0 && !core.retained.is_server_full();
                (
                    core.retained.is_full() || core.retained.is_far_ahead() || is_journal_full && may_release,
                    core.status().is_replaying(),
                )
            });
            if is_full {
                self.session.request_checkpoint();
            } else if !is_replaying {
                return;
            }
            sleep(POLL).await;
        }
    }
}

/// The piece for `len` plain bytes at `offset`, whose encrypted form starts at `payload_from` of the request.
pub fn inline_piece(content: &SealedContent, offset: u64, len: u32, payload_from: u32) -> Piece {
    let source = Source::Inline { payload_from, payload_len: content.sealed.len() as u32 };
    Piece { offset, len, source, chunk_from: 0, key: content.key.clone() }
}

/// Runs `work` up to its first wait, and the rest in a task. Its requests are therefore queued in the order of the
/// calls, and can share a record. Dropping the result does not cancel the work.
pub fn start<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Started<T> {
    let mut work = Box::pin(work);
    match work.as_mut().now_or_never() {
        Some(output) => ready(Ok(output)).boxed(),
        None => proto::task::spawn(work).map_err(|_| CallError::Closed).boxed(),
    }
}

fn run_cipher<T: Send + Unpin + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T, KeyError> + Send + 'static,
) -> impl Future<Output = Result<T, String>> {
    let result = match bytes <= SMALL_BYTES {
        true => Either::Left(ready(Ok(work()))),
        false => Either::Right(proto::task::offload(work)),
    };
    result.map(|result| result.map_err(|panic| panic.to_string())?.map_err(|error| error.to_string()))
}
