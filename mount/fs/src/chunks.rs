//! Provides decrypted chunks from memory, the disk cache or the server.
//!
//! Chunks are immutable, so nothing here needs a lease or an invalidation.

mod blocks;
mod load;
mod merge;
mod scattered;
mod warm;

pub use load::READ_AHEAD_BYTES;

use crate::context::{Context, Extent};
use blocks::Blocks;
use bytes::Bytes;
use load::MAX_PREFETCH_PAGES;
use merge::Merges;
use proto::chunk::{ChunkName, INLINE_BYTES};
use proto::message::StoredExtent;
use scattered::Scattered;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The chunk cache and its downloads.
pub struct Chunks {
    context: Arc<Context>,
    blocks: Arc<Blocks>,
    prefetches: Arc<Semaphore>,
    merges: Merges,
    scattered: Scattered,
}

impl Chunks {
    pub fn new(context: Arc<Context>, sibling: Option<&Chunks>) -> Chunks {
        Chunks {
            blocks: sibling
                .map_or_else(|| Arc::new(Blocks::new(context.config().cache_bytes)), |other| other.blocks.clone()),
            prefetches: Arc::new(Semaphore::new(MAX_PREFETCH_PAGES)),
            merges: Merges::default(),
            scattered: Scattered::new(),
            context,
        }
    }

    /// The size of the memory cache.
    pub fn capacity_bytes(&self) -> usize {
        self.blocks.limit()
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
        let plain = self.context.keys().open_content(&extent.key, &extent.chunk.hash, sealed).ok()?;
        self.context.keep_for_offline(extent.chunk.hash, sealed);
        Some(plain)
    }
}
