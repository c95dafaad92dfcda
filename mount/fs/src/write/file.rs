//! The write state that all handles on one inode share.
//!
//! A [`File`] lives while a handle is open or a write is unacknowledged.

use super::batch::{BatchDraft, Stage, WriteBatch, WriteThroughSender};
use super::dirty::Dirty;
use super::open_files::FailedWrites;
use super::writeback::SentRequest;
use crate::context::Failures;
use crate::locktable::InodeLocks;
use crate::meta::LeaseSpan;
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_client::content::ChunkWriter;
use kfs_client::{SessionPosition, WriteAccess};
use proto::planted::{Bug, planted};
use proto::{Ino, SessionId, Time};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

/// The write and lock state that all handles on an inode share.
pub struct File {
    pub(super) ino: Ino,
    state: Mutex<State>,
    pub(super) progress: watch::Sender<Progress>,
    locks: InodeLocks,
}

/// The numbers of a file's last write batch sent and last write batch acknowledged. Failed batches count as both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub(super) sent: u64,
    pub(super) acknowledged: u64,
    /// The last batch sent without a delegation. Close must wait for its reply.
    pub(super) undelegated: u64,
}

impl Progress {
    /// Whether all batches up to `last` are acknowledged.
    pub fn is_acknowledged(&self, last: u64) -> bool {
        self.acknowledged >= last
    }

    /// Whether other mounts will see all batches up to `last`: each is acknowledged, or submitted under a delegation.
    pub fn is_visible(&self, last: u64) -> bool {
        self.sent >= last && self.acknowledged >= last.min(self.undelegated)
    }
}

#[derive(Default)]
pub struct State {
    /// Created with `O_TMPFILE` and not linked yet.
    is_tmpfile: bool,
    pub(super) handles: u32,
    /// The handles that bypass the kernel's page cache.
    pub(super) bypassing: u32,
    /// The handles that are open for writing.
    pub(super) writers: u32,
    /// Whether the file has had a handle that allows a shared, writable memory mapping.
    is_mappable: bool,
    /// Set from the first writable handle until the last is closed and all writes are acknowledged.
    pub(super) is_unfinished: bool,
    /// The sequence number of the last truncation that was accepted without a delegation.
    pub(super) undelegated_truncation: Option<u64>,
    /// Keeps a file listed as open while data from a closed handle is only in memory.
    pub(super) unsent_access: Option<WriteAccess>,
    pub(super) dirty: Dirty,
    /// The session of the lock under which the dirty data was written, if any.
    pub(super) only_in: Option<SessionId>,
    /// The client's session and last seen log position at the oldest dirty write, for conflict detection.
    pub(super) known: SessionPosition,
    /// The uninterrupted period of the content lease in which the offset for appends was determined.
    pub(super) end_span: Option<LeaseSpan>,
    /// The time of the oldest dirty write. `written` is that of the newest.
    pub(super) dirty_since: Option<Instant>,
    pub(super) written: Option<Instant>,
    /// The last write was an append that ended where the kernel splits writes, so its rest may follow.
    pub(super) may_continue: bool,
    /// All unacknowledged write batches, in order.
    pub(super) batches: VecDeque<WriteBatch>,
    pub(super) last_seq: u64,
    /// Batches up to this number are sent as soon as they are ready.
    pub(super) commit_upto: u64,
    pub(super) chunks: ChunkWriter,
    pub(super) in_flight: VecDeque<SentRequest>,
    pub(super) is_reply_task_running: bool,
    /// Whether the write-back task tracks this file.
    pub(super) is_in_dirty_list: bool,
    pub(super) failures: Failures,
    pub(super) failed_writes: FailedWrites,
    pub(super) mtime: Time,
}

/// A summary of a file's unacknowledged writes.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    pub end: u64,
    pub bytes: u64,
    pub mtime: Time,
}

