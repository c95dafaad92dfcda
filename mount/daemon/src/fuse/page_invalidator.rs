//! Invalidates the kernel's cached pages of files that other clients have changed.
//!
//! This needs its own threads: the kernel blocks the invalidation while a page is being read, and that must not delay
//! file operations, the confirmation of a lease invalidation, or other inodes.

use fuser::{INodeNo, Notifier};
use kfs_sys::worker::{Tasks, Worker};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tokio::sync::oneshot;

/// The number of inodes that can be invalidated concurrently.
const THREADS: usize = 4;

type Waiters = Vec<oneshot::Sender<()>>;

/// The inodes to invalidate. Each is queued at most once, so the number of open files bounds the queue.
#[derive(Default)]
pub(super) struct PendingInodes {
    /// The queued inodes, each with the callers to notify on completion.
    waiting: BTreeMap<u64, Waiters>,
    /// The inodes that a thread is invalidating. A new request for one of them waits until that thread finishes.
    in_flight: BTreeSet<u64>,
}

impl PendingInodes {
    fn next(&mut self) -> Option<(u64, Waiters)> {
        let ino = *self.waiting.keys().find(|ino| !self.in_flight.contains(ino))?;
        self.in_flight.insert(ino);
        self.waiting.remove_entry(&ino)
    }
}

pub(super) type PageInvalidator = Worker<PendingInodes>;

/// The sending end of the queue, for [`kfs_fs::Fs`].
pub(super) struct PageQueue(Tasks<PendingInodes>);

impl PageQueue {
    /// Queues the invalidation of an inode's pages. `done` is notified when it has finished.
    pub fn drop_pages(&self, ino: u64, done: Option<oneshot::Sender<()>>) {
        self.0.add(|inodes| inodes.waiting.entry(ino).or_default().extend(done));
    }
}

pub(super) fn start(notifier: Notifier) -> io::Result<(PageInvalidator, PageQueue)> {
    let (worker, tasks) = Worker::idle();
    for _ in 0..THREADS {
        let (notifier, tasks) = (notifier.clone(), tasks.clone());
        worker.add_thread("kfs-invalidate", PendingInodes::next, move |(ino, waiters)| {
            if let Err(error) = notifier.inval_inode(INodeNo(ino), 0, 0) {
                tracing::debug!(ino, %error, "cannot invalidate the kernel's cached pages");
            }
            for done in waiters {
                // The caller may have stopped waiting.
                let _ = done.send(());
            }
            tasks.add(|inodes| {
                inodes.in_flight.remove(&ino);
            });
        })?;
    }
    Ok((worker, PageQueue(tasks)))
}
