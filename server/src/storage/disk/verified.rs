//! Opens a database so that damage to its file is an error, never data.
//!
//! redb verifies its checksums only when it opens a file. That pass reads every page in use, so this backend remembers a
//! hash of each and compares later reads with it. Otherwise a backup or the next checkpoint would give a page that was
//! damaged since then a valid checksum. The hashes take 2 MiB of memory per GiB.
//!
//! A server saves the hashes at a clean stop. Its next start skips redb's pass, and compares all pages in the background.

use super::saved_hashes::{self, Hashes};
use foldhash::quality::FixedState;
use kfs_base::mutex::lock;
use redb::backends::FileBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend, StorageError};
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// The advice that errors give for a damaged database.
pub(crate) const REPAIR: &str = "copy the state of a running server with `kfs-server bootstrap`, or restore a backup \
                                 with `kfs-server restore`; if you have neither, see \"Repair\" in the manual's \
                                 server/docs/recovery.md";

pub(super) const PAGE_BYTES: usize = 4096;
const PAGES_PER_BACKGROUND_READ: usize = 256;

/// The background verification of one server's databases.
#[derive(Debug, Default)]
pub(super) struct Background {
    /// Files take turns, so that a hard disk reads in sequence.
    turn: Mutex<()>,
    /// The first damaged file, and the reason.
    pub damage: OnceLock<(PathBuf, String)>,
}

/// Verifies the whole file first, unless it has saved hashes and `background` can take that work.
pub(super) fn open(
    path: &Path,
    cache_bytes: usize,
    background: Option<&Arc<Background>>,
) -> Result<Database, DatabaseError> {
    // Commands such as `check` renew the hashes, but leave none in a backup or under a new database's temporary name.
    let saves_hashes = path.try_exists()? && (background.is_some() || saved_hashes::exist(path));
    let hashes = saved_hashes::take(path).filter(|_| background.is_some());
    let resumed = hashes.and_then(|hashes| open_with(path, cache_bytes, Some(hashes), true).ok());
    let is_resumed = resumed.is_some();
    let (database, file) = resumed.map_or_else(|| open_with(path, cache_bytes, None, saves_hashes), Ok)?;
    if let Some(background) = background.map(|background| file.background.get_or_init(|| background.clone()).clone())
        && is_resumed
    {
        std::thread::Builder::new().name("kfs-verify".into()).spawn(move || background.verify(&file))?;
    }
    Ok(database)
}

fn open_with(
    path: &Path,
    cache_bytes: usize,
    hashes: Option<Hashes>,
    saves_hashes: bool,
) -> Result<(Database, Arc<VerifiedFile>), DatabaseError> {
    let is_new = !path.try_exists()?;
    let file = File::options().read(true).write(true).create_new(is_new).open(path)?;
    if !is_new && file.metadata()?.len() == 0 {
        return Err(StorageError::Corrupted("the file is empty".into()).into());
    }
    let mut builder = Database::builder();
    builder.set_cache_size(cache_bytes).set_check_integrity_on_open(hashes.is_none());
    let file = Arc::new(VerifiedFile {
        path: path.to_owned(),
        file: FileBackend::new(file),
        hashes: Mutex::new(hashes.unwrap_or_default()),
        saves_hashes: AtomicBool::new(false),
        background: OnceLock::new(),
    });
    let database = builder.create_with_backend(Backend(file.clone()))?;
    // Only now, because a failed verification closes the file too, and has hashed its damaged pages.
    file.saves_hashes.store(saves_hashes, Ordering::SeqCst);
    Ok((database, file))
}

impl Background {
    fn verify(&self, file: &VerifiedFile) {
        let _turn = lock(&self.turn);
        let pages = lock(&file.hashes).len();
        let mut starts = (0..pages).step_by(PAGES_PER_BACKGROUND_READ);
        if let Some(page) = starts.find_map(|first| file.changed_page_from(first)) {
            file.report_damage(page);
        }
    }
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
    /// Empty once the file is closed.
    hashes: Mutex<Hashes>,
    /// Cleared by damage and by failed writes, so that the next start verifies the whole file.
    saves_hashes: AtomicBool,
    /// Is told of damage once the file is open.
    background: OnceLock<Arc<Background>>,
}

#[derive(Debug)]
struct Backend(Arc<VerifiedFile>);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PageHash(pub NonZeroU64);

