//! Opens a database so that damage to its file is an error, never data.
//!
//! redb verifies its checksums only when it opens a file. That pass reads every page in use, so this backend remembers a
//! hash of each and compares later reads with it. Otherwise a backup or the next checkpoint would give a page that was
//! damaged since then a valid checksum. The hashes take 2 MiB of memory per GiB.

use foldhash::quality::FixedState;
use redb::backends::FileBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend, StorageError};
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The advice that errors give for a damaged database.
pub(crate) const REPAIR: &str = "copy the state of a running server with `kfs-server bootstrap`, or restore a backup \
                                 with `kfs-server restore`; if you have neither, see \"Repair\" in STORAGE.md";

const PAGE_BYTES: usize = 4096;

pub(super) fn open(path: &Path, cache_bytes: usize) -> Result<Database, DatabaseError> {
    let is_new = !path.try_exists()?;
    let file = File::options().read(true).write(true).create_new(is_new).open(path)?;
    if !is_new && file.metadata()?.len() == 0 {
        return Err(StorageError::Corrupted("the file is empty".into()).into());
    }
    let backend = VerifiedFile { path: path.to_owned(), file: FileBackend::new(file)?, hashes: Mutex::default() };
    Database::builder().set_cache_size(cache_bytes).set_check_integrity_on_open(true).create_with_backend(backend)
}

pub(crate) fn is_damage(error: &redb::Error) -> bool {
    match error {
        // No release has written an older file format.
        redb::Error::Corrupted(_) | redb::Error::RepairAborted | redb::Error::UpgradeRequired(_) => true,
        redb::Error::Io(error) => matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof),
        _ => false,
    }
}

#[derive(Debug)]
struct VerifiedFile {
    path: PathBuf,
    file: FileBackend,
    /// By page number. `None` until the page is read or written whole.
    hashes: Mutex<Vec<Option<PageHash>>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct PageHash(NonZeroU64);

impl VerifiedFile {
    fn with_hash<T>(&self, page: usize, apply: impl FnOnce(&mut Option<PageHash>) -> T) -> T {
        let mut hashes = self.hashes.lock().unwrap_or_else(PoisonError::into_inner);
        if hashes.len() <= page {
            hashes.resize(page + 1, None);
        }
        apply(&mut hashes[page])
    }
}

/// The pages that `data` at `offset` touches, each with its hash if `data` covers it.
fn pages(offset: u64, data: &[u8]) -> impl Iterator<Item = (usize, Option<PageHash>)> {
    let (first, skipped) = ((offset / PAGE_BYTES as u64) as usize, (offset % PAGE_BYTES as u64) as usize);
    let (head, rest) = data.split_at(data.len().min(PAGE_BYTES - skipped));
    let hash = |page: &[u8]| PageHash(NonZeroU64::MIN | FixedState::default().hash_one(page));
    let parts = std::iter::once(head).chain(rest.chunks(PAGE_BYTES));
    (first..).zip(parts.map(move |part| (part.len() == PAGE_BYTES).then(|| hash(part))))
}

impl StorageBackend for VerifiedFile {
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)?;
        for (page, found) in pages(offset, out) {
            if found.is_some_and(|found| self.with_hash(page, |known| *known.get_or_insert(found) != found)) {
                let reason = format!("page {page} has changed on the disk");
                // Log the damage here: redb passes the reason only to this caller, and fails all later calls without
                // it.
                tracing::error!("{} is damaged: {reason}; {REPAIR}", self.path.display());
                return Err(io::Error::new(ErrorKind::InvalidData, reason));
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let written = self.file.write(offset, data);
        for (page, hash) in pages(offset, data) {
            self.with_hash(page, |known| *known = hash.filter(|_| written.is_ok()));
        }
        written
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner).truncate((len / PAGE_BYTES as u64) as usize);
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
