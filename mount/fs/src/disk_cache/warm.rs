//! The disk cache's operations for `kfs warm`. They wait for the disk, so callers bound them. Errors are for the user.

use super::{Chunk, DiskCache, MAX_CHUNKS};
use bytes::Bytes;
use kfs_sys::warm::Capacity;
use proto::chunk::ChunkName;
use rustix::fs::statvfs;
use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;

const FULL_QUEUE_RETRY: Duration = Duration::from_millis(20);
const STOPPED: &str = "its thread has stopped";

impl DiskCache {
    /// How much `kfs warm` can keep here: at most the seven eighths of the limit that survive an eviction.
    pub async fn warm_capacity(&self) -> Result<Capacity, String> {
        let (cache_dir, dir) = (&self.cache_dir, self.cache_dir.dir.clone());
        let disk = self.on_disk(move || statvfs(&dir)).await.ok_or(STOPPED)?.map_err(|error| error.to_string())?;
        let available =
            disk.f_bavail.saturating_mul(disk.f_frsize).saturating_add(cache_dir.bytes.load(Ordering::Relaxed));
        let usable_bytes =
            available.saturating_sub((disk.f_blocks / cache_dir.free_space_divisor).saturating_mul(disk.f_frsize));
        Ok(Capacity {
            bytes: usable_bytes.min(cache_dir.max_bytes / 8 * 7),
            chunks: MAX_CHUNKS as u64 / 8 * 7,
            is_on_disk: true,
        })
    }

    /// Makes a chunk the last to be evicted. Returns whether it is here and intact.
    pub(crate) async fn refresh(&self, name: &ChunkName) -> bool {
        let (cache_dir, hash) = (self.cache_dir.clone(), name.hash);
        let touch = move || {
            cache_dir.read(&hash)?;
            File::open(cache_dir.path(&hash)).and_then(|file| file.set_modified(SystemTime::now())).ok()
        };
        self.on_disk(touch).await.flatten().is_some()
    }

    pub(crate) async fn store(&self, name: &ChunkName, sealed: Bytes) -> Result<(), String> {
        loop {
            let (done, result) = oneshot::channel();
            if self.enqueue(Chunk { hash: name.hash, sealed: sealed.clone(), done: Some(done) }) {
                return result.await.map_err(|_| STOPPED)?;
            }
            tokio::time::sleep(FULL_QUEUE_RETRY).await;
        }
    }

    pub(crate) async fn has_all(&self, names: Vec<ChunkName>) -> bool {
        let cache_dir = self.cache_dir.clone();
        self.on_disk(move || names.iter().all(|name| cache_dir.path(&name.hash).exists())).await.unwrap_or(false)
    }
}
