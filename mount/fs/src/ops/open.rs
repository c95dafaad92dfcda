//! Opens, creates and releases file handles.

use super::attrs::Stat;
use super::names::NewNode;
use crate::error::FsError;
use crate::kernel::Pages;
use crate::{Caller, Fs};
use kfs_client::WaitLimit;
use proto::message::FileKind;
use std::pin::pin;

/// How a file is opened.
#[derive(Clone, Copy, Debug)]
pub struct OpenHow {
    /// `O_APPEND`.
    pub append: bool,
    /// Not `O_WRONLY`: content is worth fetching ahead.
    pub reads: bool,
}

impl OpenHow {
    pub fn of_flags(flags: i32) -> OpenHow {
        OpenHow { append: flags & libc::O_APPEND != 0, reads: flags & libc::O_ACCMODE != libc::O_WRONLY }
    }
}

/// How a file is created.
#[derive(Clone, Copy, Debug, Default)]
pub struct CreateHow {
    /// `O_APPEND`.
    pub append: bool,
    /// The handle is write-only and not `O_SYNC`, so its writes may bypass the kernel's page cache.
    pub may_bypass: bool,
}

/// A file that has just been opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened {
    pub handle: u64,
    pub pages: Pages,
}

impl Fs {
    /// Opens a file for reading and writing. The handle sees all that another mount wrote before its last close.
    pub async fn open(&self, ino: u64, append: bool, timeout: &WaitLimit) -> Result<Opened, FsError> {
        self.open_as(ino, OpenHow { append, reads: true }, timeout).await
    }

    /// Like [`Fs::open`], but a write-only open prefetches no content.
    pub async fn open_as(&self, ino: u64, how: OpenHow, timeout: &WaitLimit) -> Result<Opened, FsError> {
        let ino = self.ino(ino);
        let volume = self.volume();
        // Register the file before the request, so that a notification of its last unlink finds it open.
        let file = volume.writer().acquire_file(ino);
        let request = pin!(volume.lookahead().open_version(ino, how.reads, timeout));
        let stale = || volume.meta().last_attr(ino).filter(|_| how.reads).map(|attr| Ok(attr.version));
        match volume.context().or_stale(request, stale).await {
            Ok(version) => {
                let (handle, pages) = volume.writer().open_handle(file, version, how.append);
                Ok(Opened { handle: self.inner.handles.add_file(handle), pages })
            }
            Err(error) => {
                volume.writer().release_file(&file);
                Err(error)
            }
        }
    }

    /// Creates and opens a file. Fails with `Exists` if another client has created the name meanwhile.
    pub async fn create(
        &self,
        who: Caller,
        dir: u64,
        name: &[u8],
        mode: u32,
        how: CreateHow,
        timeout: &WaitLimit,
    ) -> Result<(Stat, Opened), FsError> {
        let node = NewNode { kind: FileKind::File, mode, rdev: 0 };
        let bypasses = self.inner.kernel.count_create() && how.may_bypass;
        let _writing = self.volume().writer().path_write();
        let attr = self.create_inode(who, self.ino(dir), name, node, None, timeout).await?;
        let (handle, pages) = self.volume().writer().create_handle(&attr, how.append, bypasses);
        Ok((self.stat(&attr), Opened { handle: self.inner.handles.add_file(handle), pages }))
    }

    /// Lets the change feed record closes. The caller must then use [`Fs::note_access_mode`].
    pub fn enable_close_reports(&self) {
        self.volume().writer().enable_close_reports();
    }

    /// Records a handle as writable if its open(2) flags say so. While it is open, the change feed reports no close of
    /// the file, and `kfs share` does not move it.
    pub fn note_access_mode(&self, handle: u64, flags: i32) {
        if flags & libc::O_ACCMODE != libc::O_RDONLY
            && let Ok(handle) = self.inner.handles.file(handle)
        {
            handle.keep_write_access(self.client().write_access(handle.ino()));
            handle.set_writable();
            if flags & libc::O_ACCMODE == libc::O_RDWR {
                handle.file().set_mappable();
            }
        }
    }

    /// `O_NOATIME`: reads through this handle do not update atime.
    pub fn keep_atime(&self, handle: u64) {
        if let Ok(handle) = self.inner.handles.file(handle) {
            handle.keep_atime();
        }
    }

    /// Releases a handle after its last close(). Remaining writes and unlocks finish in the background.
    pub fn release(&self, handle: u64) -> Result<(), FsError> {
        let (number, (handle, pattern)) = (handle, self.inner.handles.remove_file(handle)?);
        let volume = self.volume();
        volume.lookahead().record_close(handle.ino(), &pattern);
        volume.locks().unlock_handle(number, &handle);
        volume.writer().close_handle(&handle);
        Ok(())
    }
}
