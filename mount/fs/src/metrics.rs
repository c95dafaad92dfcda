//! The hits and misses of the memory cache, for Prometheus and `kfs status`.

use kfs_base::metrics::Counter;
use std::sync::atomic::{AtomicU64, Ordering};

static CACHE: Counter = Counter::new("kfs_mount_cache_reads_total", "result", "Chunk reads from the memory cache.");

#[derive(Default)]
pub struct CacheReads {
    hits: AtomicU64,
    misses: AtomicU64,
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct MemoryCacheStatus {
    pub hits: u64,
    pub misses: u64,
    pub max_bytes: usize,
}

impl CacheReads {
    pub fn count(&self, hits: usize, misses: usize) {
        for (label, total, count) in [("hit", &self.hits, hits), ("miss", &self.misses, misses)] {
            if count > 0 {
                CACHE.add(label, count as u64);
                total.fetch_add(count as u64, Ordering::Relaxed);
            }
        }
    }

    pub fn status(&self, max_bytes: usize) -> MemoryCacheStatus {
        let [hits, misses] = [&self.hits, &self.misses].map(|count| count.load(Ordering::Relaxed));
        MemoryCacheStatus { hits, misses, max_bytes }
    }
}
