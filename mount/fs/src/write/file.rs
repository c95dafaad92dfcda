//! The write state that all handles on one inode share.
//!
//! A [`File`] lives while a handle is open or a write is unacknowledged.

use super::dirty::Dirty;
use super::pack::{Draft, Pack, Stage, Through};
use super::writeback::Sent;
use crate::context::Failures;
use crate::locktable::InodeLocks;
use crate::meta::LeaseSpan;
use bytes::Bytes;
use kfs_client::Known;
use proto::planted::{Bug, planted};
use proto::{Ino, SessionId, Time};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio::time::Instant;

/// What all handles on an inode share.
pub struct File {
    pub(super) ino: Ino,
    state: Mutex<State>,
    pub(super) progress: watch::Sender<Progress>,
    locks: InodeLocks,
}

/// Packs up to these have left, and have been answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub(super) sent: u64,
    pub(super) answered: u64,
    /// The last one that has left and whose answer its writer has to wait for: under no delegation.
    pub(super) undelegated: u64,
}

impl Progress {
    /// All up to this one is answered for.
    pub fn is_answered(&self, last: u64) -> bool {
        self.answered >= last
    }

    /// All up to this one is answered for, or in the stream under a delegation.
    pub fn is_safe(&self, last: u64) -> bool {
        self.sent >= last && self.answered >= last.min(self.undelegated)
    }
}

pub struct State {
    /// Created with `O_TMPFILE` and not linked yet.
    is_tmpfile: bool,
    pub(super) handles: u32,
    /// Of these, those that go past the kernel's pages.
    pub(super) bypassing: u32,
    /// The handles that are open for writing.
    pub(super) writers: u32,
    /// Set from the first such handle until the last is closed and all writes are acknowledged.
    pub(super) is_unfinished: bool,
    /// The order of the last truncation that was accepted without a delegation.
    pub(super) undelegated_truncation: Option<u64>,
    pub(super) dirty: Dirty,
    /// The session whose lock what lies in `dirty` was written under, as far as there was one.
    pub(super) only_in: Option<SessionId>,
    /// What was known when the oldest of it was written.
    pub(super) known: Known,
    /// Of the content's promise, when the end was known that what is appended begins at.
    pub(super) end_span: Option<LeaseSpan>,
    /// When the oldest and the newest of it was written.
    pub(super) dirty_since: Option<Instant>,
    pub(super) written: Option<Instant>,
    /// The last write was appended and has ended where the kernel cuts writes: its rest may follow.
    pub(super) may_go_on: bool,
    /// Everything taken and not answered for, in order.
    pub(super) packs: VecDeque<Pack>,
    pub(super) last_seq: u64,
    /// Packs up to this one leave as soon as they can.
    pub(super) commit_upto: u64,
    /// Packs that wait to be sealed and uploaded, in order.
    pub(super) uploads: VecDeque<(u64, Bytes)>,
    pub(super) answers: VecDeque<Sent>,
    /// A task uploads, and one takes the answers.
    pub(super) uploading: bool,
    pub(super) is_reply_task_running: bool,
    /// It is among those that may have content left lying.
    pub(super) is_lying: bool,
    pub(super) failures: Failures,
    pub(super) mtime: Time,
}

/// What was written here and is not answered for.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    pub end: u64,
    pub bytes: u64,
    pub mtime: Time,
}

