//! Downloads and caches only the start of a chunk, for programs that read file headers over a thin link.

use super::Chunks;
use crate::context::Extent;
use crate::error::FsError;
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use lru::LruCache;
use proto::chunk::{CHUNK_BYTES, ChunkName};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

pub const MAX_HEAD_BYTES: u64 = CHUNK_BYTES as u64 / 2;
const MAX_HEADS: NonZeroUsize = NonZeroUsize::new(64).unwrap();

pub struct Heads {
    /// The decrypted start of each chunk. A head is locked while it grows, so that its readers share the download.
    cached: Mutex<LruCache<ChunkName, Arc<tokio::sync::Mutex<Bytes>>>>,
    /// The last download timed out or brought the whole chunk. Prefetching pauses until a reader's download works.
    has_failed: AtomicBool,
}

impl Heads {
    pub fn new() -> Heads {
        Heads { cached: Mutex::new(LruCache::new(MAX_HEADS)), has_failed: AtomicBool::new(false) }
    }

    fn of(&self, name: ChunkName) -> Arc<tokio::sync::Mutex<Bytes>> {
        lock(&self.cached).get_or_insert(name, Arc::default).clone()
    }
}

impl Chunks {
    pub fn prefetch_head(self: &Arc<Self>, extent: Extent, len: u32, timeout: WaitLimit) {
        if !self.heads.has_failed.load(Ordering::Relaxed) {
            let chunks = self.clone();
            proto::task::spawn_on(
                self.context.runtime(),
                async move { drop(chunks.head(&extent, len, &timeout).await) },
            );
        }
    }

    /// At least the first `len` bytes of an extent that starts its chunk. `None` if the caller should use
    /// [`Chunks::block`], which also reports errors.
    pub async fn head(&self, extent: &Extent, len: u32, timeout: &WaitLimit) -> Result<Option<Bytes>, FsError> {
        let head = self.heads.of(extent.chunk);
        let mut head =
            timeout.wait_for_content(head.lock(), || self.context.client().content().download_progress()).await?;
        let cached = head.len() as u32;
        if cached < len {
            if self.context.serves_stale() || self.is_local(&extent.chunk).await {
                return Ok(None);
            }
            // Doubling bounds the round trips of many small reads.
            let end = len.max((2 * cached).min(extent.len / 2));
            let rest = Extent { chunk_from: cached, len: end - cached, ..extent.clone() };
            let rest = self.download_part(&rest, None, timeout).await?;
            self.heads.has_failed.store(rest.is_none(), Ordering::Relaxed);
            let Some(rest) = rest else { return Ok(None) };
            *head = [&head[..], &rest[..]].concat().into();
        }
        Ok(Some(head.clone()))
    }
}
