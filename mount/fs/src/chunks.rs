//! Connects a volume to the client's chunk reader, with the mount's memory cache and disk cache.
//!
//! A file larger than half the memory cache is *streamed*: its chunks are not kept after a sequential read or write.
//! They would evict everything else, including the file's own start, and the kernel caches the pages anyway.

mod merge;
mod warm;

use crate::context::{Context, Part};
use crate::disk_cache::DiskCache;
use crate::metrics::{CacheReads, MemoryCacheStatus};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kfs_client::content::{ChunkCache, ChunkReader, ChunkStore, Fetch};
use merge::Merges;
use proto::chunk::{ChunkName, INLINE_BYTES};
use proto::message::StoredExtent;
use std::sync::Arc;

/// The largest read-ahead window of a sequential reader. The client's download window limits it further.
pub const READ_AHEAD_BYTES: u64 = 20 << 20;

pub struct Chunks {
    context: Arc<Context>,
    reader: Arc<ChunkReader>,
    reads: Arc<CacheReads>,
    merges: Merges,
}

impl Chunks {
    pub fn new(context: Arc<Context>, sibling: Option<&Chunks>) -> Chunks {
        let config = context.config();
        let cache = sibling.map_or_else(|| ChunkCache::new(config.cache_bytes), |other| other.cache().clone());
        let disk = config.tier.clone().map(|disk| disk as Arc<dyn ChunkStore>);
        Chunks {
            reader: ChunkReader::new(context.client().content().clone(), cache, disk),
            reads: sibling.map_or_else(Arc::default, |other| other.reads.clone()),
            merges: Merges::default(),
            context,
        }
    }

    pub fn reader(&self) -> &Arc<ChunkReader> {
        &self.reader
    }

    pub fn cache(&self) -> &Arc<ChunkCache> {
        self.reader.cache()
    }

    /// Starts to load these parts of a file, and counts the hits and misses of a waiting reader.
    pub fn load(&self, parts: &[Part], fetch: &Fetch) {
        let misses = self.reader.load(Part::extents(parts), fetch);
        if fetch.reader.is_some() {
            self.reads.count(Part::extents(parts).count() - misses, misses);
        }
    }

    /// The size of the memory cache.
    pub fn capacity_bytes(&self) -> usize {
        self.cache().limit_bytes()
    }

    /// The size of the memory cache or of the disk cache, whichever is larger.
    pub fn largest_cache_bytes(&self) -> u64 {
        let disk_bytes = self.context.config().tier.as_ref().map_or(0, |disk_cache| disk_cache.capacity_bytes());
        disk_bytes.max(self.capacity_bytes() as u64)
    }

    pub fn cache_status(&self) -> MemoryCacheStatus {
        self.reads.status(self.capacity_bytes())
    }

    /// Whether a file of this size is too large to keep after sequential access.
    pub fn is_streamed(&self, size: u64) -> bool {
        size > READ_AHEAD_BYTES.max(self.capacity_bytes() as u64 / 2)
    }

    /// Caches the data that a reply carried along with its extents.
    pub fn cache_inline(&self, extents: &[StoredExtent], payload: &Bytes) {
        for extent in extents {
            if let Some(plain) = self.decrypt_inline(extent, payload) {
                self.cache().insert(extent.chunk, plain);
            }
        }
    }

    /// Decrypts an extent's inline data from a reply. Invalid data is skipped: a read then downloads the chunk and
    /// reports the error.
    fn decrypt_inline(&self, extent: &StoredExtent, payload: &Bytes) -> Option<Bytes> {
        let (from, len) = extent.inline?;
        if self.cache().whole(&extent.chunk).is_some() {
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

impl ChunkStore for DiskCache {
    fn get<'a>(&'a self, name: &'a ChunkName) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(self.get(name))
    }

    fn seen<'a>(&'a self, names: &'a [ChunkName]) -> BoxFuture<'a, Vec<bool>> {
        Box::pin(self.seen(names))
    }

    fn put(&self, name: &ChunkName, sealed: &Bytes) {
        self.put(name, sealed);
    }
}
