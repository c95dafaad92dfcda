//! Close, fsync and the final flush before an unmount.

use crate::Fs;
use crate::context::Losses;
use crate::error::FsError;
use crate::write::Progress;
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_client::{CallError, WaitLimit};
use proto::message::{Op, SessionOp};
use proto::planted::{Bug, planted};
use std::time::Duration;

impl Fs {
    /// close(2): waits until the file's writes are acknowledged, or submitted under a delegation. The wait is bounded
    /// even on a mount whose other calls wait for ever.
    pub async fn flush(&self, handle: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        self.flush_interruptibly(handle, timeout, &WaitLimit::for_ever()).await
    }

    /// [`Fs::flush`] for a caller that may exit meanwhile. After an interrupt it waits only until the requests are
    /// submitted and so journaled, which for large content follows the upload. If `exit_timeout` is interrupted too,
    /// the remaining data is still sent, but no journal has it.
    pub(super) async fn flush_interruptibly(
        &self,
        handle: u64,
        timeout: &WaitLimit,
        exit_timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let handle = self.inner.handles.file(handle)?;
        let volume = self.volume();
        volume.locks().check_locks(&handle)?;
        if planted(Bug::CloseDoesNotWait) {
            return Ok(());
        }
        let bounded = |timeout: &WaitLimit| timeout.clone().bounded(self.config().close_timeout);
        match volume.writer().wait_visible(handle.file(), &bounded(timeout)).await {
            Err(FsError::Call(CallError::Interrupted)) => {
                volume.writer().wait_sent(handle.file(), &bounded(exit_timeout)).await
            }
            Ok(()) => {
                volume.meta().after_close(handle.ino(), timeout).await;
                handle.check_failures()
            }
            other => other,
        }
    }

    /// Waits until the file's writes are as durable as the cluster allows: stored in Kafka under a delegation, or
    /// acknowledged by the server.
    pub async fn fsync(&self, handle: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        let handle = self.inner.handles.file(handle)?;
        let volume = self.volume();
        volume.locks().check_locks(&handle)?;
        volume.writer().write_back(&handle, timeout, Progress::is_visible).await?;
        if !volume.client().stored(timeout).await? {
            volume.writer().wait_for_truncation(handle.file(), timeout).await?;
            volume.writer().write_back(&handle, timeout, Progress::is_acknowledged).await?;
            volume.meta().wait_all_acknowledged(timeout).await?;
        }
        volume.locks().check_locks(&handle)?;
        Ok(volume.client().sync(timeout).await?)
    }

    /// Makes locally completed changes durable; all other changes to a directory are acknowledged already. Fails once
    /// per handle if the server has refused a change in this directory.
    pub async fn fsyncdir(&self, handle: u64, timeout: &WaitLimit) -> Result<(), FsError> {
        let handle = self.inner.handles.dir(handle)?;
        let volume = self.volume();
        if !volume.client().stored(timeout).await? {
            volume.meta().wait_all_acknowledged(timeout).await?;
        }
        volume.meta().report_refusals(handle.dir, &handle.failure_cursor)?;
        Ok(volume.client().sync(timeout).await?)
    }

    /// Fails once for each open directory in which the server has refused a locally completed change.
    pub fn report_refusals(&self, handle: u64) -> Result<(), FsError> {
        let handle = self.inner.handles.dir(handle)?;
        self.volume().meta().report_refusals(handle.dir, &handle.failure_cursor)
    }

    /// [`Self::fsync`] for all files and directories, including the dirty data of open files.
    pub async fn fsync_all(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let (writer, client) = (self.volume().writer(), self.client());
        let (files, losses) = (writer.all_files(), self.losses().count());
        try_join_all(files.iter().map(|file| writer.wait_for(file, timeout, Progress::is_visible))).await?;
        if !client.stored(timeout).await? {
            self.wait_for_replies(timeout).await?;
        }
        client.sync(timeout).await?;
        self.losses().since(losses).map_or(Ok(()), Err)
    }

    pub fn losses(&self) -> &Losses {
        self.volume().context().losses()
    }

    /// Logs a loss that was found outside the filesystem, and lists it for the status and the next flush.
    pub fn note_loss(&self, what: &str) {
        self.volume().context().note_loss(what);
    }

    /// Records that the kernel could not write out a memory mapping. It keeps those pages as if they were stored, so
    /// they are dropped.
    pub fn lose_mapped_write(&self, ino: u64, errno: i32) {
        let ino = self.ino(ino);
        let reason = format!("writing out its memory mapping failed: {}", std::io::Error::from_raw_os_error(errno));
        self.volume().context().record_loss(ino, FsError::Lost { ino: ino.0, reason, errno });
        self.inner.kernel.inval_pages(ino);
    }

    /// Makes the kernel write out all memory mappings. Unlike `sync -f`, it works for a detached mount.
    pub async fn write_out_mappings(&self) {
        for file in self.volume().writer().all_files() {
            if file.has_writers() {
                self.inner.kernel.drop_pages(file.ino()).await;
            }
        }
    }

    /// Waits until the server has accepted or refused all changes so far. Fails with a write-back error that no
    /// program has seen.
    pub async fn wait_for_replies(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let volume = self.volume();
        let failure = volume.writer().drain(timeout).await?;
        volume.meta().wait_all_acknowledged(timeout).await?;
        // Changes from an adopted journal belong to no file. A reply follows those of all earlier requests.
        if !self.client().unanswered().is_empty() || self.client().is_withdrawing() {
            self.client().call(Op::Session(SessionOp::Sync), Bytes::new(), timeout).await?;
        }
        failure.map_or(Ok(()), Err)
    }

    /// Whether any file is open, memory-mapped, or has unacknowledged writes.
    pub fn has_open_files(&self) -> bool {
        !self.volume().writer().all_files().is_empty()
    }

    /// Waits up to `limit` until all writes and changes so far are acknowledged. Returns the first write-back error,
    /// which the file's open handles still report too.
    pub async fn sync_all(&self, limit: Duration) -> Result<(), FsError> {
        let timeout = self.client().patience().at_most(limit);
        let volume = self.volume();
        let failure = volume.writer().drain(&timeout).await?;
        volume.meta().wait_all_acknowledged(&timeout).await?;
        timeout.wait(self.send_access_times()).await??;
        failure.map_or(Ok(()), Err)
    }
}
