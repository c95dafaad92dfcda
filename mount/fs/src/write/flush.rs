//! Who waits for what was written, and until it has got how far: close, fsync, and whatever is to come behind it.

use super::Writer;
use super::file::{File, Progress};
use super::handle::FileHandle;
use crate::error::FsError;
use crate::meta::Found;
use kfs_client::Patience;
use proto::message::{Attr, FileKind};
use proto::{Ino, Name};
use std::sync::Arc;

/// So often a file that is written to all the time is found in doubt before all of its buffer is waited for.
const MAX_DOUBT_ROUNDS: u32 = 3;

impl Writer {
    pub async fn write_back(
        self: &Arc<Self>,
        handle: &FileHandle,
        timeout: &Patience,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        self.wait_for(&handle.file, timeout, reached).await?;
        handle.failure_cursor.report(&mut handle.file.state().failures)
    }

    pub async fn wait_for(
        self: &Arc<Self>,
        file: &Arc<File>,
        timeout: &Patience,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        if file.state().is_clean() {
            return Ok(());
        }
        let last = self.send_all(file);
        self.wait_for_batches(file, last, timeout, reached).await
    }

    /// Waits until the file's packs up to `last` are as far as that.
    async fn wait_for_batches(
        &self,
        file: &File,
        last: u64,
        timeout: &Patience,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        if !reached(&file.progress.borrow(), last) {
            self.context.client().somebody_waits();
        }
        // What its requests stand behind is known when they are entered.
        self.wait_while_progressing(file, last, timeout, |p| p.sent >= last || reached(p, last)).await?;
        self.wait_while_progressing(file, last, timeout, |p| reached(p, last)).await
    }

    /// Waits as long as packs up to `last` go on, and not because others are written behind them.
    async fn wait_while_progressing(
        &self,
        file: &File,
        last: u64,
        timeout: &Patience,
        reached: impl Fn(&Progress) -> bool,
    ) -> Result<(), FsError> {
        let mut progress = file.progress.subscribe();
        let done = progress.wait_for(|p| reached(p));
        let uploaded = self.context.client().gone_up();
        let moved = || {
            let progress = *file.progress.borrow();
            uploaded() + progress.sent.min(last) + progress.acknowledged.min(last)
        };
        let waited = timeout.wait_for_content(done, moved).await?.map(drop);
        waited.map_err(|_| FsError::BadHandle(file.ino.0))
    }

    /// Before an operation on an inode that others may see, or that moves its ctime (what came behind it would get a
    /// later time): what was written to it goes first. Only its place in the stream matters, so no answer is awaited.
    pub async fn before_publishing(self: &Arc<Self>, ino: Ino, timeout: &Patience) -> Result<(), FsError> {
        match self.files.get(ino) {
            Some(file) => self.wait_sent(&file, timeout).await,
            None => Ok(()),
        }
    }

    /// The same for a name, and for every file if the name is not known here. The server keeps no order between a change of that
    /// and a write that has to wait there, so what is not under a delegation is answered for first.
    pub async fn before_publishing_name(
        self: &Arc<Self>,
        dir: Ino,
        name: &Name,
        timeout: &Patience,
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

    /// Before a file gets another size: all that was written is answered for, so that nothing old shows up when it grows again. What
    /// is to be cut off goes as well: nobody knows yet whether it will be.
    pub async fn before_truncate(self: &Arc<Self>, ino: Ino, timeout: &Patience) -> Result<(), FsError> {
        match self.files.get(ino) {
            Some(file) => self.wait_acknowledged(&file, timeout).await,
            None => Ok(()),
        }
    }

    /// Everything that was written is in requests.
    pub async fn wait_sent(self: &Arc<Self>, file: &Arc<File>, timeout: &Patience) -> Result<(), FsError> {
        self.wait_for(file, timeout, |p, last| p.sent >= last).await
    }

    /// Waits for the answers that tell what became of what is in doubt, for the `round`th time from 1. `true` if that were all to
    /// what has been written, as in round [`DOUBTS`]: what is in doubt then is younger than the call.
    pub async fn resolve_doubt(
        self: &Arc<Self>,
        file: &Arc<File>,
        round: u32,
        timeout: &Patience,
    ) -> Result<bool, FsError> {
        let (last_in_doubt, is_all) = {
            let (state, span) = (file.state(), self.meta.content_span(file.ino));
            // Where something appended stands is told by its own answer alone.
            (state.last_in_doubt(span), round >= MAX_DOUBT_ROUNDS || state.is_append_offset_in_doubt(|| span))
        };
        if is_all {
            self.wait_acknowledged(file, timeout).await?;
        } else if let Some(last) = last_in_doubt {
            self.wait_for_batches(file, last, timeout, Progress::is_acknowledged).await?;
        }
        Ok(is_all)
    }

    /// Whether others' changes may have moved something that was written here, or stand over it.
    pub fn is_in_doubt(&self, file: &File) -> bool {
        file.state().is_in_doubt(|| self.meta.content_span(file.ino))
    }

    /// Before content is changed or asked about in the file's map: all that was written is answered for.
    pub async fn wait_acknowledged(self: &Arc<Self>, file: &Arc<File>, timeout: &Patience) -> Result<(), FsError> {
        self.wait_for(file, timeout, Progress::is_acknowledged).await?;
        self.wait_for_truncation(file, timeout).await.map(drop)
    }

    /// Waits until other mounts see all writes and truncations of the file.
    pub async fn wait_visible(self: &Arc<Self>, file: &Arc<File>, timeout: &Patience) -> Result<(), FsError> {
        self.wait_for(file, timeout, Progress::is_visible).await?;
        self.wait_for_truncation(file, timeout).await.map(drop)
    }

    /// Waits for the reply to a truncation that was accepted without a delegation. Returns whether one was pending.
    pub async fn wait_for_truncation(&self, file: &File, timeout: &Patience) -> Result<bool, FsError> {
        let order = file.state().undelegated_truncation;
        match order.is_some() && order == self.meta.last_extent_change(file.ino) {
            true => self.meta.wait_for_extent_changes(file.ino, timeout).await,
            false => Ok(false),
        }
    }

    /// All that was written here is in requests.
    pub async fn wait_all_sent(self: &Arc<Self>, timeout: &Patience) -> Result<(), FsError> {
        for file in self.files.all() {
            self.wait_sent(&file, timeout).await?;
        }
        Ok(())
    }

    /// Waits until all writes are acknowledged. Returns the first write-back error that no program has seen.
    pub async fn drain(self: &Arc<Self>, timeout: &Patience) -> Result<Option<FsError>, FsError> {
        let files = self.files.all();
        files.iter().for_each(|file| {
            self.send_all(file);
        });
        let (mut waited, mut written) = (Ok(()), Ok(()));
        for file in files {
            // Each wait has all the time: of many that nobody answers one is enough.
            if waited.is_ok() {
                waited = self.wait_for(&file, timeout, Progress::is_acknowledged).await;
            }
            written = written.and(file.state().failures.unreported().cloned().map_or(Ok(()), Err));
        }
        waited?;
        Ok(written.err())
    }

    /// The file, if this is one and what was written to it here is in doubt.
    pub fn in_doubt(&self, found: &Attr) -> Option<Arc<File>> {
        let file = (found.kind == FileKind::File).then(|| self.files.get(found.ino))?;
        file.filter(|file| self.is_in_doubt(file))
    }
}
