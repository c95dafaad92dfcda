//! The table of the files that are open or have unacknowledged writes.

mod closes;
mod failed;

pub(super) use failed::{FailedWriteCursor, FailedWrites};

use super::{File, FileHandle};
use crate::context::{Context, FailureCursor};
use crate::error::FsError;
use crate::kernel::{KernelCache, Pages, PagesDropped};
use crate::locktable::LockTable;
use closes::Closes;
use kfs_base::mutex::lock;
use proto::message::Attr;
use proto::{Ino, Position, SessionId, Time};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The open files of one volume.
pub struct OpenFiles {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    locktable: LockTable,
    open: Mutex<BTreeMap<Ino, Arc<File>>>,
    closes: Closes,
}

impl OpenFiles {
    pub fn new(context: Arc<Context>, kernel: Arc<KernelCache>) -> OpenFiles {
        OpenFiles {
            context,
            kernel,
            locktable: LockTable::default(),
            open: Mutex::default(),
            closes: Closes::default(),
        }
    }

    /// The file, if it is open or has unacknowledged writes.
    pub fn get(&self, ino: Ino) -> Option<Arc<File>> {
        lock(&self.open).get(&ino).cloned()
    }

    pub fn all(&self) -> Vec<Arc<File>> {
        lock(&self.open).values().cloned().collect()
    }

    /// The session that holds a lock on the file, if any.
    pub fn locked_in(&self, ino: Ino) -> Option<SessionId> {
        self.get(ino)?.locks().session()
    }

    /// Counts a new handle of a file, and adds the file to the table if necessary.
    pub fn acquire_file(&self, ino: Ino) -> Arc<File> {
        let mut open = lock(&self.open);
        let file = open.entry(ino).or_insert_with(|| {
            self.context.client().handles().set_open(ino);
            self.kernel.file_opened(ino);
            Arc::new(File::new(ino, self.locktable.new_inode()))
        });
        file.state().handles += 1;
        file.clone()
    }

    /// Undoes one call of [`Self::acquire_file`].
    pub fn release_file(&self, file: &Arc<File>) {
        file.state().handles -= 1;
        self.forget_if_done(file);
    }

    /// Removes the file from the table once it has no handle, unacknowledged write or background unlock. Until then,
    /// the next open must find the same state to wait for them.
    pub fn forget_if_done(&self, file: &Arc<File>) {
        let mut open = lock(&self.open);
        let mut state = file.state();
        if state.writers == 0 && state.is_clean() && std::mem::take(&mut state.is_unfinished) {
            self.closes.schedule();
        }
        if state.is_clean() {
            state.unsent_access = None;
        }
        let done = state.handles == 0 && state.is_clean() && file.locks().is_idle();
        if done && open.get(&file.ino).is_some_and(|known| Arc::ptr_eq(known, file)) {
            open.remove(&file.ino);
            drop(state);
            self.context.client().handles().set_closed(file.ino);
            self.kernel.file_closed(file.ino);
        }
    }

    /// Makes a handle for a file from [`Self::acquire_file`] whose content has this version.
    pub fn open_handle(&self, file: Arc<File>, version: Position, append: bool) -> (FileHandle, Pages) {
        let bypasses = {
            let mut state = file.state();
            let bypasses = state.bypassing > 0;
            state.bypassing += u32::from(bypasses);
            bypasses
        };
        let (pages, dropped) = match bypasses {
            true => (Pages::Bypass, PagesDropped::default()),
            false => self.kernel.open_pages(file.ino, version),
        };
        (FileHandle::new(file, append, bypasses, dropped), pages)
    }

    /// Makes the first handle of a newly created file.
    pub fn create_handle(&self, attr: &Attr, append: bool, bypasses: bool) -> (FileHandle, Pages) {
        let file = self.acquire_file(attr.ino);
        file.state().bypassing += u32::from(bypasses);
        let pages = if bypasses { Pages::Bypass } else { Pages::Keep };
        if !bypasses {
            // A new file has no cached pages, so none can be stale.
            self.kernel.set_pages_version(attr.ino, attr.version);
        }
        let handle = FileHandle::new(file, append, bypasses, PagesDropped::default());
        handle.set_writable();
        (handle, pages)
    }

    /// The time of the file's last unacknowledged write. Call it before taking the metadata cache's lock.
    pub fn pending_mtime(&self, ino: Ino) -> Option<Time> {
        Some(self.get(ino)?.pending()?.mtime)
    }

    /// Fails once after a failed write that no call has reported, so that an incomplete file gets no name unnoticed.
    pub fn check_complete(&self, ino: Ino) -> Result<(), FsError> {
        let Some(file) = self.get(ino) else { return Ok(()) };
        let mut state = file.state();
        FailureCursor::new(&state.failures).check(&mut state.failures)?;
        let cursor = state.failed_writes.cursor();
        state.failed_writes.check(&cursor)
    }

    /// Whether [`Self::check_complete`] would fail for any file.
    pub fn has_incomplete_file(&self) -> bool {
        let is_incomplete = |file: &Arc<File>| {
            let state = file.state();
            state.failures.unreported().is_some() || state.failed_writes.has_unreported()
        };
        !self.context.losses().is_empty() && self.all().iter().any(is_incomplete)
    }
}
