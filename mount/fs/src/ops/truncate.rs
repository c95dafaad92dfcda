//! `O_TRUNC`: an open that fails never truncates.
//!
//! A request that Kafka has cannot be withdrawn, so everything that can fail comes before the truncation is submitted.
//! From then on it is treated like a write: the open succeeds, the mount retries it, and close waits for it.

use super::{SetAttr, Stat};
use crate::Fs;
use crate::error::FsError;
use kfs_client::WaitLimit;
use proto::Ino;
use proto::message::{Resource, Upload, View};
use std::time::Duration;

/// A reply this recent, usually to the same open, shows that the server is reachable.
const RECENT_REPLY: Duration = Duration::from_millis(250);
/// The quota to reserve before a truncation: the largest write that the kernel sends.
const FIRST_WRITE_BYTES: usize = 1 << 20;

impl Fs {
    /// Empties a file that has just been opened, and makes the other changes in `set`. After an error nothing has
    /// changed. Other mounts see the result once the file is closed, at the latest.
    pub async fn truncate_on_open(&self, ino: u64, set: SetAttr, timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (set, volume) = (SetAttr { size: Some(0), ..set }, self.volume(self.ino(ino)));
        let Some(file) = volume.writer().file(self.ino(ino)) else { return self.setattr(ino, set, timeout).await };
        let (ino, change, writer) = (file.ino(), self.stored_change(&set)?, volume.writer());
        let _writing = writer.path_write();
        writer.before_truncate(ino, timeout).await?;
        volume.meta().wait_for_slot(timeout).await?;
        self.probe_server(ino, timeout).await?;
        if let Some(done) = writer.setattr_locally(ino, &change) {
            return Ok(self.stat(&done?));
        }
        let (locked_in, on_refused) = (writer.locked_in(ino), Box::new(writer.refusal_handler(ino)));
        let (attr, order) = volume.meta().truncate_undelegated(ino, change, locked_in, on_refused, timeout).await?;
        file.set_undelegated_truncation(order);
        Ok(self.stat(&attr))
    }

    pub fn is_open_for_writing(&self, ino: u64) -> bool {
        let ino = self.ino(ino);
        self.volume(ino).writer().file(ino).is_some_and(|file| file.has_writers())
    }

    /// Checks that the server replies, so that a save during an outage fails while the old content is intact. This
    /// round trip replaces the one that the first write's reservation, or the truncation, would need.
    async fn probe_server(&self, ino: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        let volume = self.volume(ino);
        let client = volume.client();
        if client.since_last_message() < RECENT_REPLY {
            return Ok(());
        }
        if client.take_room(Resource::Bytes, FIRST_WRITE_BYTES).is_none() {
            // The quota stays reserved for the write. A refusal is a reply too, and the truncation may free enough.
            if let Err(error) = client.ask_for_room(Resource::Bytes, FIRST_WRITE_BYTES, true, timeout).await
                && error.refusal().is_none()
            {
                return Err(error.into());
            }
        } else if client.is_stalled() || volume.meta().write_delegation(ino).is_none() {
            // This brings the file's leases, and its delegation if that is free, but no content.
            let from = Upload::MAX_FILE_BYTES;
            let reply = volume.context().view(View::Extents { ino, from, limit: 1 }, timeout).await?;
            volume.meta().cache_extents(from, reply);
        }
        Ok(())
    }
}
