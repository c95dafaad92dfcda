//! Stores chunks in pack files of about [`PACK_BYTES`], in a directory or a bucket, with an index of their locations.
//!
//! * A new chunk is buffered in memory. It is readable at once, and durable after the next [`Packs::flush`].
//!   Checkpoints flush first, so they never rely on buffered content.
//! * A pack is written once and never changed. A flush of less than [`TAIL_BYTES`] is *staged* in the index database
//!   until there is enough for a pack, so small flushes do not create small objects.
//! * The ingest position in `chunks` is committed together with the index, so ingest resumes exactly where durable
//!   content ends. Duplicates are recognised by name.
//! * Memory holds at most three buffers, each of [`PACK_BYTES`] plus one record. One is being written. Uploads fill the
//!   second and then wait. *Inline* chunks, which arrive inside requests, may fill the third, so a slow disk does not
//!   block the apply loop at once. A full bucket raises the limit (`uploads.rs`), and `hot.rs` adds a read cache.
//!
//! `garbage.rs` drops unreferenced chunks, `rewrite.rs` compacts sparse packs, and `scrub.rs` verifies stored content.

mod blocks;
mod bucket;
mod buffers;
mod check;
mod discarded;
pub(crate) mod export;
mod garbage;
mod hot;
mod in_flight;
mod index;
mod objects;
mod rewrite;
mod scrub;
mod scrubber;
mod space;
mod state_copy;
mod uploads;
mod writer;

pub use buffers::IngestPosition;
pub(crate) use check::{LeftoverPack, check_with_bucket, leftovers};
pub use check::{PacksReport, check};
pub use index::CheckpointBoundary;
pub(crate) use index::FILE as INDEX_FILE;
pub(crate) use scrubber::Scrubber;
pub use state_copy::NeededChunks;
pub(crate) use state_copy::SpareUploads;

