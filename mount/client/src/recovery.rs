//! Finds orphaned journals, and saves changes that the server will never accept as conflicts, for `kfs recover`. Most
//! calls block on the disk.

use crate::auth::ContentKeys;
use crate::content::{Content, inline_piece};
use crate::context::ClientContext;
use crate::journal::{self, Journal, NameIndex, ReplayLock, Terms};
use crate::types::{ClientConfig, ConnectError, JournalConfig};
use bytes::Bytes;
use proto::Ino;
use proto::chunk::INLINE_BYTES;
use proto::message::{FileKind, Op, Upload, WriteAt};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::time::Instant;

const REASON: &str = "access was revoked";

/// Written data that is in no request yet.
pub struct BufferedWrite {
    pub ino: Ino,
    /// `None` for an append.
    pub offset: Option<u64>,
    pub data: Bytes,
}

pub struct Recovery {
    pub(crate) context: Arc<ClientContext>,
    pub(crate) content: Arc<Content>,
    pub(crate) names: Arc<NameIndex>,
}

impl Recovery {
    /// Lists the orphaned journals of this user and cluster in `dir`. The next client with a journal there replays
    /// them.
    pub fn left_journals(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        journal::orphaned(dir, self.context.identity.keys.journal_key(), &self.context.config.prefix)
    }

    /// Takes the lock that a client holds while it replays orphaned journals. A client with a journal takes it as it
    /// connects.
    ///
    /// # Errors
    /// [`ConnectError::Left`] after this client's timeout.
    pub async fn turn(&self, journals: &JournalConfig) -> Result<ReplayLock, ConnectError> {
        let ClientConfig { prefix, timeout, .. } = &self.context.config;
        ReplayLock::wait(journals, self.context.identity.keys.journal_key(), prefix, Instant::now(), *timeout).await
    }

    pub fn journal_config(&self) -> Option<&JournalConfig> {
        self.context.config.journal.as_ref()
    }

    pub fn has_orphaned_journals(&self, keys: &ContentKeys, config: &JournalConfig) -> bool {
        journal::orphaned(&config.dir, keys.journal_key(), &self.context.config.prefix)
            .is_ok_and(|left| !left.is_empty())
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
        let (journal, _) = self.scratch_journal(&self.context.identity.keys, config);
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
        let content = self.content.encrypt_now(part).ok()?;
        let (at, offset) = write.offset.map_or((WriteAt::End, 0), |offset| (WriteAt::Offsets, offset + skipped));
        let pieces = vec![inline_piece(&content, offset, part.len() as u32, 0)];
        let op = Op::Upload(Upload::Write { ino: write.ino, at, pieces, reserved: false });
        for (ino, dir, name) in self.names.links(&op).iter() {
            journal.names().note(dir, name.as_bytes(), ino, FileKind::File);
        }
        let journaled =
            journal.request(&op, &content.sealed, Terms { time: self.context.now(), ..Terms::default() })?;
        journal.refused(journaled);
        // After a failure the journal remains, for [`Recovery::abandon_journals`].
        let _ = journal.conflict(journaled, &op, REASON);
        Some(())
    }

    /// A temporary journal. It holds one change at a time, so it needs no size limit.
    fn scratch_journal(&self, keys: &ContentKeys, config: &JournalConfig) -> (Journal, journal::Adopted) {
        let config = JournalConfig { max_bytes: u64::MAX, ..config.clone() };
        Journal::open(&config, keys.journal_key(), &self.context.config.prefix, &self.context.config.clock)
    }
}
