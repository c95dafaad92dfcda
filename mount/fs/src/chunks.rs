//! Provides decrypted chunks from memory, the disk cache or the server.
//!
//! Chunks are immutable, so nothing here needs a lease or an invalidation.

mod blocks;
mod heads;
mod load;
mod merge;
mod rate;
mod scattered;
mod warm;

pub use heads::MAX_HEAD_BYTES;
pub use load::READ_AHEAD_BYTES;
pub use rate::LinkRate;

use crate::context::{Context, Extent};
use crate::metrics::MemoryCacheStatus;
use blocks::Blocks;
use bytes::Bytes;
use heads::Heads;
use kfs_base::mutex::lock;
use kfs_client::Reader;
use load::MAX_PREFETCH_PAGES;
use merge::Merges;
use proto::chunk::{ChunkName, INLINE_BYTES};
use proto::message::StoredExtent;
use rate::RateMeter;
use scattered::Scattered;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// The chunk cache and its downloads.
pub struct Chunks {
    context: Arc<Context>,
    blocks: Arc<Blocks>,
    prefetches: Arc<Semaphore>,
    merges: Merges,
    scattered: Scattered,
    heads: Heads,
    link: Arc<Link>,
}

/// The volumes of a mount share one link.
#[derive(Default)]
struct Link {
    meter: Mutex<RateMeter>,
    is_thin: watch::Sender<bool>,
}

impl Chunks {
    pub fn new(context: Arc<Context>, sibling: Option<&Chunks>) -> Chunks {
        Chunks {
            blocks: sibling
                .map_or_else(|| Arc::new(Blocks::new(context.config().cache_bytes)), |other| other.blocks.clone()),
            prefetches: Arc::new(Semaphore::new(MAX_PREFETCH_PAGES)),
            merges: Merges::default(),
            scattered: Scattered::new(),
            heads: Heads::new(),
            link: sibling.map_or_else(Arc::default, |other| other.link.clone()),
            context,
        }
    }

    pub fn link_rate(&self) -> LinkRate {
        lock(&self.link.meter).rate()
    }

    pub fn watch_thin_link(&self) -> watch::Receiver<bool> {
        self.link.is_thin.subscribe()
    }

    fn record_download(&self, started: Instant, bytes: usize) {
        let round_trip = Duration::from_millis(self.context.client().health().trips().least_ms);
        let connections = self.context.client().content().download_connections();
        let mut meter = lock(&self.link.meter);
        meter.record(started, Instant::now(), round_trip, bytes as u64, connections);
        let is_thin = meter.rate().is_thin();
        self.link.is_thin.send_if_modified(|was_thin| std::mem::replace(was_thin, is_thin) != is_thin);
    }

    /// Counts a download as a wait, unless it is read-ahead.
    fn count_wait(&self, reader: Option<Reader>) {
        if reader.is_some() {
            self.context.client().requests().count_wait();
        }
    }

    /// The size of the memory cache.
    pub fn capacity_bytes(&self) -> usize {
        self.blocks.limit()
    }

    /// The size of the memory cache or of the disk cache, whichever is larger.
    pub fn largest_cache_bytes(&self) -> u64 {
        let disk_bytes = self.context.config().tier.as_ref().map_or(0, |disk_cache| disk_cache.capacity_bytes());
        disk_bytes.max(self.capacity_bytes() as u64)
    }

    pub fn cache_status(&self) -> MemoryCacheStatus {
        self.blocks.reads.status(self.capacity_bytes())
    }

    /// Whether a file of this size is too large to keep after sequential access.
    pub fn is_streamed(&self, size: u64) -> bool {
        self.blocks.is_streamed(size)
    }

    /// Evicts an extent's chunk if the extent reaches the end of it.
    pub fn evict_if_consumed(&self, extent: &Extent) {
        self.blocks.evict_if_consumed(extent);
    }

    pub fn cache_chunk(&self, name: ChunkName, plain: Bytes) {
        self.blocks.insert(name, plain);
    }

    /// Caches the data that a reply carried along with its extents.
    pub fn cache_inline(&self, extents: &[StoredExtent], payload: &Bytes) {
        for extent in extents {
            if let Some(plain) = self.decrypt_inline(extent, payload) {
                self.blocks.insert(extent.chunk, plain);
            }
        }
    }

    /// Decrypts an extent's inline data from a reply. Invalid data is skipped: a read then downloads the chunk and
    /// reports the error.
    fn decrypt_inline(&self, extent: &StoredExtent, payload: &Bytes) -> Option<Bytes> {
        let (from, len) = extent.inline?;
        if self.blocks.contains(&extent.chunk) {
            return None;
        }
        let sealed = payload.get(from as usize..from.checked_add(len)? as usize)?;
        if sealed.len() > INLINE_BYTES || *blake3::hash(sealed).as_bytes() != extent.chunk.hash {
            return None;
        }
        let plain = self.context.client().content().decrypt_now(&extent.key, &extent.chunk.hash, sealed).ok()?;
        self.context.keep_for_offline(extent.chunk.hash, sealed);
        Some(plain)
    }
}
