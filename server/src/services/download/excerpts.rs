//! Extracts blocks from chunks for [`PartialDownload`].
//!
//! Caching a chunk's block hashes saves a read of them, or of the whole chunk if its pack stores none.

use crate::storage::packs::Packs;
use bytes::Bytes;
use kfs_base::mutex::lock;
use lru::LruCache;
use proto::chunk::{BlockHashes, BlockSet, ChunkName};
use proto::message::PartialDownload;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

/// How many chunks have their block hashes cached: up to 8 GiB of content, in 36 MiB.
const CACHED_CHUNKS: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();

pub(super) struct Excerpts {
    hashes: Mutex<LruCache<ChunkName, Arc<BlockHashes>>>,
}

impl Excerpts {
    pub fn new() -> Excerpts {
        Excerpts { hashes: Mutex::new(LruCache::new(CACHED_CHUNKS)) }
    }

    /// Reads the blocks and returns the reply's payload. `None` if the caller must read the whole chunk, which also
    /// reports and repairs damage.
    pub async fn read(&self, packs: &Packs, name: &ChunkName, blocks: BlockSet) -> Option<Bytes> {
        let cached = lock(&self.hashes).get(name).cloned();
        let read = packs.read_blocks(name, blocks, cached).await?;
        let payload = [read.hashes.encode(), read.data].concat();
        lock(&self.hashes).put(*name, read.hashes);
        Some(payload.into())
    }

    /// Builds the reply's payload from a whole chunk, which must be verified. `None` if the chunk is to be sent whole.
    pub fn extract(&self, name: &ChunkName, content: &[u8], blocks: BlockSet) -> Option<Bytes> {
        if blocks.is_empty() || content.len() <= PartialDownload::WHOLE_BYTES {
            return None;
        }
        let hashes = BlockHashes::of(content)?;
        let mut payload = hashes.encode();
        blocks.runs(content.len()).into_iter().for_each(|run| payload.extend_from_slice(&content[run]));
        lock(&self.hashes).put(*name, Arc::new(hashes));
        Some(payload.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::disk::Disk;
    use proto::log::Topic;
    use proto::seal::hash_of;
    use proto::{Epoch, SessionId};

    /// Builds a block set from its wire encoding.
    fn blocks(bits: u128) -> BlockSet {
        proto::msgpack::decode(&rmp_serde::to_vec(&bits).unwrap()).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_chunk_without_stored_hashes_is_read_whole_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let packs = Packs::open(dir.path(), [7; 16], &Disk::default(), tokio::runtime::Handle::current()).unwrap();
        let content = Bytes::from_iter((0..2 * PartialDownload::WHOLE_BYTES).map(|at| (at % 251) as u8));
        let (hash, session) = (hash_of(&content), SessionId([1; 16]));
        let name =
            ChunkName { topic: Topic::Chunks, epoch: Epoch(1), partition: 0, offset: 1, index: 0, session, hash };
        packs.keep(name, content.clone()).unwrap();

        let (excerpts, two_runs) = (Excerpts::new(), blocks(0b1101));
        assert_eq!(excerpts.read(&packs, &name, two_runs).await, None);
        let expected = excerpts.extract(&name, &content, two_runs).unwrap();
        assert_eq!(excerpts.read(&packs, &name, two_runs).await, Some(expected));
    }
}
