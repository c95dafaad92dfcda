//! The read call: checks locks, records the access, and retries if a chunk has been replaced.

use super::Files;
use crate::error::FsError;
use crate::metrics::MemoryCacheStatus;
use bytes::Bytes;
use kfs_client::{CallError, WaitLimit};
use proto::message::{Attr, View};
use std::pin::pin;
use std::time::Duration;

/// The delays before retrying a read whose chunk was missing.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(20), Duration::from_millis(200), Duration::from_millis(1000)];

impl Files {
    /// Up to `len` bytes from `offset` on; fewer only at the file's end.
    pub async fn read(&self, handle: u64, offset: u64, len: u32, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        for wait in RETRY_DELAYS {
            match self.read_once(handle, offset, len, timeout).await {
                // Another mount has just replaced the chunk, or a merge has, which sends no invalidation.
                Err(FsError::Call(CallError::ChunkMissing { .. })) => {
                    let ino = self.handle(handle)?.ino();
                    self.meta.cache().forget_extents(ino);
                    timeout.wait(tokio::time::sleep(wait)).await?;
                }
                done => return self.confirm_locks(handle, done?, timeout).await,
            }
        }
        let data = self.read_once(handle, offset, len, timeout).await?;
        self.confirm_locks(handle, data, timeout).await
    }

    /// The key `memory_cache` of a mount's status. It covers the home and all shares.
    pub fn memory_cache_status(&self) -> MemoryCacheStatus {
        self.chunks.cache_status()
    }

    /// Whether the server is so far away that the kernel should read little ahead.
    pub fn is_far(&self) -> bool {
        self.lookahead.is_far()
    }

    /// Returns data read under a lock only once the lock is confirmed. A late reply may predate the end of the session,
    /// which only the next reply reveals, or may belong to the next session.
    async fn confirm_locks(&self, handle: u64, data: Bytes, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let handle = self.handle(handle)?;
        loop {
            // Read first: a reclaim that fails after the check must not count as a confirmation.
            let is_sure =
                handle.file().locks().session().is_none() || self.context.client().handles().are_locks_confirmed();
            self.locks.check_locks(&handle)?;
            if is_sure || self.context.serves_stale() {
                return Ok(data);
            }
            let request =
                async { self.context.view::<Attr>(View::Getattr { ino: handle.ino() }, timeout).await.map(drop) };
            self.context.or_stale(pin!(request), || Some(Ok(()))).await?;
        }
    }

    async fn read_once(&self, number: u64, offset: u64, len: u32, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let (handle, pattern) = self.handles.get(number)?;
        self.locks.check_locks(&handle)?;
        let ino = handle.ino();
        if !handle.keeps_atime() {
            self.stats.record_access(ino);
        }
        self.reader.read(handle.file(), (number, &pattern), offset, len, timeout).await
    }
}
