//! Locks: what programs ask for, in the order that makes them worth something.
//!
//! * Before a lock is given up everything written to the file is answered for, so whoever gets it
//!   next sees that.
//! * Where the file's content is delegated, nobody else has locks on it: they are answered for here, and sent behind that.
//!   Whoever wants one there waits until the content is given back, and that is behind all that was sent. For that they wait
//!   a lease long at most, so a lock that would leave late is asked for instead.
//! * A lock is reported only when the kernel's pages of the file are not older than it. Caches are
//!   right by then: what was pushed before it has been acted on.
//! * What is written while somebody here has a lock on the file may be applied only in the session that has the
//!   lock. When that session is lost the content is set aside, and the open files that the lock was taken through
//!   fail until they are opened again.
//! * A caller that has given up is not waited for; what becomes of its request is seen to behind its back,
//!   and later calls on the file wait for that.

use super::Fs;
use super::locktable::{Asking, Here};
use super::write::{File, FileHandle};
use crate::client::{CallError, First, Patience, Reply, Submitted};
use crate::error::FsError;
use crate::sys::holder;
use bytes::Bytes;
use proto::locks::Held;
use proto::message::{
    Lock, LockHolder, LockKind, LockMode, LockOp, LockOwner, LockRange, Locked, Op, Outcome, Promise, Refusal,
};
use proto::planted::{Bug, planted};
use proto::{Ino, Position, SessionId};
use std::sync::Arc;
use std::time::Duration;

/// How long an interrupted caller waits for the server's word on what became of its request.
const CANCEL_WAIT: Duration = Duration::from_millis(100);

/// What a program does with a lock, as far as the kernel tells.
#[derive(Clone, Copy, Debug)]
pub struct LockCall {
    pub owner: u64,
    /// `None` where that cannot be told.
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

impl Fs {
    /// Takes a lock, or gives an owner's lock another mode. With `wait` it waits in the server for as long as
    /// that takes: only an interrupt ends it.
    pub async fn lock(
        &self,
        handle: u64,
        call: LockCall,
        mode: LockMode,
        wait: bool,
        patience: &Patience,
    ) -> Result<(), FsError> {
        let (number, handle) = (handle, self.inner.handles.file(handle)?);
        let (file, lock) = (handle.file(), call.lock(mode));
        if mode == LockMode::Shared {
            // It may give up an exclusive one.
            self.inner.writer.all_answered(file, patience).await?;
        }
        let mut unwanted = file.locks().with_owners(|owners| owners.unwanted());
        file.locks().wait_idle(patience).await?;
        let had = file.locks().with_owners(|owners| owners.has(lock.owner, lock.range));
        let mut was_given = false;
        let taking = async {
            loop {
                self.check_locks(&handle)?;
                let version = match self.lock_here(number, &handle, lock, wait) {
                    Some(version) => version?,
                    None => {
                        let asked = Asked::new(self, number, &handle, lock);
                        let op = Op::Lock(LockOp::Lock { ino: file.ino(), lock, wait });
                        match asked.answer(self.client().submit(op, Bytes::new()), wait, patience).await {
                            // Nothing is known to be had; if something else has been lost, the check says so.
                            Err(FsError::Call(CallError::SessionLost)) => continue,
                            answer => asked.note(answer)?.version,
                        }
                    }
                };
                was_given = true;
                let before = std::mem::replace(&mut unwanted, file.locks().with_owners(|owners| owners.unwanted()));
                if before == unwanted {
                    // Else it would read what is older.
                    return self.inner.kernel.fresh_pages(file.ino(), version, patience).await;
                }
                // It may go with what another thread has not waited for.
                file.locks().wait_idle(patience).await?;
            }
        };
        let taken = taking.await;
        // What the owner had before must not go with it.
        if taken.is_err() && was_given && !had {
            self.give_up_behind(file, vec![lock.owner], lock.range);
        }
        taken.and_then(|()| self.check_locks(&handle))
    }

