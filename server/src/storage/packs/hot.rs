//! Caches frequently read chunks in memory, which saves the disk read and the hash check.
//!
//! A chunk is admitted on its second read, so a single scan such as a backup evicts nothing (the doorkeeper of
//! Einziger, Friedman and Manes, "TinyLFU", 2017).

use bytes::Bytes;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use lru::LruCache;
use proto::chunk::ChunkName;
use std::num::NonZeroUsize;
use std::sync::Mutex;

/// The cache's capacity, including `ENTRY_BYTES` of overhead per chunk.
const HOT_BYTES: usize = 64 << 20;
const ENTRY_BYTES: usize = 200;

/// How many recently read chunk names are remembered, to recognise a second read.
const READ_ONCE: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

pub(super) struct HotCache(Mutex<Chunks>);

struct Chunks {
    kept: BytesLru<ChunkName, Bytes>,
    read_once: LruCache<ChunkName, ()>,
}

impl HotCache {
    pub fn new() -> HotCache {
        HotCache(Mutex::new(Chunks { kept: BytesLru::new(HOT_BYTES), read_once: LruCache::new(READ_ONCE) }))
    }

    pub fn find(&self, name: &ChunkName) -> Option<Bytes> {
        lock(&self.0).kept.get(name).cloned()
    }

    /// Records a verified read from a pack, and caches the chunk if it was read recently.
    pub fn was_read(&self, name: ChunkName, content: &Bytes) {
        let mut chunks = lock(&self.0);
        if chunks.read_once.put(name, ()).is_some() {
            chunks.kept.insert(name, content.clone(), content.len() + ENTRY_BYTES);
        }
    }
}
