//! Serves small reads at random places of a large file without downloading whole chunks.
//!
//! Only the kernel caches the results. A chunk that is read again and again is downloaded whole.

use super::Chunks;
use crate::context::{Extent, Part};
use crate::error::FsError;
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_client::content::ChunkPart;
use kfs_client::{Reader, WaitLimit};
use lru::LruCache;
use proto::chunk::ChunkName;
use std::num::NonZeroUsize;
use std::sync::Mutex;

/// The largest read that downloads only part of a chunk. The kernel reads this much around a page fault.
const MAX_READ_BYTES: usize = 128 << 10;
/// The most extents and holes in a partial read, because each extent takes its own round trip.
const MAX_PARTS: usize = 2;
/// A chunk is *hot*, and downloaded whole, after this many reads while it is among the [`RECENT_CHUNKS`].
const HOT_READS: u32 = 3;
/// A read counts once per this many bytes, so that two interleaved streams get whole chunks.
const COUNTED_BYTES: u32 = 32 << 10;
const RECENT_CHUNKS: NonZeroUsize = NonZeroUsize::new(16).unwrap();

/// The chunks that were read in parts.
pub struct Scattered {
    reads: Mutex<LruCache<ChunkName, u32>>,
}

impl Scattered {
    pub fn new() -> Scattered {
        Scattered { reads: Mutex::new(LruCache::new(RECENT_CHUNKS)) }
    }

    /// Counts a read. Returns whether the chunk was hot before it.
    fn count_read(&self, name: ChunkName, bytes: u32) -> bool {
        let mut recent = lock(&self.reads);
        let reads = recent.get_or_insert_mut(name, || 0);
        let was_hot = *reads >= HOT_READS;
        *reads = reads.saturating_add(bytes.div_ceil(COUNTED_BYTES));
        was_hot
    }
}

impl Chunks {
    /// Whether a read at a random place should try [`Chunks::read_part`]. If the file fits a cache, its whole chunks
    /// will serve later reads.
    pub fn prefers_parts(&self, file_bytes: u64, parts: &[Part], read_bytes: usize) -> bool {
        let exceeds_caches = file_bytes > self.largest_cache_bytes();
        exceeds_caches && read_bytes <= MAX_READ_BYTES && parts.len() <= MAX_PARTS && !self.context.serves_stale()
    }

    /// The data of an extent. `None` if the caller should use [`Chunks::block`], which also reports errors.
    pub async fn read_part(
        &self,
        extent: &Extent,
        reader: Reader,
        timeout: &WaitLimit,
    ) -> Result<Option<Bytes>, FsError> {
        let name = &extent.chunk;
        if self.is_local(name).await || self.scattered.count_read(*name, extent.len) {
            return Ok(None);
        }
        self.download_part(extent, Some(reader), timeout).await
    }

    pub(super) async fn download_part(
        &self,
        extent: &Extent,
        reader: Option<Reader>,
        timeout: &WaitLimit,
    ) -> Result<Option<Bytes>, FsError> {
        let name = &extent.chunk;
        let started = tokio::time::Instant::now();
        let on_reply = |started, bytes| self.record_download(started, bytes);
        let wanted = (name, &extent.key, extent.chunk_from, extent.len);
        match self.context.client().content().read_blocks(wanted, reader, timeout, on_reply).await? {
            Some(ChunkPart::Plain(data)) => {
                self.blocks.reads.count(false);
                Ok(Some(data))
            }
            Some(ChunkPart::Whole(sealed)) => {
                self.finish_download(name, started, &sealed);
                self.block_from(extent, std::future::ready(Ok(sealed)), timeout).await.map(|_| None)
            }
            None => Ok(None),
        }
    }

    /// Whether the chunk is cached or being downloaded.
    pub(super) async fn is_local(&self, name: &ChunkName) -> bool {
        match &self.context.config().tier {
            _ if self.blocks.state(name).is_some() => true,
            Some(disk_cache) => disk_cache.seen(std::slice::from_ref(name)).await == [true],
            None => false,
        }
    }
}