impl PageHash {
    pub fn of(page: &[u8]) -> PageHash {
        PageHash(NonZeroU64::MIN | FixedState::default().hash_one(page))
    }
}

impl VerifiedFile {
    fn with_hash<T>(&self, page: usize, apply: impl FnOnce(&mut Option<PageHash>) -> T) -> T {
        let mut hashes = lock(&self.hashes);
        if hashes.len() <= page {
            hashes.resize(page + 1, None);
        }
        apply(&mut hashes[page])
    }

    /// The first page of one background read that is unreadable or differs from its hash.
    fn changed_page_from(&self, first: usize) -> Option<usize> {
        let known: Hashes = lock(&self.hashes).iter().skip(first).take(PAGES_PER_BACKGROUND_READ).copied().collect();
        let found = self.hash_pages(first, known.iter().rposition(Option::is_some)? + 1);
        let differing = (first..).zip(known).zip(found).filter(|((_, known), found)| known.is_some() && known != found);
        // A write forgets a page's hash first, so a second read under the lock cannot overlap one.
        differing.map(|((page, _), _)| page).find(|page| {
            let hashes = lock(&self.hashes);
            hashes.get(*page).is_some_and(|known| known.is_some() && self.hash_pages(*page, 1) != [*known])
        })
    }

    fn hash_pages(&self, first: usize, count: usize) -> Hashes {
        let mut data = vec![0; count * PAGE_BYTES];
        let is_read = self.file.read((first * PAGE_BYTES) as u64, &mut data).is_ok();
        data.chunks(PAGE_BYTES).map(|page| is_read.then(|| PageHash::of(page))).collect()
    }

    /// Records the damage, because redb passes the reason only to one caller and fails all later calls without it.
    fn report_damage(&self, page: usize) -> String {
        self.saves_hashes.store(false, Ordering::SeqCst);
        let reason = format!("page {page} has changed on the disk");
        tracing::error!("{} is damaged: {reason}; {REPAIR}", self.path.display());
        if let Some(background) = self.background.get() {
            background.damage.get_or_init(|| (self.path.clone(), reason.clone()));
        }
        reason
    }

    fn distrust_after(&self, result: Result<(), BackendError>) -> Result<(), BackendError> {
        result.inspect_err(|_| self.saves_hashes.store(false, Ordering::SeqCst))
    }
}

/// The pages that `data` at `offset` touches, each with its hash if `data` covers it.
fn pages(offset: u64, data: &[u8]) -> impl Iterator<Item = (usize, Option<PageHash>)> {
    let (first, skipped) = ((offset / PAGE_BYTES as u64) as usize, (offset % PAGE_BYTES as u64) as usize);
    let (head, rest) = data.split_at(data.len().min(PAGE_BYTES - skipped));
    let parts = std::iter::once(head).chain(rest.chunks(PAGE_BYTES));
    (first..).zip(parts.map(move |part| (part.len() == PAGE_BYTES).then(|| PageHash::of(part))))
}

impl StorageBackend for Backend {
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.distrust_after(self.0.file.read(offset, out))?;
        for (page, found) in pages(offset, out) {
            if found.is_some_and(|found| self.0.with_hash(page, |known| *known.get_or_insert(found) != found)) {
                return Err(io::Error::new(ErrorKind::InvalidData, self.0.report_damage(page)).into());
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let pages = Vec::from_iter(pages(offset, data));
        pages.iter().for_each(|(page, _)| self.0.with_hash(*page, |known| *known = None));
        self.0.distrust_after(self.0.file.write(offset, data))?;
        pages.into_iter().for_each(|(page, hash)| self.0.with_hash(page, |known| *known = hash));
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        lock(&self.0.hashes).truncate((len / PAGE_BYTES as u64) as usize);
        self.0.distrust_after(self.0.file.set_len(len))
    }

    fn len(&self) -> Result<u64, BackendError> {
        self.0.file.len()
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.distrust_after(self.0.file.sync_data())
    }

    fn close(&self) -> Result<(), BackendError> {
        let hashes = std::mem::take(&mut *lock(&self.0.hashes));
        if self.0.saves_hashes.load(Ordering::SeqCst)
            && let Err(error) = saved_hashes::save(&self.0.path, &hashes)
        {
            tracing::warn!(
                "cannot save the page hashes of {}: {error}; the next start is slower",
                self.0.path.display()
            );
        }
        self.0.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests;
