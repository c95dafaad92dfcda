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

type Told = Vec<oneshot::Sender<()>>;

/// Inodes that wait for it, each at most once, so it is bounded by the open files.
#[derive(Default)]
pub(super) struct Inodes {
    /// Each with those who want to know when it is done.
    waiting: BTreeMap<u64, Told>,
    /// These are being seen to. What is asked for meanwhile comes behind that.
    under_way: BTreeSet<u64>,
}

impl Inodes {
    fn next(&mut self) -> Option<(u64, Told)> {
        let ino = *self.waiting.keys().find(|ino| !self.under_way.contains(ino))?;
        self.under_way.insert(ino);
        self.waiting.remove_entry(&ino)
    }
}

pub(super) type Invalidator = Worker<Inodes>;

/// The queue's end that [`kfs_fs::Fs`] writes to.
pub(super) struct KernelPages(Tasks<Inodes>);

impl KernelPages {
    /// Asks for it; somebody wants to know when it is done.
    pub fn drop_pages(&self, ino: u64, done: Option<oneshot::Sender<()>>) {
        self.0.add(|inodes| inodes.waiting.entry(ino).or_default().extend(done));
    }
}

pub(super) fn start(notifier: Notifier) -> io::Result<(Invalidator, KernelPages)> {
    let (worker, tasks) = Worker::idle();
    for _ in 0..THREADS {
        let (notifier, tasks) = (notifier.clone(), tasks.clone());
        worker.add_thread("kfs-invalidate", Inodes::next, move |(ino, told)| {
            if let Err(error) = notifier.inval_inode(INodeNo(ino), 0, 0) {
                tracing::debug!(ino, %error, "cannot invalidate the kernel's cached pages");
            }
            for done in told {
                // Whoever has given up does not look.
                let _ = done.send(());
            }
            tasks.add(|inodes| {
                inodes.under_way.remove(&ino);
            });
        })?;
    }
    Ok((worker, KernelPages(tasks)))
}
