//! The mount's side of `kfs warm`.

use super::Files;
use crate::context::{Extent, Part};
use crate::error::FsError;
use crate::write::FileHandle;
use kfs_client::{CallError, WaitLimit};
use kfs_sys::warm::{Reply, Request, STEP_BYTES};

impl Files {
    pub async fn warm(&self, handle: u64, request: Request, timeout: &WaitLimit) -> Result<Reply, FsError> {
        let handle = self.handle(handle)?;
        match request {
            Request::Capacity => self.chunks.warm_capacity(timeout).await,
            Request::Check { offset } => self.chunks.check(&self.step(&handle, offset, timeout).await?, timeout).await,
            Request::Fetch { offset } => {
                match self.chunks.warm(&self.step(&handle, offset, timeout).await?, timeout).await {
                    // Merging extents replaces their chunks without an invalidation.
                    Err(FsError::Call(CallError::ChunkMissing { .. })) => {
                        self.meta.cache().forget_extents(handle.ino());
                        self.chunks.warm(&self.step(&handle, offset, timeout).await?, timeout).await
                    }
                    reply => reply,
                }
            }
        }
    }

    /// One extent for each chunk in the [`STEP_BYTES`] from `offset`, including this mount's latest writes.
    async fn step(&self, handle: &FileHandle, offset: u64, timeout: &WaitLimit) -> Result<Vec<Extent>, FsError> {
        let ino = handle.ino();
        self.writer.wait_acknowledged(handle.file(), timeout).await?;
        self.changes.wait_for_extent_changes(ino, timeout).await?;
        let mapped = self.meta.content(ino, offset, offset.saturating_add(STEP_BYTES), timeout).await?;
        let mut extents = Vec::from_iter(Part::extents(&mapped.parts).cloned());
        extents.sort_unstable_by_key(|extent| extent.chunk);
        extents.dedup_by_key(|extent| extent.chunk);
        Ok(extents)
    }
}