    /// Answers for a lock, and gives the version of the content then. `None` says that the server is to be asked.
    fn lock_here(
        &self,
        number: u64,
        handle: &Arc<FileHandle>,
        lock: Lock,
        wait: bool,
    ) -> Option<Result<Position, FsError>> {
        let ino = handle.ino();
        handle.file().locks().with_owners(|owners| {
            let op = LockOp::Lock { ino, lock, wait: false };
            let done = self.inner.meta.lock_locally(ino, op, self.loss_handler(ino), |version| {
                let session = self.client().sends_in().filter(|_| self.client().sends_at_once())?;
                match owners.find(&Held { session, lock }) {
                    Here::Free => {}
                    Here::Taken if !wait => return Some(Err(Refusal::WouldBlock)),
                    Here::Taken | Here::Unknown => return None,
                }
                Some(Ok((session, (session, version))))
            })?;
            Some(done.map(|(session, version)| {
                owners.add(lock, session, number, handle.lost_flag().clone());
                version
            }))
        })
    }

    /// Gives up what an owner has within a range, after everything written is answered for.
    pub async fn unlock(&self, handle: u64, call: LockCall, patience: &Patience) -> Result<(), FsError> {
        let handle = self.inner.handles.file(handle)?;
        self.check_locks(&handle)?;
        let kinds = match call.kind {
            Some(kind) => vec![kind, LockKind::Unknown],
            None => LockKind::ALL.to_vec(),
        };
        let owners = handle.file().locks().with_owners(|owners| owners.of(call.owner, &kinds));
        self.give_up(handle.file(), owners, call.range, patience).await
    }

    /// A lock of somebody else's that stands in the way of this one.
    pub async fn test_lock(
        &self,
        handle: u64,
        call: LockCall,
        mode: LockMode,
        patience: &Patience,
    ) -> Result<Option<LockHolder>, FsError> {
        let handle = self.inner.handles.file(handle)?;
        self.check_locks(&handle)?;
        let (ino, lock) = (handle.ino(), call.lock(mode));
        if let Some(session) = self.client().sends_in()
            && self.inner.context.promises().is_delegated(&Promise::Content(ino))
            && let Some(holder) = handle.file().locks().with_owners(|owners| owners.holder(&Held { session, lock }))
        {
            return Ok(holder);
        }
        let op = Op::Lock(LockOp::Test { ino, lock });
        match self.client().call(op, Bytes::new(), patience).await?.outcome {
            Outcome::Holder(holder) => Ok(holder),
            _ => Err(FsError::WrongAnswer { op: "getlk" }),
        }
    }

    /// close() by a process: [`Fs::flush`], then its own locks on the file go, whichever of its
    /// open files they were taken through.
    pub async fn flush_and_unlock(
        &self,
        handle: u64,
        owner: u64,
        patience: &Patience,
        parting: &Patience,
    ) -> Result<(), FsError> {
        let flushed = self.flush_unless_gone(handle, patience, parting).await;
        let file = self.inner.handles.file(handle)?.file().clone();
        let owners = file.locks().with_owners(|owners| owners.of(owner, &[LockKind::Process, LockKind::Unknown]));
        if !owners.is_empty() {
            let bounded = patience.clone().bounded(self.config().close_timeout);
            // It goes on by itself; what close() says is what became of the data.
            let _ = self.give_up(&file, owners, LockRange::WHOLE, &bounded).await;
        }
        flushed
    }

    /// The open file is gone, and with it what it had locked.
    pub(super) fn unlock_handle(&self, number: u64, handle: &FileHandle) {
        let file = handle.file();
        let owners = file.locks().with_owners(|owners| owners.of_handle(number));
        if !owners.is_empty() {
            self.give_up_behind(file, owners, LockRange::WHOLE);
        }
    }

