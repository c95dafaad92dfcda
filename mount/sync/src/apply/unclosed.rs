//! Keeps the complete copy of a file while a program is writing its replacement, on a mount or in the folder.

use super::Executor;
use crate::local::{Disk, disk};
use crate::model::{Base, Busy, Item, RelPath, Side, database_of, hash, host};
use kfs_engines::error::{Result, ensure};
use proto::chunk::CHUNK_BYTES;
use proto::message::{FeedRequest, FeedResponse, FileKind, UnclosedFile, WriteKind};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use tokio::time::Instant;

/// Databases and logs stay open, and must still arrive.
const MAX_IDLE_MS: u64 = 60_000;
const MAX_WAIT_MS: u64 = 600_000;

/// The local files that are still open after an overwrite, with the time at which sync noticed that.
#[derive(Default)]
pub struct Overwrites(RefCell<BTreeMap<RelPath, Instant>>);

impl Overwrites {
    pub fn forget_closed(&mut self, disk: &Disk) {
        self.0.get_mut().retain(|path, _| disk::is_open_for_writing(&disk.join(path)));
    }
}

impl Executor<'_> {
    /// Fails while the upload of a local file would replace the remote one with a part of the new content.
    pub(super) fn await_local_close(&self, path: &RelPath, item: &Item) -> Result<()> {
        let replaces = item.both().is_some_and(|now| now.local.kind == FileKind::File && now.remote.size > 0);
        // A journal waits for its database instead, so that both arrive together.
        let is_journal = database_of(path).is_some_and(|database| self.disk.join(&database).exists());
        if !replaces || is_journal || !disk::is_open_for_writing(&self.disk.join(path)) {
            return Ok(());
        }
        let mut overwrites = self.overwrites.0.borrow_mut();
        let base = item.base.as_deref().filter(|_| item.has_same_id(Side::Local));
        if !overwrites.contains_key(path) && base.is_some_and(|base| is_appended_to(self.disk, path, base)) {
            return Ok(());
        }
        let age_ms = overwrites.entry(path.clone()).or_insert_with(Instant::now).elapsed().as_millis() as u64;
        let written_nanos = disk::stat(&self.disk.join(path))?.ctime_nanos().unwrap_or_default();
        let idle_ms = host::now_nanos().saturating_sub(written_nanos).max(0) as u64 / 1_000_000;
        ensure!(!must_wait(&UnclosedFile::new(WriteKind::Overwrite, age_ms, idle_ms), false), Busy::Overwriting);
        Ok(())
    }

    pub(super) async fn await_close(&self, item: &Item) -> Result<()> {
        let Some(now) = item.both().filter(|now| now.local.size > 0) else { return Ok(()) };
        let (ino, is_new) = (now.remote.ino(), !item.has_same_id(Side::Remote));
        let response = self.remote.of(ino).client.requests().query_feed(FeedRequest::Unclosed { ino }).await?;
        if let FeedResponse::Unclosed(writers) = response {
            ensure!(!writers.iter().any(|file| must_wait(file, is_new)), Busy::Overwriting);
        }
        Ok(())
    }
}

/// `is_new` means that the local file is a copy of another inode, as after `rm` and a create.
fn must_wait(file: &UnclosedFile, is_new: bool) -> bool {
    let is_partial = file.kind == WriteKind::Overwrite || file.kind == WriteKind::Create && is_new;
    is_partial && file.idle_ms < MAX_IDLE_MS && file.age_ms < MAX_WAIT_MS
}

/// Whether the file has grown and still has the base's first and last block. Reading a whole log would delay the round.
fn is_appended_to(disk: &Disk, path: &RelPath, base: &Base) -> bool {
    let Ok(file) = disk::open(&disk.join(path)) else { return false };
    let (size, blocks) = (base.nodes.local.size, &base.content.blocks);
    let has_block = |index: usize| {
        let offset = (index * CHUNK_BYTES) as u64;
        let mut bytes = vec![0; size.saturating_sub(offset).min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(&mut bytes, offset).is_ok() && blocks.get(index) == Some(&hash(&bytes))
    };
    file.metadata().is_ok_and(|meta| meta.len() > size) && has_block(0) && has_block(blocks.len().saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replacement_waits_and_not_for_ever() {
        let waits = |kind, age_ms, idle_ms| {
            [false, true].map(|is_new| must_wait(&UnclosedFile::new(kind, age_ms, idle_ms), is_new))
        };
        assert_eq!(waits(WriteKind::Append, 0, 0), [false, false]);
        assert_eq!(waits(WriteKind::Create, 0, 0), [false, true]);
        assert_eq!(waits(WriteKind::Overwrite, MAX_WAIT_MS - 1, MAX_IDLE_MS - 1), [true, true]);
        assert_eq!(waits(WriteKind::Overwrite, MAX_WAIT_MS, 0), [false, false]);
        assert_eq!(waits(WriteKind::Overwrite, MAX_IDLE_MS, MAX_IDLE_MS), [false, false]);
    }
}
