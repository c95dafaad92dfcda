//! Who waits for what was written, and until it has got how far: close, fsync, and whatever is to come behind it.

use super::Fs;
use super::file::{File, FileHandle, Progress};
use super::meta::Found;
use crate::client::{CallError, Patience};
use crate::error::FsError;
use proto::message::Attr;
use proto::planted::{Bug, planted};
use proto::{Ino, Name};
use std::sync::Arc;
use std::time::Duration;

/// So often a file that is written to all the time is found in doubt before all of its buffer is waited for.
const DOUBTS: u32 = 3;

impl Fs {
    /// close(): waits until what was written is answered for, or under a delegation in the stream, bounded even where
    /// everything else waits for ever.
    pub async fn flush(&self, handle: u64, patience: &Patience) -> Result<(), FsError> {
        self.flush_unless_gone(handle, patience, &Patience::for_ever()).await
    }

    /// The same for a caller that may exit meanwhile: then it waits only until the requests are in the stream, and so
    /// in the journal, which large content is once it is uploaded. If `parting` is interrupted it waits no more; what
    /// is not there yet is sent all the same, but no journal has it.
    pub(super) async fn flush_unless_gone(
        &self,
        handle: u64,
        patience: &Patience,
        parting: &Patience,
    ) -> Result<(), FsError> {
        let handle = self.inner.handles.file(handle)?;
        self.check_locks(&handle)?;
        if planted(Bug::CloseDoesNotWait) {
            return Ok(());
        }
        let bounded = |patience: &Patience| patience.clone().bounded(self.config().close_timeout);
        match self.wait_for(&handle.file, &bounded(patience), Progress::is_safe).await {
            Err(FsError::Call(CallError::Interrupted)) => self.all_sent(&handle.file, &bounded(parting)).await,
            Ok(()) => handle.told.untold(&mut handle.file.state().failures),
            other => other,
        }
    }

    /// Waits until everything written is as safe as the cluster makes it: in the log under delegations, or answered for.
    pub async fn fsync(&self, handle: u64, patience: &Patience) -> Result<(), FsError> {
        let handle = self.inner.handles.file(handle)?;
        self.check_locks(&handle)?;
        self.write_back(&handle, patience, Progress::is_safe).await?;
        if !self.client().stored(patience).await? {
            self.write_back(&handle, patience, Progress::is_answered).await?;
            self.inner.meta.all_settled(patience).await?;
        }
        self.check_locks(&handle)?;
        Ok(self.client().sync(patience).await?)
    }

    /// Directories are changed by requests that have been answered, but for what was answered here. Fails, once for each that is
    /// open, if any of that was refused after all.
    pub async fn fsyncdir(&self, handle: u64, patience: &Patience) -> Result<(), FsError> {
        let handle = self.inner.handles.dir(handle)?;
        if !self.client().stored(patience).await? {
            self.inner.meta.all_settled(patience).await?;
        }
        self.inner.meta.report_refusals(handle.dir, &handle.told)?;
        Ok(self.client().sync(patience).await?)
    }

    /// Everything written so far, by anyone, is answered for, within `limit`. Gives the first failure; the program that has the
    /// file open is told of its own all the same.
    pub async fn sync_all(&self, limit: Duration) -> Result<(), FsError> {
        let patience = self.client().patience().at_most(limit);
        let files = self.inner.files.all();
        files.iter().for_each(|file| {
            self.send_all(file);
        });
        let (mut waited, mut written) = (Ok(()), Ok(()));
        for file in files {
            // Each wait has all the time: of many that nobody answers one is enough.
            if waited.is_ok() {
                waited = self.wait_for(&file, &patience, Progress::is_answered).await;
            }
            written = written.and(file.state().failures.untold().cloned().map_or(Ok(()), Err));
        }
        waited?;
        self.inner.meta.all_settled(&patience).await?;
        patience.wait(self.tell_accessed()).await??;
        written
    }

    async fn write_back(
        &self,
        handle: &FileHandle,
        patience: &Patience,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        self.wait_for(&handle.file, patience, reached).await?;
        handle.told.tell(&mut handle.file.state().failures)
    }

    async fn wait_for(
        &self,
        file: &Arc<File>,
        patience: &Patience,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        if file.state().is_clean() {
            return Ok(());
        }
        let last = self.send_all(file);
        self.reach(file, last, patience, reached).await
    }

