//! Keeps the locks and unlinked files of a silent client for its next session, from machine version 2.
//!
//! * The session still ends, and its locks block nobody. It leaves a *dormant* record for
//!   [`Limits::quote_ms`](crate::limits::Limits::quote_ms), the time in which a successor can finish its work.
//! * A successor reclaims a file's locks only if no other session has been granted a conflicting one or was told that
//!   it is free. Such a file is not delegated meanwhile, so every grant passes through here.
//! * A session that is closed, revoked or ended by an epoch leaves nothing.

use super::Locks;
use crate::features::Feature;
use crate::files::OpenFiles;
use crate::limits::limits;
use crate::queue::Queue;
use crate::rows::{RequestContext, Shared, Transaction};
use crate::sessions::Sessions;
use crate::tree;
use proto::locks::{FileLocks, Held, MAX_HELD_ON_FILE};
use proto::message::{Lock, Refusal, UserName};
use proto::{Ino, LogTime, NamespaceId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The most dormant sessions per namespace. The oldest is evicted first.
const MAX_DORMANT: usize = 256;
/// Files per namespace whose last locker is known.
const MAX_LAST_LOCKERS: usize = 256;

/// The locks that ended sessions' successors may reclaim. They block no other session.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct CourtesyLocks {
    dormant: BTreeMap<SessionId, Dormant>,
    /// The locks that dormant sessions held when they ended.
    locks: BTreeMap<Ino, Shared<FileLocks>>,
    /// The session that was last granted a lock on a file, unless another has been delegated the file since. Its
    /// successor can also reclaim locks that were granted under a delegation and never reached the log.
    last_lockers: BTreeMap<Ino, SessionId>,
}

/// An ended session whose locks or unlinked files are kept for a successor.
#[derive(Clone, Serialize, Deserialize)]
pub struct Dormant {
    pub user: UserName,
    pub namespace: NamespaceId,
    until: LogTime,
    /// Whether the session still holds files in `OpenFilesState::unlinked`.
    has_files: bool,
}

impl Locks {
    /// Passes a dormant session's unlinked files to its successor, and returns them.
    pub fn inherit_dormant_files(
        &mut self,
        txn: &mut Transaction,
        open_files: &mut OpenFiles,
        from: SessionId,
        to: SessionId,
    ) -> Vec<Ino> {
        if !self.state.courtesy.keeps_files_for(from) {
            return Vec::new();
        }
        let files = open_files.unlinked_of(from);
        open_files.inherit_unlinked(from, to);
        self.close_dormant_files(txn, open_files, from);
        files
    }

    /// Executes [`Extension::Reclaim`](proto::message::Extension::Reclaim).
    pub fn reclaim(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        queue: &Queue,
        files: &[(Ino, Vec<Lock>)],
    ) -> Result<Vec<Ino>, Refusal> {
        if files.iter().map(|(_, locks)| locks.len().max(1)).sum::<usize>() > MAX_HELD_ON_FILE {
            return Err(Refusal::NoLocks);
        }
        let (id, namespace) = (txn.ctx.by, txn.ctx.namespace);
        let lineage = sessions.live()[&id].lineage.clone();
        let mut reclaimed = Vec::new();
        for (ino, locks) in files.iter().filter(|(ino, _)| ino.namespace() == namespace) {
            let is_repeat = self.state.files.get(ino).is_some_and(|file| covers(file, id, locks));
            let courtesy = &mut self.state.courtesy;
            let is_allowed = courtesy.allows(*ino, locks, &lineage);
            for predecessor in &lineage {
                courtesy.forget_locks(*ino, *predecessor);
            }
            if is_repeat
                || is_allowed
                    && txn.rows.exists(*ino)
                    && self.lock_all(sessions, queue, txn.ctx.version, *ino, id, locks)
            {
                reclaimed.push(*ino);
            }
        }
        Ok(reclaimed)
    }

    pub fn expire_dormant(&mut self, txn: &mut Transaction, open_files: &mut OpenFiles) {
        let now = txn.ctx.now;
        self.drop_dormant_where(txn, open_files, |dormant| now >= dormant.until);
    }

    pub fn drop_dormant_where(
        &mut self,
        txn: &mut Transaction,
        open_files: &mut OpenFiles,
        selects: impl Fn(&Dormant) -> bool,
    ) {
        for id in self.dormant_where(selects) {
            self.drop_dormant(txn, open_files, id);
        }
    }

    pub fn drop_dormant(&mut self, txn: &mut Transaction, open_files: &mut OpenFiles, id: SessionId) {
        self.close_dormant_files(txn, open_files, id);
        let courtesy = &mut self.state.courtesy;
        let Some(dormant) = courtesy.dormant.remove(&id) else { return };
        let locked: Vec<Ino> = courtesy.locks.range(Ino::all_of(dormant.namespace)).map(|(ino, _)| *ino).collect();
        for ino in locked {
            courtesy.forget_locks(ino, id);
        }
    }

    /// The namespace of each dormant session that may still keep unlinked files.
    pub fn namespaces_with_dormant_files(&self) -> impl Iterator<Item = NamespaceId> {
        self.state.courtesy.dormant.values().filter(|dormant| dormant.has_files).map(|dormant| dormant.namespace)
    }

    /// Frees unlinked files because other clients need the space. Locks stay.
    pub fn free_dormant_files(
        &mut self,
        txn: &mut Transaction,
        open_files: &mut OpenFiles,
        selects: impl Fn(&Dormant) -> bool,
    ) {
        for id in self.dormant_where(selects) {
            self.close_dormant_files(txn, open_files, id);
        }
    }

