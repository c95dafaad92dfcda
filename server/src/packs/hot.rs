//! Chunks that several readers want, kept in memory: each costs neither the disk nor a hash again.
//!
//! One is kept from its second reading on, so whoever reads through everything once (a backup, a snapshot) drives nothing out
//! (the doorkeeper of Einziger, Friedman and Manes, "TinyLFU", 2017).

use bytes::Bytes;
use lru::LruCache;
use proto::bytes_lru::BytesLru;
use proto::chunk::ChunkName;
use std::num::NonZeroUsize;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Content that is kept, with what it takes to find it.
const HOT_BYTES: usize = 64 << 20;
const ENTRY_BYTES: usize = 200;

/// Chunks of which it is remembered that they were read.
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
        self.lock().kept.get(name).cloned()
    }

    /// This has been read from its pack, and has its hash.
    pub fn was_read(&self, name: ChunkName, content: &Bytes) {
        let mut chunks = self.lock();
        if chunks.read_once.put(name, ()).is_some() {
            chunks.kept.insert(name, content.clone(), content.len() + ENTRY_BYTES);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Chunks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
