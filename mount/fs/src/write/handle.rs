//! The state of one open(2) call, and its creation and release.

use super::Writer;
use super::failed::FailedWriteCursor;
use super::file::File;
use crate::context::FailureCursor;
use crate::error::FsError;
use crate::kernel::{Pages, PagesDropped};
use crate::locktable::LostFlag;
use kfs_client::WriteAccess;
use proto::message::Attr;
use proto::{Ino, Position};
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
    fn new(file: Arc<File>, append: bool, bypasses: bool, dropped: PagesDropped) -> FileHandle {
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

    /// Releases a handle. Buffered data is sent in the background.
    pub fn close_handle(self: &Arc<Self>, handle: &FileHandle) {
        let is_clean = {
            let mut state = handle.file.state();
            state.bypassing -= u32::from(handle.bypasses);
            state.writers -= u32::from(handle.is_writable.load(Ordering::Relaxed));
            if handle.write_access.get().is_some() && state.unsent_bytes() > 0 {
                state.unsent_access = Some(self.context.client().write_access(handle.ino()));
            }
            state.is_clean()
        };
        if !is_clean {
            self.send_all(&handle.file);
        }
        self.release_file(&handle.file);
    }
}
