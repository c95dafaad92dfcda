//! The write calls, and the one loop that waits for whatever a write lacks.

use super::Files;
use crate::error::FsError;
use crate::quota::QuotaOutcome;
use crate::write::{FileHandle, WriteAttempt};
use kfs_client::{CallError, WaitLimit};
use tokio::time::Instant;

/// The flags of one write. The program may have changed them since the open.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteHow {
    /// Write at the end of the file, ignoring the offset. Never set for writes from a memory mapping, even with
    /// `O_APPEND`.
    pub appends: bool,
    /// The write must be as durable as after an fsync. The kernel sends that fsync itself, unless the handle bypasses
    /// the page cache.
    pub syncs: bool,
}

impl Files {
    /// Buffers a write on the calling thread. Returns `None` if the write would have to wait.
    pub fn write_now(&self, handle: u64, offset: u64, data: &[u8], how: WriteHow) -> Result<Option<u32>, FsError> {
        let handle = self.handle(handle)?;
        if (how.syncs && handle.bypasses()) || self.context.client().content().has_bwlimit() {
            return Ok(None);
        }
        let locked_in = self.locks.session_for_write(&handle)?;
        match self.writer.try_write(&handle, locked_in, (offset, how.appends), data, None, &mut None)? {
            WriteAttempt::Written(written) => Ok(Some(written)),
            WriteAttempt::BufferFull | WriteAttempt::NoReservation | WriteAttempt::EndUnknown => Ok(None),
        }
    }

    /// Writes as the handle was opened: with `O_APPEND` to the end, whatever the offset.
    pub async fn write(&self, handle: u64, offset: u64, data: &[u8], timeout: &WaitLimit) -> Result<u32, FsError> {
        let how = WriteHow { appends: self.handle(handle)?.appends(), syncs: false };
        self.write_as(handle, offset, data, how, timeout).await
    }

    /// Writes, waiting for buffer space and a quota reservation if necessary. The write is short if only a part fits
    /// the quota.
    pub async fn write_as(
        &self,
        number: u64,
        offset: u64,
        data: &[u8],
        how: WriteHow,
        timeout: &WaitLimit,
    ) -> Result<u32, FsError> {
        let handle = self.handle(number)?;
        let written = self.write_to(&handle, (offset, how.appends), data, timeout).await.inspect_err(|error| {
            if self.saves.is_outage(error) {
                self.writer.files().record_failed_write(&handle, (!how.appends).then_some(offset), data);
            }
        })?;
        if how.syncs && handle.bypasses() {
            self.fsync(number, timeout).await?;
        }
        Ok(written)
    }

    async fn write_to(
        &self,
        handle: &FileHandle,
        (offset, appends): (u64, bool),
        data: &[u8],
        timeout: &WaitLimit,
    ) -> Result<u32, FsError> {
        self.context.client().content().pace_write(data.len(), timeout).await?;
        let started = Instant::now();
        let (mut data, mut reservation, mut end) = (data, None, None);
        loop {
            let freed = self.writer.buffer_freed();
            tokio::pin!(freed);
            // Register before the attempt, so that no release of buffer space is missed.
            freed.as_mut().enable();
            let locked_in = self.locks.session_for_write(handle)?;
            match self.writer.try_write(handle, locked_in, (offset, appends), data, end, &mut reservation)? {
                WriteAttempt::Written(written) => return Ok(written),
                WriteAttempt::BufferFull => {}
                WriteAttempt::EndUnknown => {
                    self.changes.wait_for_extent_changes(handle.ino(), timeout).await?;
                    end = Some(self.meta.attr(handle.ino(), timeout).await?.size);
                    continue;
                }
                WriteAttempt::NoReservation => {
                    match self.quota.reserve_or_overwrite(handle, (offset, appends), data, timeout).await? {
                        QuotaOutcome::Reserved(reserved) => {
                            data = &data[..reserved.amount()];
                            (reservation, end) = (Some(reserved), None);
                            continue;
                        }
                        QuotaOutcome::Written(written) => return Ok(written),
                    }
                }
            }
            self.writer.free_buffer();
            // The file's size may change during the wait.
            end = None;
            match timeout.wait_for_content(freed, self.context.client().requests().gone_up()).await {
                Ok(()) => {}
                Err(CallError::TimedOut { .. }) => return Err(FsError::BufferFull { waited: started.elapsed() }),
                Err(error) => return Err(error.into()),
            }
        }
    }
}
