//! Downloads and decrypts only those blocks of a chunk that hold a range of its content.
//!
//! The blocks depend on the chunk's encoding, which its first block tells. The chunks of a file tend to compress alike,
//! so the encoding is guessed from the last one. A wrong guess costs a round trip.

use super::{Content, Extent};
use crate::chunks::{Reader, Wanted};
use crate::types::{CallError, WaitLimit};
use bytes::Bytes;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use proto::chunk::{BlockSet, ChunkName, Encoding, Excerpt};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

/// How many chunks' encodings are cached. Those of 8 GiB of content take 6 MiB.
const KNOWN_CHUNKS: usize = 16_384;
const RECENT_READERS: usize = 256;

pub struct BlockReader {
    of_chunks: Mutex<BytesLru<ChunkName, Encoding>>,
    /// The encoding that each reader has learned last. `None` has the latest of all, for read-ahead and new readers.
    of_readers: Mutex<BytesLru<Option<Reader>, Encoding>>,
}

pub enum Blocks {
    Plain(Bytes),
    /// The server sends a small chunk whole, and encrypted.
    WholeChunk(Bytes),
    /// The caller must download the whole chunk, which also reports damage.
    Unusable,
}

impl Default for BlockReader {
    fn default() -> BlockReader {
        BlockReader { of_chunks: BytesLru::new(KNOWN_CHUNKS).into(), of_readers: BytesLru::new(RECENT_READERS).into() }
    }
}

impl BlockReader {
    /// Reads `span` of the extent's chunk.
    pub async fn read(
        &self,
        content: &Content,
        extent: &Extent,
        span: Range<u32>,
        reader: Option<Reader>,
        timeout: &WaitLimit,
    ) -> Result<Blocks, CallError> {
        let (name, range) = (extent.chunk, span.start as usize..span.end as usize);
        let Ok(key) = content.context.identity.keys.unwrap(&name.hash, &extent.key) else {
            return Ok(Blocks::Unusable);
        };
        let mut known = lock(&self.of_chunks).get(&name).cloned();
        loop {
            let blocks = known.as_ref().map_or_else(|| self.guess(reader, &range), |known| known.blocks(&range));
            let Some(blocks) = blocks.filter(|blocks| !blocks.is_empty()) else { return Ok(Blocks::Unusable) };
            let download = content.downloader.download(Wanted { name, blocks }, reader, reader.is_none());
            let payload = content.downloaded(download, timeout).await?;
            let Some(excerpt) = Excerpt::verify(&name.hash, blocks, &payload) else {
                let is_whole = blake3::hash(&payload) == name.hash;
                return Ok(if is_whole { Blocks::WholeChunk(payload) } else { Blocks::Unusable });
            };
            let Some(encoding) = known.clone().or_else(|| excerpt.encoding(&key)) else { return Ok(Blocks::Unusable) };
            if known.is_none() {
                lock(&self.of_chunks).insert(name, encoding.clone(), 1);
                [reader, None].into_iter().for_each(|of| lock(&self.of_readers).insert(of, encoding.clone(), 1));
            }
            let plain = excerpt.open(&key, &encoding, &range);
            if plain.is_some() || known.replace(encoding).is_some() {
                return Ok(plain.map_or(Blocks::Unusable, Blocks::Plain));
            }
            content.context.counters.waits.fetch_add(reader.is_some().into(), Ordering::Relaxed);
        }
    }

    /// The blocks to request from a chunk of unknown encoding.
    fn guess(&self, reader: Option<Reader>, range: &Range<usize>) -> Option<BlockSet> {
        let of_readers = lock(&self.of_readers);
        let compressed = match of_readers.peek(&reader).or_else(|| of_readers.peek(&None)) {
            Some(frames @ Encoding::Frames(_)) => frames.blocks(range).map(BlockSet::widened),
            _ => None,
        };
        Some(compressed.or_else(|| Encoding::Raw.blocks(range))?.union(BlockSet::FIRST))
    }
}
