//! The Prometheus metric of the memory cache.

use proto::metrics::Counter;

pub static CACHE: Counter = Counter::new("kfs_mount_cache_reads_total", "result", "Chunk reads from the memory cache.");
