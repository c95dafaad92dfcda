//! Open files: their handles, and the calls on them.

mod allocate;
mod locks;
mod read;
mod removed;
mod sync;
mod warm;
mod write;

pub use allocate::COPIED_HERE_BYTES;
pub use write::WriteHow;

use crate::attributes::Attributes;
use crate::cached::CachedView;
use crate::chunks::Chunks;
use crate::context::Context;
use crate::error::FsError;
use crate::handles::{HandleNumbers, Handles};
use crate::kernel::{KernelCache, Pages};
use crate::locks::Locks;
use crate::lookahead::{Lookahead, ReadPattern};
use crate::meta::{Bursts, Changes, Meta};
use crate::names::{Names, NewNode};
use crate::quota::Quota;
use crate::read::FileReader;
use crate::saves::Saves;
use crate::stats::{Caller, Stat, Stats};
use crate::volume::Volume;
use crate::write::{FileHandle, Writer};
use kfs_client::WaitLimit;
use proto::Ino;
use proto::message::FileKind;
use std::pin::pin;
use std::sync::Arc;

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

/// The calls on open files. Owns their handles.
pub struct Files {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    chunks: Arc<Chunks>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    bursts: Arc<Bursts>,
    writer: Arc<Writer>,
    lookahead: Arc<Lookahead>,
    locks: Arc<Locks>,
    reader: Arc<FileReader>,
    stats: Arc<Stats>,
    saves: Arc<Saves>,
    quota: Arc<Quota>,
    cached: Arc<CachedView>,
    attributes: Arc<Attributes>,
    names: Arc<Names>,
    handles: Handles<(Arc<FileHandle>, ReadPattern)>,
}

impl Files {
    pub(crate) fn new(
        volume: &Volume,
        cached: Arc<CachedView>,
        attributes: Arc<Attributes>,
        names: Arc<Names>,
        numbers: HandleNumbers,
    ) -> Files {
        Files {
            context: volume.context.clone(),
            kernel: volume.kernel.clone(),
            chunks: volume.chunks.clone(),
            meta: volume.meta.clone(),
            changes: volume.changes.clone(),
            bursts: volume.bursts.clone(),
            writer: volume.writer.clone(),
            lookahead: volume.lookahead.clone(),
            locks: volume.locks.clone(),
            reader: volume.reader.clone(),
            stats: volume.stats.clone(),
            saves: volume.saves.clone(),
            quota: volume.quota.clone(),
            cached,
            attributes,
            names,
            handles: Handles::new(numbers),
        }
    }

    /// Opens a file for reading and writing. The handle sees all that another mount wrote before its last close.
    pub async fn open(&self, ino: u64, append: bool, timeout: &WaitLimit) -> Result<Opened, FsError> {
        self.open_as(ino, OpenHow { append, reads: true }, timeout).await
    }

    /// Like [`Self::open`], but a write-only open prefetches no content.
    pub async fn open_as(&self, ino: u64, how: OpenHow, timeout: &WaitLimit) -> Result<Opened, FsError> {
        let ino = self.kernel.ino(ino);
        // Register the file before the request, so that a notification of its last unlink finds it open.
        let file = self.writer.files().acquire_file(ino);
        let request = pin!(self.lookahead.open_version(ino, how.reads, timeout));
        let stale = || self.meta.cache().last_attr(ino).filter(|_| how.reads).map(|attr| Ok(attr.version));
        match self.context.or_stale(request, stale).await {
            Ok(version) => {
                let (handle, pages) = self.writer.files().open_handle(file, version, how.append);
                Ok(Opened { handle: self.add_handle(handle), pages })
            }
            Err(error) => {
                self.writer.files().release_file(&file);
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
        let bypasses = self.kernel.count_create() && how.may_bypass;
        let _writing = self.writer.files().path_write();
        let attr = self.names.create_inode(who, self.kernel.ino(dir), name, node, None, timeout).await?;
        let (handle, pages) = self.writer.files().create_handle(&attr, how.append, bypasses);
        Ok((self.stats.stat(&attr), Opened { handle: self.add_handle(handle), pages }))
    }

    /// Records a handle as writable if its open(2) flags say so. While it is open, the change feed reports no close of
    /// the file, and `kfs share` does not move it.
    pub fn note_access_mode(&self, handle: u64, flags: i32) {
        if flags & libc::O_ACCMODE != libc::O_RDONLY
            && let Ok(handle) = self.handle(handle)
        {
            handle.keep_write_access(self.context.client().handles().write_access(handle.ino()));
            handle.set_writable();
            self.context.client().handles().follow_size(handle.ino(), self.acknowledged_size(handle.ino()));
            if flags & libc::O_ACCMODE == libc::O_RDWR {
                handle.file().set_mappable();
            }
        }
    }

    /// `O_NOATIME`: reads through this handle do not update atime.
    pub fn keep_atime(&self, handle: u64) {
        if let Ok(handle) = self.handle(handle) {
            handle.keep_atime();
        }
    }

    /// Releases a handle after its last close(). Remaining writes and unlocks finish in the background.
    pub fn release(&self, number: u64) -> Result<(), FsError> {
        let (handle, pattern) = self.handles.remove(number)?;
        self.lookahead.record_close(handle.ino(), &pattern);
        self.locks.unlock_handle(number, &handle);
        self.writer.close_handle(&handle);
        Ok(())
    }

    /// Updates atime when a file is opened for reading with its pages kept, because the kernel may serve all its reads.
    pub fn opened_to_read(&self, handle: u64) {
        if let Ok(handle) = self.handle(handle) {
            let ino = handle.ino();
            // The kernel invalidates its cached atime only after reads that reach the mount.
            if self.stats.record_access(ino) {
                self.kernel.attributes_changed(ino);
            }
        }
    }

    /// Creates and opens a file without a name. [`crate::Names::link`] can name it while it is open.
    pub async fn tmpfile(
        &self,
        who: Caller,
        dir: u64,
        mode: u32,
        append: bool,
        timeout: &WaitLimit,
    ) -> Result<(Stat, Opened), FsError> {
        let attr = self.names.create_tmpfile(who, dir, mode, timeout).await?;
        let (handle, pages) = self.writer.files().create_handle(&attr, append, false);
        handle.file().set_tmpfile(true);
        Ok((self.stats.stat(&attr), Opened { handle: self.add_handle(handle), pages }))
    }

    pub(crate) fn has_handles(&self) -> bool {
        !self.handles.is_empty()
    }

    /// The cached size, or 0 if that may include a change which the server lacks.
    fn acknowledged_size(&self, ino: Ino) -> u64 {
        if self.changes.last_extent_change(ino).is_some() {
            return 0;
        }
        self.meta.cache().last_attr(ino).map_or(0, |attr| attr.size)
    }

    fn add_handle(&self, handle: FileHandle) -> u64 {
        self.handles.add((Arc::new(handle), ReadPattern::default()))
    }

    fn handle(&self, number: u64) -> Result<Arc<FileHandle>, FsError> {
        self.handles.map(number, |(handle, _)| handle.clone())
    }
}
