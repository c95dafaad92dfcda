//! Waits until writes are sent, visible or acknowledged: for close, fsync and operations that must follow the writes.

use super::Writer;
use super::file::{File, Progress};
use super::handle::FileHandle;
use crate::error::FsError;
use crate::meta::Found;
use kfs_client::WaitLimit;
use proto::message::{Attr, FileKind};
use proto::{Ino, Name};
use std::sync::Arc;

/// In this round, `resolve_doubt` flushes the whole file, so continuous writes cannot delay a read or stat for ever.
const MAX_DOUBT_ROUNDS: u32 = 3;

impl Writer {
    pub async fn write_back(
        self: &Arc<Self>,
        handle: &FileHandle,
        timeout: &WaitLimit,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        self.wait_for(&handle.file, timeout, reached).await?;
        let mut state = handle.file.state();
        let failed_write = state.failed_writes.report(&handle.failed_write_cursor);
        handle.failure_cursor.report(&mut state.failures).and(failed_write)
    }

    pub async fn wait_for(
        self: &Arc<Self>,
        file: &Arc<File>,
        timeout: &WaitLimit,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        if file.state().is_clean() {
            return Ok(());
        }
        let last = self.send_all(file);
        self.wait_for_batches(file, last, timeout, reached).await
    }

    /// Waits until `reached` holds for the file's batches up to `last`.
    async fn wait_for_batches(
        &self,
        file: &File,
        last: u64,
        timeout: &WaitLimit,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        if !reached(&file.progress.borrow(), last) {
            self.context.client().requests().somebody_waits();
        }
        // Wait in two steps: progress of earlier requests extends the timeout, and those are known only after
        // submitting.
        self.wait_while_progressing(file, last, timeout, |p| p.sent >= last || reached(p, last)).await?;
        self.wait_while_progressing(file, last, timeout, |p| reached(p, last)).await
    }

    /// Waits for `reached`. Progress of batches up to `last` extends the timeout; progress of later writes does not.
    async fn wait_while_progressing(
        &self,
        file: &File,
        last: u64,
        timeout: &WaitLimit,
        reached: impl Fn(&Progress) -> bool,
    ) -> Result<(), FsError> {
        let mut progress = file.progress.subscribe();
        let done = progress.wait_for(|p| reached(p));
        let uploaded = self.context.client().requests().gone_up();
        let moved = || {
            let progress = *file.progress.borrow();
            uploaded() + progress.sent.min(last) + progress.acknowledged.min(last)
        };
        let waited = timeout.wait_for_content(done, moved).await?.map(drop);
        waited.map_err(|_| FsError::BadHandle(file.ino.0))
    }

    /// Submits an inode's writes before an operation that other clients may see, or that sets ctime, which a later
    /// write would change again. Only the request order matters, so this awaits no reply.
    pub async fn before_publishing(self: &Arc<Self>, ino: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        match self.files.get(ino) {
            Some(file) => self.wait_sent(&file, timeout).await,
            None => Ok(()),
        }
    }

    /// Like [`Self::before_publishing`] for a name, or for all files if the name is not cached. A name change can
    /// overtake a write that is queued on the server, so writes without a delegation must be acknowledged first.
    pub async fn before_publishing_name(
        self: &Arc<Self>,
        dir: Ino,
        name: &Name,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        if self.budget.used() == 0 {
            return Ok(());
        }
        let files = match self.meta.cached_name(dir, name) {
            Some(Found::Absent) => Vec::new(),
            Some(Found::Entry(Attr { ino, .. }) | Found::Inode(ino)) => Vec::from_iter(self.files.get(ino)),
            None => self.files.all(),
        };
        for file in files {
            self.wait_for(&file, timeout, Progress::is_visible).await?;
        }
        Ok(())
    }

    /// Waits until the file's writes are acknowledged, so that no old data reappears when it grows again. Data beyond
    /// the new size is sent too, because the truncation may still fail.
    pub async fn before_truncate(self: &Arc<Self>, ino: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        match self.files.get(ino) {
            Some(file) => self.wait_acknowledged(&file, timeout).await,
            None => Ok(()),
        }
    }

