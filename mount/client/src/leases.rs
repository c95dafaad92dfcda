//! Cache leases, and the invalidation of the caches that rely on them.

mod kernel;
mod table;

pub use kernel::{Forget, KEEP_MS, Shown, Since};
pub use table::{AsOf, Continued, Grant, LEASE_MS, Promises};

use proto::message::Promise;
use proto::{Ino, Position, Time};
use std::sync::{Arc, OnceLock};
use tokio::sync::broadcast;

/// Invalidations that a receiver may lag behind.
const INVALIDATIONS: usize = 1024;

/// What caches beyond the client's sight must drop. [`Promises`] says so already
/// when this is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    Promises(Vec<Promise>),
    /// Anything may have changed.
    All,
    /// The inode, open here, has no name any more.
    LastNameGone(Ino),
    /// Others have read these: as of that position their atime is this. All else still counts.
    Accessed {
        at: Position,
        inodes: Vec<(Ino, Time)>,
    },
}

/// See [`super::Client::set_forgetter`].
pub type Forgetter = Box<dyn Fn(Forget, Box<dyn FnOnce() + Send>) + Send + Sync>;

pub struct Leases {
    pub table: Arc<Promises>,
    pub kernel: Shown,
    forgetter: OnceLock<Forgetter>,
    invalidations: broadcast::Sender<Invalidation>,
}

impl Leases {
    pub fn new() -> Leases {
        let invalidations = broadcast::Sender::new(INVALIDATIONS);
        Leases { table: Arc::default(), kernel: Shown::default(), forgetter: OnceLock::new(), invalidations }
    }

    pub fn set_forgetter(&self, forgetter: Forgetter) {
        let _ = self.forgetter.set(forgetter);
    }

    pub fn invalidations(&self) -> broadcast::Receiver<Invalidation> {
        self.invalidations.subscribe()
    }

    pub fn publish(&self, invalidation: Invalidation) {
        // There may be no subscriber.
        let _ = self.invalidations.send(invalidation);
    }

    /// Takes the entries that the kernel must drop, if any, with the callback that drops them.
    pub fn recall(&self, invalidation: &Invalidation) -> Option<(Forget, &Forgetter)> {
        let forget = match invalidation {
            Invalidation::Promises(leases) => self.kernel.recall(leases),
            Invalidation::All => self.kernel.recall_all(),
            _ => return None,
        };
        Some(forget).filter(|forget| !forget.is_empty()).zip(self.forgetter.get())
    }
}
