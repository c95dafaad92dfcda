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
mod delegated;
mod dirty;
mod file;
mod flush;
mod handle;
mod open_files;
mod prefault;
mod through;
mod upload;
mod writeback;

pub use file::{File, Pending, Progress};
pub use handle::FileHandle;
pub use open_files::OpenFiles;
pub use writeback::WriteAttempt;

use crate::chunks::Chunks;
use crate::context::Context;
use crate::kernel::KernelCache;
use crate::meta::{Changes, Meta};
use budget::Budget;
use std::sync::{Arc, Mutex};
use tokio::sync::futures::Notified;
use writeback::DirtyFiles;

/// The write-back state of one volume.
pub struct Writer {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    chunks: Arc<Chunks>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    files: Arc<OpenFiles>,
    budget: Budget,
    dirty_files: Mutex<DirtyFiles>,
}

impl Writer {
    pub fn new(
        context: Arc<Context>,
        kernel: Arc<KernelCache>,
        chunks: Arc<Chunks>,
        meta: Arc<Meta>,
        changes: Arc<Changes>,
        sibling: Option<&Writer>,
    ) -> Writer {
        Writer {
            files: Arc::new(OpenFiles::new(context.clone(), kernel.clone())),
            budget: sibling.map_or_else(|| Budget::new(context.config().dirty_bytes), |other| other.budget.sibling()),
            dirty_files: Mutex::default(),
            context,
            kernel,
            chunks,
            meta,
            changes,
        }
    }

    pub fn files(&self) -> &Arc<OpenFiles> {
        &self.files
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
}
