//! Records the file locks that programs hold through this mount. It sends no requests.
//!
//! The owners mutex is taken before the metadata cache, and never together with the write state of a file.

mod owners;

pub use owners::{Availability, LostFlag, RequestGuard};

use crate::error::FsError;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use owners::Owners;
use proto::SessionId;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Counts the locks of all files, because the server limits them per session.
#[derive(Default)]
pub struct LockTable {
    total: Arc<AtomicUsize>,
}

impl LockTable {
    /// The empty lock state for a newly opened inode.
    pub fn new_inode(&self) -> InodeLocks {
        InodeLocks { owners: Mutex::new(Owners::new(self.total.clone())), background_requests: watch::Sender::new(0) }
    }
}

/// The locks on one inode.
pub struct InodeLocks {
    owners: Mutex<Owners>,
    /// Lock requests in flight that no caller waits for.
    background_requests: watch::Sender<u32>,
}

impl InodeLocks {
    /// The session that holds locks on the inode, if any.
    pub fn session(&self) -> Option<SessionId> {
        self.with_owners(|owners| owners.session())
    }

    /// Runs `step` atomically with respect to other lock calls on the inode.
    pub fn with_owners<T>(&self, step: impl FnOnce(&mut Owners) -> T) -> T {
        step(&mut lock(&self.owners))
    }

    /// Counts a request that continues without its caller.
    pub fn begin_background(&self) {
        self.background_requests.send_modify(|count| *count += 1);
    }

    pub fn end_background(&self) {
        self.background_requests.send_modify(|count| *count -= 1);
    }

    /// Whether no background request is in flight.
    pub fn is_idle(&self) -> bool {
        *self.background_requests.borrow() == 0
    }

    /// Waits for all background requests.
    pub async fn wait_idle(&self, timeout: &WaitLimit) -> Result<(), FsError> {
        let mut background_requests = self.background_requests.subscribe();
        if *background_requests.borrow_and_update() > 0 {
            // The channel cannot close: `self` holds the sender.
            drop(timeout.wait(background_requests.wait_for(|count| *count == 0)).await?);
        }
        Ok(())
    }
}
