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
    /// Fails if the handle has lost a lock. Operations on an open file call this first.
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

    /// Marks locks that were not reclaimed as lost. Data written under them is flushed, and so saved as a conflict.
    pub fn find_lost_locks(self: &Arc<Self>, file: &Arc<File>) {
        if file.locks().session().is_some() {
            self.lose_locks(file, self.context.client().handles().lock_session(file.ino()));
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

    /// Handles the failure of a lock request that had completed locally.
    fn on_local_lock_failed(self: &Arc<Self>, ino: Ino, error: &CallError) {
        let Some(file) = self.writer.files().get(ino).filter(|_| !matches!(error, CallError::Closed)) else { return };
        let locks = self.clone();
        // A new task does the work, because this callback may run in the submitter, which holds the owners mutex.
        let is_session_lost = matches!(error, CallError::SessionLost);
        proto::task::spawn_on(self.context.runtime(), async move {
            let session = is_session_lost.then(|| locks.context.client().handles().lock_session(file.ino())).flatten();
            locks.lose_locks(&file, session);
        });
    }

    /// Marks all locks on the file as lost, except those of `session`.
    fn lose_locks(self: &Arc<Self>, file: &Arc<File>, session: Option<SessionId>) {
        let lost = file.locks().with_owners(|owners| owners.take_lost(session));
        if lost.is_empty() {
            return;
        }
        // If the session is still alive, the server holds the locks that it did not refuse. They must be released.
        let current_session = self.context.client().handles().lock_session(file.ino());
        let owners_to_release: Vec<LockOwner> =
            lost.iter().filter(|lost| Some(lost.session) == current_session).map(|lost| lost.owner).collect();
        for lost in lost {
            self.log_lost_lock(file, lost.pid);
        }
        self.writer.send_all(file);
        if !owners_to_release.is_empty() {
            self.release_in_background(file, owners_to_release, LockRange::WHOLE);
        }
    }

    /// Logs the process and the path of a lost lock.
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
            // A panic here loses only the log message.
            let _ = proto::task::offload(log).await;
        });
    }
}
