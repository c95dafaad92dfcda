//! Detects locks that a new session could not reclaim, and fails the handles that held them.

use super::Locks;
use crate::error::FsError;
use crate::write::{File, FileHandle};
use kfs_client::CallError;
use kfs_sys::holder;
use proto::message::{LockOwner, LockRange};
use proto::{Ino, SessionId};
use std::sync::Arc;

impl Locks {
    /// What each use of an open file begins with. Fails if that had a lock that has been lost.
    pub fn check_locks(self: &Arc<Self>, handle: &FileHandle) -> Result<(), FsError> {
        handle.used();
        self.find_lost_locks(handle.file());
        match handle.lost_flag().is_set() {
            true => Err(FsError::LockLost),
            false => Ok(()),
        }
    }

    /// Fails if the handle has lost a lock. Otherwise returns the session that a write is bound to, if any.
    pub fn session_for_write(self: &Arc<Self>, handle: &FileHandle) -> Result<Option<SessionId>, FsError> {
        // In this order: a lock that is lost in between must not let the write pass as one without a lock.
        let locked_in = handle.file().locks().session();
        self.check_locks(handle)?;
        Ok(locked_in)
    }

    /// Locks that were not reclaimed are lost. Everything written under them leaves, to be set aside.
    pub fn find_lost_locks(self: &Arc<Self>, file: &Arc<File>) {
        if file.locks().session().is_some() {
            self.lose_locks(file, self.context.client().lock_session(file.ino()));
        }
    }

    /// A callback for a locally completed lock request that fails on the server.
    pub(super) fn loss_handler(self: &Arc<Self>, ino: Ino) -> impl FnOnce(&CallError) + Send + use<> {
        let locks = Arc::downgrade(self);
        move |error: &CallError| {
            if let Some(locks) = locks.upgrade() {
                locks.on_local_lock_failed(ino, error);
            }
        }
    }

    /// What was answered for here about a file's locks did not get to the server.
    fn on_local_lock_failed(self: &Arc<Self>, ino: Ino, error: &CallError) {
        let Some(file) = self.writer.file(ino).filter(|_| !matches!(error, CallError::Closed)) else { return };
        let locks = self.clone();
        // Whoever submits it may be the first to hear, and holds what is needed for this.
        let is_session_lost = matches!(error, CallError::SessionLost);
        proto::task::spawn_on(self.context.runtime(), async move {
            let session = is_session_lost.then(|| locks.context.client().lock_session(file.ino())).flatten();
            locks.lose_locks(&file, session);
        });
    }

    /// All locks on a file are lost but those of this session.
    fn lose_locks(self: &Arc<Self>, file: &Arc<File>, session: Option<SessionId>) {
        let lost = file.locks().with_owners(|owners| owners.take_lost(session));
        if lost.is_empty() {
            return;
        }
        // Where the session goes on, the server has those of them that were not refused.
        let current_session = self.context.client().lock_session(file.ino());
        let held_before: Vec<LockOwner> =
            lost.iter().filter(|lost| Some(lost.session) == current_session).map(|lost| lost.owner).collect();
        for lost in lost {
            self.log_lost_lock(file, lost.pid);
        }
        self.writer.send_all(file);
        if !held_before.is_empty() {
            self.release_in_background(file, held_before, LockRange::WHOLE);
        }
    }

    /// For people: which process has lost its lock, and on what.
    fn log_lost_lock(&self, file: &File, pid: u32) {
        let (ino, runtime) = (self.kernel.kernel_ino(file.ino()), self.context.runtime());
        let last_path = self.context.client().names().path(file.ino());
        let log = move || {
            let path = holder::path_of(pid, ino)
                .or(last_path)
                .map_or_else(|| "?".to_owned(), |path| path.display().to_string());
            tracing::warn!(
                ino,
                pid,
                path,
                "a file lock was lost while this mount was disconnected; the process gets EIO until it reopens the \
                 file, and its unacknowledged writes are saved as conflicts"
            );
        };
        proto::task::spawn_on(runtime, async move {
            // A panic in it would only cost the message.
            let _ = proto::task::offload(log).await;
        });
    }
}
