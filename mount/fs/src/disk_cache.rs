//! The disk cache: downloaded chunks, stored encrypted in a local directory.
//!
//! * Each chunk is a file named by its hash, and a read deletes a file that does not match. So the cache needs no
//!   lease, key or fsync, and reveals no more than the broker's disk.
//! * The cache outlives mounts, and one user's mounts may share it. Files appear and disappear atomically, and only one
//!   mount evicts at a time.
//! * It is bounded in bytes and by [`MAX_CHUNKS`], and leaves a tenth of the disk free. Each mount rescans the
//!   directory after adding a sixteenth of the limit, so each can exceed the limit by that much.
//! * Eviction is least recently used first. A file's mtime records its last use, at most once an hour.
//! * A background thread writes chunks, and drops those that arrive too fast or cannot be written. A read that takes
//!   longer than [`READ_TIMEOUT`] falls back to the server.

mod warm;

use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_sys::attach::covers;
use kfs_sys::worker::{Tasks, Worker};
use proto::chunk::{ChunkName, SEALED_MAX_BYTES};
use rustix::fs::{FlockOperation, flock, statvfs};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Semaphore, oneshot};

/// The most files in the cache, because eviction holds all their names in memory.
const MAX_CHUNKS: usize = 262_144;

/// The limit of the write queue. Further chunks are not cached.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// The disk's size divided by this stays free for other programs.
const FREE_SPACE_DIVISOR: u64 = 10;

/// The least time between two updates of a file's mtime.
const TOUCH_INTERVAL: Duration = Duration::from_secs(3600);

/// The least time between two evictions caused by a full disk.
const SHRINK_INTERVAL: Duration = Duration::from_secs(60);

/// Temporary files that a killed mount left behind are deleted at this age.
const MAX_TEMP_FILE_AGE: Duration = Duration::from_secs(3600);

/// A file's disk usage is rounded up to a multiple of this.
const BLOCK_BYTES: u64 = 4096;

/// The limit on concurrent disk reads, so that a hanging disk cannot occupy all blocking threads.
const MAX_CONCURRENT_READS: usize = 8;
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The cache uses only this subdirectory, so it never touches other files in the configured directory.
const SUBDIRECTORY: &str = "kfs-content";

/// The name prefix of a file that is still being written.
const TEMP_PREFIX: &str = "new-";

/// The disk cache's directory and size limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskCacheConfig {
    pub dir: PathBuf,
    pub max_bytes: u64,
}

/// Why a directory cannot be used; the text is one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum DiskCacheError {
    #[error("cannot use the disk cache {}: {reason}; choose another directory with cache_dir=, or omit the option", dir.display())]
    Unusable { dir: PathBuf, reason: io::Error },
    #[error("cannot use the disk cache {}: it belongs to uid {owner}; choose a directory that you own with cache_dir=", dir.display())]
    NotOwn { dir: PathBuf, owner: u32 },
    #[error("cannot use the disk cache {}: it is inside the mountpoint; choose another directory with cache_dir=", dir.display())]
    Within { dir: PathBuf },
}

/// The disk cache's current usage and counters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskCacheStatus {
    pub dir: PathBuf,
    /// The size at the last directory scan, plus this mount's additions since.
    pub bytes: u64,
    pub max_bytes: u64,
    /// The chunk reads that the cache served. `misses` counts the others.
    pub hits: u64,
    pub misses: u64,
    /// The error of the last write or scan, if it failed.
    pub broken: Option<String>,
}

pub struct DiskCache {
    cache_dir: Arc<CacheDir>,
    reads: Arc<Semaphore>,
    _worker: Worker<WriteQueue>,
    tasks: Tasks<WriteQueue>,
}

impl std::fmt::Debug for DiskCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Tier").field(&self.cache_dir.dir).finish()
    }
}

/// The state shared by readers and the writer thread.
#[derive(Default)]
struct CacheDir {
    dir: PathBuf,
    configured_dir: PathBuf,
    max_bytes: u64,
    free_space_divisor: u64,
    bytes: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
    is_warned: AtomicBool,
    broken: Mutex<Option<String>>,
}

enum Task {
    /// Measures the files that earlier mounts left, and evicts any excess.
    Scan,
    Store(Chunk),
}

struct Chunk {
    hash: [u8; 32],
    sealed: Bytes,
    /// Receives the result of the write.
    done: Option<oneshot::Sender<Result<(), String>>>,
}

