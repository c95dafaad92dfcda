//! The memory cache of decrypted chunks, called blocks, bounded in bytes. Chunks are immutable, so only the extent map
//! that refers to them needs a lease.
//!
//! A file larger than half the cache is streamed: its chunks are not kept after a sequential read or write. They would
//! evict everything else, including the file's own start, and the kernel caches the pages anyway.

use super::Chunks;
use super::load::READ_AHEAD_BYTES;
use crate::context::Extent;
use crate::error::FsError;
use crate::metrics::CacheReads;
use bytes::Bytes;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use kfs_client::{CallError, Reader, WaitLimit};
use proto::chunk::ChunkName;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Memory per cached block, excluding its content.
const ENTRY_OVERHEAD_BYTES: usize = 160;

pub struct Blocks {
    inner: Mutex<Inner>,
    pub reads: CacheReads,
}

struct Inner {
    ready: BytesLru<ChunkName, Bytes>,
    /// Loads in flight. All readers of a chunk wait for the same load.
    loading: HashMap<ChunkName, Arc<OnceCell<Bytes>>>,
}

/// The state of a chunk that needs no new download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockState {
    /// In memory.
    Ready,
    /// A read or a prefetch is loading the chunk.
    Loading,
}

impl Blocks {
    pub fn new(limit_bytes: usize) -> Blocks {
        let inner = Mutex::new(Inner { ready: BytesLru::new(limit_bytes), loading: HashMap::new() });
        Blocks { inner, reads: CacheReads::default() }
    }

    pub fn get(&self, name: &ChunkName) -> Option<Bytes> {
        lock(&self.inner).ready.get(name).cloned()
    }

    pub fn contains(&self, name: &ChunkName) -> bool {
        lock(&self.inner).ready.contains(name)
    }

    /// `None` if the chunk is neither in memory nor loading.
    pub fn state(&self, name: &ChunkName) -> Option<BlockState> {
        let inner = lock(&self.inner);
        let is_loading = inner.loading.contains_key(name).then_some(BlockState::Loading);
        inner.ready.contains(name).then_some(BlockState::Ready).or(is_loading)
    }

    pub fn insert(&self, name: ChunkName, plain: Bytes) {
        let bytes = plain.len() + ENTRY_OVERHEAD_BYTES;
        lock(&self.inner).ready.insert(name, plain, bytes);
    }

    /// Evicts the extent's block if the extent reaches the block's end. A block of scattered writes holds ranges from
    /// all over the file in offset order, so a sequential reader needs it until then.
    pub fn evict_if_consumed(&self, extent: &Extent) {
        let ready = &mut lock(&self.inner).ready;
        if ready
            .peek(&extent.chunk)
            .is_some_and(|block| block.len() <= extent.chunk_from as usize + extent.len as usize)
        {
            ready.remove(&extent.chunk);
        }
    }

    /// Whether a file of this size is too large to keep after sequential access.
    pub fn is_streamed(&self, size: u64) -> bool {
        size > READ_AHEAD_BYTES.max(self.limit() as u64 / 2)
    }

    /// The capacity in bytes.
    pub fn limit(&self) -> usize {
        lock(&self.inner).ready.limit()
    }

    fn loading(&self, name: &ChunkName) -> Arc<OnceCell<Bytes>> {
        lock(&self.inner).loading.entry(*name).or_default().clone()
    }

    /// Caches the loaded block, if any. The `loading` entry is removed on success, or by the last waiter.
    fn finish_load(&self, name: &ChunkName, cell: Arc<OnceCell<Bytes>>) {
        let mut inner = lock(&self.inner);
        if let Some(bytes) = cell.get() {
            inner.ready.insert(*name, bytes.clone(), bytes.len() + ENTRY_OVERHEAD_BYTES);
        }
        drop(cell);
        if inner.loading.get(name).is_some_and(|c| c.initialized() || Arc::strong_count(c) == 1) {
            inner.loading.remove(name);
        }
    }
}

/// Calls `finish_load` even if the waiting future is dropped.
struct LoadGuard<'a> {
    blocks: &'a Blocks,
    name: ChunkName,
    cell: Option<Arc<OnceCell<Bytes>>>,
}

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        if let Some(cell) = self.cell.take() {
            self.blocks.finish_load(&self.name, cell);
        }
    }
}

impl Chunks {
    /// Returns an extent's decrypted chunk from memory, the disk cache or the server.
    pub async fn block(&self, extent: &Extent, reader: Option<Reader>, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        self.block_from(extent, self.fetch_encrypted(&extent.chunk, reader, timeout), timeout).await
    }

    async fn fetch_encrypted(
        &self,
        name: &ChunkName,
        reader: Option<Reader>,
        timeout: &WaitLimit,
    ) -> Result<Bytes, CallError> {
        if let Some(disk_cache) = &self.context.config().tier
            && let Some(sealed) = disk_cache.get(name).await
        {
            return Ok(sealed);
        }
        self.count_wait(reader);
        self.download_and_cache(name, self.context.client().content().download(name, reader, timeout)).await
    }

    /// Awaits a download and adds the result to the disk cache.
    pub(super) async fn download_and_cache(
        &self,
        name: &ChunkName,
        download: impl Future<Output = Result<Bytes, CallError>>,
    ) -> Result<Bytes, CallError> {
        let started = Instant::now();
        let sealed = download.await?;
        self.finish_download(name, started, &sealed);
        Ok(sealed)
    }

    pub(super) fn finish_download(&self, name: &ChunkName, started: Instant, sealed: &Bytes) {
        self.record_download(started, sealed.len());
        if let Some(disk_cache) = &self.context.config().tier {
            disk_cache.put(name, sealed);
        }
    }

    /// Like [`Self::block`], but on a miss in memory takes the chunk from `download`, which may have started already.
    pub(super) async fn block_from(
        &self,
        extent: &Extent,
        download: impl Future<Output = Result<Bytes, CallError>>,
        timeout: &WaitLimit,
    ) -> Result<Bytes, FsError> {
        let blocks = &self.blocks;
        if let Some(plain) = blocks.get(&extent.chunk) {
            return Ok(plain);
        }
        let guard = LoadGuard { blocks, name: extent.chunk, cell: Some(blocks.loading(&extent.chunk)) };
        let cell = guard.cell.as_ref().expect("taken only when dropped");
        let load = cell.get_or_try_init(|| async {
            let plain = self.context.client().content().decrypt(
                extent.key.clone(),
                extent.chunk.hash,
                extent.len,
                download.await?,
            );
            plain.await.map_err(|reason| FsError::Sealed { what: "content", reason })
        });
        let progress = || self.context.client().content().download_progress();
        Ok(timeout.wait_for_content(load, progress).await??.clone())
    }
}
