//! Keeps the copy of a change, in the journal or in memory, until a server has it on disk or rejects it.
//!
//! A rejected change that no caller can be told of is saved as a conflict. Each conflict is a synced file and an outage
//! can leave thousands, so a separate task writes them. It retries those that the disk refuses.

use super::core::incomplete::NO_SESSION;
use super::core::{Action, Entry, Journaled, is_buffered_write};
use super::journal::{Journal, OpenFiles};
use super::types::{CallError, Reply};
use crate::chunks::Uploader;
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::SessionId;
use proto::chunk::ChunkName;
use proto::message::{Op, Outcome, Upload};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// The conflict reason for a write under a lost lock, which is never replayed in another session.
pub const LOCK_LOST: &str = "the lock that protected the write was lost";

/// Why a write is not sent: it would leave zeros in place of the earlier one.
pub const EARLIER_WRITE_LOST: &str = "an earlier write to the file may be lost";

/// A change whose caller awaits the reply is journaled as bound to this session, so that no mount replays it. Its
/// acknowledgement lifts the binding.
pub const PROVISIONAL: SessionId = SessionId([0xff; 16]);

const SAVE_RETRY: Duration = Duration::from_secs(5);

pub struct Retention {
    journal: Option<Arc<Journal>>,
    uploader: Arc<Uploader>,
    /// Conflicts to save, in order. The journal holds each of them, which bounds the queue.
    conflicts: Mutex<VecDeque<Refused>>,
    queued: Notify,
    saving: Arc<tokio::sync::Mutex<()>>,
    /// Why the last attempt left conflicts in the queue.
    save_error: Mutex<Option<String>>,
}

struct Refused {
    journaled: Journaled,
    op: Op,
    reason: String,
}

impl Retention {
    pub fn new(journal: Option<Arc<Journal>>, uploader: Arc<Uploader>) -> Retention {
        let (conflicts, queued, saving, save_error) = Default::default();
        Retention { journal, uploader, conflicts, queued, saving, save_error }
    }

    pub fn journal(&self) -> Option<&Journal> {
        self.journal.as_deref()
    }

    pub fn open_files(&self) -> Option<&OpenFiles> {
        self.journal().map(|journal| &journal.open_files)
    }

    pub fn is_journal_nearly_full(&self) -> bool {
        self.journal().is_some_and(Journal::is_nearly_full)
    }

    /// Journals which changes were refused or became durable, before any request can let the server forget them.
    pub fn note_outcomes<W>(&self, actions: &[Action<W>]) {
        let Some(journal) = &self.journal else { return };
        for action in actions {
            if let Action::Done { entry, result: Err(error) } = action
                && let Some(journaled) = entry.journaled
                && conflict_reason(entry, journaled, error).is_some()
            {
                journal.refused(journaled);
            } else if let Action::Released(entries) = action {
                entries.iter().filter_map(|entry| entry.journaled).for_each(|journaled| journal.applied(journaled));
            }
        }
    }

    /// Journals the number of each request. Call it before they are sent.
    pub fn note_sent<W>(&self, session: SessionId, actions: &[Action<W>]) {
        let Some(journal) = &self.journal else { return };
        let noted = actions.iter().flat_map(|action| match action {
            Action::Send { number, journaled, .. } => journaled.iter().map(|of| (*of, *number)).collect(),
            Action::NotSent(journaled) => journaled.iter().map(|of| (*of, Journal::NOT_SENT)).collect(),
            _ => Vec::new(),
        });
        journal.sent(session, &noted.collect::<Vec<_>>());
    }

    /// Records the result of a request. Returns whether it is final, so that the request is never replayed.
    pub fn settle<W>(&self, entry: &Entry<W>, result: &Result<Reply, CallError>) -> bool {
        match result {
            Ok(reply) if entry.is_retained(&reply.outcome) => {
                self.keep_copy(entry, &reply.outcome);
                return false;
            }
            Err(CallError::Closed) => return false,
            _ => {}
        }
        if let (Some(journal), Some(journaled)) = (&self.journal, entry.journaled) {
            match result {
                Err(error) => match conflict_reason(entry, journaled, error) {
                    Some(reason) => self.queue_conflict(journal, journaled, &entry.op, reason),
                    None => journal.done(journaled),
                },
                // Another client removed the file before it could see this write.
                Ok(reply) if entry.wrote_to_removed_file(&reply.outcome) => {
                    self.queue_conflict(journal, journaled, &entry.op, "the file has been removed".to_owned());
                }
                Ok(_) => journal.applied(journaled),
            }
        }
        self.drop_content(entry);
        true
    }

    pub fn released<W>(&self, entries: &[Entry<W>]) {
        entries.iter().for_each(|entry| self.drop_content(entry));
        if let Some(journal) = &self.journal {
            journal.compact();
        }
    }

