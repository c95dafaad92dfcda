//! Downloads some blocks of a chunk.
//!
//! Each request is sent once. After a failure the caller downloads the whole chunk, which retries and reports errors.

use crate::chunks::{Downloader, Reader, Subscription};
use crate::types::{CallError, WaitLimit};
use bytes::Bytes;
use kfs_base::mutex::lock;
use lru::LruCache;
use proto::chunk::{BlockSet, ChunkName, Encoding, Excerpt};
use proto::message::PartialDownload;
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long partial downloads, which bypass the window, pause if the link is congested or the server sends whole
/// chunks.
const PAUSE: Duration = Duration::from_secs(10);
/// How many chunks' encodings are cached. Those of 8 GiB of content take 6 MiB.
const KNOWN_CHUNKS: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
const RECENT_READERS: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// An authenticated reply to a partial download.
pub enum Partial {
    Blocks(Excerpt),
    /// Servers send a small chunk whole.
    Whole(Bytes),
}

/// A reply's payload and its hash.
type Payload = (Bytes, [u8; 32]);

#[derive(Default)]
pub(super) struct PartialDownloads {
    /// By the number of their request.
    waiters: HashMap<u64, oneshot::Sender<Payload>>,
    paused_until: Option<Instant>,
}

impl PartialDownloads {
    pub fn take_waiter(&mut self, number: u64) -> Option<oneshot::Sender<Payload>> {
        self.waiters.remove(&number)
    }
}

/// How chunks store their content, which decides the blocks that a range needs.
pub struct Encodings {
    pub of_chunks: LruCache<ChunkName, Encoding>,
    /// The encoding that each reader has learned last. Read-ahead shares `None`.
    pub of_readers: LruCache<Option<Reader>, Encoding>,
}

impl Encodings {
    pub(super) fn new() -> Encodings {
        Encodings { of_chunks: LruCache::new(KNOWN_CHUNKS), of_readers: LruCache::new(RECENT_READERS) }
    }

    /// The blocks to request from a chunk of unknown encoding. The chunks of a file tend to compress alike, and a right
    /// guess saves a round trip.
    pub fn guess_blocks(&mut self, reader: Option<Reader>, range: &Range<usize>) -> Option<BlockSet> {
        let compressed = match self.of_readers.get(&reader) {
            Some(frames @ Encoding::Frames(_)) => frames.blocks(range).map(BlockSet::widened),
            _ => None,
        };
        Some(compressed.or_else(|| Encoding::Raw.blocks(range))?.union(BlockSet::FIRST))
    }
}

struct InFlight<'a> {
    downloader: &'a Downloader,
    number: u64,
    reply: oneshot::Receiver<Payload>,
}

/// Downloads part of a chunk. Returns `None` if the whole chunk must be downloaded instead.
pub async fn download_blocks(
    downloader: &Downloader,
    name: &ChunkName,
    blocks: BlockSet,
    wait_limit: &WaitLimit,
) -> Result<Option<Partial>, CallError> {
    let throttle = &downloader.bandwidth.down;
    drop(wait_limit.wait_for_content(throttle.turn(), || throttle.ticks()).await?);
    let subscription = wait_limit.wait_for_content(downloader.subscribe(), || 0).await?;
    let Some(mut request) = InFlight::send(downloader, &subscription, name, blocks) else { return Ok(None) };
    let downloaded = &downloader.context.counters.downloaded;
    let reply = tokio::time::timeout(REPLY_TIMEOUT, &mut request.reply);
    let Ok(Ok((payload, hash))) = wait_limit.wait_for_content(reply, || downloaded.load(Ordering::Relaxed)).await?
    else {
        request.pause_others();
        return Ok(None);
    };
    if hash != name.hash {
        return Ok(Excerpt::verify(&name.hash, blocks, &payload).map(Partial::Blocks));
    }
    if payload.len() > PartialDownload::WHOLE_BYTES {
        request.pause_others();
    }
    downloaded.fetch_add(1, Ordering::Relaxed);
    Ok(Some(Partial::Whole(payload)))
}

impl<'a> InFlight<'a> {
    fn send(
        downloader: &'a Downloader,
        subscription: &Subscription,
        name: &ChunkName,
        blocks: BlockSet,
    ) -> Option<InFlight<'a>> {
        let link = downloader.context.link()?;
        let mut downloads = lock(&downloader.downloads);
        let PartialDownloads { waiters, paused_until } = &downloads.partial;
        if waiters.len() >= link.max_chunks_in_flight() || paused_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        let (waiter, reply) = oneshot::channel();
        let number = downloads.send(&downloader.context, &link, subscription, PartialDownload::new(*name, blocks));
        downloads.partial.waiters.insert(number, waiter);
        downloader.context.counters.reads.fetch_add(1, Ordering::Relaxed);
        Some(InFlight { downloader, number, reply })
    }

    fn pause_others(&self) {
        lock(&self.downloader.downloads).partial.paused_until = Some(Instant::now() + PAUSE);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut downloads = lock(&self.downloader.downloads);
        downloads.partial.waiters.remove(&self.number);
        // A late reply must not be taken for a damaged chunk.
        downloads.reads.remove(&self.number);
    }
}