/// The chunks that wait for the writer thread, bounded by [`MAX_QUEUED_BYTES`].
#[derive(Default)]
struct WriteQueue {
    has_scanned: bool,
    chunks: VecDeque<Chunk>,
    bytes: usize,
}

impl WriteQueue {
    fn next(&mut self) -> Option<Task> {
        if !std::mem::replace(&mut self.has_scanned, true) {
            return Some(Task::Scan);
        }
        let chunk = self.chunks.pop_front()?;
        self.bytes -= chunk.sealed.len();
        Some(Task::Store(chunk))
    }
}

impl DiskCacheConfig {
    /// Fails if a mount on `mountpoint` would cover the cache directory, so that cache accesses would enter the mount.
    pub fn is_outside(&self, mountpoint: &Path) -> Result<(), DiskCacheError> {
        if covers(mountpoint, &self.dir) { Err(DiskCacheError::Within { dir: self.dir.clone() }) } else { Ok(()) }
    }

    /// Creates and checks the directory. Starts no thread, so it can run before the process daemonises.
    pub fn prepare(&self) -> Result<(), DiskCacheError> {
        let unusable = |reason| DiskCacheError::Unusable { dir: self.dir.clone(), reason };
        let inside = self.dir.join(SUBDIRECTORY);
        DirBuilder::new().recursive(true).mode(0o700).create(&inside).map_err(unusable)?;
        // Another user who owns either directory could redirect the cache's file accesses.
        for dir in [&self.dir, &inside] {
            let owner = fs::metadata(dir).map_err(unusable)?.uid();
            if owner != rustix::process::geteuid().as_raw() {
                return Err(DiskCacheError::NotOwn { dir: self.dir.clone(), owner });
            }
        }
        lock_file(&inside).map_err(unusable)?;
        Ok(())
    }
}

impl DiskCache {
    pub fn start(config: &DiskCacheConfig) -> Result<DiskCache, DiskCacheError> {
        DiskCache::with_free_space_divisor(config, FREE_SPACE_DIVISOR)
    }

    /// Starts a cache that leaves `1 / free_space_divisor` of the disk free.
    fn with_free_space_divisor(config: &DiskCacheConfig, free_space_divisor: u64) -> Result<DiskCache, DiskCacheError> {
        config.prepare()?;
        let cache_dir = Arc::new(CacheDir {
            dir: config.dir.join(SUBDIRECTORY),
            configured_dir: config.dir.clone(),
            max_bytes: config.max_bytes,
            free_space_divisor,
            ..CacheDir::default()
        });
        let mut writer = Writer { cache_dir: cache_dir.clone(), chunks: 0, added_bytes: 0, last_shrink: None };
        let started = Worker::start("kfs-tier", WriteQueue::next, move |task| writer.work(task));
        let (worker, tasks) = started.map_err(|reason| DiskCacheError::Unusable { dir: config.dir.clone(), reason })?;
        Ok(DiskCache { cache_dir, reads: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)), _worker: worker, tasks })
    }

    /// Returns an encrypted chunk, if it is cached and matches its hash.
    pub async fn get(&self, name: &ChunkName) -> Option<Bytes> {
        let (cache_dir, hash) = (self.cache_dir.clone(), name.hash);
        let found = self.on_disk_with_timeout(move || cache_dir.read(&hash)).await.flatten();
        let count = if found.is_some() { &self.cache_dir.hits } else { &self.cache_dir.misses };
        count.fetch_add(1, Ordering::Relaxed);
        found
    }

    /// Whether each chunk has a file in the cache. The files are not verified.
    pub async fn seen(&self, names: &[ChunkName]) -> Vec<bool> {
        let (cache_dir, hashes) = (self.cache_dir.clone(), names.iter().map(|name| name.hash).collect::<Vec<_>>());
        let operation = move || hashes.iter().map(|hash| cache_dir.path(hash).exists()).collect();
        self.on_disk_with_timeout(operation).await.unwrap_or_else(|| vec![false; names.len()])
    }

    /// Runs a disk operation. Returns `None` after [`READ_TIMEOUT`].
    async fn on_disk_with_timeout<T: Send + Unpin + 'static>(
        &self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        tokio::time::timeout(READ_TIMEOUT, self.on_disk(operation)).await.ok().flatten()
    }

    async fn on_disk<T: Send + Unpin + 'static>(&self, operation: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = self.reads.clone().acquire_owned().await.ok()?;
        let operation = move || {
            let found = operation();
            drop(permit);
            found
        };
        proto::task::offload(operation).await.ok()
    }

    /// Queues an encrypted chunk for writing, or drops it if the queue is full.
    pub fn put(&self, name: &ChunkName, sealed: &Bytes) {
        self.enqueue(Chunk { hash: name.hash, sealed: sealed.clone(), done: None });
    }

    /// [`Self::put`] for content that has no name yet, or is part of a larger buffer.
    pub(crate) fn put_copy(&self, hash: [u8; 32], sealed: &[u8]) {
        self.enqueue(Chunk { hash, sealed: Bytes::copy_from_slice(sealed), done: None });
    }

    /// Queues a chunk for writing. Returns whether it fitted.
    fn enqueue(&self, chunk: Chunk) -> bool {
        let mut has_space = false;
        self.tasks.add(|queue| {
            has_space = queue.bytes + chunk.sealed.len() <= MAX_QUEUED_BYTES;
            if has_space {
                queue.bytes += chunk.sealed.len();
                queue.chunks.push_back(chunk);
            }
        });
        has_space
    }

    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.cache_dir.max_bytes
    }

    pub fn status(&self) -> DiskCacheStatus {
        let cache_dir = &self.cache_dir;
        DiskCacheStatus {
            dir: cache_dir.configured_dir.clone(),
            bytes: cache_dir.bytes.load(Ordering::Relaxed),
            max_bytes: cache_dir.max_bytes,
            hits: cache_dir.hits.load(Ordering::Relaxed),
            misses: cache_dir.misses.load(Ordering::Relaxed),
            broken: lock(&cache_dir.broken).clone(),
        }
    }
}

