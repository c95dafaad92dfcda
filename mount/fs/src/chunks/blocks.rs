//! Plain content of chunks, kept by name. A chunk never changes, so nothing here
//! can be wrong; only the map that leads here needs a promise. Bounded in bytes.
//!
//! A file of more than half of it only passes through when it is read in sequence, or written on beyond that size: it would drive
//! everything else out, its own beginning too, and the kernel has its pages.

use super::Chunks;
use super::load::READ_AHEAD_BYTES;
use crate::context::Extent;
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{CallError, Patience, Reader};
use proto::bytes_lru::BytesLru;
use proto::chunk::{ChunkName, WrappedKey};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::OnceCell;

/// Below this, opening content costs less than handing it to another thread.
const OFFLOAD_THRESHOLD_BYTES: usize = 16 * 1024;

/// What a cached block takes beside its content, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 160;

pub struct Blocks {
    inner: Mutex<Inner>,
}

struct Inner {
    ready: BytesLru<ChunkName, Bytes>,
    /// Being fetched: whoever wants the same waits for the same.
    loading: HashMap<ChunkName, Arc<OnceCell<Bytes>>>,
}

/// Of content that need not be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockState {
    /// In memory.
    Ready,
    /// Being fetched by somebody, perhaps by one who does not wait for it.
    Loading,
}

impl Blocks {
    pub fn new(limit_bytes: usize) -> Blocks {
        Blocks { inner: Mutex::new(Inner { ready: BytesLru::new(limit_bytes), loading: HashMap::new() }) }
    }

    pub fn get(&self, name: &ChunkName) -> Option<Bytes> {
        self.lock().ready.get(name).cloned()
    }

    pub fn contains(&self, name: &ChunkName) -> bool {
        self.lock().ready.contains(name)
    }

    /// Whether it is in memory or being fetched, and which of these.
    pub fn state(&self, name: &ChunkName) -> Option<BlockState> {
        let inner = self.lock();
        let is_loading = inner.loading.contains_key(name).then_some(BlockState::Loading);
        inner.ready.contains(name).then_some(BlockState::Ready).or(is_loading)
    }

    pub fn insert(&self, name: ChunkName, plain: Bytes) {
        let bytes = plain.len() + ENTRY_OVERHEAD_BYTES;
        self.lock().ready.insert(name, plain, bytes);
    }

    /// Drops the block that this extent ends. One of scattered writes has parts from all over its file, in their order.
    pub fn evict_if_consumed(&self, extent: &Extent) {
        let ready = &mut self.lock().ready;
        if ready
            .peek(&extent.chunk)
            .is_some_and(|block| block.len() <= extent.chunk_from as usize + extent.len as usize)
        {
            ready.remove(&extent.chunk);
        }
    }

    /// Whether a file of so many bytes only passes through.
    pub fn is_streamed(&self, size: u64) -> bool {
        size > READ_AHEAD_BYTES.max(self.limit() as u64 / 2)
    }

    /// How many bytes fit.
    pub fn limit(&self) -> usize {
        self.lock().ready.limit()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        // A panic cannot leave a block that is not its name's.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn loading(&self, name: &ChunkName) -> Arc<OnceCell<Bytes>> {
        self.lock().loading.entry(*name).or_default().clone()
    }

    /// The last one who waited for the cell takes it away.
    fn finish_load(&self, name: &ChunkName, cell: Arc<OnceCell<Bytes>>) {
        let mut inner = self.lock();
        if let Some(bytes) = cell.get() {
            inner.ready.insert(*name, bytes.clone(), bytes.len() + ENTRY_OVERHEAD_BYTES);
        }
        drop(cell);
        if inner.loading.get(name).is_some_and(|c| c.initialized() || Arc::strong_count(c) == 1) {
            inner.loading.remove(name);
        }
    }
}

/// Gives the cell back even when its waiter is dropped.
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
    /// The plain content of an extent's chunk, from memory, from this machine's disk or from the server.
    pub async fn block(&self, extent: &Extent, reader: Option<Reader>, timeout: &Patience) -> Result<Bytes, FsError> {
        self.block_from(extent, self.fetch_encrypted(&extent.chunk, reader, timeout), timeout).await
    }

    async fn fetch_encrypted(
        &self,
        name: &ChunkName,
        reader: Option<Reader>,
        timeout: &Patience,
    ) -> Result<Bytes, CallError> {
        if let Some(disk_cache) = &self.context.config().tier
            && let Some(sealed) = disk_cache.get(name).await
        {
            return Ok(sealed);
        }
        self.download_and_cache(name, self.context.client().download(name, reader, timeout)).await
    }

    /// What is downloaded, which is then kept on this machine's disk.
    pub(super) async fn download_and_cache(
        &self,
        name: &ChunkName,
        download: impl Future<Output = Result<Bytes, CallError>>,
    ) -> Result<Bytes, CallError> {
        let sealed = download.await?;
        if let Some(disk_cache) = &self.context.config().tier {
            disk_cache.put(name, &sealed);
        }
        Ok(sealed)
    }

    /// Likewise, from a download that may have begun.
    pub(super) async fn block_from(
        &self,
        extent: &Extent,
        download: impl Future<Output = Result<Bytes, CallError>>,
        timeout: &Patience,
    ) -> Result<Bytes, FsError> {
        let blocks = &self.blocks;
        if let Some(plain) = blocks.get(&extent.chunk) {
            return Ok(plain);
        }
        let guard = LoadGuard { blocks, name: extent.chunk, cell: Some(blocks.loading(&extent.chunk)) };
        let cell = guard.cell.as_ref().expect("taken only when dropped");
        let load =
            cell.get_or_try_init(|| async { self.decrypt_block(&extent.chunk, &extent.key, download.await?).await });
        let progress = || self.context.client().download_progress();
        Ok(timeout.wait_for_content(load, progress).await??.clone())
    }

    /// Opens sealed content, on a worker thread unless it is small.
    async fn decrypt_block(&self, name: &ChunkName, key: &WrappedKey, sealed: Bytes) -> Result<Bytes, FsError> {
        let fail = |reason: String| FsError::Sealed { what: "content", reason };
        let decrypted = match sealed.len() <= OFFLOAD_THRESHOLD_BYTES {
            true => self.context.keys().open_content(key, &name.hash, &sealed),
            false => {
                let (context, key, hash) = (self.context.clone(), key.clone(), name.hash);
                let decrypt = move || context.keys().open_content(&key, &hash, &sealed);
                proto::task::offload(decrypt).await.map_err(|e| fail(e.to_string()))?
            }
        };
        decrypted.map_err(|e| fail(e.to_string()))
    }
}
