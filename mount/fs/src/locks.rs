//! Acquires and releases file locks, and orders them with reads and writes.
//!
//! * An unlock waits until the file's writes are acknowledged, so the next holder sees them.
//! * Locks on a delegated file complete locally. A recall waits one lease period at most, so a lock whose request
//!   cannot be sent at once waits for the server instead.
//! * A lock call returns only after stale pages have left the kernel's cache.
//! * A write under a lock is valid only while the lock is. If a new session cannot reclaim the lock, the data is saved
//!   as a conflict, and the handles that held the lock fail.
//! * An abandoned request finishes in the background. Later lock calls on the file wait for it.

mod loss;
mod wal;

use crate::context::Context;
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::locktable::{Availability, RequestGuard};
use crate::meta::Changes;
use crate::write::{File, FileHandle, Writer};
use kfs_client::{CallError, FirstResponse, Reply, Submitted, WaitLimit};
use proto::locks::Held;
use proto::message::{Lease, Lock, LockHolder, LockKind, LockMode, LockOp, LockOwner, LockRange, Locked, Op, Refusal};
use proto::planted::{Bug, planted};
use proto::{Ino, Position};
use std::sync::Arc;
use std::time::Duration;

/// How long an interrupted caller waits for the result of its cancelled lock request.
const CANCEL_WAIT: Duration = Duration::from_millis(100);

/// The arguments of a lock call, as the kernel passes them.
#[derive(Clone, Copy, Debug)]
pub struct LockCall {
    pub owner: u64,
    /// `None` if the kind of lock cannot be determined.
    pub kind: Option<LockKind>,
    pub pid: u32,
    pub range: LockRange,
}

impl LockCall {
    fn lock(&self, mode: LockMode) -> Lock {
        let owner = LockOwner { id: self.owner, kind: self.kind.unwrap_or(LockKind::Unknown) };
        Lock { owner, pid: self.pid, range: self.range, mode }
    }
}

/// The lock protocol of one volume. The lock table holds its state.
pub struct Locks {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    changes: Arc<Changes>,
    writer: Arc<Writer>,
    wal: wal::WalGate,
}

impl Locks {
    pub fn new(context: Arc<Context>, kernel: Arc<KernelCache>, changes: Arc<Changes>, writer: Arc<Writer>) -> Locks {
        Locks { context, kernel, changes, writer, wal: wal::WalGate::default() }
    }

    /// Acquires or converts a lock through the handle with this number.
    pub async fn lock(
        self: &Arc<Self>,
        number: u64,
        handle: &Arc<FileHandle>,
        call: LockCall,
        mode: LockMode,
        wait: bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let (file, lock) = (handle.file(), call.lock(mode));
        if mode == LockMode::Shared {
            // This may downgrade an exclusive lock, so other holders must see the writes first.
            self.writer.wait_acknowledged(file, timeout).await?;
        }
        let mut abandoned_grants = file.locks().with_owners(|owners| owners.abandoned_grants());
        file.locks().wait_idle(timeout).await?;
        let held_before = file.locks().with_owners(|owners| owners.has(lock.owner, lock.range));
        let mut was_granted = false;
        let taking = async {
            loop {
                self.check_locks(handle)?;
                let version = match self.try_lock_locally(number, handle, lock, wait) {
                    Some(version) => version?,
                    None => {
                        let request = LockRequest::new(self, number, handle, lock);
                        let op = Op::Lock(LockOp::Lock { ino: file.ino(), lock, wait });
                        match request.wait_for_reply(self.context.client().requests().submit(op), wait, timeout).await {
                            // No lock was granted, so retry. `check_locks` reports earlier locks that were lost.
                            Err(FsError::Call(CallError::SessionLost)) => continue,
                            reply => request.record_reply(reply)?.version,
                        }
                    }
                };
                was_granted = true;
                let before = std::mem::replace(
                    &mut abandoned_grants,
                    file.locks().with_owners(|owners| owners.abandoned_grants()),
                );
                if before == abandoned_grants {
                    // Otherwise the new holder could read stale pages.
                    let unbounded = WaitLimit::for_ever();
                    let fresh = self.kernel.drop_stale_pages(file.ino(), version, &unbounded);
                    // Pages stay locked while their read or write waits for the bandwidth limit.
                    return timeout.wait_while(fresh, || self.context.client().content().throttle_ticks()).await?;
                }
                // Releasing another thread's abandoned lock may release this lock too, so acquire it again.
                file.locks().wait_idle(timeout).await?;
            }
        };
        let taken = taking.await;
        // Undo the grant after a failure, unless that would release a lock that the owner held before.
        if taken.is_err() && was_granted && !held_before {
            self.release_in_background(file, vec![lock.owner], lock.range);
        }
        taken.and_then(|()| self.check_locks(handle))
    }