impl State {
    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.packs.is_empty()
    }

    /// Puts a pack behind the others, as of what is known of the last writes, and gives its number.
    pub fn push_pack(&mut self, draft: Draft, stage: Stage, append: bool, through: Option<Through>) -> u64 {
        self.last_seq += 1;
        let (Draft { parts, plain, .. }, may_not_fit) = (draft, through.is_some());
        let State { last_seq: seq, only_in, known, end_span, .. } = *self;
        self.packs.push_back(Pack { seq, parts, plain, stage, only_in, known, append, end_span, through, may_not_fit });
        seq
    }

    /// The packs that count as written: not those that may be refused.
    fn written_packs(&self) -> impl Iterator<Item = &Pack> {
        self.packs.iter().filter(|pack| !pack.may_not_fit)
    }

    pub fn pending(&self) -> Option<Pending> {
        if self.is_clean() {
            return None;
        }
        let packs_end = self.written_packs().flat_map(|p| &p.parts).map(|part| part.end()).max();
        let packs_bytes: usize = self.packs.iter().map(|p| p.plain.len()).sum();
        Some(Pending {
            end: packs_end.max(self.dirty.end()).unwrap_or(0),
            bytes: (packs_bytes + self.dirty.bytes()) as u64,
            mtime: self.mtime,
        })
    }

    fn overlay(&self, offset: u64, len: u64) -> (Vec<(u64, Bytes)>, u64) {
        let Some(pending) = self.pending().filter(|_| !planted(Bug::ReadMissesWritten)) else {
            return (Vec::new(), 0);
        };
        let end = offset.saturating_add(len);
        let mut out = Vec::new();
        for pack in self.written_packs().filter(|p| !matches!(p.stage, Stage::Failed)) {
            for part in &pack.parts {
                let (from, to) = (offset.max(part.offset), end.min(part.end()));
                if from < to {
                    let start = part.from as usize + (from - part.offset) as usize;
                    out.push((from, pack.plain.slice(start..start + (to - from) as usize)));
                }
            }
        }
        out.extend(self.dirty.parts(offset, len).map(|(at, data)| (at, Bytes::copy_from_slice(data))));
        (out, pending.end)
    }

    /// What is in no request yet.
    pub fn unsent_bytes(&self) -> usize {
        let packs = self.packs.iter().filter(|pack| !matches!(pack.stage, Stage::Sent { .. }));
        self.dirty.bytes() + packs.map(|pack| pack.plain.len()).sum::<usize>()
    }

    /// Whether something was appended that has not left, and others may have appended before it since its end was known.
    /// Most files have nothing appended, and then the promise's life need not be looked up.
    pub fn may_stand_elsewhere(&self, span: impl FnOnce() -> Option<LeaseSpan>) -> bool {
        let is_waiting = |pack: &Pack| pack.append && !matches!(pack.stage, Stage::Sent { .. } | Stage::Failed);
        let lies = !self.dirty.is_empty() && self.dirty.is_appended();
        if !lies && !self.packs.iter().any(is_waiting) {
            return false;
        }
        let span = span();
        lies && (span.is_none() || self.end_span != span)
            || self.packs.iter().any(|pack| is_waiting(pack) && !pack.is_in_place(span))
    }

    /// Whether others' changes may have moved something that was written here, or stand over it.
    pub fn is_in_doubt(&self, span: impl Fn() -> Option<LeaseSpan>) -> bool {
        self.may_stand_elsewhere(&span) || !self.packs.is_empty() && self.overtaken(span()).is_some()
    }

    /// The last pack that has left in no life of the content's promise, or in another one than this.
    pub fn overtaken(&self, span: Option<LeaseSpan>) -> Option<u64> {
        let is_overtaken = |pack: &&Pack| match pack.stage {
            Stage::Sent { span: left_in } => left_in.is_none() || left_in != span,
            _ => false,
        };
        self.packs.iter().rev().find(is_overtaken).map(|pack| pack.seq)
    }
}

impl File {
    pub(super) fn new(ino: Ino, locks: InodeLocks) -> File {
        File {
            ino,
            state: Mutex::new(State {
                is_tmpfile: false,
                handles: 0,
                bypassing: 0,
                writers: 0,
                is_unfinished: false,
                undelegated_truncation: None,
                dirty: Dirty::default(),
                only_in: None,
                known: Known::default(),
                end_span: None,
                dirty_since: None,
                written: None,
                may_go_on: false,
                packs: VecDeque::new(),
                last_seq: 0,
                commit_upto: 0,
                uploads: VecDeque::new(),
                answers: VecDeque::new(),
                uploading: false,
                is_reply_task_running: false,
                is_lying: false,
                failures: Failures::default(),
                mtime: Time::default(),
            }),
            progress: watch::Sender::new(Progress::default()),
            locks,
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // The state is changed in steps that each leave it whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn pending(&self) -> Option<Pending> {
        self.state().pending()
    }

    /// What was written in a range and is not answered for, oldest first, and
    /// where everything written ends.
    /// `None` if that is in doubt, in this life of the content's promise.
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

    /// The numbers of the last pack sent and the last pack acknowledged.
    pub fn as_of(&self) -> (u64, u64) {
        // By the packs themselves: one that is answered for goes a moment before its progress is told.
        let state = self.state();
        (self.progress.borrow().sent, state.packs.front().map_or(state.last_seq, |pack| pack.seq - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locktable::LockTable;
    use crate::write::pack::Part;

    #[test]
    fn a_write_that_a_quota_may_refuse_is_not_read_before_it_has_left() {
        let file = File::new(Ino(2), LockTable::default().new_inode());
        let parts = vec![Part { offset: 10, from: 0, len: 3 }];
        let draft = Draft { parts, plain: Bytes::from_static(b"new"), inline: true };
        let (through, _answer) = tokio::sync::oneshot::channel();
        file.state().push_pack(draft, Stage::Inline(Vec::new()), false, Some(through));
        assert_eq!(file.overlay(0, 100, || None), Some((Vec::new(), 0)));
    }
}
