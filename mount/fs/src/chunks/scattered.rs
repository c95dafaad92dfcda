//! Serves small reads at random places of a large file without downloading whole chunks.
//!
//! Only the kernel caches the results. A chunk that is read again and again is downloaded whole.

use super::Chunks;
use crate::context::{Extent, Part};
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{Partial, Reader, WaitLimit};
use lru::LruCache;
use proto::chunk::{BlockSet, ChunkName, Encoding, SEALED_MAX_BYTES};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The largest read that downloads only part of a chunk. The kernel reads this much around a page fault.
const MAX_READ_BYTES: usize = 128 << 10;
/// The most extents and holes in a partial read, because each extent takes its own round trip.
const MAX_PARTS: usize = 2;
/// A chunk is *hot*, and downloaded whole, after this many reads while it is among the [`RECENT_CHUNKS`].
const HOT_READS: u32 = 3;
/// A read counts once per this many bytes, so that two interleaved streams get whole chunks.
const COUNTED_BYTES: u32 = 32 << 10;
const RECENT_CHUNKS: NonZeroUsize = NonZeroUsize::new(16).unwrap();
/// How many chunks' encodings are cached. Those of 8 GiB of content take 6 MiB.
const KNOWN_CHUNKS: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
const RECENT_READERS: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The chunks that were read in parts.
pub struct Scattered {
    reads: Mutex<LruCache<ChunkName, u32>>,
    encodings: Mutex<LruCache<ChunkName, Encoding>>,
    /// The encoding that each file handle has learned last. Heads share `None`.
    latest: Mutex<LruCache<Option<Reader>, Encoding>>,
}

impl Scattered {
    pub fn new() -> Scattered {
        let encodings = Mutex::new(LruCache::new(KNOWN_CHUNKS));
        Scattered {
            reads: Mutex::new(LruCache::new(RECENT_CHUNKS)),
            encodings,
            latest: Mutex::new(LruCache::new(RECENT_READERS)),
        }
    }

    /// The blocks to request from a chunk of unknown encoding. The chunks of a file tend to compress alike, and a right
    /// guess saves a round trip.
    fn guess_blocks(&self, reader: Option<Reader>, range: &Range<usize>) -> Option<BlockSet> {
        let compressed = match lock(&self.latest).get(&reader) {
            Some(frames @ Encoding::Frames(_)) => frames.blocks(range).map(BlockSet::widened),
            _ => None,
        };
        Some(compressed.or_else(|| Encoding::Raw.blocks(range))?.union(BlockSet::FIRST))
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
        let Ok(key) = self.context.keys().unwrap(&name.hash, &extent.key) else { return Ok(None) };
        let range = extent.chunk_from as usize..extent.chunk_from as usize + extent.len as usize;
        let mut known = lock(&self.scattered.encodings).get(name).cloned();
        loop {
            let blocks = match &known {
                Some(encoding) => encoding.blocks(&range),
                None => self.scattered.guess_blocks(reader, &range),
            };
            let Some(blocks) = blocks else { return Ok(None) };
            self.count_wait(reader);
            let started = tokio::time::Instant::now();
            let excerpt = match self.context.client().download_blocks(name, blocks, timeout).await? {
                Some(Partial::Blocks(excerpt)) => excerpt,
                Some(Partial::Whole(sealed)) => {
                    self.finish_download(name, started, &sealed);
                    let download = std::future::ready(Ok(sealed));
                    return self.block_from(extent, download, timeout).await.map(|_| None);
                }
                None => return Ok(None),
            };
            self.record_download(started, blocks.runs(SEALED_MAX_BYTES).iter().map(Range::len).sum());
            let Some(encoding) = known.clone().or_else(|| excerpt.encoding(&key)) else { return Ok(None) };
            let data = excerpt.open(&key, &encoding, &range);
            if known.is_none() {
                lock(&self.scattered.encodings).put(*name, encoding.clone());
                lock(&self.scattered.latest).put(reader, encoding.clone());
            }
            if data.is_some() || known.replace(encoding).is_some() {
                return Ok(data.inspect(|_| self.blocks.reads.count(false)));
            }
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
