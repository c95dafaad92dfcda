//! Close and fsync.

use super::Files;
use crate::error::FsError;
use crate::write::Progress;
use kfs_client::{CallError, WaitLimit};
use proto::planted::{Bug, planted};

impl Files {
    /// close(2): waits until the file's writes are acknowledged, or submitted under a delegation. The wait is bounded
    /// even on a mount whose other calls wait for ever.
    pub async fn flush(&self, handle: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        self.flush_interruptibly(handle, timeout, &WaitLimit::for_ever()).await
    }

    /// [`Self::flush`] for a caller that may exit meanwhile. After an interrupt it waits only until the requests are
    /// submitted and so journaled, which for large content follows the upload. If `exit_timeout` is interrupted too,
    /// the remaining data is still sent, but no journal has it.
    pub(super) async fn flush_interruptibly(
        &self,
        handle: u64,
        timeout: &WaitLimit,
        exit_timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let handle = self.handle(handle)?;
        self.locks.check_locks(&handle)?;
        if planted(Bug::CloseDoesNotWait) {
            return Ok(());
        }
        let bounded = |timeout: &WaitLimit| timeout.clone().bounded(self.context.config().close_timeout);
        match self.writer.wait_visible(handle.file(), &bounded(timeout)).await {
            Err(FsError::Call(CallError::Interrupted)) => {
                self.writer.wait_sent(handle.file(), &bounded(exit_timeout)).await
            }
            Ok(()) => {
                self.bursts.after_close(handle.ino(), timeout).await;
                handle.check_failures()
            }
            other => other,
        }
    }

    /// Waits until the file's writes are as durable as the cluster allows: stored in Kafka under a delegation, or
    /// acknowledged by the server.
    pub async fn fsync(&self, handle: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        let handle = self.handle(handle)?;
        self.locks.check_locks(&handle)?;
        self.writer.write_back(&handle, timeout, Progress::is_visible).await?;
        if !self.context.client().durability().stored(timeout).await? {
            self.writer.wait_for_truncation(handle.file(), timeout).await?;
            self.writer.write_back(&handle, timeout, Progress::is_acknowledged).await?;
            self.changes.wait_all_acknowledged(timeout).await?;
        }
        self.locks.check_locks(&handle)?;
        Ok(self.context.client().durability().sync(timeout).await?)
    }
}