use crate::storage::disk::{Disk, Outlook, Wait};
use crate::storage::reason::{Cause, Reason};
use crate::storage::s3::Bucket;
use crate::storage::unreadable::UnreadableFile;
use buffers::{Buffers, IndexTask};
use bytes::Bytes;
use garbage::CheckpointedBoundaries;
use hot::HotCache;
use in_flight::InFlightIo;
use index::{ChunkLocation, Index};
use object_store::path::Path as ObjectPath;
use objects::Objects;
use proto::chunk::{BlockHashes, ChunkName};
use proto::durability::ChunkState;
use proto::message::DiskSpace;
use proto::planted::{Bug, planted};
use proto::{Epoch, NamespaceId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use uploads::Uploads;

pub use kfs_machine::limits::{PACK_BYTES, TAIL_BYTES};

/// A read that takes this long means a hung disk. One chunk is at most half a megabyte.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A write that blocks full buffers for this long means a hung disk. One pack in this time is 1 MB/s.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Why content cannot be stored or read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PackError {
    #[error("cannot {tried} the pack index {path}: {reason}")]
    Index { tried: &'static str, path: String, reason: Reason },
    #[error("the pack index {path} is damaged: {reason}; {}", crate::storage::disk::verified::REPAIR)]
    IndexDamaged { path: String, reason: String },
    #[error("cannot write the pack {pack} to {objects}: {reason}")]
    Write { pack: u64, objects: String, reason: Reason },
    #[error("cannot read the pack {pack} from {objects}: {reason}")]
    Read { pack: u64, objects: String, reason: String },
    #[error("the pack {pack} in {objects} is damaged: the chunk {name} does not match its hash")]
    Damaged { pack: u64, objects: String, name: ChunkName },
}

impl PackError {
    pub(crate) fn reason(&self) -> Reason {
        match self {
            PackError::Index { reason, .. } | PackError::Write { reason, .. } => reason.clone(),
            PackError::IndexDamaged { reason, .. } => Reason::new(Cause::Damage, reason),
            PackError::Read { .. } | PackError::Damaged { .. } => Reason::other(self),
        }
    }

    /// Whether a single pack is unreadable or damaged. The disk still works then, because the index was readable.
    pub(crate) fn is_pack_unreadable(&self) -> bool {
        matches!(self, PackError::Read { .. } | PackError::Damaged { .. })
    }
}

/// An upload that matches the hash in its name.
pub(crate) struct VerifiedChunk {
    pub namespace: NamespaceId,
    pub name: ChunkName,
    pub content: Bytes,
    /// The block hashes from the verification, so that the pack writer need not compute them again.
    pub hashes: Option<BlockHashes>,
}

/// The store for all chunks, except the small ones that live in metadata rows.
pub struct Packs {
    shared: Arc<Shared>,
    /// The writer thread. `None` if callers do the writing themselves, as in the simulator.
    writer: Option<JoinHandle<()>>,
    is_log_volatile: bool,
    scrub_period: OnceLock<Duration>,
}

struct Shared {
    index: Index,
    objects: Objects,
    /// Lower pack numbers belong to earlier runs.
    first_pack: u64,
    wait: Wait,
    buffers: Mutex<Buffers>,
    stop: AtomicBool,
    has_writer: bool,
    /// The boundaries whose checkpoints are durable. Chunks freed before them may be dropped after the grace period.
    covered: Mutex<CheckpointedBoundaries>,
    discarded: Mutex<discarded::Discarded>,
    /// After a failed rewrite, usually for lack of space, the earliest time for the next one.
    no_rewrite_before: Mutex<Option<Instant>>,
    /// The directory of the index, and of the packs if they are local.
    dir: PathBuf,
    disk: Disk,
    /// How full the disk was at the last measurement.
    space_level: Mutex<DiskSpace>,
    outlook: Mutex<Outlook>,
    /// Sparse packs that a damaged chunk kept from being rewritten, with their used bytes at that time.
    stuck: Mutex<BTreeMap<u64, u64>>,
    hot: HotCache,
    /// Reads and writes in flight, to detect a hung disk.
    in_flight: InFlightIo,
    uploads: Uploads,
    /// Damaged chunks that wait for a repair. Those without any intact copy are in `unrepairable`.
    damaged: Mutex<BTreeSet<ChunkName>>,
    unrepairable: Mutex<BTreeSet<ChunkName>>,
    /// The first files that reference those.
    damaged_files: Mutex<Vec<UnreadableFile>>,
    /// Wakes the writer: a buffer is full, a flush or task is requested, or it must stop.
    work_ready: Condvar,
    /// Signalled when the writer finishes a job.
    written: Condvar,
    /// Wakes downloads that wait for a chunk.
    arrived: Notify,
}

impl Packs {
    /// Opens `dir/index.redb`. Packs are in `dir` too, unless `disk` has an object store. `runtime` runs the object
    /// store's futures. Starts the writer thread, unless `disk` does its I/O on the caller's thread.
    pub fn open(
        dir: &Path,
        cluster: [u8; 16],
        disk: &Disk,
        runtime: tokio::runtime::Handle,
    ) -> Result<Packs, PackError> {
        Packs::open_with_bucket(dir, cluster, disk, None, runtime)
    }

    pub(crate) fn open_with_bucket(
        dir: &Path,
        cluster: [u8; 16],
        disk: &Disk,
        bucket: Option<Arc<Bucket>>,
        runtime: tokio::runtime::Handle,
    ) -> Result<Packs, PackError> {
        let index = Index::open(dir, cluster, disk)?;
        let objects = Objects::open(dir, disk, bucket)?;
        if disk.objects.is_none() {
            remove_unfinished(dir);
        }
        let buffers = Mutex::new(Buffers::new(index.staged()?, index.ingested()?));
        let shared = Arc::new(Shared {
            first_pack: index.next_pack()?,
            index,
            objects,
            wait: Wait::new(disk, runtime),
            buffers,
            stop: AtomicBool::new(false),
            has_writer: !disk.is_inline(),
            covered: Mutex::default(),
            discarded: Mutex::default(),
            no_rewrite_before: Mutex::default(),
            dir: dir.to_path_buf(),
            disk: disk.clone(),
            space_level: Mutex::default(),
            outlook: Mutex::default(),
            stuck: Mutex::default(),
            hot: HotCache::new(),
            in_flight: InFlightIo::default(),
            uploads: Uploads::default(),
            damaged: Mutex::default(),
            unrepairable: Mutex::default(),
            damaged_files: Mutex::default(),
            work_ready: Condvar::new(),
            written: Condvar::new(),
            arrived: Notify::new(),
        });
        let writer = (!disk.is_inline()).then(|| {
            let shared = shared.clone();
            std::thread::Builder::new().name("kfs-packs".into()).spawn(move || shared.write_until_stopped())
        });
        let writer = writer.transpose().map_err(|e| PackError::Index {
            tried: "start the writer of",
            path: dir.display().to_string(),
            reason: Reason::of(&e),
        })?;
        let packs = Packs { shared, writer, is_log_volatile: false, scrub_period: OnceLock::new() };
        // Buffered chunks are served unverified, so a damaged staged chunk must move to a pack first.
        packs.flush()?;
        Ok(packs)
    }

    /// Stores a chunk that arrived inside a request, unless it is stored already. Blocks while two packs' worth is
    /// buffered.
    pub fn keep(&self, name: ChunkName, content: Bytes) -> Result<(), PackError> {
        // Copy, because a slice would keep the whole Kafka record in memory.
        let content = Bytes::copy_from_slice(&content);
        let mut buffers = self.lock_with_capacity(Buffers::is_overfull)?;
        buffers.note_inline_chunk(&name);
        self.add_to_buffer(buffers, name, content, None)
    }

    /// Advances the ingest position of a partition of `chunks`, and stores the record's chunk with its claimed
    /// namespace.
    pub fn ingest(
        &self,
        partition: u32,
        reached: IngestPosition,
        chunk: Option<(NamespaceId, ChunkName, Bytes)>,
    ) -> Result<(), PackError> {
        let chunk = chunk.map(|(namespace, name, content)| VerifiedChunk { namespace, name, content, hashes: None });
        self.ingest_verified(partition, reached, chunk)
    }

    pub(crate) fn ingest_verified(
        &self,
        partition: u32,
        reached: IngestPosition,
        chunk: Option<VerifiedChunk>,
    ) -> Result<(), PackError> {
        let mut buffers = self.lock_with_capacity(Buffers::is_full)?;
        buffers.note_ingested(partition, reached);
        match chunk {
            Some(VerifiedChunk { namespace, name, content, hashes }) => {
                buffers.note_fresh(namespace, name);
                self.add_to_buffer(buffers, name, content, hashes)?;
            }
            None => drop(buffers),
        }
        self.shared.arrived.notify_waiters();
        Ok(())
    }

    /// Whether a partition of `chunks` has been ingested before this offset.
    pub fn has_ingested(&self, partition: u32, epoch: Epoch, next_offset: u64) -> bool {
        self.shared.lock().has_ingested(partition, epoch, next_offset)
    }

    /// Waits for the next ingest progress, unless the partition has reached `next_offset`, and returns whether it has.
    /// The caller sets the timeout. Fails once the writer has failed.
    pub async fn ingested_before(&self, partition: u32, epoch: Epoch, next_offset: u64) -> Result<bool, PackError> {
        let arrival = self.shared.arrived.notified();
        tokio::pin!(arrival);
        arrival.as_mut().enable();
        self.failure()?;
        if !self.has_ingested(partition, epoch, next_offset) {
            arrival.await;
        }
        Ok(self.has_ingested(partition, epoch, next_offset))
    }

    /// How far each partition of `chunks` had been ingested at the last flush.
    pub fn ingested(&self) -> Result<BTreeMap<u32, IngestPosition>, PackError> {
        self.shared.index.ingested()
    }

    /// The first offset of a partition of `chunks` that has not been read.
    pub(crate) fn next_to_ingest(&self, partition: u32) -> u64 {
        self.shared.lock().next_to_ingest(partition)
    }

    /// Where an uploaded chunk is, whether or not anything references it.
    pub(crate) fn chunk_state(&self, name: &ChunkName) -> Result<ChunkState, PackError> {
        // Buffers first: a chunk enters the index before it leaves them.
        let state = self.shared.lock().chunk_state(name);
        let is_packed =
            matches!(state, ChunkState::Unread | ChunkState::Missing) && self.shared.index.find(name)?.is_some();
        Ok(if is_packed { ChunkState::Durable } else { state })
    }

    /// Blocks until everything that was stored before the call is durable.
    pub fn flush(&self) -> Result<(), PackError> {
        let mut buffers = self.shared.lock();
        let sequence = buffers.request_flush();
        loop {
            buffers.failure()?;
            if buffers.is_durable(sequence) {
                return Ok(());
            }
            buffers = self.shared.write_some(buffers);
        }
    }

    /// The content of a chunk, checked against its hash; `None` if it is not here.
    pub async fn read(&self, name: &ChunkName) -> Result<Option<Bytes>, PackError> {
        let mut tried = None;
        loop {
            // Buffers first: a chunk enters the index before it leaves them.
            if let Some(content) = self.shared.lock().find(name) {
                return Ok(Some(content));
            }
            let _reading = self.shared.in_flight.begin(READ_TIMEOUT);
            let Some(location) = self.shared.index.find(name)? else { return Ok(None) };
            // Check the cache after the index, because the cache may hold dropped chunks.
            if let Some(content) = self.shared.hot.find(name) {
                return Ok(Some(content));
            }
            match self.shared.content(name, location).await {
                // A rewrite may have moved the chunk, so only a second failure at the same location counts.
                Err(error) if tried == Some(location) => {
                    if error.is_pack_unreadable() {
                        self.note_damaged(*name);
                    }
                    return Err(error);
                }
                Err(_) => tried = Some(location),
                Ok(content) => {
                    self.shared.hot.was_read(*name, &content);
                    return Ok(Some(content));
                }
            }
        }
    }

    /// Returns the error that stopped the writer, if any. Nothing is written after such an error.
    pub fn failure(&self) -> Result<(), PackError> {
        self.shared.lock().failure()
    }

    /// How long the oldest overdue disk operation has taken, if the disk counts as hung.
    pub fn hangs_for(&self, now: Instant) -> Option<Duration> {
        self.shared.in_flight.overdue(now).filter(|_| self.bucket().is_none())
    }

    /// Since when the oldest operation on the local disk has been running.
    pub(crate) fn waits_for_disk_since(&self) -> Option<Instant> {
        self.shared.in_flight.oldest().filter(|_| self.bucket().is_none())
    }

    /// Like [`Packs::read`], but waits for the chunk to arrive. The caller sets the timeout.
    pub async fn read_when_there(&self, name: &ChunkName) -> Result<Bytes, PackError> {
        let mut may_be_there = true;
        loop {
            let arrival = self.shared.arrived.notified();
            tokio::pin!(arrival);
            // Subscribe before reading, so that no arrival is missed.
            arrival.as_mut().enable();
            if may_be_there && let Some(content) = self.read(name).await? {
                return Ok(content);
            }
            arrival.await;
            // Each arrival wakes all waiters. This cheap check keeps them from all querying the index.
            may_be_there = self.shared.lock().has_passed(name);
        }
    }

    /// Locks the buffers, blocking until they can take one more record.
    fn lock_with_capacity(&self, is_full: fn(&Buffers) -> bool) -> Result<MutexGuard<'_, Buffers>, PackError> {
        let mut buffers = self.shared.lock();
        loop {
            buffers.failure()?;
            if !is_full(&buffers) {
                return Ok(buffers);
            }
            let _writing = self.shared.in_flight.begin(WRITE_TIMEOUT);
            buffers = self.shared.write_some(buffers);
        }
    }

    fn add_to_buffer(
        &self,
        mut buffers: MutexGuard<'_, Buffers>,
        name: ChunkName,
        content: Bytes,
        hashes: Option<BlockHashes>,
    ) -> Result<(), PackError> {
        if buffers.find(&name).is_some() || self.shared.index.find(&name)?.is_some() {
            return Ok(());
        }
        buffers.add(name, content);
        if let Some(hashes) = hashes {
            buffers.add_hashes(name, hashes);
        }
        if buffers.is_full() {
            self.shared.work_ready.notify_one();
        }
        drop(buffers);
        self.shared.arrived.notify_waiters();
        Ok(())
    }

    /// Queues a task for the writer, and blocks until it is done.
    fn run_task(&self, task: IndexTask) -> Result<(), PackError> {
        let mut buffers = self.shared.lock();
        let sequence = buffers.queue_task(task);
        loop {
            buffers.failure()?;
            if buffers.is_done(sequence) {
                return Ok(());
            }
            buffers = self.shared.write_some(buffers);
        }
    }
}