    async fn give_up(
        &self,
        file: &Arc<File>,
        owners: Vec<LockOwner>,
        range: LockRange,
        patience: &Patience,
    ) -> Result<(), FsError> {
        if owners.is_empty() {
            return Ok(());
        }
        if !planted(Bug::UnlockDoesNotWait)
            && let Err(error) = self.inner.writer.all_answered(file, patience).await
        {
            self.give_up_behind(file, owners, range);
            return Err(error);
        }
        let submitted = self.submit_unlocks(file, owners, range);
        for submitted in submitted {
            match self.client().wait(submitted, patience).await? {
                // It went with its session.
                Ok(_) | Err(CallError::SessionLost) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The same without anybody who waits. That all is in the stream is not enough: a write may have to wait in the
    /// server until somebody gives back what it is delegated, and an unlock would overtake it.
    fn give_up_behind(&self, file: &Arc<File>, owners: Vec<LockOwner>, range: LockRange) {
        let (fs, file) = (self.clone(), file.clone());
        file.locks().begin_background();
        let work = async move {
            // With nobody's patience it ends only with the client, and then the locks have gone too.
            let _ = fs.inner.writer.all_answered(&file, &Patience::for_ever()).await;
            for submitted in fs.submit_unlocks(&file, owners, range) {
                let _ = submitted.await;
            }
            fs.is_settled(&file);
        };
        proto::task::spawn_on(self.inner.context.runtime(), work);
    }

    /// Something that callers had left behind on this file has come to its end.
    fn is_settled(&self, file: &Arc<File>) {
        file.locks().end_background();
        self.inner.writer.forget_if_done(file);
    }

    /// Gives those requests that have to be waited for: others may find the locks until they are answered.
    fn submit_unlocks(&self, file: &File, owners: Vec<LockOwner>, range: LockRange) -> Vec<Submitted> {
        file.locks().with_owners(|noted| {
            let submit = |owner: LockOwner| {
                let op = LockOp::Unlock { ino: file.ino(), owner, range };
                let is_done = noted.has_room() && self.unlock_here(file.ino(), op.clone());
                noted.remove(owner, range);
                (!is_done).then(|| self.client().submit(Op::Lock(op), Bytes::new()))
            };
            owners.into_iter().filter_map(submit).collect()
        })
    }

    /// Whether a lock's end is answered for here.
    fn unlock_here(&self, ino: Ino, op: LockOp) -> bool {
        let decide = |_| Some(Ok((self.client().sends_in()?, ())));
        let done = self.inner.meta.lock_locally(ino, op, self.loss_handler(ino), decide);
        matches!(done, Some(Ok(_)))
    }

    /// What each use of an open file begins with. Fails if that had a lock that has been lost.
    pub(super) fn check_locks(&self, handle: &FileHandle) -> Result<(), FsError> {
        handle.used();
        self.find_lost_locks(handle.file());
        match handle.lost_flag().is_set() {
            true => Err(FsError::LockLost),
            false => Ok(()),
        }
    }

    /// Locks of a session that is over are lost. Everything written under them leaves, to be set aside.
    pub(super) fn find_lost_locks(&self, file: &Arc<File>) {
        if file.locks().session().is_some() {
            self.lose_locks(file, self.client().sends_in());
        }
    }

    /// What was answered for here about a file's locks did not get to the server.
    fn locks_unsent(&self, ino: Ino, error: &CallError) {
        let Some(file) = self.inner.writer.file(ino).filter(|_| !matches!(error, CallError::Closed)) else { return };
        let fs = self.clone();
        // Whoever submits it may be the first to hear, and holds what is needed for this.
        let is_over = matches!(error, CallError::SessionLost);
        proto::task::spawn_on(self.inner.context.runtime(), async move {
            let session = is_over.then(|| fs.client().sends_in()).flatten();
            fs.lose_locks(&file, session);
        });
    }

    /// All locks on a file are lost but those of this session.
    fn lose_locks(&self, file: &Arc<File>, session: Option<SessionId>) {
        let lost = file.locks().with_owners(|owners| owners.take_lost(session));
        if lost.is_empty() {
            return;
        }
        // Where the session goes on, the server has those of them that were not refused.
        let living = self.client().sends_in();
        let had: Vec<LockOwner> =
            lost.iter().filter(|lost| Some(lost.session) == living).map(|lost| lost.owner).collect();
        for lost in lost {
            self.tell_lost(file, lost.pid);
        }
        self.inner.writer.send_all(file);
        if !had.is_empty() {
            self.give_up_behind(file, had, LockRange::WHOLE);
        }
    }

    /// For people: which process has lost its lock, and on what.
    fn tell_lost(&self, file: &File, pid: u32) {
        let (ino, runtime) = (self.inner.kernel.shown_ino(file.ino()), self.inner.context.runtime());
        let tell = move || {
            let path = holder::path_of(pid, ino).map_or_else(|| "?".to_owned(), |path| path.display().to_string());
            tracing::warn!(
                ino,
                pid,
                path,
                "a lock was lost with its session: the process gets EIO on that open file until it opens it again, \
                 and what it had written there and was not answered for is set aside"
            );
        };
        proto::task::spawn_on(runtime, async move {
            // A panic in it would only cost the message.
            let _ = proto::task::offload(tell).await;
        });
    }

    /// A callback for a locally completed lock request that fails on the server.
    fn loss_handler(&self, ino: Ino) -> impl FnOnce(&CallError) + Send + use<> {
        let fs = Arc::downgrade(&self.inner);
        move |error: &CallError| {
            if let Some(fs) = Fs::if_there(&fs) {
                fs.locks_unsent(ino, error);
            }
        }
    }

    /// Fails if the handle has lost a lock. Otherwise returns the session that a write is bound to, if any.
    pub(super) fn session_for_write(&self, handle: &FileHandle) -> Result<Option<SessionId>, FsError> {
        // In this order: a lock that is lost in between must not let the write pass as one without a lock.
        let locked_in = handle.file().locks().session();
        self.check_locks(handle)?;
        Ok(locked_in)
    }
}

/// One request for a lock.
#[derive(Clone)]
struct Asked {
    fs: Fs,
    number: u64,
    handle: Arc<FileHandle>,
    lock: Lock,
    _asking: Asking,
}

impl Asked {
    /// Before it is submitted.
    fn new(fs: &Fs, number: u64, handle: &Arc<FileHandle>, lock: Lock) -> Asked {
        let _asking = handle.file().locks().with_owners(|owners| owners.ask());
        Asked { fs: fs.clone(), number, handle: handle.clone(), lock, _asking }
    }

    /// Waits for the answer. With `wait` the server may take as long as it likes once it has said that the request waits.
    async fn answer(&self, mut submitted: Submitted, wait: bool, patience: &Patience) -> Result<Reply, FsError> {
        let (session, number) = match self.fs.client().wait(submitted.first(), patience).await {
            Ok(First::Answer(answer)) => return Ok((*answer)?),
            Ok(First::Parked(session, number)) => (session, number),
            Err(error) => {
                self.see_to(submitted, false);
                return Err(error.into());
            }
        };
        let parked = if wait { patience.clone().without_timeout() } else { patience.clone() };
        let gave_up = match parked.wait(&mut submitted).await {
            Ok(answer) => {
                // For the kernel's pages to go, and for another session if this one is lost.
                patience.renew();
                return Ok(answer?);
            }
            Err(gave_up) => gave_up,
        };
        self.fs.client().cancel(session, number);
        match tokio::time::timeout(CANCEL_WAIT, &mut submitted).await {
            // The lock may have come first: then it is had.
            Ok(answer) => Ok(answer?),
            Err(_) => {
                self.see_to(submitted, true);
                Err(gave_up.into())
            }
        }
    }

    /// Notes what the server has said.
    fn note(&self, answer: Result<Reply, FsError>) -> Result<Locked, FsError> {
        let (file, lock) = (self.handle.file(), self.lock);
        if let Err(FsError::Call(CallError::Refused { .. })) = &answer
            && lock.owner.kind == LockKind::Flock
        {
            // Whoever converts one gives up what it had first.
            file.locks().with_owners(|owners| owners.remove(lock.owner, LockRange::WHOLE));
        }
        let Reply { outcome: Outcome::Locked(locked), session: Some(session), .. } = answer? else {
            return Err(FsError::WrongAnswer { op: "setlk" });
        };
        // What another session had is not this one's.
        self.fs.find_lost_locks(file);
        file.locks().with_owners(|owners| owners.add(lock, session, self.number, self.handle.lost_flag().clone()));
        Ok(locked)
    }

    /// The caller has been told that it has no lock. If it gets one all the same, that is given up, unless
    /// the owner had something there before, which must not go with it.
    fn see_to(&self, mut submitted: Submitted, mut cancelled: bool) {
        let asked = self.clone();
        asked.handle.file().locks().begin_background();
        let work = async move {
            let Asked { fs, handle, lock, .. } = &asked;
            let answer = loop {
                if cancelled {
                    break submitted.await;
                }
                match submitted.first().await {
                    First::Answer(answer) => break *answer,
                    First::Parked(session, number) => {
                        fs.client().cancel(session, number);
                        cancelled = true;
                    }
                }
            };
            let is_unwanted = answer.is_ok() && handle.file().locks().with_owners(|owners| owners.is_unwanted(lock));
            if asked.note(answer.map_err(FsError::from)).is_ok() && is_unwanted {
                for submitted in fs.submit_unlocks(handle.file(), vec![lock.owner], lock.range) {
                    let _ = submitted.await;
                }
            }
            fs.is_settled(handle.file());
        };
        proto::task::spawn_on(self.fs.inner.context.runtime(), work);
    }
}