    pub fn replaying(&self, changes: usize) {
        tracing::warn!("Kafka lost {changes} acknowledged changes before a server stored them; sending them again");
        self.uploader.reset_window();
    }

    pub fn copy_for_repair(&self, name: ChunkName) -> Option<Bytes> {
        let content = self.uploader.copy_of(&name).or_else(|| self.journal.as_ref()?.content(&name));
        if content.is_none() {
            tracing::error!("the server lacks chunk {name} and this client has no copy; run `kfs-server check`");
        }
        content
    }

    /// Takes a chunk's copy for another upload.
    pub fn take_content(&self, name: &ChunkName) -> Option<Bytes> {
        self.uploader.take_copy(name).or_else(|| self.journal.as_ref()?.content(name))
    }

    /// Queues a change to be saved as a conflict. Until then, the journal marks it as rejected.
    pub fn queue_conflict(&self, journal: &Journal, journaled: Journaled, op: &Op, reason: String) {
        journal.refused(journaled);
        lock(&self.conflicts).push_back(Refused { journaled, op: op.clone(), reason });
        self.queued.notify_one();
    }

    pub async fn run(self: Arc<Self>) {
        loop {
            self.queued.notified().await;
            while self.save_conflicts().await.is_err() {
                tokio::time::sleep(SAVE_RETRY).await;
            }
        }
    }

    /// Returns once all queued conflicts are saved.
    ///
    /// # Errors
    /// Some cannot be saved. They stay queued.
    pub async fn save_conflicts(self: &Arc<Self>) -> io::Result<()> {
        let Some(journal) = self.journal.clone() else { return Ok(()) };
        let saving = Arc::clone(&self.saving).lock_owned().await;
        if lock(&self.conflicts).is_empty() {
            return Ok(());
        }
        let this = Arc::clone(self);
        // The work holds the lock, because it continues if this call is cancelled.
        let save = move || {
            let _saving = saving;
            this.save_queued(&journal)
        };
        proto::task::offload(save).await?
    }

    /// Why conflicts cannot be saved at present.
    pub fn save_error(&self) -> Option<String> {
        lock(&self.save_error).clone()
    }

    fn save_queued(&self, journal: &Journal) -> io::Result<()> {
        let (mut unsaved, mut result) = (VecDeque::new(), Ok(()));
        let next = || lock(&self.conflicts).pop_front();
        while let Some(refused) = next() {
            if let Err(error) = journal.conflict(refused.journaled, &refused.op, &refused.reason) {
                unsaved.push_back(refused);
                result = Err(error);
            }
        }
        lock(&self.conflicts).extend(unsaved);
        let error = result.as_ref().err().map(io::Error::to_string);
        let earlier = std::mem::replace(&mut *lock(&self.save_error), error.clone());
        if let (None, Some(error)) = (earlier, error) {
            tracing::warn!("{error}");
        }
        result
    }

    /// Keeps the copy of an acknowledged change, with what the next mount would need to replay it.
    fn keep_copy<W>(&self, entry: &Entry<W>, outcome: &Outcome) {
        self.uploader.acknowledged(&entry.op);
        let assigned = match (&entry.op, outcome) {
            (Op::Upload(Upload::Create { new, .. }), Outcome::Entry(attr)) if new.ino.is_none() => Some(attr.ino),
            _ => None,
        };
        if let (Some(journal), Some(journaled)) = (&self.journal, entry.journaled)
            && (assigned.is_some() || entry.only_in.is_some() || entry.is_provisional)
        {
            journal.acknowledged(journaled, assigned);
        }
    }

    /// Drops the content of a change that will not be sent again, apart from its journal entry.
    fn drop_content<W>(&self, entry: &Entry<W>) {
        self.uploader.release_chunks(&entry.op);
        if let (Some(journal), None) = (&self.journal, entry.journaled) {
            journal.unjournaled_done(&entry.op);
        }
    }
}

/// The reason to save a failed change as a conflict, if there is one.
fn conflict_reason<W>(entry: &Entry<W>, journaled: Journaled, error: &CallError) -> Option<String> {
    match error {
        CallError::Closed => None,
        _ if entry.is_withdrawn => None,
        _ if entry.only_in == Some(NO_SESSION) => Some(EARLIER_WRITE_LOST.to_owned()),
        // No caller is left to receive the error.
        _ if journaled.is_adopted() || entry.is_completed => Some(error.to_string()),
        // A later holder of the lock may have written the same range.
        CallError::SessionLost if entry.only_in.is_some() => Some(LOCK_LOST.to_owned()),
        // The file has moved into a share while it was open.
        CallError::Refused { refusal: proto::message::Refusal::Stale, .. } if is_buffered_write(&entry.op) => {
            Some(error.to_string())
        }
        // The writer may be gone. In the same session it gets the error, and saving its retries would fill the disk.
        _ if is_buffered_write(&entry.op) && entry.is_carried_over => Some(error.to_string()),
        _ => None,
    }
}
