//! The disk cache's operations for `kfs warm`. They wait for the disk, so callers bound them. Errors are for the user.

use super::{MAX_PIECES, Piece, Tier};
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

impl Tier {
    /// An eviction keeps the newest seven eighths.
    pub async fn warm_capacity(&self) -> Result<Capacity, String> {
        let (shelf, dir) = (&self.shelf, self.shelf.dir.clone());
        let disk = self.on_disk(move || statvfs(&dir)).await.ok_or(STOPPED)?.map_err(|error| error.to_string())?;
        let available = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_add(shelf.bytes.load(Ordering::Relaxed));
        let room = available.saturating_sub((disk.f_blocks / shelf.free_part).saturating_mul(disk.f_frsize));
        Ok(Capacity { bytes: room.min(shelf.max_bytes / 8 * 7), chunks: MAX_PIECES as u64 / 8 * 7, is_on_disk: true })
    }

    /// Makes a chunk the last to be evicted. Returns whether it is here and intact.
    pub(crate) async fn refresh(&self, name: &ChunkName) -> bool {
        let (shelf, hash) = (self.shelf.clone(), name.hash);
        let touch = move || {
            shelf.read(&hash)?;
            File::open(shelf.place(&hash)).and_then(|file| file.set_modified(SystemTime::now())).ok()
        };
        self.on_disk(touch).await.flatten().is_some()
    }

    pub(crate) async fn store(&self, name: &ChunkName, sealed: Bytes) -> Result<(), String> {
        loop {
            let (done, result) = oneshot::channel();
            if self.enqueue(Piece { hash: name.hash, sealed: sealed.clone(), done: Some(done) }) {
                return result.await.map_err(|_| STOPPED)?;
            }
            tokio::time::sleep(FULL_QUEUE_RETRY).await;
        }
    }

    pub(crate) async fn has_all(&self, names: Vec<ChunkName>) -> bool {
        let shelf = self.shelf.clone();
        self.on_disk(move || names.iter().all(|name| shelf.place(&name.hash).exists())).await.unwrap_or(false)
    }
}