impl CacheDir {
    fn path(&self, hash: &[u8; 32]) -> PathBuf {
        let name = blake3::Hash::from_bytes(*hash).to_hex();
        self.dir.join(&name[..2]).join(name.as_str())
    }

    fn read(&self, hash: &[u8; 32]) -> Option<Bytes> {
        let path = self.path(hash);
        let mut file = File::open(&path).ok()?;
        let metadata = file.metadata().ok()?;
        let mut sealed = Vec::with_capacity(metadata.len().min(SEALED_MAX_BYTES as u64) as usize);
        let read = (&mut file).take(SEALED_MAX_BYTES as u64 + 1).read_to_end(&mut sealed);
        if read.is_err() || blake3::hash(&sealed) != *hash {
            tracing::warn!("the cache file {} is damaged; downloading its content again", path.display());
            let _ = fs::remove_file(&path);
            return None;
        }
        let now = SystemTime::now();
        if metadata.modified().is_ok_and(|then| now.duration_since(then).is_ok_and(|since| since > TOUCH_INTERVAL)) {
            // The read succeeds even if the mtime cannot be updated.
            let _ = file.set_modified(now);
        }
        Some(sealed.into())
    }

    /// Whether free space is below the share left for other programs.
    fn is_disk_full(&self) -> io::Result<bool> {
        let disk = statvfs(&self.dir)?;
        Ok(disk.f_bavail < disk.f_blocks / self.free_space_divisor)
    }
}

/// Opens the eviction lock file, and creates it again if it was deleted. NFS locks only files that are open for
/// writing.
fn lock_file(dir: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join("lock"))
}

fn disk_usage(len: u64) -> u64 {
    len.div_ceil(BLOCK_BYTES) * BLOCK_BYTES
}

/// The state of the writer thread.
struct Writer {
    cache_dir: Arc<CacheDir>,
    chunks: usize,
    /// The bytes added since the last directory scan.
    added_bytes: u64,
    last_shrink: Option<Instant>,
}

impl Writer {
    fn work(&mut self, task: Task) {
        let cache_dir = self.cache_dir.clone();
        let done = match &task {
            Task::Scan => self.evict_to(cache_dir.max_bytes),
            Task::Store(chunk) => self.store(chunk),
        };
        let why = done.err().map(|error| error.to_string());
        if let Task::Store(Chunk { done: Some(done), .. }) = task {
            // The caller may have given up.
            let _ = done.send(why.clone().map_or(Ok(()), Err));
        }
        match &why {
            // Warn once per series of failures.
            Some(why) if !cache_dir.is_warned.swap(true, Ordering::Relaxed) => {
                tracing::warn!(
                    "cannot write to the disk cache {}: {why}; reading from the server instead",
                    cache_dir.configured_dir.display()
                );
            }
            Some(_) => {}
            None => cache_dir.is_warned.store(false, Ordering::Relaxed),
        }
        *lock(&cache_dir.broken) = why;
    }

