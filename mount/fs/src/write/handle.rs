//! The state of one open(2) call, and its creation and release.

use super::Writer;
use super::file::File;
use super::open_files::FailedWriteCursor;
use crate::context::FailureCursor;
use crate::error::FsError;
use crate::kernel::PagesDropped;
use crate::locktable::LostFlag;
use kfs_client::WriteAccess;
use proto::Ino;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// One open() of a file.
pub struct FileHandle {
    pub(super) file: Arc<File>,
    /// Writes go to the end of the file, wherever that is.
    pub(super) append: bool,
    /// The handle's I/O bypasses the kernel's page cache.
    pub(super) bypasses: bool,
    keeps_atime: AtomicBool,
    write_access: OnceLock<WriteAccess>,
    is_writable: AtomicBool,
    /// Set when a lock taken through this handle is lost.
    lost: LostFlag,
    /// Tracks which of the file's write-back errors this handle has reported.
    pub(super) failure_cursor: FailureCursor,
    pub(super) failed_write_cursor: FailedWriteCursor,
    /// Whether the kernel has dropped stale pages for this open. The handle's first use confirms that.
    dropped: PagesDropped,
}

impl FileHandle {
    pub(super) fn new(file: Arc<File>, append: bool, bypasses: bool, dropped: PagesDropped) -> FileHandle {
        let failure_cursor = FailureCursor::new(&file.state().failures);
        let failed_write_cursor = file.state().failed_writes.cursor();
        FileHandle {
            file,
            append,
            bypasses,
            keeps_atime: AtomicBool::new(false),
            write_access: OnceLock::new(),
            is_writable: AtomicBool::new(false),
            lost: LostFlag::default(),
            failure_cursor,
            failed_write_cursor,
            dropped,
        }
    }

    /// Records a use of the handle. Its open(2) has then returned, so the kernel has dropped any stale pages.
    pub fn used(&self) {
        self.dropped.confirm();
    }

    /// Whether the handle has `O_NOATIME`.
    pub fn keeps_atime(&self) -> bool {
        self.keeps_atime.load(Ordering::Relaxed)
    }

    pub fn lost_flag(&self) -> &LostFlag {
        &self.lost
    }

    pub fn file(&self) -> &Arc<File> {
        &self.file
    }

    pub fn ino(&self) -> Ino {
        self.file.ino
    }

    /// Whether the handle was opened with `O_APPEND`.
    pub fn appends(&self) -> bool {
        self.append
    }

    /// Whether its I/O bypasses the kernel's page cache.
    pub fn bypasses(&self) -> bool {
        self.bypasses
    }

    pub(crate) fn keep_write_access(&self, access: WriteAccess) {
        self.write_access.get_or_init(|| access);
    }

    /// Counts the handle as a writer, so the change feed reports no close of the file while it is open.
    pub fn set_writable(&self) {
        let mut state = self.file.state();
        state.writers += u32::from(!self.is_writable.swap(true, Ordering::Relaxed));
        state.is_unfinished = true;
    }

    /// Applies `O_NOATIME`.
    pub fn keep_atime(&self) {
        self.keeps_atime.store(true, Ordering::Relaxed);
    }

    /// Fails with an earlier error that this handle has yet to report.
    pub fn check_failures(&self) -> Result<(), FsError> {
        let mut state = self.file.state();
        self.failure_cursor.check(&mut state.failures)?;
        // A failed write does not concern the programs that only read the file.
        match self.is_writable.load(Ordering::Relaxed) {
            true => state.failed_writes.check(&self.failed_write_cursor),
            false => Ok(()),
        }
    }
}

impl Writer {
    /// Releases a handle. Buffered data is sent in the background.
    pub fn close_handle(self: &Arc<Self>, handle: &FileHandle) {
        let is_clean = {
            let mut state = handle.file.state();
            state.bypassing -= u32::from(handle.bypasses);
            state.writers -= u32::from(handle.is_writable.load(Ordering::Relaxed));
            if handle.write_access.get().is_some() && state.unsent_bytes() > 0 {
                state.unsent_access = Some(self.context.client().handles().write_access(handle.ino()));
            }
            state.is_clean()
        };
        if !is_clean {
            self.send_all(&handle.file);
        }
        self.files.release_file(&handle.file);
    }
}
