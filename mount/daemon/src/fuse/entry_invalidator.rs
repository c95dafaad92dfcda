//! Invalidates the kernel's cached directory entries and attributes.
//!
//! This needs its own thread: the kernel blocks the invalidation while a lookup, create or rename is in flight in that
//! directory, and those may wait for the server.
//!
//! Entries are expired instead of dropped, because dropping an entry detaches the mounts below it.

use fuser::{INodeNo, Notifier};
use kfs_fs::KernelInvalidation;
use kfs_sys::worker::{Tasks, Worker};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;

type Done = Box<dyn FnOnce() + Send>;

/// The pending invalidations. Each recall is queued once, and the filesystem bounds its size.
type Recalls = VecDeque<(KernelInvalidation, Done)>;

pub(super) type EntryInvalidator = Worker<Recalls>;

/// The sending end of the queue, for [`kfs_fs::Fs`].
pub(super) struct EntryQueue(Tasks<Recalls>);

impl EntryQueue {
    pub fn forget(&self, forget: KernelInvalidation, done: Done) {
        self.0.add(|recalls| recalls.push_back((forget, done)));
    }
}

pub(super) fn start(notifier: Notifier) -> io::Result<(EntryInvalidator, EntryQueue)> {
    let (worker, tasks) = Worker::start("kfs-forget", Recalls::pop_front, move |(forget, done)| {
        for ino in forget.inodes {
            // A negative offset invalidates only the attributes, not the pages.
            log_failure(notifier.inval_inode(INodeNo(ino), -1, 0), ino);
        }
        for (dir, name) in forget.names {
            log_failure(notifier.expire_entry(INodeNo(dir), OsStr::from_bytes(name.as_bytes())), dir);
        }
        done();
    })?;
    Ok((worker, EntryQueue(tasks)))
}

fn log_failure(result: io::Result<()>, ino: u64) {
    match result {
        // The kernel has not cached the inode or entry.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::debug!(ino, %error, "cannot invalidate the kernel's cached metadata"),
        Ok(()) => {}
    }
}
