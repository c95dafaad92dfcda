//! Owns the list of file locks that programs hold, and carries them from one session to the next.
//!
//! * A file's locks, and the writes under them, keep the id of the session that first held them. That id stays valid
//!   until a reclaim fails.
//! * A new session reclaims before it sends any caller's request, so nothing is read or written under a lost lock.
//! * It reclaims what programs believe they hold. That supersedes the lock requests that the old session left unfinished.

use super::{Action, Entry};
use crate::leases::Invalidation;
use proto::locks::{FileLocks, Held, MAX_HELD_ON_FILE};
use proto::message::{Extension, Lock, LockKind, LockOp, LockOwner, LockRange, Op, Refusal, Reply, Response};
use proto::{Ino, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The locks that programs hold, bounded by the server's limit on a session's locks.
#[derive(Default)]
pub(super) struct HeldLocks {
    /// The locks of each file that has any.
    files: BTreeMap<Ino, FileLocks>,
    /// The files that were locked when the last session ended, and the session id that their locks carry.
    carried: BTreeMap<Ino, SessionId>,
    /// The carried files whose reclaim the server has not confirmed yet.
    unconfirmed: BTreeSet<Ino>,
}

impl HeldLocks {
    /// The session id that a file's valid locks carry. Locks with any other id are lost.
    pub fn session_of(&self, ino: Ino, current: Option<SessionId>) -> Option<SessionId> {
        self.carried.get(&ino).copied().or(current)
    }

    pub fn is_reclaiming(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// Whether the request was made under a lock that is lost.
    pub fn is_lost<W>(&self, entry: &Entry<W>, current: Option<SessionId>) -> bool {
        let is_carried = || locked_file(&entry.op).and_then(|ino| self.session_of(ino, current)) == entry.only_in;
        entry.only_in.is_some() && entry.only_in != current && !is_carried()
    }

    /// Records an unlock or a locally granted lock, which count from their submission.
    pub fn note_request<W>(&mut self, entry: &Entry<W>) {
        match entry.op {
            Op::Lock(LockOp::Lock { ino, lock, .. }) if entry.is_completed => self.take(ino, entry.only_in, lock),
            Op::Lock(LockOp::Unlock { ino, owner, range }) => self.release(ino, owner, range),
            _ => {}
        }
    }

    /// Records the server's reply to a lock request. Returns the session id to report to the caller.
    pub fn note_reply<W>(
        &mut self,
        entry: &Entry<W>,
        is_granted: bool,
        current: Option<SessionId>,
    ) -> Option<SessionId> {
        let Op::Lock(LockOp::Lock { ino, lock, .. }) = entry.op else { return current };
        let session = self.session_of(ino, current);
        if !entry.is_completed && is_granted {
            self.take(ino, session, lock);
        } else if !entry.is_completed && lock.owner.kind == LockKind::Flock {
            // A conversion releases the old lock first.
            self.release(ino, lock.owner, LockRange::WHOLE);
        }
        session
    }

    /// Whether the reclaim replaces this queued request.
    pub fn supersedes<W>(&self, entry: &Entry<W>) -> bool {
        match &entry.op {
            Op::Lock(LockOp::Lock { ino, .. }) => entry.is_completed && self.carried.contains_key(ino),
            Op::Lock(LockOp::Unlock { ino, .. }) => self.carried.contains_key(ino),
            _ => false,
        }
    }

    /// The next reclaim to send, while files are unconfirmed.
    pub fn next_reclaim<W>(&self, now_ms: u64) -> Option<Entry<W>> {
        self.is_reclaiming().then(|| {
            let extension = Some(Box::new(Extension::Reclaim(self.next_batch())));
            Entry { extension, ..Entry::internal(Extension::CARRIER, now_ms) }
        })
    }

    /// Processes the reply to a reclaim. A refusal loses the locks.
    pub fn reclaimed<W>(&mut self, entry: &Entry<W>, reply: &Reply, payload: &[u8], out: &mut Vec<Action<W>>) {
        if let Some(Extension::Reclaim(files)) = entry.extension.as_deref()
            && reply.result != Err(Refusal::Again)
        {
            let kept = match Response::decode(payload) {
                Some(Response::Reclaimed(kept)) => BTreeSet::from_iter(kept),
                _ => BTreeSet::new(),
            };
            let before = self.carried.len();
            for (ino, locks) in files {
                self.unconfirmed.remove(ino);
                if locks.is_empty() || !kept.contains(ino) {
                    self.carried.remove(ino);
                    self.files.remove(ino);
                }
            }
            if self.carried.len() < before {
                out.push(Action::Invalidate(Invalidation::All));
            }
        }
    }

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
