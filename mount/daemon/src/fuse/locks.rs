//! Lock calls, and the end of locks that belong to an open file description (OFD locks and `flock`).
//!
//! * FUSE does not mark OFD locks. FLUSH names the closing process, so an owner that remains at RELEASE is an OFD.
//! * `close` waits for FLUSH but not for RELEASE, and FLUSH does not say whether it is the last. So a call that finds a
//!   conflict just after a FLUSH waits briefly for the RELEASE, and tries again.

use super::convert::lock_reply;
use super::{KfsFuse, routed};
use fuser::{Errno, FileHandle, INodeNo, ReplyEmpty, ReplyLock, Request};
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, LockCall};
use kfs_routing::is_past;
use kfs_sys::interrupt::Kind;
use kfs_sys::lock_call;
use proto::message::{LockHolder, LockKind, LockMode, Refusal};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long after a FLUSH its RELEASE is expected.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(200);
/// How often an OFD lock is requested while the server sees a deadlock.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An open file: its inode number and its handle.
pub(super) type OpenFile = (u64, u64);

impl KfsFuse {
    pub(super) fn on_getlk(
        &self,
        req: &Request,
        (ino, fh): (INodeNo, FileHandle),
        call: LockCall,
        mode: Option<LockMode>,
        reply: ReplyLock,
    ) {
        if is_past(ino.0) {
            return lock_reply(reply, None);
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let Some(mode) = mode else { return reply.error(Errno::EINVAL) };
        let work = self.lock_request(fs, req, ino, fh, call, false).test(mode);
        self.run_call("getlk", reply, work, lock_reply);
    }

    pub(super) fn on_setlk(
        &self,
        req: &Request,
        (ino, fh): (INodeNo, FileHandle),
        call: LockCall,
        mode: Option<LockMode>,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        if is_past(ino.0) {
            return reply.ok();
        }
        let fs = routed!(reply, self.router.readable(ino.0));
        let op = if matches!(call.kind, Some(LockKind::Flock)) { "flock" } else { "setlk" };
        let work = self.lock_request(fs, req, ino, fh, call, sleep).set(mode, sleep);
        self.run_call(op, reply, work, |reply, ()| reply.ok());
    }

    fn lock_request(
        &self,
        fs: Fs,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        call: LockCall,
        waits: bool,
    ) -> LockRequest {
        let wait_limit = match waits {
            true => fs.client().patience().or(self.interrupts.of(req.request_id())),
            false => self.wait_limit(&fs, req, Kind::Ordinary),
        };
        let handles = self.lock_handles.clone();
        LockRequest { fs, handles, file: (ino.0, fh.0), call, tid: req.pid(), wait_limit }
    }
}

/// One lock call of the thread `tid`.
struct LockRequest {
    fs: Fs,
    handles: Arc<LockHandles>,
    file: OpenFile,
    call: LockCall,
    tid: u32,
    wait_limit: WaitLimit,
}

impl LockRequest {
    async fn test(self, mode: LockMode) -> Result<Option<LockHolder>, FsError> {
        let closing = self.handles.closing(self.file, None);
        let test = || self.fs.files().test_lock(self.file.1, self.call, mode, &self.wait_limit);
        match test().await? {
            Some(_) if self.handles.wait_for_release(closing).await => test().await,
            holder => Ok(holder),
        }
    }

    /// Takes a lock, or releases it if there is no `mode`.
    async fn set(self, mode: Option<LockMode>, wait: bool) -> Result<(), FsError> {
        let LockRequest { fs, handles, file, call, tid, wait_limit } = self;
        let Some(mode) = mode else { return fs.files().unlock(file.1, call, &wait_limit).await };
        // The kernel reuses a closed file's owner id, whose late RELEASE would end the new lock.
        handles.wait_for_release(handles.closing(file, Some(call.owner))).await;
        handles.add(file, call.owner);
        let mut closing = handles.closing(file, None);
        loop {
            let Err(error) = fs.files().lock(file.1, call, mode, wait, &wait_limit).await else { return Ok(()) };
            if error.is(Refusal::Deadlock) && lock_call::kind(tid).await == Some(LockKind::OpenFile) {
                // Retry, because Linux reports no deadlocks for OFD locks: any thread may unlock them.
                wait_limit.renew();
                wait_limit.wait(tokio::time::sleep(RETRY_INTERVAL)).await?;
            } else if !error.is(Refusal::WouldBlock) || !handles.wait_for_release(std::mem::take(&mut closing)).await {
                return Err(error);
            }
        }
    }
}

/// The open files through which locks were requested.
#[derive(Default)]
pub(super) struct LockHandles(watch::Sender<BTreeMap<OpenFile, LockHandle>>);

#[derive(Default)]
struct LockHandle {
    owners: BTreeSet<u64>,
    /// After a FLUSH: until when a RELEASE is expected.
    release_by: Option<Instant>,
}

impl LockHandles {
    /// Notes that the process `owner` has closed a descriptor, which ends all its locks on the inode.
    pub fn flush(&self, file: OpenFile, owner: u64) {
        self.0.send_if_modified(|handles| {
            for (open, handle) in handles.range_mut((file.0, 0)..=(file.0, u64::MAX)) {
                handle.owners.remove(&owner);
                if *open == file && !handle.owners.is_empty() {
                    handle.release_by = Some(Instant::now() + RELEASE_TIMEOUT);
                }
            }
            false
        });
    }

    /// Releases the handle in `fs`, with its remaining locks.
    pub fn release(&self, fs: &Fs, file: OpenFile) -> Result<(), FsError> {
        let owners = self.0.borrow().get(&file).map(|handle| Vec::from_iter(handle.owners.iter().copied()));
        let Some(owners) = owners else { return fs.files().release(file.1) };
        let released = fs.files().release_and_unlock(file.1, &owners);
        self.0.send_if_modified(|handles| handles.remove(&file).is_some());
        released
    }

    fn add(&self, file: OpenFile, owner: u64) {
        self.0.send_if_modified(|handles| {
            let handle = handles.entry(file).or_default();
            handle.owners.insert(owner);
            handle.release_by = None;
            false
        });
    }

    /// The inode's other handles that may be about to be released; with `owner`, only those that it used.
    fn closing(&self, file: OpenFile, owner: Option<u64>) -> Vec<(OpenFile, Instant)> {
        let handles = self.0.borrow();
        handles
            .range((file.0, 0)..=(file.0, u64::MAX))
            .filter(|(open, handle)| **open != file && owner.is_none_or(|owner| handle.owners.contains(&owner)))
            .filter_map(|(open, handle)| Some((*open, handle.release_by.filter(|by| *by > Instant::now())?)))
            .collect()
    }

    /// Waits for the RELEASE of each handle until its deadline. Returns whether any handle was released.
    async fn wait_for_release(&self, closing: Vec<(OpenFile, Instant)>) -> bool {
        let mut is_released = false;
        for (file, deadline) in closing {
            let mut handles = self.0.subscribe();
            let gone = handles.wait_for(|handles| !handles.contains_key(&file));
            is_released |= tokio::time::timeout_at(deadline, gone).await.is_ok();
        }
        is_released
    }
}
