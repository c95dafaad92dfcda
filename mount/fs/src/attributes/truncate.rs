//! `O_TRUNC`: an open that fails never truncates.
//!
//! A request that Kafka has cannot be withdrawn, so everything that can fail comes before the truncation is submitted.
//! From then on it is treated like a write: the open succeeds, the mount retries it, and close waits for it.

use super::{SetAttr, Stat};
use crate::Fs;
use crate::error::FsError;
use kfs_client::WaitLimit;

impl Fs {
    /// Empties a file that has just been opened, and makes the other changes in `set`. After an error nothing has
    /// changed. Other mounts see the result once the file is closed, at the latest.
    pub async fn truncate_on_open(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let set = SetAttr { size: Some(0), ..set };
        let volume = self.volume();
        let Some(file) = volume.writer().file(self.ino(ino)) else { return self.change_attr(ino, set, timeout).await };
        let (ino, change, writer) = (file.ino(), self.stored_change(&set)?, volume.writer());
        let _writing = writer.path_write();
        writer.before_truncate(ino, timeout).await?;
        let old = self.old_file(ino);
        if let Some(attr) = self.change_locally(Some(old), || writer.setattr_locally(ino, &change), timeout).await? {
            writer.forget_failed_writes(&file);
            return Ok(self.stat(&attr));
        }
        let (locked_in, on_refused) = (writer.locked_in(ino), Box::new(writer.refusal_handler(ino)));
        let (attr, order) = volume.meta().truncate_undelegated(ino, change, locked_in, on_refused, timeout).await?;
        file.set_undelegated_truncation(order);
        writer.forget_failed_writes(&file);
        Ok(self.stat(&attr))
    }

    pub fn is_open_for_writing(&self, ino: u64) -> bool {
        let ino = self.ino(ino);
        self.volume().writer().file(ino).is_some_and(|file| file.has_writers())
    }

    /// ftruncate(2) to size 0. It waits for the server as other changes do, but once submitted it succeeds, because the
    /// program's new content must follow it.
    pub(super) async fn empty_open_file(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (stat, writer) = (self.truncate_on_open(ino, set, timeout).await?, self.volume().writer());
        if let Some(file) = writer.file(self.ino(ino))
            && let Ok(true) = writer.wait_for_truncation(&file, timeout).await
        {
            writer.check_complete(file.ino())?;
        }
        Ok(stat)
    }
}