impl State {
    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.batches.is_empty()
    }

    /// Queues a batch with the lock session and lease state of the latest writes. Returns its number.
    pub fn push_batch(
        &mut self,
        draft: BatchDraft,
        stage: Stage,
        append: bool,
        through: Option<WriteThroughSender>,
    ) -> u64 {
        self.last_seq += 1;
        let (BatchDraft { parts, plain, .. }, is_unreserved) = (draft, through.is_some());
        let State { last_seq: seq, only_in, known, end_span, .. } = *self;
        self.batches.push_back(WriteBatch {
            seq,
            parts,
            plain,
            stage,
            only_in,
            known,
            append,
            end_span,
            through,
            is_unreserved,
        });
        seq
    }

    /// The batches that reads see: all except those that the quota may still refuse.
    fn accepted_batches(&self) -> impl Iterator<Item = &WriteBatch> {
        self.batches.iter().filter(|batch| !batch.is_unreserved)
    }

    pub fn pending(&self) -> Option<Pending> {
        if self.is_clean() {
            return None;
        }
        let batches_end = self.accepted_batches().flat_map(|p| &p.parts).map(|part| part.end()).max();
        let batches_bytes: usize = self.batches.iter().map(|p| p.plain.len()).sum();
        Some(Pending {
            end: batches_end.max(self.dirty.end()).unwrap_or(0),
            bytes: (batches_bytes + self.dirty.bytes()) as u64,
            mtime: self.mtime,
        })
    }

    pub(super) fn overlay(&self, offset: u64, len: u64) -> (Vec<(u64, Bytes)>, u64) {
        let Some(pending) = self.pending().filter(|_| !planted(Bug::ReadMissesWritten)) else {
            return (Vec::new(), 0);
        };
        let end = offset.saturating_add(len);
        let mut out = Vec::new();
        for batch in self.accepted_batches().filter(|p| !matches!(p.stage, Stage::Failed)) {
            for part in &batch.parts {
                let (from, to) = (offset.max(part.offset), end.min(part.end()));
                if from < to {
                    let start = part.from as usize + (from - part.offset) as usize;
                    out.push((from, batch.plain.slice(start..start + (to - from) as usize)));
                }
            }
        }
        out.extend(self.dirty.parts(offset, len).map(|(at, data)| (at, Bytes::copy_from_slice(data))));
        (out, pending.end)
    }

    /// Buffered bytes that are in no request yet.
    pub fn unsent_bytes(&self) -> usize {
        let batches = self.batches.iter().filter(|batch| !matches!(batch.stage, Stage::Sent { .. }));
        self.dirty.bytes() + batches.map(|batch| batch.plain.len()).sum::<usize>()
    }

    /// Whether an unsent append may land at another offset, because another client may have appended first. `span` is
    /// called only if there is such an append, which is rare.
    pub fn is_append_offset_in_doubt(&self, span: impl FnOnce() -> Option<LeaseSpan>) -> bool {
        let is_waiting =
            |batch: &WriteBatch| batch.append && !matches!(batch.stage, Stage::Sent { .. } | Stage::Failed);
        let has_dirty_append = !self.dirty.is_empty() && self.dirty.is_appended();
        if !has_dirty_append && !self.batches.iter().any(is_waiting) {
            return false;
        }
        let span = span();
        has_dirty_append && (span.is_none() || self.end_span != span)
            || self.batches.iter().any(|batch| is_waiting(batch) && !batch.has_known_offset(span))
    }

    /// Whether another client may have moved or overwritten an unacknowledged write.
    pub fn is_in_doubt(&self, span: impl Fn() -> Option<LeaseSpan>) -> bool {
        self.is_append_offset_in_doubt(&span) || !self.batches.is_empty() && self.last_in_doubt(span()).is_some()
    }

    /// The last batch that was sent without a content lease, or in a lease span other than `span`.
    pub fn last_in_doubt(&self, span: Option<LeaseSpan>) -> Option<u64> {
        let is_in_doubt = |batch: &&WriteBatch| match batch.stage {
            Stage::Sent { span: sent_in } => sent_in.is_none() || sent_in != span,
            _ => false,
        };
        self.batches.iter().rev().find(is_in_doubt).map(|batch| batch.seq)
    }
}

impl File {
    pub(super) fn new(ino: Ino, locks: InodeLocks) -> File {
        File { ino, state: Mutex::default(), progress: watch::Sender::new(Progress::default()), locks }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub fn pending(&self) -> Option<Pending> {
        self.state().pending()
    }

    /// The unacknowledged writes in a range, oldest first, and the highest end offset of all such writes. `None` if
    /// another client may have moved or overwritten them. `span` returns the content lease's current span.
    pub fn overlay(
        &self,
        offset: u64,
        len: u64,
        span: impl Fn() -> Option<LeaseSpan>,
    ) -> Option<(Vec<(u64, Bytes)>, u64)> {
        let state = self.state();
        if state.is_in_doubt(span) && !planted(Bug::ReadOverOthers) {
            return None;
        }
        Some(state.overlay(offset, len))
    }

    /// [`File::overlay`] as if no other client had changed the file.
    pub fn offline_overlay(&self, offset: u64, len: u64) -> (Vec<(u64, Bytes)>, u64) {
        self.state().overlay(offset, len)
    }

    pub fn is_tmpfile(&self) -> bool {
        self.state().is_tmpfile
    }

    pub fn set_tmpfile(&self, is_tmpfile: bool) {
        self.state().is_tmpfile = is_tmpfile;
    }

    pub fn has_writers(&self) -> bool {
        self.state().writers > 0
    }

    pub fn set_mappable(&self) {
        self.state().is_mappable = true;
    }

    /// Whether the kernel may hold written pages that it has not sent.
    pub fn may_have_dirty_pages(&self) -> bool {
        let state = self.state();
        state.is_mappable && state.writers > 0
    }

    pub fn set_undelegated_truncation(&self, order: u64) {
        self.state().undelegated_truncation = Some(order);
    }

    pub fn locks(&self) -> &InodeLocks {
        &self.locks
    }

    pub fn ino(&self) -> Ino {
        self.ino
    }

    /// Whether every write is acknowledged.
    pub fn is_clean(&self) -> bool {
        self.state().is_clean()
    }

    /// Buffered bytes that are in no request yet.
    pub fn unsent_bytes(&self) -> usize {
        self.state().unsent_bytes()
    }

    /// The numbers of the last batch sent and the last batch acknowledged.
    pub fn batch_progress(&self) -> (u64, u64) {
        // Use the queue, because an acknowledged batch is removed just before `progress` is updated.
        let state = self.state();
        (self.progress.borrow().sent, state.batches.front().map_or(state.last_seq, |batch| batch.seq - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locktable::LockTable;
    use crate::write::batch::Part;

    #[test]
    fn an_unreserved_write_is_not_readable_before_it_is_sent() {
        let file = File::new(Ino(2), LockTable::default().new_inode());
        let parts = vec![Part { offset: 10, from: 0, len: 3 }];
        let draft = BatchDraft { parts, plain: Bytes::from_static(b"new"), inline: true };
        let (through, _reply) = tokio::sync::oneshot::channel();
        file.state().push_batch(draft, Stage::Inline(Vec::new()), false, Some(through));
        assert_eq!(file.overlay(0, 100, || None), Some((Vec::new(), 0)));
    }
}
