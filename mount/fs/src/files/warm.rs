//! The mount's side of `kfs warm`.

use crate::Fs;
use crate::context::{Extent, Part};
use crate::error::FsError;
use crate::write::FileHandle;
use kfs_client::{CallError, WaitLimit};
use kfs_sys::warm::{Reply, Request, STEP_BYTES};

impl Fs {
    pub async fn warm(&self, handle: u64, request: Request, timeout: &WaitLimit) -> Result<Reply, FsError> {
        let handle = self.inner.handles.file(handle)?;
        let volume = self.volume();
        let chunks = volume.chunks();
        match request {
            Request::Capacity => chunks.warm_capacity(timeout).await,
            Request::Check { offset } => chunks.check(&self.step(&handle, offset, timeout).await?, timeout).await,
            Request::Fetch { offset } => {
                match chunks.warm(&self.step(&handle, offset, timeout).await?, timeout).await {
                    // Merging extents replaces their chunks without an invalidation.
                    Err(FsError::Call(CallError::ChunkMissing { .. })) => {
                        volume.meta().forget_extents(handle.ino());
                        chunks.warm(&self.step(&handle, offset, timeout).await?, timeout).await
                    }
                    reply => reply,
                }
            }
        }
    }

    /// One extent for each chunk in the [`STEP_BYTES`] from `offset`, including this mount's latest writes.
    async fn step(&self, handle: &FileHandle, offset: u64, timeout: &WaitLimit) -> Result<Vec<Extent>, FsError> {
        let ino = handle.ino();
        let volume = self.volume();
        volume.writer().wait_acknowledged(handle.file(), timeout).await?;
        volume.meta().wait_for_extent_changes(ino, timeout).await?;
        let mapped = volume.meta().content(ino, offset, offset.saturating_add(STEP_BYTES), timeout).await?;
        let mut extents = Vec::from_iter(mapped.parts.into_iter().filter_map(|part| match part {
            Part::Data(extent) => Some(extent),
            Part::Hole { .. } => None,
        }));
        extents.sort_unstable_by_key(|extent| extent.chunk);
        extents.dedup_by_key(|extent| extent.chunk);
        Ok(extents)
    }
}
