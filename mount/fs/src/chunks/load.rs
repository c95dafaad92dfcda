//! Downloads chunks in the background, in batches, with a limit on the bytes in flight.

use super::Chunks;
use super::blocks::BlockState;
use crate::context::{Extent, Part};
use futures_util::FutureExt;
use kfs_client::{Download, Reader, WaitLimit};
use proto::chunk::ChunkName;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// The largest read-ahead window of a sequential reader. The client's download window limits it further.
pub const READ_AHEAD_BYTES: u64 = 20 << 20;
/// Limits the prefetched content in flight to 32 MiB.
pub const MAX_PREFETCH_PAGES: usize = (32 << 20) / PAGE_BYTES;
const PAGE_BYTES: usize = 4096;
/// The minimum charge per chunk, because even a small extent downloads its whole chunk. At most 512 are in flight.
const MIN_PAGES_PER_CHUNK: usize = 16;

impl Chunks {
    /// Starts loading the chunks of `parts` that are not in memory, in one batch and within the prefetch limit.
    /// `reader` is the handle that waits for them, or `None` for read-ahead.
    pub fn load_all(self: &Arc<Self>, parts: &[Part], reader: Option<Reader>) {
        let (mut missing, mut loading): (Vec<&Extent>, Vec<ChunkName>) = (Vec::new(), Vec::new());
        for part in parts {
            let Part::Data(extent) = part else { continue };
            let state = self.blocks.state(&extent.chunk);
            if reader.is_some() {
                self.blocks.reads.count(state == Some(BlockState::Ready));
            }
            match state {
                Some(BlockState::Ready) => {}
                Some(BlockState::Loading) => loading.push(extent.chunk),
                None if missing.last().is_some_and(|last| last.chunk == extent.chunk) => {}
                None => missing.push(extent),
            }
        }
        if let Some(reader) = reader.filter(|_| !loading.is_empty()) {
            self.context.client().content().hurry(&loading, reader);
        }
        let slots: Vec<_> = missing.iter().map_while(|extent| self.try_prefetch_permit(extent.len as usize)).collect();
        let missing: Vec<_> = missing.into_iter().cloned().zip(slots).collect();
        if missing.is_empty() {
            return;
        }
        let Some(disk_cache) = self.context.config().tier.clone() else { return self.download_all(missing, reader) };
        let chunks = self.clone();
        proto::task::spawn_on(self.context.runtime(), async move {
            let names: Vec<_> = missing.iter().map(|(extent, _)| extent.chunk).collect();
            let mut seen = disk_cache.seen(&names).await.into_iter();
            let (on_disk, remote): (Vec<_>, _) = missing.into_iter().partition(|_| seen.next().unwrap_or(false));
            on_disk.into_iter().for_each(|ahead| chunks.prefetch(ahead, None, reader));
            chunks.download_all(remote, reader);
        });
    }

    /// The part of the prefetch limit that is in use.
    pub fn loading_bytes(&self) -> u64 {
        ((MAX_PREFETCH_PAGES - self.prefetches.available_permits()) * PAGE_BYTES) as u64
    }

    /// Takes `bytes` from the prefetch limit, if they are available.
    fn try_prefetch_permit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let pages = bytes.div_ceil(PAGE_BYTES).max(MIN_PAGES_PER_CHUNK);
        self.prefetches.clone().try_acquire_many_owned(pages as u32).ok()
    }

    /// Requests the chunks from the server in as few Kafka records as possible.
    fn download_all(self: &Arc<Self>, missing: Vec<(Extent, OwnedSemaphorePermit)>, reader: Option<Reader>) {
        let names: Vec<_> = missing.iter().map(|(extent, _)| extent.chunk).collect();
        if !names.is_empty() {
            self.count_wait(reader);
        }
        let downloads = self.context.client().content().download_all(&names, reader);
        missing.into_iter().zip(downloads).for_each(|(ahead, download)| self.prefetch(ahead, Some(download), reader));
    }

    /// Loads a chunk into memory in the background, from `download` or else through [`Self::block`].
    fn prefetch(
        self: &Arc<Self>,
        (extent, slot): (Extent, OwnedSemaphorePermit),
        download: Option<Download>,
        reader: Option<Reader>,
    ) {
        let (chunks, has_begun) = (self.clone(), download.is_some());
        let mut load = Box::pin(async move {
            let timeout = WaitLimit::within(chunks.context.config().close_timeout);
            // A failed prefetch is ignored: the read retries it and reports the error.
            let _ = match download {
                Some(download) => {
                    let download = chunks.download_and_cache(
                        &extent.chunk,
                        chunks.context.client().content().downloaded(download, &timeout),
                    );
                    chunks.block_from(&extent, download, &timeout).await
                }
                None => chunks.block(&extent, reader, &timeout).await,
            };
            drop(slot);
        });
        // The first poll marks the chunk as loading. If it arrived before that, a reader would download it again.
        let _runtime = self.context.runtime().enter();
        if !has_begun || tokio::task::unconstrained(&mut load).now_or_never().is_none() {
            proto::task::spawn_on(self.context.runtime(), load);
        }
    }
}