    /// Releases a range once the file's writes are acknowledged.
    pub async fn unlock(
        self: &Arc<Self>,
        handle: &FileHandle,
        call: LockCall,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        self.check_locks(handle)?;
        let kinds = match call.kind {
            Some(kind) => vec![kind, LockKind::Unknown],
            None => LockKind::ALL.to_vec(),
        };
        let owners = handle.file().locks().with_owners(|owners| owners.of(call.owner, &kinds));
        self.release(handle.file(), owners, call.range, timeout).await
    }

    /// Finds a conflicting lock of another owner.
    pub async fn test_lock(
        self: &Arc<Self>,
        handle: &FileHandle,
        call: LockCall,
        mode: LockMode,
        timeout: &WaitLimit,
    ) -> Result<Option<LockHolder>, FsError> {
        self.check_locks(handle)?;
        // A close releases its locks in the background.
        handle.file().locks().wait_idle(timeout).await?;
        let (ino, lock) = (handle.ino(), call.lock(mode));
        if let Some(session) = self.context.client().handles().lock_session(ino)
            && self.context.leases().is_delegated(&Lease::Content(ino))
            && let Some(holder) = handle.file().locks().with_owners(|owners| owners.holder(&Held { session, lock }))
        {
            return Ok(holder);
        }
        let op = Op::Lock(LockOp::Test { ino, lock });
        Ok(self.context.client().requests().ask(op, timeout).await?)
    }

    /// Releases a process's locks on a file that it closes.
    pub async fn unlock_process(self: &Arc<Self>, file: &Arc<File>, owner: u64, timeout: &WaitLimit) {
        let owners = file.locks().with_owners(|owners| owners.of(owner, &[LockKind::Process, LockKind::Unknown]));
        if !owners.is_empty() {
            let bounded = timeout.clone().bounded(self.context.config().close_timeout);
            // After a timeout the unlock continues in the background. close() reports only write errors.
            let _ = self.release(file, owners, LockRange::WHOLE, &bounded).await;
        }
    }

    /// Completes a lock request locally and returns the content version. `None` means that the server must decide.
    fn try_lock_locally(
        self: &Arc<Self>,
        number: u64,
        handle: &Arc<FileHandle>,
        lock: Lock,
        wait: bool,
    ) -> Option<Result<Position, FsError>> {
        let ino = handle.ino();
        handle.file().locks().with_owners(|owners| {
            let op = LockOp::Lock { ino, lock, wait: false };
            let done = self.changes.lock_locally(ino, op, self.loss_handler(ino), |version| {
                let session = self
                    .context
                    .client()
                    .handles()
                    .lock_session(ino)
                    .filter(|_| self.context.client().requests().sends_at_once())?;
                match owners.find(&Held { session, lock }) {
                    Availability::Free => {}
                    Availability::Taken if !wait => return Some(Err(Refusal::WouldBlock)),
                    Availability::Taken | Availability::Unknown => return None,
                }
                Some(Ok((session, (session, version))))
            })?;
            Some(done.map(|(session, version)| {
                owners.add(lock, session, number, handle.lost_flag().clone());
                version
            }))
        })
    }

