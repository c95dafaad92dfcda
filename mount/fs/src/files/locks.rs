//! The lock calls. Each resolves its handle and calls the lock protocol.

use super::Files;
use crate::error::FsError;
use crate::locks::LockCall;
use kfs_client::WaitLimit;
use proto::message::{LockHolder, LockMode};

impl Files {
    /// Acquires a lock or changes its mode. With `wait`, the request stays queued on the server until it is granted or
    /// interrupted.
    pub async fn lock(
        &self,
        handle: u64,
        call: LockCall,
        mode: LockMode,
        wait: bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let open = self.handle(handle)?;
        if !wait && self.locks.is_wal_connection(open.ino(), &call) {
            return self.locks.lock_wal_connection(handle, &open, call, mode, timeout).await;
        }
        self.locks.lock(handle, &open, call, mode, wait, timeout).await
    }

    /// Releases an owner's locks in a range, once the file's writes are acknowledged.
    pub async fn unlock(&self, handle: u64, call: LockCall, timeout: &WaitLimit) -> Result<(), FsError> {
        let open = self.handle(handle)?;
        self.locks.unlock(&open, call, timeout).await
    }

    /// Finds a conflicting lock of another owner.
    pub async fn test_lock(
        &self,
        handle: u64,
        call: LockCall,
        mode: LockMode,
        timeout: &WaitLimit,
    ) -> Result<Option<LockHolder>, FsError> {
        let open = self.handle(handle)?;
        if self.locks.is_wal_connection(open.ino(), &call) {
            return self.locks.test_wal_connection(&open, call, mode, timeout).await;
        }
        self.locks.test_lock(&open, call, mode, timeout).await
    }

    /// [`Self::release`], which also ends the byte-range locks of `owners`.
    pub fn release_and_unlock(&self, handle: u64, owners: &[u64]) -> Result<(), FsError> {
        let open = self.handle(handle)?;
        self.locks.unlock_owners(open.file(), owners);
        self.release(handle)
    }

    /// close(2): [`Self::flush`], then releases the process's locks on the file, whichever handle they were taken
    /// through.
    pub async fn flush_and_unlock(
        &self,
        handle: u64,
        owner: u64,
        timeout: &WaitLimit,
        exit_timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let flushed = self.flush_interruptibly(handle, timeout, exit_timeout).await;
        let file = self.handle(handle)?.file().clone();
        self.locks.unlock_process(&file, owner, timeout).await;
        flushed
    }
}
