//! Downloads chunks in the background, in batches, with a limit on the bytes in flight.

use super::Chunks;
use super::blocks::BlockState;
use crate::context::{Extent, Part};
use futures_util::FutureExt;
use kfs_client::{Download, Patience, Reader};
use proto::chunk::ChunkName;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// What is kept on its way before a sequential reader, in bytes; the client's
/// window bounds it further.
pub const READ_AHEAD_BYTES: u64 = 20 << 20;
/// Content on its way ahead, in pages, at most: 32 MiB.
pub const MAX_PREFETCH_PAGES: usize = (32 << 20) / PAGE_BYTES;
const PAGE_BYTES: usize = 4096;
/// What a chunk counts for at least: little of it may be wanted, but all of it comes. So 512 are on their way at most.
const MIN_PAGES_PER_CHUNK: usize = 16;

impl Chunks {
    /// Sets every chunk of these parts on its way that is not in memory, all with one
    /// record, as far as there is room for them: for who waits for them, or to have them ahead.
    pub fn load_all(self: &Arc<Self>, parts: &[Part], reader: Option<Reader>) {
        let (mut missing, mut loading): (Vec<&Extent>, Vec<ChunkName>) = (Vec::new(), Vec::new());
        for part in parts {
            let Part::Data(extent) = part else { continue };
            let state = self.blocks.state(&extent.chunk);
            if reader.is_some() {
                crate::metrics::CACHE.add(if matches!(state, Some(BlockState::Ready)) { "hit" } else { "miss" }, 1);
            }
            match state {
                Some(BlockState::Ready) => {}
                Some(BlockState::Loading) => loading.push(extent.chunk),
                None if missing.last().is_some_and(|last| last.chunk == extent.chunk) => {}
                None => missing.push(extent),
            }
        }
        if let Some(reader) = reader.filter(|_| !loading.is_empty()) {
            self.context.client().hurry(&loading, reader);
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

    /// Room for so many bytes on their way ahead.
    fn try_prefetch_permit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let pages = bytes.div_ceil(PAGE_BYTES).max(MIN_PAGES_PER_CHUNK);
        self.prefetches.clone().try_acquire_many_owned(pages as u32).ok()
    }

    /// Asks the server for all of these with as few records as they fit in.
    fn download_all(self: &Arc<Self>, missing: Vec<(Extent, OwnedSemaphorePermit)>, reader: Option<Reader>) {
        let names: Vec<_> = missing.iter().map(|(extent, _)| extent.chunk).collect();
        let downloads = self.context.client().download_all(&names, reader);
        missing.into_iter().zip(downloads).for_each(|(ahead, download)| self.prefetch(ahead, Some(download), reader));
    }

    /// Brings a chunk into memory, from a download that has begun, or as a reader would.
    fn prefetch(
        self: &Arc<Self>,
        (extent, slot): (Extent, OwnedSemaphorePermit),
        download: Option<Download>,
        reader: Option<Reader>,
    ) {
        let (chunks, has_begun) = (self.clone(), download.is_some());
        let mut load = Box::pin(async move {
            let timeout = Patience::within(chunks.context.config().close_timeout);
            // What cannot be fetched ahead will be asked for, and then says why.
            let _ = match download {
                Some(download) => {
                    let download = chunks
                        .download_and_cache(&extent.chunk, chunks.context.client().downloaded(download, &timeout));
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
