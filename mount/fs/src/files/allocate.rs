//! Operations that need not transfer content: fallocate, copy_file_range, and seeking data or holes.
//!
//! Allocating a range checks the quota, but reserves no space. The range only becomes part of the file.

use super::{Files, WriteHow};
use crate::error::FsError;
use crate::read::Seek;
use crate::write::{File, FileHandle, Progress};
use kfs_client::{Reservation, WaitLimit};
use proto::Ino;
use proto::message::{AttrChange, FallocateHow, Range, Refusal, Resource, Upload};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The mount copies up to this many bytes by reading and writing them. The server makes larger copies.
pub const COPIED_HERE_BYTES: u64 = 64 << 10;
/// The longest wait for a copy's reservation. In an outage, the copy must still be submitted, so that it is retried.
const RESERVE_WAIT: Duration = Duration::from_secs(2);

impl Files {
    /// fallocate(2). Punching a hole always waits for the server.
    pub async fn fallocate(
        &self,
        handle: u64,
        offset: u64,
        len: u64,
        how: FallocateHow,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let handle = self.handle(handle)?;
        self.locks.check_locks(&handle)?;
        let ino = handle.ino();
        let max = Upload::MAX_FILE_BYTES;
        let end = offset.checked_add(len).filter(|end| *end <= max).ok_or(FsError::FileTooLarge { max })?;
        let is_reserved = || self.context.client().quota().take_room(Resource::Bytes, len as usize).is_some();
        if self.context.config().guard_saves && how != FallocateHow::Clear && !is_reserved() {
            // Only the replies show how much of the range is filled already.
            self.writer.wait_acknowledged(handle.file(), timeout).await?;
            self.quota.check_quota_for(ino, offset..end, timeout).await?;
        }
        if len > 0 && !how.clears() && self.allocate_locally(handle.file(), offset..end, how, timeout).await? {
            return Ok(());
        }
        self.writer.wait_acknowledged(handle.file(), timeout).await?;
        self.changes.allocate_remotely(ino, offset..end, how, self.writer.files().locked_in(ino), timeout).await
    }

    /// Completes an allocation that clears nothing. After `false`, the caller must ask the server.
    async fn allocate_locally(
        &self,
        file: &Arc<File>,
        range: std::ops::Range<u64>,
        how: FallocateHow,
        timeout: &WaitLimit,
    ) -> Result<bool, FsError> {
        let ino = file.ino();
        if how.extends() && self.meta.cached_attr(ino).is_none_or(|attr| self.stats.stat(&attr).size < range.end) {
            self.writer.wait_acknowledged(file, timeout).await?;
            self.changes.wait_for_slot(timeout).await?;
            return Ok(self.writer.extend_locally(file, range).transpose()?.is_some());
        }
        // Only the times change. Dirty data carries them, so that the writes around this call stay one extent.
        if self.writer.touch_dirty(file) {
            return Ok(true);
        }
        if self.changes.write_delegation(ino).is_none() {
            return Ok(false);
        }
        self.writer.wait_sent(file, timeout).await?;
        self.changes.wait_for_slot(timeout).await?;
        let touch = AttrChange { mtime: Some(self.context.client().now()), ..AttrChange::default() };
        Ok(self.writer.setattr_locally(ino, &touch).transpose()?.is_some())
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
        let (source, target) = (self.handle(from)?, self.handle(to)?);
        let (from_ino, ino) = (source.ino(), target.ino());
        if from_ino != ino && len <= COPIED_HERE_BYTES {
            let data = self.read(from, offset, len as u32, timeout).await?;
            return match data.is_empty() {
                true => Ok(0),
                // Write at the given offset, even if the target was opened with `O_APPEND`.
                false => Ok(self.write_as(to, to_offset, &data, WriteHow::default(), timeout).await?.into()),
            };
        }
        for handle in [&source, &target] {
            self.locks.check_locks(handle)?;
        }
        if let Some(copied) = self.copy_locally((&source, offset), (&target, to_offset), len).await? {
            return Ok(copied);
        }
        // The copy follows a pending truncation without waiting for it, or an outage would leave the target empty.
        for handle in [&source, &target] {
            self.writer.wait_for(handle.file(), timeout, Progress::is_acknowledged).await?;
        }
        let range = || Range { ino: from_ino, offset, len };
        let copy =
            || self.changes.copy_remotely(range(), (ino, to_offset), self.writer.files().locked_in(ino), timeout);
        match copy().await {
            // A copy cannot use reserved quota, such as that kept for the file which it replaces.
            Err(error) if error.is(Refusal::QuotaExceeded) && self.context.config().guard_saves => {
                drop(self.quota.reserve_exactly(ino, Resource::Bytes, len as usize, timeout).await?);
                self.context.client().quota().free_unused();
                copy().await
            }
            copied => copied,
        }
    }

    /// Completes a copy under delegations, and under a quota with a reservation. `None` means that the caller must ask
    /// the server.
    async fn copy_locally(
        &self,
        (source, offset): (&FileHandle, u64),
        (target, to_offset): (&FileHandle, u64),
        len: u64,
    ) -> Result<Option<u64>, FsError> {
        let ino = target.ino();
        let client = self.context.client();
        let is_plain = |handle: &FileHandle| handle.file().is_clean() && handle.file().locks().session().is_none();
        let copy = |reserve: &mut dyn FnMut(u64) -> Option<Option<Reservation>>| {
            let (from, on_refused) = ((source.ino(), offset), self.writer.refusal_handler(ino));
            let is_ready = is_plain(source) && is_plain(target);
            is_ready
                .then(|| self.changes.copy_locally(from, (ino, to_offset), len, reserve, on_refused))
                .flatten()
                .transpose()
        };
        if !client.quota().is_limited(Resource::Bytes) {
            return copy(&mut |_| Some(None));
        }
        let mut take = |bytes: u64| client.quota().take_room(Resource::Bytes, bytes as usize).map(Some);
        let mut needed = None;
        let copied = copy(&mut |bytes| take(*needed.insert(bytes)))?;
        let Some(bytes) = needed.filter(|_| copied.is_none() && self.context.config().guard_saves) else {
            return Ok(copied);
        };
        let timeout = &WaitLimit::within(RESERVE_WAIT);
        // After a failure the server decides, because holes need no quota.
        drop(client.quota().ask_for_room(Resource::Bytes, bytes as usize, false, timeout).await);
        let copied = copy(&mut take)?;
        if copied.is_none() {
            // A copy on the server cannot use what has just been reserved.
            client.quota().free_surplus();
        }
        Ok(copied)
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
        let handle = self.handle(handle)?;
        let request = pin!(self.reader.seek_in_range(&handle, offset..u64::MAX, what, timeout));
        self.context.or_stale(request, || self.stale_seek(handle.ino(), offset, what)).await
    }

    /// `SEEK_DATA` and `SEEK_HOLE` during an outage. Reports no holes, as lseek(2) allows.
    fn stale_seek(&self, ino: Ino, offset: u64, what: Seek) -> Option<Result<Option<u64>, FsError>> {
        let size = self.stats.stale_stat(ino)?.size;
        Some(Ok((offset < size).then_some(if what == Seek::Data { offset } else { size })))
    }
}
