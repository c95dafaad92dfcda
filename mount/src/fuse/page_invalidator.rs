//! Drops the kernel's pages of inodes that others have changed, from threads of
//! their own: the kernel lets the caller wait for pages that are just being read, so
//! no operation, no promise's confirmation and no other inode may wait for it.

use fuser::{INodeNo, Notifier};
use kfs_sys::worker::{Tasks, Worker};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tokio::sync::oneshot;

/// Inodes whose pages are dropped side by side.
const THREADS: usize = 4;

type Waiters = Vec<oneshot::Sender<()>>;

/// Inodes that wait for it, each at most once, so it is bounded by the open files.
#[derive(Default)]
pub(super) struct PendingInodes {
    /// Each with those who want to know when it is done.
    waiting: BTreeMap<u64, Waiters>,
    /// These are being seen to. What is asked for meanwhile comes behind that.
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

/// The queue's end that [`kfs_fs::Fs`] writes to.
pub(super) struct PageQueue(Tasks<PendingInodes>);

impl PageQueue {
    /// Asks for it; somebody wants to know when it is done.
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
                // Whoever has given up does not look.
                let _ = done.send(());
            }
            tasks.add(|inodes| {
                inodes.in_flight.remove(&ino);
            });
        })?;
    }
    Ok((worker, PageQueue(tasks)))
}