    /// Waits until the file's packs up to `last` are as far as that.
    async fn reach(
        &self,
        file: &File,
        last: u64,
        patience: &Patience,
        reached: impl Fn(&Progress, u64) -> bool,
    ) -> Result<(), FsError> {
        if !reached(&file.progress.borrow(), last) {
            self.client().somebody_waits();
        }
        // What its requests stand behind is known when they are entered.
        self.progress(file, last, patience, |p| p.sent >= last || reached(p, last)).await?;
        self.progress(file, last, patience, |p| reached(p, last)).await
    }

    /// Waits as long as packs up to `last` go on, and not because others are written behind them.
    async fn progress(
        &self,
        file: &File,
        last: u64,
        patience: &Patience,
        reached: impl Fn(&Progress) -> bool,
    ) -> Result<(), FsError> {
        let mut progress = file.progress.subscribe();
        let done = progress.wait_for(|p| reached(p));
        let gone_up = self.client().gone_up();
        let moved = || {
            let progress = *file.progress.borrow();
            gone_up() + progress.sent.min(last) + progress.answered.min(last)
        };
        let waited = patience.wait_for_content(done, moved).await?.map(drop);
        waited.map_err(|_| FsError::BadHandle(file.ino.0))
    }

    /// Before an operation on an inode that others may see, or that moves its ctime (what came behind it would get a
    /// later time): what was written to it goes first. Only its place in the stream matters, so no answer is awaited.
    pub(super) async fn before_publishing(&self, ino: Ino, patience: &Patience) -> Result<(), FsError> {
        match self.inner.files.get(ino) {
            Some(file) => self.all_sent(&file, patience).await,
            None => Ok(()),
        }
    }

    /// The same for a name, and for every file if the name is not known here. The server keeps no order between a change of that
    /// and a write that has to wait there, so what is not under a delegation is answered for first.
    pub(super) async fn before_publishing_name(
        &self,
        dir: Ino,
        name: &Name,
        patience: &Patience,
    ) -> Result<(), FsError> {
        if self.inner.budget.used() == 0 {
            return Ok(());
        }
        let files = match self.inner.meta.cached_name(dir, name) {
            Some(Found::Absent) => Vec::new(),
            Some(Found::Entry(Attr { ino, .. }) | Found::Inode(ino)) => Vec::from_iter(self.inner.files.get(ino)),
            None => self.inner.files.all(),
        };
        for file in files {
            self.wait_for(&file, patience, Progress::is_safe).await?;
        }
        Ok(())
    }

    /// Before a file gets another size: all that was written is answered for, so that nothing old shows up when it grows again. What
    /// is to be cut off goes as well: nobody knows yet whether it will be.
    pub(super) async fn before_truncate(&self, ino: Ino, patience: &Patience) -> Result<(), FsError> {
        match self.inner.files.get(ino) {
            Some(file) => self.all_answered(&file, patience).await,
            None => Ok(()),
        }
    }

    /// Everything that was written is in requests.
    pub(super) async fn all_sent(&self, file: &Arc<File>, patience: &Patience) -> Result<(), FsError> {
        self.wait_for(file, patience, |p, last| p.sent >= last).await
    }

    /// Waits for the answers that tell what became of what is in doubt, for the `round`th time from 1. `true` if that were all to
    /// what has been written, as in round [`DOUBTS`]: what is in doubt then is younger than the call.
    pub(super) async fn clear_doubt(&self, file: &Arc<File>, round: u32, patience: &Patience) -> Result<bool, FsError> {
        let (overtaken, is_all) = {
            let (state, life) = (file.state(), self.inner.meta.content_life(file.ino));
            // Where something appended stands is told by its own answer alone.
            (state.overtaken(life), round >= DOUBTS || state.may_stand_elsewhere(|| life))
        };
        if is_all {
            self.all_answered(file, patience).await?;
        } else if let Some(last) = overtaken {
            self.reach(file, last, patience, Progress::is_answered).await?;
        }
        Ok(is_all)
    }

    /// Whether others' changes may have moved something that was written here, or stand over it.
    pub(super) fn is_in_doubt(&self, file: &File) -> bool {
        file.state().is_in_doubt(|| self.inner.meta.content_life(file.ino))
    }

    /// Before content is changed or asked about in the file's map: all that was written is answered for.
    pub(super) async fn all_answered(&self, file: &Arc<File>, patience: &Patience) -> Result<(), FsError> {
        self.wait_for(file, patience, Progress::is_answered).await
    }
}
