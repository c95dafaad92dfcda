//! Buffers writes and sends them to the server in order. Owns the table of open files.
//!
//! Every write takes one path: `try_write`, dirty ranges, write batches, encryption and upload, `send_ready`, the
//! reply. The reply updates the caches before the buffer is released, so a reader always finds the data in one of them.
//!
//! An unacknowledged write is *in doubt* if this mount has not held the content lease throughout: another client may
//! have overwritten the data, or moved the offset of an append. Reads and stats then wait for the write's reply.
//!
//! Lock order: the file table, one file's state, then the metadata cache or the list of dirty files.

mod abandon;
mod batch;
mod budget;
mod closes;
mod delegated;
mod dirty;
mod failed;
mod file;
mod flush;
mod handle;
mod prefault;
mod through;
mod upload;
mod writeback;

pub use file::{File, Pending, Progress};
pub use handle::FileHandle;
pub use writeback::WriteAttempt;

use crate::chunks::Chunks;
use crate::context::Context;
use crate::kernel::KernelCache;
use crate::locktable::LockTable;
use crate::meta::Meta;
use budget::Budget;
use closes::Closes;
use proto::mutex::lock;
use proto::{Ino, SessionId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::sync::futures::Notified;
use upload::UploadSlots;
use writeback::DirtyFiles;

/// The write-back state of one volume.
pub struct Writer {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    chunks: Arc<Chunks>,
    locktable: Arc<LockTable>,
    meta: Arc<Meta>,
    files: Files,
    closes: Closes,
    budget: Budget,
    dirty_files: Mutex<DirtyFiles>,
    uploads: UploadSlots,
}

impl Writer {
    pub fn new(
        context: Arc<Context>,
        kernel: Arc<KernelCache>,
        chunks: Arc<Chunks>,
        locktable: Arc<LockTable>,
        meta: Arc<Meta>,
        sibling: Option<&Writer>,
    ) -> Writer {
        Writer {
            files: Files::default(),
            closes: Closes::default(),
            budget: sibling.map_or_else(|| Budget::new(context.config().dirty_bytes), |other| other.budget.sibling()),
            dirty_files: Mutex::default(),
            uploads: UploadSlots::default(),
            context,
            kernel,
            chunks,
            locktable,
            meta,
        }
    }

    /// The session that holds a lock on the file, if any.
    pub fn locked_in(&self, ino: Ino) -> Option<SessionId> {
        self.files.get(ino)?.locks().session()
    }

    /// Counts a new handle of a file, and adds the file to the table if necessary.
    pub fn acquire_file(&self, ino: Ino) -> Arc<File> {
        let mut open = lock(&self.files.open);
        let file = open.entry(ino).or_insert_with(|| {
            self.context.client().set_open(ino);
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
        let mut open = lock(&self.files.open);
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
            self.context.client().set_closed(file.ino);
            self.kernel.file_closed(file.ino);
        }
    }

    /// Resolves when buffer space is next released.
    pub fn buffer_freed(&self) -> Notified<'_> {
        self.budget.freed()
    }

    pub fn can_buffer(&self, bytes: u64) -> bool {
        self.budget.has_free(bytes)
    }

    pub fn has_buffered_data(&self) -> bool {
        self.budget.used() > 0
    }

    /// The file, if it is open or has unacknowledged writes.
    pub fn file(&self, ino: Ino) -> Option<Arc<File>> {
        self.files.get(ino)
    }

    pub fn all_files(&self) -> Vec<Arc<File>> {
        self.files.all()
    }
}

/// The table of open files.
#[derive(Default)]
struct Files {
    open: Mutex<BTreeMap<Ino, Arc<File>>>,
}

impl Files {
    fn get(&self, ino: Ino) -> Option<Arc<File>> {
        lock(&self.open).get(&ino).cloned()
    }

    fn all(&self) -> Vec<Arc<File>> {
        lock(&self.open).values().cloned().collect()
    }
}
