//! Saves changes that the server will never accept as conflicts, for `kfs recover`. These calls block on the disk.

use crate::Client;
use crate::auth::ContentKeys;
use crate::content::inline_piece;
use crate::journal::{self, Journal, Terms};
use crate::types::JournalConfig;
use bytes::Bytes;
use proto::Ino;
use proto::chunk::INLINE_BYTES;
use proto::message::{FileKind, Op, Upload, WriteAt};
use std::collections::BTreeSet;
use std::io;

const REASON: &str = "access was revoked";

/// Written data that is in no request yet.
pub struct BufferedWrite {
    pub ino: Ino,
    /// `None` for an append.
    pub offset: Option<u64>,
    pub data: Bytes,
}

impl Client {
    /// The client of the user's own namespace, which may be this one.
    pub fn home(&self) -> &Client {
        self.home.as_deref().unwrap_or(self)
    }

    pub fn journal_config(&self) -> Option<&JournalConfig> {
        self.inner.context.config.journal.as_ref()
    }

    pub fn has_orphaned_journals(&self, keys: &ContentKeys, config: &JournalConfig) -> bool {
        journal::orphaned(&config.dir, keys.journal_key(), &self.inner.context.config.prefix)
            .is_ok_and(|left| !left.is_empty())
    }

    /// Waits until a server has the acknowledged changes on disk, so that the journal can drop them. A share's former
    /// member can no longer ask, and would save them as conflicts.
    pub async fn wait_until_durable(&self) {
        self.inner.wait_until_durable().await;
    }

    /// Saves all changes in the orphaned journals of the share with these keys as conflicts.
    ///
    /// # Errors
    /// Some cannot be saved, and stay in their journals.
    pub fn abandon_journals(&self, keys: &ContentKeys, config: &JournalConfig) -> io::Result<()> {
        let (journal, left) = self.scratch_journal(keys, config);
        let saved =
            Vec::from_iter(left.entries.iter().map(|entry| journal.conflict(entry.journaled, &entry.op, REASON)));
        journal.close();
        saved.into_iter().collect()
    }

    /// Saves these writes as conflicts. Returns the files that lose data, because not even a journal can be written.
    pub fn abandon_writes(&self, writes: &[BufferedWrite], config: &JournalConfig) -> BTreeSet<Ino> {
        let (journal, _) = self.scratch_journal(self.keys(), config);
        let mut lost = BTreeSet::new();
        for write in writes {
            for (skipped, part) in (0..).step_by(INLINE_BYTES).zip(write.data.chunks(INLINE_BYTES)) {
                if self.save_write(&journal, write, skipped, part).is_none() {
                    lost.insert(write.ino);
                }
            }
        }
        journal.close();
        lost
    }

    fn save_write(&self, journal: &Journal, write: &BufferedWrite, skipped: u64, part: &[u8]) -> Option<()> {
        let content = self.keys().seal_content(part).ok()?;
        let (at, offset) = write.offset.map_or((WriteAt::End, 0), |offset| (WriteAt::Offsets, offset + skipped));
        let pieces = vec![inline_piece(&content, offset, part.len() as u32, 0)];
        let op = Op::Upload(Upload::Write { ino: write.ino, at, pieces, reserved: false });
        for (ino, dir, name) in self.names().links(&op).iter() {
            journal.names().note(dir, name.as_bytes(), ino, FileKind::File);
        }
        let journaled = journal.request(&op, &content.sealed, Terms { time: self.now(), ..Terms::default() })?;
        journal.refused(journaled);
        // After a failure the journal remains, for [`Client::abandon_journals`].
        let _ = journal.conflict(journaled, &op, REASON);
        Some(())
    }

    /// A temporary journal. It holds one change at a time, so it needs no size limit.
    fn scratch_journal(&self, keys: &ContentKeys, config: &JournalConfig) -> (Journal, journal::Adopted) {
        let config = JournalConfig { max_bytes: u64::MAX, ..config.clone() };
        Journal::open(&config, keys.journal_key(), &self.inner.context.config.prefix, &self.inner.context.config.clock)
    }
}
