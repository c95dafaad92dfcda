//! Stores block hashes, so that a part of a chunk can be read and verified alone.
//!
//! In a pack, each large chunk is followed by a trailer of [`BlockHashes::encode`]. The index does not count trailers, so
//! all other readers, including older servers, skip them. A trailer is verified against the chunk's name before use. It is
//! redundant: if it is damaged or absent, the chunk is read whole.

use super::index::ChunkLocation;
use super::{Packs, READ_TIMEOUT, Shared, pack_path};
use bytes::Bytes;
use proto::chunk::{BlockHashes, BlockSet, ChunkName};
use proto::message::PartialDownload;
use std::sync::Arc;

/// The most runs of consecutive blocks in a partial read, since each may cost a request to the object store. Mounts ask
/// for the first block and one range.
const MAX_RUNS: usize = 2;

/// Verified blocks of one chunk.
pub(crate) struct Blocks {
    pub hashes: Arc<BlockHashes>,
    /// The blocks, concatenated.
    pub data: Vec<u8>,
}

impl Packs {
    /// Reads and verifies some blocks of a chunk. `None` if the caller must use [`Packs::read`], which also reports
    /// damage. `cached` saves reading the trailer.
    pub(crate) async fn read_blocks(
        &self,
        name: &ChunkName,
        blocks: BlockSet,
        cached: Option<Arc<BlockHashes>>,
    ) -> Option<Blocks> {
        let (buffered, known) = {
            let buffers = self.shared.lock();
            (buffers.find(name), cached.or_else(|| buffers.hashes(name)))
        };
        if let Some(content) = buffered {
            return Blocks::extract(&content, blocks, known?);
        }
        let _reading = self.shared.in_flight.begin(READ_TIMEOUT);
        let location = self.shared.index.find(name).ok()??;
        match (self.shared.hot.find(name), known) {
            (Some(content), Some(hashes)) => Blocks::extract(&content, blocks, hashes),
            (_, known) => self.shared.read_blocks(name, location, blocks, known).await,
        }
    }
}

impl Shared {
    /// The encoded block hashes that follow this chunk in a new pack.
    pub(super) fn trailer(&self, name: &ChunkName, content: &[u8]) -> Option<Bytes> {
        trailer_bytes(content.len())?;
        let from_ingest = self.lock().hashes(name);
        Some(from_ingest.or_else(|| BlockHashes::of(content).map(Arc::new))?.encode().into())
    }

    async fn read_blocks(
        &self,
        name: &ChunkName,
        location: ChunkLocation,
        blocks: BlockSet,
        known: Option<Arc<BlockHashes>>,
    ) -> Option<Blocks> {
        let chunk_bytes = location.bytes as usize;
        let trailer = chunk_bytes..chunk_bytes + trailer_bytes(chunk_bytes)?;
        let mut runs = blocks.runs(chunk_bytes);
        if runs.len() > MAX_RUNS || (known.is_none() && !self.index.has_trailers(location.pack).ok()?) {
            return None;
        }
        let data_bytes: usize = runs.iter().map(|run| run.len()).sum();
        if known.is_none() {
            let start = runs.pop_if(|run| run.end == trailer.start).map_or(trailer.start, |run| run.start);
            runs.push(start..trailer.end);
        }
        let start = location.range().start;
        let ranges: Vec<_> = runs.iter().map(|run| start + run.start as u64..start + run.end as u64).collect();
        let mut data = self.objects.get_scattered(&pack_path(location.pack), &ranges).await.ok()?.concat();
        let hashes = match known {
            Some(hashes) => hashes,
            None => Arc::new(BlockHashes::decode(data.get(data_bytes..)?, &name.hash)?.0),
        };
        data.truncate(data_bytes);
        Blocks { hashes, data }.verified(blocks, chunk_bytes)
    }
}

impl Blocks {
    fn extract(content: &[u8], blocks: BlockSet, hashes: Arc<BlockHashes>) -> Option<Blocks> {
        trailer_bytes(content.len())?;
        let runs: Vec<&[u8]> = blocks.runs(content.len()).into_iter().map(|run| &content[run]).collect();
        Blocks { hashes, data: runs.concat() }.verified(blocks, content.len())
    }

    fn verified(self, blocks: BlockSet, chunk_bytes: usize) -> Option<Blocks> {
        let mut rest = self.data.as_slice();
        for run in blocks.runs(chunk_bytes) {
            rest.split_off(..run.len()).filter(|data| self.hashes.matches(&run, data))?;
        }
        // The name's hash does not cover the size in a trailer.
        (self.hashes.chunk_bytes() == chunk_bytes).then_some(self)
    }
}

/// The size of the block hashes that follow a chunk in its pack. `None` for a chunk that is always sent whole.
fn trailer_bytes(chunk_bytes: usize) -> Option<usize> {
    BlockHashes::encoded_bytes(chunk_bytes).filter(|_| chunk_bytes > PartialDownload::WHOLE_BYTES)
}
