//! Reads and writes file content, for mounts, commands, sync and the library.
//!
//! Callers choose what to transfer and when. Only this module encrypts and decrypts a session's chunks. All reads pass
//! through a [`ChunkReader`], and all uploads through a [`ChunkWriter`].

mod blocks;
mod cache;
mod in_order;
mod reader;
mod spill;
mod writer;

pub use crate::chunks::Throttle;
pub use cache::ChunkCache;
pub use in_order::{ExtentReader, MAX_WINDOW, ReadExtent};
pub use reader::{ChunkReader, ChunkStore, Extent, Fetch, ReadError};
pub use spill::Spill;
pub(crate) use writer::UploadSlots;
pub use writer::{ChunkWriter, SealedPiece};

use crate::auth::{KeyError, SealedContent};
use crate::chunks::{Bandwidth, Download, Downloader, Reader, Uploader};
use crate::context::ClientContext;
use crate::retention::Retention;
use crate::session::Session;
use crate::types::{CallError, WaitLimit};
use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, FutureExt, TryFutureExt};
use proto::chunk::{CHUNK_BYTES, ChunkName, INLINE_BYTES, WrappedKey};
use proto::message::{Piece, Source, StoredExtent};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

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
    pub(crate) slots: UploadSlots,
}

/// The result of [`start`].
pub type Started<T> = BoxFuture<'static, Result<T, CallError>>;

impl Content {
    /// The most content that travels inside a write request instead of as a chunk.
    pub fn inline_bytes(&self) -> usize {
        if self.context.identity.volatile { VOLATILE_INLINE_BYTES } else { INLINE_BYTES }
    }

    /// Starts to encrypt at most one chunk. The error is the reason.
    fn encrypt(&self, plain: Bytes) -> impl Future<Output = Result<SealedContent, String>> + use<> {
        let context = Arc::clone(&self.context);
        run_cipher(plain.len(), move || context.identity.keys.seal_content(&plain))
    }

    /// Decrypts a chunk whose extent has `len` bytes. The error is the reason.
    pub async fn decrypt(&self, key: WrappedKey, hash: [u8; 32], len: u32, sealed: Bytes) -> Result<Bytes, String> {
        let context = Arc::clone(&self.context);
        run_cipher(sealed.len().max(len as usize), move || context.identity.keys.open_content(&key, &hash, &sealed))
            .await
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

    /// How many concurrent chunk uploads fill the link, at least 2.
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

    /// Downloads a sealed chunk and verifies its hash. Without a `reader`, it has the priority of read-ahead.
    /// Concurrent downloads of one chunk share a request, and the bytes in flight are bounded.
    pub async fn download(
        &self,
        chunk: &ChunkName,
        reader: Option<Reader>,
        wait_limit: &WaitLimit,
    ) -> Result<Bytes, CallError> {
        self.downloaded(self.downloader.download((*chunk).into(), reader, false), wait_limit).await
    }

    /// Waits for a download's sealed content.
    async fn downloaded(&self, download: Download, wait_limit: &WaitLimit) -> Result<Bytes, CallError> {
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

    /// The most bytes that are worth requesting ahead of a program: enough to keep the link busy.
    pub fn max_read_ahead_bytes(&self) -> u64 {
        let rate = self.bandwidth.down.rate();
        let limit = rate.map_or(u64::MAX, |rate| rate.saturating_mul(READ_AHEAD_SECONDS).max(CHUNK_BYTES as u64));
        limit.min(2 * self.downloader.window_bytes())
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