    /// Waits until all the file's writes are submitted.
    pub async fn wait_sent(self: &Arc<Self>, file: &Arc<File>, timeout: &WaitLimit) -> Result<(), FsError> {
        self.wait_for(file, timeout, |p, last| p.sent >= last).await
    }

    /// Waits for the replies to writes that another client may have moved or overwritten. `round` counts from 1.
    /// Returns whether it waited for all writes, as in round [`MAX_DOUBT_ROUNDS`]; any remaining doubt then concerns
    /// later writes.
    pub async fn resolve_doubt(
        self: &Arc<Self>,
        file: &Arc<File>,
        round: u32,
        timeout: &WaitLimit,
    ) -> Result<bool, FsError> {
        let (last_in_doubt, is_all) = {
            let (state, span) = (file.state(), self.meta.content_span(file.ino));
            // Only an append's own reply gives its offset.
            (state.last_in_doubt(span), round >= MAX_DOUBT_ROUNDS || state.is_append_offset_in_doubt(|| span))
        };
        if is_all {
            self.wait_acknowledged(file, timeout).await?;
        } else if let Some(last) = last_in_doubt {
            self.wait_for_batches(file, last, timeout, Progress::is_acknowledged).await?;
        }
        Ok(is_all)
    }

    /// Whether another client may have moved or overwritten an unacknowledged write.
    pub fn is_in_doubt(&self, file: &File) -> bool {
        file.state().is_in_doubt(|| self.meta.content_span(file.ino))
    }

    /// Waits for the replies to the file's writes, as needed before its extent map is read or changed. A failed write
    /// is recorded on the file, not returned.
    pub async fn wait_acknowledged(self: &Arc<Self>, file: &Arc<File>, timeout: &WaitLimit) -> Result<(), FsError> {
        self.wait_for(file, timeout, Progress::is_acknowledged).await?;
        self.wait_for_truncation(file, timeout).await.map(drop)
    }

    /// Waits until other mounts see all writes and truncations of the file.
    pub async fn wait_visible(self: &Arc<Self>, file: &Arc<File>, timeout: &WaitLimit) -> Result<(), FsError> {
        self.wait_for(file, timeout, Progress::is_visible).await?;
        self.wait_for_truncation(file, timeout).await.map(drop)
    }

    /// Waits for the reply to a truncation that was accepted without a delegation. Returns whether one was pending.
    pub async fn wait_for_truncation(&self, file: &File, timeout: &WaitLimit) -> Result<bool, FsError> {
        let order = file.state().undelegated_truncation;
        match order.is_some() && order == self.changes.last_extent_change(file.ino) {
            true => self.changes.wait_for_extent_changes(file.ino, timeout).await,
            false => Ok(false),
        }
    }

    /// Waits until the writes of all files are submitted.
    pub async fn wait_all_sent(self: &Arc<Self>, timeout: &WaitLimit) -> Result<(), FsError> {
        for file in self.files.all() {
            self.wait_sent(&file, timeout).await?;
        }
        Ok(())
    }

    /// Waits until all writes are acknowledged. Returns the first write-back error that no program has seen.
    pub async fn drain(self: &Arc<Self>, timeout: &WaitLimit) -> Result<Option<FsError>, FsError> {
        let files = self.files.all();
        files.iter().for_each(|file| {
            self.send_all(file);
        });
        let (mut waited, mut written) = (Ok(()), Ok(()));
        for file in files {
            // Each wait gets the full timeout, so stop waiting after the first failure.
            if waited.is_ok() {
                waited = self.wait_for(&file, timeout, Progress::is_acknowledged).await;
            }
            written = written.and(file.state().failures.unreported().cloned().map_or(Ok(()), Err));
        }
        waited?;
        Ok(written.err())
    }

    /// The open file for `found`, if another client may have moved or overwritten its unacknowledged writes.
    pub fn in_doubt(&self, found: &Attr) -> Option<Arc<File>> {
        let file = (found.kind == FileKind::File).then(|| self.files.get(found.ino))?;
        file.filter(|file| self.is_in_doubt(file))
    }
}
