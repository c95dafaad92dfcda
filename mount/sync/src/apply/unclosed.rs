//! Keeps a complete local file while a program on a mount is writing its replacement.

use super::Executor;
use crate::model::{Busy, Item, Side};
use anyhow::{Result, ensure};
use proto::message::{FeedRequest, FeedResponse, UnclosedFile, WriteKind};

/// Databases and logs stay open, and must still arrive.
const MAX_IDLE_MS: u64 = 60_000;
const MAX_WAIT_MS: u64 = 600_000;

impl Executor<'_> {
    pub(super) async fn await_close(&self, item: &Item) -> Result<()> {
        let Some(now) = item.both().filter(|now| now.local.size > 0) else { return Ok(()) };
        let (ino, is_new) = (now.remote.ino(), !item.has_same_id(Side::Remote));
        let response = self.remote.of(ino).client.query_feed(FeedRequest::Unclosed { ino }).await?;
        if let Some(FeedResponse::Unclosed(writers)) = response {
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
