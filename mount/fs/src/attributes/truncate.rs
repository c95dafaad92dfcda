//! `O_TRUNC`: an open that fails never truncates.
//!
//! A request that Kafka has cannot be withdrawn, so everything that can fail comes before the truncation is submitted.
//! From then on it is treated like a write: the open succeeds, the mount retries it, and close waits for it.

use super::{Attributes, SetAttr};
use crate::error::FsError;
use crate::stats::Stat;
use kfs_client::WaitLimit;

impl Attributes {
    /// Empties a file that has just been opened, and makes the other changes in `set`. After an error nothing has
    /// changed. Other mounts see the result once the file is closed, at the latest.
    pub async fn truncate_on_open(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let set = SetAttr { size: Some(0), ..set };
        let Some(file) = self.writer.files().get(self.kernel.ino(ino)) else {
            return self.change_attr(ino, set, timeout).await;
        };
        let ino = file.ino();
        let change = self.stored_change(&set)?;
        let _writing = self.writer.files().path_write();
        self.writer.before_truncate(ino, timeout).await?;
        let old = self.saves.old_file(ino);
        if let Some(attr) =
            self.saves.change_locally(Some(old), || self.writer.setattr_locally(ino, &change), timeout).await?
        {
            self.writer.files().forget_failed_writes(&file);
            return Ok(self.stats.stat(&attr));
        }
        let (locked_in, on_refused) = (self.writer.files().locked_in(ino), Box::new(self.writer.refusal_handler(ino)));
        let (attr, order) = self.changes.truncate_undelegated(ino, change, locked_in, on_refused, timeout).await?;
        file.set_undelegated_truncation(order);
        self.writer.files().forget_failed_writes(&file);
        Ok(self.stats.stat(&attr))
    }

    pub fn is_open_for_writing(&self, ino: u64) -> bool {
        let ino = self.kernel.ino(ino);
        self.writer.files().get(ino).is_some_and(|file| file.has_writers())
    }

    /// ftruncate(2) to size 0. It waits for the server as other changes do, but once submitted it succeeds, because the
    /// program's new content must follow it.
    pub(super) async fn empty_open_file(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let stat = self.truncate_on_open(ino, set, timeout).await?;
        if let Some(file) = self.writer.files().get(self.kernel.ino(ino))
            && let Ok(true) = self.writer.wait_for_truncation(&file, timeout).await
        {
            self.writer.files().check_complete(file.ino())?;
        }
        Ok(stat)
    }
}
