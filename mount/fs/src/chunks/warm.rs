//! Fills the disk cache on request, or the memory cache of a mount that has none.
//!
//! Downloads have the priority of read-ahead. Unlike read-ahead, a chunk that cannot be kept is reported.

use super::Chunks;
use crate::context::Extent;
use crate::error::FsError;
use futures_util::future::try_join_all;
use kfs_client::WaitLimit;
use kfs_sys::warm::{Capacity, Reply};

/// The limit per `kfs warm` request. Only a fragmented file has this many chunks in one request's range.
const CONCURRENT_CHUNKS: usize = 8;

impl Chunks {
    pub async fn warm_capacity(&self, timeout: &WaitLimit) -> Result<Reply, FsError> {
        let Some(disk_cache) = &self.context.config().tier else {
            // The rest is for read-ahead and other programs.
            let bytes = self.capacity_bytes() as u64 / 8 * 7;
            return Ok(Reply::Capacity(Capacity { bytes, chunks: u64::MAX, is_on_disk: false }));
        };
        Ok(timeout.wait(disk_cache.warm_capacity()).await?.map_or_else(Reply::Failed, Reply::Capacity))
    }

    pub async fn warm(&self, extents: &[Extent], timeout: &WaitLimit) -> Result<Reply, FsError> {
        for batch in extents.chunks(CONCURRENT_CHUNKS) {
            let stored = try_join_all(batch.iter().map(|extent| self.warm_chunk(extent, timeout))).await?;
            if let Some(why) = stored.into_iter().find_map(Result::err) {
                return Ok(Reply::Failed(why));
            }
        }
        Ok(Reply::Cached)
    }

    /// Reports whether all chunks of these extents are cached.
    pub async fn check(&self, extents: &[Extent], timeout: &WaitLimit) -> Result<Reply, FsError> {
        let names = Vec::from_iter(extents.iter().map(|extent| extent.chunk));
        let is_cached = match &self.context.config().tier {
            Some(disk_cache) => timeout.wait(disk_cache.has_all(names)).await?,
            None => names.iter().all(|name| self.cache().whole(name).is_some()),
        };
        Ok(if is_cached { Reply::Cached } else { Reply::Missing })
    }

    /// Caches an extent's chunk. The inner error says why the disk cache did not take the chunk.
    async fn warm_chunk(&self, extent: &Extent, timeout: &WaitLimit) -> Result<Result<(), String>, FsError> {
        let Some(disk_cache) = &self.context.config().tier else {
            return Ok(self.reader.cache_whole(extent, timeout).await.map(Ok)?);
        };
        timeout.renew();
        if timeout.wait(disk_cache.refresh(&extent.chunk)).await? {
            return Ok(Ok(()));
        }
        let sealed = self.context.client().content().download(&extent.chunk, None, timeout).await?;
        Ok(timeout.wait(disk_cache.store(&extent.chunk, sealed)).await?)
    }
}
