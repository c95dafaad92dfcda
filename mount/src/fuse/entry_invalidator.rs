//! Has the kernel ask again for names and attributes that it was told it may keep, from a thread of its own: it takes a
//! name back only when no lookup, create or rename in that directory is under way, and those may wait for the server.
//!
//! What stands under a name is not dropped, it is only asked for again: dropping it would take mounts away that stand
//! there.

use fuser::{INodeNo, Notifier};
use kfs_fs::KernelForget;
use kfs_sys::worker::{Tasks, Worker};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;

type Done = Box<dyn FnOnce() + Send>;

/// What waits; each recall is taken once, and what it concerns is bounded where it was noted.
type Recalls = VecDeque<(KernelForget, Done)>;

pub(super) type EntryInvalidator = Worker<Recalls>;

/// The queue's end that [`kfs_fs::Fs`] writes to.
pub(super) struct EntryQueue(Tasks<Recalls>);

impl EntryQueue {
    pub fn forget(&self, forget: KernelForget, done: Done) {
        self.0.add(|recalls| recalls.push_back((forget, done)));
    }
}

pub(super) fn start(notifier: Notifier) -> io::Result<(EntryInvalidator, EntryQueue)> {
    let (worker, tasks) = Worker::start("kfs-forget", Recalls::pop_front, move |(forget, done)| {
        for ino in forget.inodes {
            // Attributes alone: what is negative names no pages.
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
        // The kernel does not have it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::debug!(ino, %error, "cannot invalidate the kernel's cached metadata"),
        Ok(()) => {}
    }
}
