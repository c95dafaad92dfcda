//! The files that programs have open: their handles, their writers and their locks.

use super::{OpenInode, Session, Submitted, WriteAccess};
use crate::journal::OpenSlot;
use kfs_base::mutex::lock;
use proto::clock::monotonic_ms;
use proto::message::FeedRequest;
use proto::{Ino, Position, SessionId};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

pub struct Handles {
    session: Arc<Session>,
    /// See [`Handles::interrupted_files`]. A home and its shares have one set.
    interrupted: Arc<Mutex<BTreeSet<Ino>>>,
}

impl Handles {
    pub(crate) fn new(session: Arc<Session>, home: Option<&Handles>) -> Handles {
        let interrupted = home.map_or_else(Arc::default, |home| Arc::clone(&home.interrupted));
        lock(&interrupted).extend(session.retention.open_files().iter().flat_map(|list| list.abandoned()));
        Handles { session, interrupted }
    }

    /// Counts a new handle. While it is open, leases are renewed and the inode survives its last unlink.
    pub fn set_open(&self, ino: Ino) {
        self.session.set_open(ino);
    }

    /// Makes writes to an open file fail if a restore shortens it. `size` is what the server has last reported.
    pub fn follow_size(&self, ino: Ino, size: u64) {
        self.session.follow_size(ino, size);
    }

    /// Counts a closed handle. Closing the last handle of an unlinked inode releases the inode.
    pub fn set_closed(&self, ino: Ino) {
        self.session.set_closed(ino);
    }

    /// Returns a guard that delays the release of unlinked inodes. Call this before a lookup with [`proto::message::Extension::Open`].
    pub fn expect_open_inode(&self) -> OpenInode {
        OpenInode::expect(&self.session)
    }

    pub fn write_access(&self, ino: Ino) -> WriteAccess {
        let slot = self.session.retention.open_files().and_then(|list| list.add(ino));
        self.session.writers.add(ino, slot)
    }

    /// Lists a file that is being created as open for writing, until it has a handle with [`Handles::write_access`].
    pub fn creating_file(&self) -> Option<OpenSlot> {
        self.session.retention.open_files()?.add_new_file()
    }

    /// Submits [`FeedRequest::Writing`] behind all earlier requests.
    pub fn report_writing(&self, files: Vec<Ino>, seen: Position) -> Submitted {
        // Until a killed mount's journal is replayed, this would also close the files that it left open.
        let is_early = self.session.retention.open_files().is_some_and(|list| list.has_abandoned());
        self.session.report(if is_early { FeedRequest::start_reports() } else { FeedRequest::Writing { files, seen } })
    }

    /// The files that killed mounts had open for writing, in the home and all shares that were opened through it.
    pub fn interrupted_files(&self) -> Vec<Ino> {
        lock(&self.interrupted).iter().copied().collect()
    }

    /// Adds a file to [`Handles::interrupted_files`], or removes it once the user has been told.
    pub fn set_interrupted(&self, ino: Ino, is_interrupted: bool) {
        let mut files = lock(&self.interrupted);
        if is_interrupted {
            files.insert(ino)
        } else {
            files.remove(&ino)
        };
    }

    /// The session id that a file's valid locks carry. It outlasts its session while the locks are or may be reclaimed.
    pub fn lock_session(&self, ino: Ino) -> Option<SessionId> {
        self.session.inspect(|core| core.status().lock_session(ino))
    }

    /// Whether the server is sure to hold the locks that are not known to be lost.
    pub fn are_locks_confirmed(&self) -> bool {
        self.session.inspect(|core| !core.is_reclaiming() && self.session.leases.table.are_valid(monotonic_ms()))
    }
}
