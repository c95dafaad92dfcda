//! Databases in files whose disk can be full or slow, for tests.

use super::{Databases, Disk, Files};
use proto::message::DiskSpace;
use redb::backends::FileBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend};
use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock, RwLockWriteGuard};

/// A disk that a test can fill or stall. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct FaultyDisk {
    full: Arc<AtomicBool>,
    /// Each sync takes a read lock, so the write lock blocks all syncs.
    sync_gate: Arc<RwLock<()>>,
}

impl FaultyDisk {
    pub fn disk(&self) -> Disk {
        Disk { databases: Arc::new(self.clone()), ..Disk::default() }
    }

    /// Makes all later writes fail with a full disk, or succeed again.
    pub fn set(&self, full: bool) {
        self.full.store(full, Ordering::SeqCst);
    }

    /// Blocks every sync until the guard is dropped.
    pub fn block_syncs(&self) -> RwLockWriteGuard<'_, ()> {
        self.sync_gate.write().expect("nobody panics while writing")
    }

    fn ensure_space(&self) -> io::Result<()> {
        if self.full.load(Ordering::SeqCst) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl Databases for FaultyDisk {
    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        let backend = Backend { file: FileBackend::new(file), disk: self.clone() };
        Database::builder().set_cache_size(cache_bytes).create_with_backend(backend)
    }
}

/// A disk that always reports low space.
pub struct LowDisk;

impl LowDisk {
    pub fn disk() -> Disk {
        Disk { databases: Arc::new(LowDisk), ..Disk::default() }
    }
}

impl Databases for LowDisk {
    fn exists(&self, path: &Path) -> bool {
        Files.exists(path)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
        Files.open(path, cache_bytes)
    }

    fn room(&self, _: &Path) -> DiskSpace {
        DiskSpace::Short
    }
}

#[derive(Debug)]
struct Backend {
    file: FileBackend,
    disk: FaultyDisk,
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk.ensure_space()?;
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let _gate = self.disk.sync_gate.read();
        self.disk.ensure_space()?;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.disk.ensure_space()?;
        self.file.write(offset, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }
}
