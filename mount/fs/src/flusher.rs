//! Waits for the changes of a whole volume, as before an unmount, and records its losses.

mod unsent;

pub use unsent::Unsent;

use crate::context::{Context, Losses};
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::meta::{Changes, Meta};
use crate::stats::Stats;
use crate::volume::Volume;
use crate::write::{Progress, Writer};
use futures_util::future::try_join_all;
use kfs_client::{BufferedWrite, WaitLimit};
use proto::message::SessionOp;
use std::sync::Arc;
use std::time::Duration;

/// The calls on all unsent changes of a filesystem.
pub struct Flusher {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    writer: Arc<Writer>,
    stats: Arc<Stats>,
}

impl Flusher {
    pub(crate) fn new(volume: &Volume) -> Flusher {
        let Volume { context, kernel, meta, changes, writer, stats, .. } = volume.clone();
        Flusher { context, kernel, meta, changes, writer, stats }
    }

    /// [`crate::Files::fsync`] for all files and directories, including the dirty data of open files.
    pub async fn fsync_all(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let client = self.context.client();
        let (files, losses) = (self.writer.files().all(), self.losses().count());
        try_join_all(files.iter().map(|file| self.writer.wait_for(file, timeout, Progress::is_visible))).await?;
        if !client.durability().stored(timeout).await? {
            self.wait_for_replies(timeout).await?;
        }
        client.durability().sync(timeout).await?;
        self.losses().since(losses).map_or(Ok(()), Err)
    }

    pub fn losses(&self) -> &Losses {
        self.context.losses()
    }

    /// Logs a loss that was found outside the filesystem, and lists it for the status and the next flush.
    pub fn note_loss(&self, what: &str) {
        self.context.note_loss(what);
    }

    /// Records that the kernel could not write out a memory mapping. It keeps those pages as if they were stored, so
    /// they are dropped.
    pub fn lose_mapped_write(&self, ino: u64, errno: i32) {
        let ino = self.kernel.ino(ino);
        let reason = format!("writing out its memory mapping failed: {}", std::io::Error::from_raw_os_error(errno));
        self.context.record_loss(ino, FsError::Lost { ino: ino.0, reason, errno });
        self.kernel.inval_pages(ino);
    }

    /// Makes the kernel write out all memory mappings. Unlike `sync -f`, it works for a detached mount.
    pub async fn write_out_mappings(&self) {
        for file in self.writer.files().all() {
            if file.has_writers() {
                self.kernel.drop_pages(file.ino()).await;
            }
        }
    }

    /// Waits until the server has accepted or refused all changes so far. Fails with a write-back error that no
    /// program has seen.
    pub async fn wait_for_replies(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let failure = self.writer.drain(timeout).await?;
        self.changes.wait_all_acknowledged(timeout).await?;
        // Changes from an adopted journal belong to no file. A reply follows those of all earlier requests.
        if !self.context.client().durability().unanswered().is_empty()
            || self.context.client().requests().is_withdrawing()
        {
            self.context.client().requests().call(SessionOp::Sync, timeout).await?;
        }
        failure.map_or(Ok(()), Err)
    }

    /// Whether any file is open, memory-mapped, or has unacknowledged writes.
    pub fn has_open_files(&self) -> bool {
        !self.writer.files().all().is_empty()
    }

    /// Waits up to `limit` until all writes and changes so far are acknowledged. Returns the first write-back error,
    /// which the file's open handles still report too.
    pub async fn sync_all(&self, limit: Duration) -> Result<(), FsError> {
        let timeout = self.context.client().patience().at_most(limit);
        let failure = self.writer.drain(&timeout).await?;
        self.changes.wait_all_acknowledged(&timeout).await?;
        timeout.wait(self.stats.send_access_times()).await??;
        failure.map_or(Ok(()), Err)
    }

    pub fn take_buffered_writes(&self) -> Vec<BufferedWrite> {
        self.writer.take_buffered()
    }
}