    fn close_dormant_files(&mut self, txn: &mut Transaction, open_files: &mut OpenFiles, id: SessionId) {
        if let Some(dormant) = self.state.courtesy.dormant.get_mut(&id).filter(|dormant| dormant.has_files) {
            (dormant.has_files, txn.ctx.namespace) = (false, dormant.namespace);
            open_files.close_all(txn, id);
            tree::settle_usage(txn);
        }
    }

    fn dormant_where(&self, selects: impl Fn(&Dormant) -> bool) -> Vec<SessionId> {
        self.state.courtesy.dormant.iter().filter(|(_, dormant)| selects(dormant)).map(|(id, _)| *id).collect()
    }

    /// Keeps a live session's locks for its successor. Returns `false` if the session leaves nothing.
    pub fn make_dormant(&mut self, ctx: &RequestContext, sessions: &Sessions, id: SessionId, has_files: bool) -> bool {
        let (session, locks) = (&sessions.live()[&id], self.locks_of(id));
        let (namespace, courtesy) = (session.namespace, &mut self.state.courtesy);
        let is_last_locker = courtesy.last_lockers.range(Ino::all_of(namespace)).any(|(_, locker)| *locker == id);
        let has_nothing = !has_files && locks.is_empty() && !is_last_locker;
        if !ctx.has(Feature::DormantSessions) || session.delegations.end_deadline.is_some() || has_nothing {
            return false;
        }
        let until = ctx.now.plus_ms(limits().quote_ms);
        let dormant = Dormant { user: session.user.clone(), namespace, until, has_files };
        courtesy.dormant.insert(id, dormant);
        // Record the locks before the session ends, because that grants them to their waiters.
        for (ino, held) in locks {
            courtesy.locks.entry(ino).or_insert_with(|| Shared::new(FileLocks::default())).take(held);
        }
        true
    }

    /// Drops the namespace's oldest dormant session if there are too many.
    pub fn bound_dormant(&mut self, txn: &mut Transaction, open_files: &mut OpenFiles, namespace: NamespaceId) {
        let peers = self.dormant_where(|dormant| dormant.namespace == namespace);
        if peers.len() > MAX_DORMANT
            && let Some(oldest) = peers.into_iter().min_by_key(|id| self.state.courtesy.dormant[id].until)
        {
            self.drop_dormant(txn, open_files, oldest);
        }
    }

    /// Forgets another session's claim to the file's locks, since the delegation's holder can now grant locks that the
    /// server does not see.
    pub fn content_delegated(&mut self, ino: Ino, holder: SessionId) {
        self.state.courtesy.forget_other_locker(ino, holder);
    }

    pub fn has_dormant_files(&self) -> bool {
        self.state.courtesy.needs_ticks()
    }
}

impl CourtesyLocks {
    pub fn is_empty(&self) -> bool {
        self.dormant.is_empty() && self.locks.is_empty() && self.last_lockers.is_empty()
    }

    /// Whether a dormant session keeps unlinked files. Only those use space, so locks alone need no ticks to expire
    /// them.
    pub fn needs_ticks(&self) -> bool {
        self.dormant.values().any(|dormant| dormant.has_files)
    }

    pub fn keeps_files_for(&self, id: SessionId) -> bool {
        self.dormant.get(&id).is_some_and(|dormant| dormant.has_files)
    }

    pub fn has_locks_on(&self, ino: Ino) -> bool {
        self.locks.contains_key(&ino)
    }

    pub fn forget_other_locker(&mut self, ino: Ino, user: SessionId) {
        if self.last_lockers.get(&ino).is_some_and(|locker| *locker != user) {
            self.last_lockers.remove(&ino);
        }
    }

    /// Drops the dormant locks that conflict with `lock`. A session was told that it is free, and may act on that.
    pub fn reported_free(&mut self, ino: Ino, lock: &Held) {
        self.forget_other_locker(ino, lock.session);
        self.forget_conflicting(ino, lock);
    }

    fn forget_conflicting(&mut self, ino: Ino, lock: &Held) {
        let blockers = self.locks.get(&ino).into_iter().flat_map(|file| file.blockers(lock));
        for loser in blockers.map(|held| held.session).collect::<BTreeSet<_>>() {
            self.forget_locks(ino, loser);
        }
    }

    pub fn lock_granted(&mut self, ino: Ino, granted: &Held) {
        self.forget_conflicting(ino, granted);
        if self.last_lockers.insert(ino, granted.session).is_none()
            && self.last_lockers.range(Ino::all_of(ino.namespace())).count() > MAX_LAST_LOCKERS
        {
            self.last_lockers.retain(|other, _| *other == ino || other.namespace() != ino.namespace());
        }
    }

    fn forget_locks(&mut self, ino: Ino, id: SessionId) {
        if let Some(file) = self.locks.get_mut(&ino).filter(|file| file.held_by(id) > 0) {
            file.forget(id);
            if file.is_empty() {
                self.locks.remove(&ino);
            }
        }
    }

    /// Whether no other session can have held a conflicting lock since one of `lineage` took these.
    fn allows(&self, ino: Ino, locks: &[Lock], lineage: &[SessionId]) -> bool {
        lineage.iter().filter(|id| self.dormant.contains_key(id)).any(|id| {
            self.last_lockers.get(&ino) == Some(id) || self.locks.get(&ino).is_some_and(|file| covers(file, *id, locks))
        })
    }
}

/// Whether a session holds at least these locks.
fn covers(file: &FileLocks, id: SessionId, locks: &[Lock]) -> bool {
    locks.iter().all(|lock| {
        file.held().iter().any(|held| {
            let Lock { range, mode, .. } = held.lock;
            range.start <= lock.range.start
                && lock.range.end <= range.end
                && mode >= lock.mode
                && held.is_of(id, lock.owner)
        })
    })
}
