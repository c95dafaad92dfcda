//! Cache leases, and the invalidation of the caches that rely on them.

mod kernel;
mod table;

pub use kernel::{KEEP_MS, KernelEntries, RecallCount, StaleEntries};
pub use table::{Grant, LEASE_MS, LeaseGeneration, Leases, RenewedGrant};

use proto::message::Lease;
use proto::{Ino, Position, Time};
use std::sync::{Arc, OnceLock};
use tokio::sync::broadcast;

/// Invalidations that a receiver may lag behind.
const INVALIDATIONS: usize = 1024;

/// Tells caches outside the client which data to drop. [`Leases`] already reflects the event when it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    Promises(Vec<Lease>),
    /// Anything may have changed.
    All,
    /// An inode that is open on this client has lost its last link.
    LastNameGone(Ino),
    /// Other clients have read these inodes, which have these access times as of `at`. Other cached data stays valid.
    Accessed {
        at: Position,
        inodes: Vec<(Ino, Time)>,
    },
}

/// See [`LeaseState::set_kernel_invalidator`].
pub type KernelInvalidator = Box<dyn Fn(StaleEntries, Box<dyn FnOnce() + Send>) + Send + Sync>;

pub struct LeaseState {
    pub(crate) table: Arc<Leases>,
    pub(crate) kernel: KernelEntries,
    invalidator: OnceLock<KernelInvalidator>,
    invalidations: broadcast::Sender<Invalidation>,
}

impl LeaseState {
    pub(crate) fn new() -> LeaseState {
        let invalidations = broadcast::Sender::new(INVALIDATIONS);
        LeaseState {
            table: Arc::default(),
            kernel: KernelEntries::default(),
            invalidator: OnceLock::new(),
            invalidations,
        }
    }

    /// Sets the callback that invalidates kernel entries. It must only queue the work, and call its second argument
    /// when the work is done. Only the first callback set is used.
    pub fn set_kernel_invalidator(&self, invalidator: KernelInvalidator) {
        let _ = self.invalidator.set(invalidator);
    }

    /// Subscribes to invalidations. A receiver that lags by more than 1024 must drop its whole cache.
    pub fn invalidations(&self) -> broadcast::Receiver<Invalidation> {
        self.invalidations.subscribe()
    }

    pub(crate) fn publish(&self, invalidation: Invalidation) {
        // There may be no subscriber.
        let _ = self.invalidations.send(invalidation);
    }

    /// Takes the entries that the kernel must drop, if any, with the callback that drops them.
    pub(crate) fn recall(&self, invalidation: &Invalidation) -> Option<(StaleEntries, &KernelInvalidator)> {
        let stale = match invalidation {
            Invalidation::Promises(leases) => self.kernel.recall(leases),
            Invalidation::All => self.kernel.recall_all(),
            _ => return None,
        };
        Some(stale).filter(|stale| !stale.is_empty()).zip(self.invalidator.get())
    }
}