impl Drop for Packs {
    fn drop(&mut self) {
        if let Some(bucket) = self.bucket() {
            bucket.stop_retrying_writes();
        }
        {
            // Set the flag under the lock, so that the writer cannot miss it between its check and its wait.
            let _buffers = self.shared.lock();
            self.shared.stop.store(true, Ordering::Relaxed);
        }
        self.shared.work_ready.notify_one();
        if let Some(writer) = self.writer.take() {
            // A panic of the writer has been reported on its own thread.
            let _ = writer.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Buffers> {
        self.buffers.lock().expect("nobody panics while holding the buffers")
    }

    /// Reads a chunk from its pack and verifies its hash.
    async fn content(&self, name: &ChunkName, location: ChunkLocation) -> Result<Bytes, PackError> {
        let pack = location.pack;
        let content = self
            .objects
            .get_range(&pack_path(pack), location.range())
            .await
            .map_err(|e| PackError::Read { pack, objects: self.objects.to_string(), reason: e.to_string() })?;
        self.verify(name, pack, content)
    }

    /// Reads and verifies several chunks of one pack, which is opened only once.
    async fn contents(&self, pack: u64, held: &[(ChunkName, ChunkLocation)]) -> Vec<Result<Bytes, PackError>> {
        let ranges: Vec<_> = held.iter().map(|(_, location)| location.range()).collect();
        match self.objects.get_ranges(&pack_path(pack), &ranges).await {
            Ok(all) => all.into_iter().zip(held).map(|(content, (name, _))| self.verify(name, pack, content)).collect(),
            // An object has no bad sectors, and a request per chunk could take minutes.
            Err(error) if self.objects.bucket().is_some() => {
                let (objects, reason) = (self.objects.to_string(), error.to_string());
                vec![Err(PackError::Read { pack, objects, reason }); held.len()]
            }
            // Read the chunks one by one, to find out which are unreadable.
            Err(_) => {
                let mut all = Vec::with_capacity(held.len());
                for (name, location) in held {
                    all.push(self.content(name, *location).await);
                }
                all
            }
        }
    }

    fn verify(&self, name: &ChunkName, pack: u64, content: Bytes) -> Result<Bytes, PackError> {
        if *blake3::hash(&content).as_bytes() == name.hash || planted(Bug::ServeDamaged) {
            return Ok(content);
        }
        Err(PackError::Damaged { pack, objects: self.objects.to_string(), name: *name })
    }
}

/// Deletes the partly written packs that a crash has left. The object store writes `N.pack#1` and renames it when
/// complete. No other process writes to this directory.
fn remove_unfinished(dir: &Path) {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    for path in entries.map(|entry| entry.path()) {
        if path.extension().is_some_and(|extension| extension.as_encoded_bytes().starts_with(b"pack#"))
            && let Err(error) = std::fs::remove_file(&path)
        {
            tracing::warn!("cannot delete the incomplete file {}: {error}", path.display());
        }
    }
}

pub(crate) fn pack_path(pack: u64) -> ObjectPath {
    ObjectPath::from(format!("{pack:012}.pack"))
}

/// The number in a pack's file name.
pub(crate) fn pack_number(name: &str) -> Option<u64> {
    name.strip_suffix(".pack").filter(|digits| digits.len() == 12)?.parse().ok()
}

#[cfg(test)]
mod tests;