    fn store(&mut self, chunk: &Chunk) -> io::Result<()> {
        if self.added_bytes > self.cache_dir.max_bytes / 16 || self.chunks > MAX_CHUNKS {
            self.evict_to(self.cache_dir.max_bytes)?;
        }
        let path = self.cache_dir.path(&chunk.hash);
        if path.exists() {
            return Ok(());
        }
        if self.cache_dir.is_disk_full()? && !self.shrink_for_full_disk()? {
            let why = format!("less than 1/{} of the disk is free", self.cache_dir.free_space_divisor);
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        let number = u64::from_le_bytes(proto::seal::random());
        let unfinished = self.cache_dir.dir.join(format!("{TEMP_PREFIX}{number:016x}"));
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&unfinished)?;
        let written = file.write_all(&chunk.sealed).and_then(|()| move_to(&unfinished, &path));
        if written.is_err() {
            let _ = fs::remove_file(&unfinished);
        }
        written?;
        let bytes = disk_usage(chunk.sealed.len() as u64);
        self.cache_dir.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.added_bytes += bytes;
        self.chunks += 1;
        Ok(())
    }

    /// Evicts at least an eighth of the cache, at most once a minute because other data may be filling the disk.
    /// Returns whether enough is free now.
    fn shrink_for_full_disk(&mut self) -> io::Result<bool> {
        if self.last_shrink.is_some_and(|at| at.elapsed() < SHRINK_INTERVAL) {
            return Ok(false);
        }
        self.last_shrink = Some(Instant::now());
        self.evict_to(self.cache_dir.bytes.load(Ordering::Relaxed) / 8 * 7)?;
        Ok(!self.cache_dir.is_disk_full()?)
    }

    /// Scans the cache. Above `max_bytes`, evicts the least recently used chunks down to seven eighths of that.
    fn evict_to(&mut self, max_bytes: u64) -> io::Result<()> {
        let lock = lock_file(&self.cache_dir.dir)?;
        // Continue if the filesystem has no locks: two concurrent evictions only delete too much.
        if flock(&lock, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK) {
            // Another mount is evicting.
            self.added_bytes = 0;
            return Ok(());
        }
        let mut chunks = self.scan()?;
        let mut bytes: u64 = chunks.iter().map(|(_, bytes, _)| bytes).sum();
        if bytes > max_bytes || chunks.len() > MAX_CHUNKS {
            chunks.sort_unstable_by_key(|(used, _, _)| std::cmp::Reverse(*used));
            while bytes > max_bytes / 8 * 7 || chunks.len() > MAX_CHUNKS / 8 * 7 {
                let Some((_, disk_usage, path)) = chunks.pop() else { break };
                // Skip a file that cannot be deleted. A file that another mount has deleted counts as freed.
                if fs::remove_file(&path).is_ok() || !path.exists() {
                    bytes -= disk_usage;
                }
            }
        }
        self.cache_dir.bytes.store(bytes, Ordering::Relaxed);
        (self.chunks, self.added_bytes) = (chunks.len(), 0);
        Ok(())
    }

    /// Returns each chunk's last use, disk usage and path. Deletes abandoned temporary files.
    fn scan(&self) -> io::Result<Vec<(SystemTime, u64, PathBuf)>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.cache_dir.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() && is_hex(&entry.file_name(), 2) {
                for chunk in fs::read_dir(entry.path())? {
                    let chunk = chunk?;
                    if !is_hex(&chunk.file_name(), 64) {
                        continue;
                    }
                    // Another mount may have evicted the file.
                    let Ok(metadata) = chunk.metadata() else { continue };
                    all.push((metadata.modified()?, disk_usage(metadata.len()), chunk.path()));
                }
            } else if entry.file_name().to_string_lossy().starts_with(TEMP_PREFIX)
                && let Ok(since) = entry.metadata().and_then(|metadata| metadata.modified())
                && since.elapsed().is_ok_and(|since| since > MAX_TEMP_FILE_AGE)
            {
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(all)
    }
}

/// Whether a name consists of `len` hexadecimal digits, like the names that the cache creates.
fn is_hex(name: &OsStr, len: usize) -> bool {
    name.len() == len && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit)
}

fn move_to(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let dir = to.parent().expect("a chunk file has a parent");
            match DirBuilder::new().mode(0o700).create(dir) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
                _ => fs::rename(from, to),
            }
        }
        done => done,
    }
}

#[cfg(test)]
mod tests;