    /// Releases the locks that belong to a closed handle.
    pub fn unlock_handle(self: &Arc<Self>, number: u64, handle: &FileHandle) {
        let file = handle.file();
        let owners = file.locks().with_owners(|owners| owners.of_handle(number));
        if !owners.is_empty() {
            self.release_in_background(file, owners, LockRange::WHOLE);
        }
    }

    /// Releases all byte-range locks of these owners in the background.
    pub fn unlock_owners(self: &Arc<Self>, file: &Arc<File>, ids: &[u64]) {
        let held: Vec<LockOwner> =
            file.locks().with_owners(|owners| ids.iter().flat_map(|id| owners.of(*id, &[LockKind::Process])).collect());
        if !held.is_empty() {
            self.release_in_background(file, held, LockRange::WHOLE);
        }
    }

    async fn release(
        self: &Arc<Self>,
        file: &Arc<File>,
        owners: Vec<LockOwner>,
        range: LockRange,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        if owners.is_empty() {
            return Ok(());
        }
        if !planted(Bug::UnlockDoesNotWait)
            && let Err(error) = self.flush_before_unlock(file, range, timeout).await
        {
            self.release_in_background(file, owners, range);
            return Err(error);
        }
        let submitted = self.submit_unlocks(file, owners, range);
        if !submitted.is_empty() {
            self.context.client().requests().count_wait();
        }
        for submitted in submitted {
            match self.context.client().requests().wait(submitted, timeout).await? {
                // A lost session has released its locks already.
                Ok(_) | Err(CallError::SessionLost) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Like [`Self::release`], without a waiting caller. The writes must be acknowledged first, not just sent: a write
    /// may wait on the server for a recall, and the unlock would overtake it.
    fn release_in_background(self: &Arc<Self>, file: &Arc<File>, owners: Vec<LockOwner>, range: LockRange) {
        let (locks, file) = (self.clone(), file.clone());
        file.locks().begin_background();
        let work = async move {
            // Without a timeout this fails only when the client closes, which also releases the locks.
            let _ = locks.flush_before_unlock(&file, range, &WaitLimit::for_ever()).await;
            for submitted in locks.submit_unlocks(&file, owners, range) {
                let _ = submitted.await;
            }
            locks.finish_background(&file);
        };
        proto::task::spawn_on(self.context.runtime(), work);
    }

    async fn flush_before_unlock(
        &self,
        file: &Arc<File>,
        range: LockRange,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        if let Some(wal) = self.wal_to_flush(file, range) {
            self.writer.wait_acknowledged(&wal, timeout).await?;
        }
        self.writer.wait_acknowledged(file, timeout).await
    }

    /// Records the end of a background lock request on the file.
    fn finish_background(&self, file: &Arc<File>) {
        file.locks().end_background();
        self.writer.files().forget_if_done(file);
    }

    /// Submits the unlocks, and returns those that did not complete locally. Other clients may see these locks until
    /// the replies arrive.
    fn submit_unlocks(self: &Arc<Self>, file: &File, owners: Vec<LockOwner>, range: LockRange) -> Vec<Submitted> {
        file.locks().with_owners(|table| {
            let submit = |owner: LockOwner| {
                let op = LockOp::Unlock { ino: file.ino(), owner, range };
                let is_done = table.has_capacity() && self.try_unlock_locally(file.ino(), op.clone());
                table.remove(owner, range);
                (!is_done).then(|| self.context.client().requests().submit(Op::Lock(op)))
            };
            owners.into_iter().filter_map(submit).collect()
        })
    }

    /// Returns whether the unlock completed locally.
    fn try_unlock_locally(self: &Arc<Self>, ino: Ino, op: LockOp) -> bool {
        let decide = |_| Some(Ok((self.context.client().handles().lock_session(ino)?, ())));
        let done = self.changes.lock_locally(ino, op, self.loss_handler(ino), decide);
        matches!(done, Some(Ok(_)))
    }
}

/// One request for a lock.
#[derive(Clone)]
struct LockRequest {
    locks: Arc<Locks>,
    number: u64,
    handle: Arc<FileHandle>,
    lock: Lock,
    _in_flight: RequestGuard,
}

impl LockRequest {
    /// Marks a lock request as in flight. Call this before submitting it.
    fn new(locks: &Arc<Locks>, number: u64, handle: &Arc<FileHandle>, lock: Lock) -> LockRequest {
        let _in_flight = handle.file().locks().with_owners(|owners| owners.begin_request());
        LockRequest { locks: locks.clone(), number, handle: handle.clone(), lock, _in_flight }
    }

    /// Waits for the reply. With `wait`, no timeout applies once the server has queued the request.
    async fn wait_for_reply(
        &self,
        mut submitted: Submitted,
        wait: bool,
        timeout: &WaitLimit,
    ) -> Result<Reply, FsError> {
        self.locks.context.client().requests().count_wait();
        let (session, number) = match self.locks.context.client().requests().wait(submitted.first(), timeout).await {
            Ok(FirstResponse::Answer(reply)) => return Ok((*reply)?),
            Ok(FirstResponse::Parked(session, number)) => (session, number),
            Err(error) => {
                self.finish_abandoned(submitted, false);
                return Err(error.into());
            }
        };
        let queue_timeout = if wait { timeout.clone().without_timeout() } else { timeout.clone() };
        let gave_up = match queue_timeout.wait(&mut submitted).await {
            Ok(reply) => {
                // Restart the timeout for the page invalidation, or for a retry in a new session.
                timeout.renew();
                return Ok(reply?);
            }
            Err(gave_up) => gave_up,
        };
        self.locks.context.client().requests().cancel(session, number);
        match tokio::time::timeout(CANCEL_WAIT, &mut submitted).await {
            // If the grant came before the cancellation, the caller holds the lock.
            Ok(reply) => Ok(reply?),
            Err(_) => {
                self.finish_abandoned(submitted, true);
                Err(gave_up.into())
            }
        }
    }

    /// Updates the lock table from the reply.
    fn record_reply(&self, reply: Result<Reply, FsError>) -> Result<Locked, FsError> {
        let (file, lock) = (self.handle.file(), self.lock);
        if let Err(FsError::Call(CallError::Refused { .. })) = &reply
            && lock.owner.kind == LockKind::Flock
        {
            // A flock conversion releases the old lock first, even if the new lock is refused.
            file.locks().with_owners(|owners| owners.remove(lock.owner, LockRange::WHOLE));
        }
        let Reply { outcome: locked, session, .. } = reply?.typed::<Locked>()?;
        let session = session.ok_or(FsError::WrongAnswer { op: "setlk" })?;
        // Locks of an earlier session must not be attributed to this session.
        self.locks.find_lost_locks(file);
        file.locks().with_owners(|owners| owners.add(lock, session, self.number, self.handle.lost_flag().clone()));
        Ok(locked)
    }

    /// Cancels, in the background, a request whose caller has already got an error. A lock that is granted anyway is
    /// released, unless that would also release a lock that the owner held in the range.
    fn finish_abandoned(&self, mut submitted: Submitted, mut cancelled: bool) {
        let request = self.clone();
        request.handle.file().locks().begin_background();
        let work = async move {
            let LockRequest { locks, handle, lock, .. } = &request;
            let reply = loop {
                if cancelled {
                    break submitted.await;
                }
                match submitted.first().await {
                    FirstResponse::Answer(reply) => break *reply,
                    FirstResponse::Parked(session, number) => {
                        locks.context.client().requests().cancel(session, number);
                        cancelled = true;
                    }
                }
            };
            let is_unwanted =
                reply.is_ok() && handle.file().locks().with_owners(|owners| owners.count_if_unwanted(lock));
            if request.record_reply(reply.map_err(FsError::from)).is_ok() && is_unwanted {
                for submitted in locks.submit_unlocks(handle.file(), vec![lock.owner], lock.range) {
                    let _ = submitted.await;
                }
            }
            locks.finish_background(handle.file());
        };
        proto::task::spawn_on(self.locks.context.runtime(), work);
    }
}
