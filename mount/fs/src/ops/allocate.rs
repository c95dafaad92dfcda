//! Operations that need not transfer content: fallocate, copy_file_range, and seeking data or holes.
//!
//! Allocating a range checks the quota, but reserves no space. The range only becomes part of the file.

use super::write::WriteHow;
use crate::Fs;
use crate::error::FsError;
use crate::read::Seek;
use crate::write::{FileHandle, Progress};
use kfs_client::WaitLimit;
use proto::message::{FallocateHow, Range, Refusal, Resource, Upload};
use std::pin::pin;

/// The mount copies up to this many bytes by reading and writing them. The server makes larger copies.
pub const COPIED_HERE_BYTES: u64 = 64 << 10;

impl Fs {
    /// fallocate(2). Waits for the file's earlier writes first.
    pub async fn fallocate(
        &self,
        handle: u64,
        offset: u64,
        len: u64,
        how: FallocateHow,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let handle = self.inner.handles.file(handle)?;
        let volume = self.volume(handle.ino());
        volume.locks().check_locks(&handle)?;
        let ino = handle.ino();
        let max = Upload::MAX_FILE_BYTES;
        let end = offset.checked_add(len).filter(|end| *end <= max).ok_or(FsError::FileTooLarge { max })?;
        volume.writer().wait_acknowledged(handle.file(), timeout).await?;
        if self.guards_saves() && how != FallocateHow::Clear && volume.client().is_limited(Resource::Bytes) {
            self.check_quota_for(ino, offset..end, timeout).await?;
        }
        volume.meta().allocate_remotely(ino, offset..end, how, volume.writer().locked_in(ino), timeout).await
    }

    /// Copies bytes between two files, or within one. Returns the count, which is short if the source ends or has too
    /// many extents for one request.
    ///
    /// A small copy is a read and a write. Unlike a copy on the server, it need not wait for writes in flight, which
    /// would take most of its time.
    pub async fn copy_range(
        &self,
        (from, offset): (u64, u64),
        (to, to_offset): (u64, u64),
        len: u64,
        timeout: &WaitLimit,
    ) -> Result<u64, FsError> {
        let (source, target) = (self.inner.handles.file(from)?, self.inner.handles.file(to)?);
        let (from_ino, ino) = (source.ino(), target.ino());
        if from_ino != ino && len <= COPIED_HERE_BYTES {
            let data = self.read(from, offset, len as u32, timeout).await?;
            return match data.is_empty() {
                true => Ok(0),
                // Write at the given offset, even if the target was opened with `O_APPEND`.
                false => Ok(self.write_as(to, to_offset, &data, WriteHow::default(), timeout).await?.into()),
            };
        }
        let is_plain = |handle: &FileHandle| handle.file().is_clean() && handle.file().locks().session().is_none();
        let volume = self.volume(ino);
        for handle in [&source, &target] {
            volume.locks().check_locks(handle)?;
        }
        if is_plain(&source)
            && is_plain(&target)
            && let Some(done) = volume.meta().copy_locally(
                (from_ino, offset),
                (ino, to_offset),
                len,
                volume.writer().refusal_handler(ino),
            )
        {
            return done;
        }
        // The copy follows a pending truncation without waiting for it, or an outage would leave the target empty.
        for handle in [&source, &target] {
            volume.writer().wait_for(handle.file(), timeout, Progress::is_acknowledged).await?;
        }
        let range = || Range { ino: from_ino, offset, len };
        let copy = || volume.meta().copy_remotely(range(), (ino, to_offset), volume.writer().locked_in(ino), timeout);
        match copy().await {
            // A copy cannot use reserved quota, such as that kept for the file which it replaces.
            Err(error) if error.is(Refusal::QuotaExceeded) && self.guards_saves() => {
                drop(self.reserve_exactly(ino, Resource::Bytes, len as usize, timeout).await?);
                volume.client().free_unused();
                copy().await
            }
            copied => copied,
        }
    }

    /// The first offset of data or of a hole from `offset` on. The end of the file counts as a hole. `None` beyond the
    /// end, or if no data follows.
    pub async fn seek(
        &self,
        handle: u64,
        offset: u64,
        what: Seek,
        timeout: &WaitLimit,
    ) -> Result<Option<u64>, FsError> {
        let handle = self.inner.handles.file(handle)?;
        let volume = self.volume(handle.ino());
        let request = pin!(volume.reader().seek_in_range(&handle, offset..u64::MAX, what, timeout));
        volume.context().or_stale(request, || self.stale_seek(handle.ino(), offset, what)).await
    }
}
