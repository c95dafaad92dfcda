//! Carries file locks from one session to the next.
//!
//! * A file's locks, and the writes under them, keep the id of the session that first held them. That id stays valid
//!   until a reclaim fails.
//! * A new session reclaims before it sends any caller's request, so nothing is read or written under a lost lock.
//! * It reclaims what programs believe they hold. That supersedes the lock requests that the old session left unfinished.

use super::{Action, Core, Entry, Waiter};
use crate::client::leases::Invalidation;
use crate::client::types::CallError;
use proto::locks::{FileLocks, Held, MAX_HELD_ON_FILE};
use proto::message::{Answer, Extension, Lock, LockKind, LockOp, LockOwner, LockRange, Op, Refusal, Response};
use proto::{Ino, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Bounded by the server's limit on a session's locks.
#[derive(Default)]
pub(super) struct HeldLocks {
    /// No entry is empty.
    files: BTreeMap<Ino, FileLocks>,
    /// The files that were locked when the last session ended, and the id that their locks go by.
    carried: BTreeMap<Ino, SessionId>,
    /// Those of them that the server has not confirmed yet.
    unconfirmed: BTreeSet<Ino>,
}

impl HeldLocks {
    pub fn session_ended(&mut self) {
        self.carried = self.files.iter().map(|(ino, file)| (*ino, file.held()[0].session)).collect();
        self.unconfirmed = self.files.keys().copied().collect();
    }

    fn take(&mut self, ino: Ino, session: Option<SessionId>, lock: Lock) {
        if let Some(session) = session {
            self.files.entry(ino).or_default().take(Held { session, lock });
        }
    }

    fn release(&mut self, ino: Ino, owner: LockOwner, range: LockRange) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        file.give_up(file.held()[0].session, owner, range);
        if file.is_empty() {
            self.files.remove(&ino);
        }
    }

    /// As many unconfirmed files as fit one request.
    fn next_batch(&self) -> Vec<(Ino, Vec<Lock>)> {
        let (mut batch, mut count) = (Vec::new(), 0);
        for ino in &self.unconfirmed {
            let locks: Vec<Lock> =
                self.files.get(ino).into_iter().flat_map(FileLocks::held).map(|held| held.lock).collect();
            count += locks.len().max(1);
            if count > MAX_HELD_ON_FILE && !batch.is_empty() {
                break;
            }
            batch.push((*ino, locks));
        }
        batch
    }
}

impl<W: Waiter> Core<W> {
    /// The id that a file's valid locks go by. Locks under any other id are lost.
    pub(crate) fn lock_session(&self, ino: Ino) -> Option<SessionId> {
        self.locks.carried.get(&ino).copied().or(self.session())
    }

    pub(crate) fn is_reclaiming(&self) -> bool {
        !self.locks.unconfirmed.is_empty()
    }

    /// Whether the request was made under a lock that is lost.
    pub(super) fn has_lost_lock(&self, entry: &Entry<W>) -> bool {
        let is_carried = || locked_file(&entry.op).and_then(|ino| self.lock_session(ino)) == entry.only_in;
        entry.only_in.is_some() && entry.only_in != self.session() && !is_carried()
    }

    /// Unlocks and locally granted locks count from their submission.
    pub(super) fn note_lock_request(&mut self, entry: &Entry<W>) {
        match entry.op {
            Op::Lock(LockOp::Lock { ino, lock, .. }) if entry.answered => self.locks.take(ino, entry.only_in, lock),
            Op::Lock(LockOp::Unlock { ino, owner, range }) => self.locks.release(ino, owner, range),
            _ => {}
        }
    }

    /// Other locks count from their reply. Returns the session that the reply is to name.
    pub(super) fn note_lock_reply(&mut self, entry: &Entry<W>, is_granted: bool) -> Option<SessionId> {
        let Op::Lock(LockOp::Lock { ino, lock, .. }) = entry.op else { return self.session() };
        let session = self.lock_session(ino);
        if !entry.answered && is_granted {
            self.locks.take(ino, session, lock);
        } else if !entry.answered && lock.owner.kind == LockKind::Flock {
            // A conversion releases the old lock first.
            self.locks.release(ino, lock.owner, LockRange::WHOLE);
        }
        session
    }

    /// The first step of a new session.
    pub(super) fn begin_reclaim(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let superseded = self.queue.extract(|entry| {
            let is_superseded = match &entry.op {
                Op::Lock(LockOp::Lock { ino, .. }) => entry.answered && self.locks.carried.contains_key(ino),
                Op::Lock(LockOp::Unlock { ino, .. }) => self.locks.carried.contains_key(ino),
                _ => false,
            };
            is_superseded.then_some(CallError::SessionLost)
        });
        out.extend(superseded.into_iter().map(|(entry, error)| Action::Done { entry, result: Err(error) }));
        self.reclaim_next(now_ms, out);
    }

    /// Takes in the reply to a reclaim. A version-1 server refuses it, which loses the locks.
    pub(super) fn reclaimed(
        &mut self,
        now_ms: u64,
        entry: &Entry<W>,
        answer: &Answer,
        payload: &[u8],
        out: &mut Vec<Action<W>>,
    ) {
        if let Some(Extension::Reclaim(files)) = entry.extension.as_deref()
            && answer.result != Err(Refusal::Again)
        {
            let kept = match Response::decode(payload) {
                Some(Response::Reclaimed(kept)) => BTreeSet::from_iter(kept),
                _ => BTreeSet::new(),
            };
            let before = self.locks.carried.len();
            for (ino, locks) in files {
                self.locks.unconfirmed.remove(ino);
                if locks.is_empty() || !kept.contains(ino) {
                    self.locks.carried.remove(ino);
                    self.locks.files.remove(ino);
                }
            }
            if self.locks.carried.len() < before {
                out.push(Action::Invalidate(Invalidation::All));
            }
        }
        self.reclaim_next(now_ms, out);
    }

    fn reclaim_next(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if self.is_reclaiming() {
            let extension = Some(Box::new(Extension::Reclaim(self.locks.next_batch())));
            self.number(now_ms, Entry { extension, ..Entry::own(Extension::CARRIER, now_ms) }, out);
        }
    }
}

/// The file whose lock a request depends on; for a copy, the target.
fn locked_file(op: &Op) -> Option<Ino> {
    match op {
        Op::Lock(LockOp::Lock { ino, .. } | LockOp::Unlock { ino, .. } | LockOp::Test { ino, .. }) => Some(*ino),
        _ => op.named().last(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::log::MAX_RECORD_BYTES;
    use proto::message::LockMode;

    #[test]
    fn many_locks_are_reclaimed_in_batches_that_fit_a_record() {
        let mut locks = HeldLocks::default();
        let owner = LockOwner { id: u64::MAX, kind: LockKind::OpenFile };
        let range = LockRange { start: LockRange::LAST, end: LockRange::LAST };
        for index in 0..=MAX_HELD_ON_FILE as u64 {
            let lock = Lock { owner, pid: u32::MAX, range, mode: LockMode::Exclusive };
            locks.take(Ino(u64::MAX - index), Some(SessionId([1; 16])), lock);
        }
        locks.session_ended();
        let batch = locks.next_batch();
        assert_eq!(batch.len(), MAX_HELD_ON_FILE);
        assert!(rmp_serde::to_vec_named(&batch).expect("encodes").len() + 4096 < MAX_RECORD_BYTES);
    }
}
