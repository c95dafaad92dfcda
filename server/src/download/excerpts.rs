//! Cuts blocks out of chunks for [`PartialDownload`].
//!
//! The first request for a chunk reads all of it and caches its block hashes. Later ones read only their blocks.

use crate::packs::Packs;
use bytes::Bytes;
use lru::LruCache;
use proto::chunk::{BlockHashes, BlockSet, ChunkName};
use proto::message::PartialDownload;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The hashes of 8 GiB of content take 36 MiB.
const CACHED_CHUNKS: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// Each run may cost a request to the object store. Mounts ask for the first block and one range.
const MAX_RUNS: usize = 2;

pub(super) struct Excerpts {
    hashes: Mutex<LruCache<ChunkName, Arc<BlockHashes>>>,
}

impl Excerpts {
    pub fn new() -> Excerpts {
        Excerpts { hashes: Mutex::new(LruCache::new(CACHED_CHUNKS)) }
    }

    /// `None` if the whole chunk must be read. That read also reports and repairs damage.
    pub async fn read(&self, packs: &Packs, name: &ChunkName, blocks: BlockSet) -> Option<Bytes> {
        let hashes = self.hashes().get(name)?.clone();
        let runs = Some(blocks.runs(hashes.chunk_bytes())).filter(|runs| runs.len() <= MAX_RUNS)?;
        let mut payload = hashes.encode();
        for run in runs {
            payload.extend_from_slice(&packs.read_part(name, &run).await.filter(|data| hashes.matches(&run, data))?);
        }
        Some(payload.into())
    }

    /// `content` must match its name's hash. `None` if it is to be sent whole.
    pub fn cut(&self, name: &ChunkName, content: &[u8], blocks: BlockSet) -> Option<Bytes> {
        if blocks.is_empty() || content.len() <= PartialDownload::WHOLE_BYTES {
            return None;
        }
        let hashes = BlockHashes::of(content)?;
        let mut payload = hashes.encode();
        blocks.runs(content.len()).into_iter().for_each(|run| payload.extend_from_slice(&content[run]));
        self.hashes().put(*name, Arc::new(hashes));
        Some(payload.into())
    }

    fn hashes(&self) -> MutexGuard<'_, LruCache<ChunkName, Arc<BlockHashes>>> {
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
