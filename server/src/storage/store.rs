//! One partition's rows: a redb database at the last checkpoint, and an in-memory overlay of later changes.
//!
//! * Kafka is the write-ahead log. Nothing is written between checkpoints, and after a crash the log is replayed from
//!   the last one. A checkpoint commits the rows, the state machine and the log position in one transaction.
//! * A checkpoint has three steps, so that the apply loop does not wait for the disk. [`PartitionStore::freeze`]
//!   detaches the changed rows, [`FrozenRows::write`] commits them on another thread, and [`PartitionStore::thaw`]
//!   switches to the new database state. Meanwhile reads try changed, frozen and stored rows, in that order.
//! * [`Kv`] cannot return errors, so the store keeps the first one. The apply loop calls [`PartitionStore::check`]
//!   after each record, and stops the server on an error.

mod compaction;
mod overlay;
pub mod state_copy;

use crate::storage::disk::Disk;
use crate::storage::disk::verified::{REPAIR, is_damage};
use crate::storage::reason::{Cause, Reason};
use kfs_machine::kv::Kv;
use overlay::{Gaps, Overlay, merge};
use proto::Epoch;
use proto::planted::{Bug, planted};
use redb::{Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const CHECKPOINT: &str = "checkpoint";

/// The format version of the checkpoint in [`META`]. Any other version is refused.
const FORMAT: u32 = 1;

/// Freeing this many bytes of small rows takes milliseconds, so another thread does it for the apply loop.
const BACKGROUND_DROP_BYTES: usize = 1 << 20;

/// Why a partition's rows cannot be read or written. The server stops applying.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot {tried} {path}: {reason}")]
pub struct StoreError {
    tried: &'static str,
    path: PathBuf,
    pub(crate) reason: Reason,
}

/// A checkpoint's log position, and the part of the state that is not in rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub epoch: Epoch,
    /// The first offset that is not applied yet.
    pub next_offset: u64,
    /// A BLAKE3 hash of the last applied record's append time and value; `None` before the epoch's first record.
    pub last_hash: Option<[u8; 32]>,
    /// The state machine's in-memory state, encoded by `Image::dump`.
    #[serde(with = "serde_bytes")]
    pub machine: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct StoredCheckpoint {
    format: u32,
    #[serde(with = "serde_bytes")]
    cluster: Vec<u8>,
    checkpoint: Checkpoint,
}

/// The path of a partition's database and the settings for opening it.
#[derive(Clone, Debug)]
struct DatabaseFile {
    path: PathBuf,
    cluster: [u8; 16],
    cache_bytes: usize,
    disk: Disk,
}

/// The rows of one partition.
pub struct PartitionStore {
    file: DatabaseFile,
    /// `None` until the first checkpoint makes the file.
    database: Option<Arc<Database>>,
    /// The rows as of the last checkpoint.
    base: Option<ReadOnlyTable<&'static [u8], &'static [u8]>>,
    /// The rows that the running checkpoint is writing.
    frozen: Option<Arc<Overlay>>,
    changed: Overlay,
    gaps: Gaps,
    /// The number of puts and deletes since the store was opened.
    changes: u64,
    /// As of the last checkpoint.
    reusable_bytes: u64,
    failed: Option<StoreError>,
}

/// The changed rows of a checkpoint, to be written on a thread that may block.
pub struct FrozenRows {
    file: DatabaseFile,
    database: Option<Arc<Database>>,
    rows: Arc<Overlay>,
    reusable_bytes: u64,
}

/// A checkpoint that is on disk.
pub struct WrittenCheckpoint {
    database: Arc<Database>,
    base: ReadOnlyTable<&'static [u8], &'static [u8]>,
    reusable_bytes: u64,
}

impl PartitionStore {
    /// Opens `dir/<partition>.redb` at its last checkpoint; a partition that never
    /// had one has no file and begins empty. `cluster` is the cluster's fingerprint:
    /// a database of another cluster is refused.
    pub fn open(
        dir: &Path,
        partition: u32,
        cluster: [u8; 16],
        cache_bytes: usize,
        disk: &Disk,
    ) -> Result<(PartitionStore, Option<Checkpoint>), StoreError> {
        let file = DatabaseFile::new(dir, partition, cluster, cache_bytes, disk);
        let mut store = PartitionStore {
            file,
            database: None,
            base: None,
            frozen: None,
            changed: Overlay::default(),
            gaps: Gaps::default(),
            changes: 0,
            reusable_bytes: 0,
            failed: None,
        };
        if !disk.databases.exists(&store.file.path) {
            return Ok((store, None));
        }

        let database = store.file.open()?;
        let Some(checkpoint) = store.file.checkpoint(&database)? else {
            store.database = Some(database);
            return Ok((store, None));
        };
        store.base = Some(store.file.read_rows(&database)?);
        store.reusable_bytes =
            compaction::read_reusable(&database).map_err(|e| store.file.database_error("read", &e))?;
        store.database = Some(database);
        Ok((store, Some(checkpoint)))
    }

    /// Whether a checkpoint is in flight. There is at most one at a time.
    pub fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Bytes of keys and values changed since the last freeze.
    pub fn changed_bytes(&self) -> usize {
        self.changed.bytes()
    }

    /// The number of puts and deletes since the store was opened.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Freezes the changed rows for a checkpoint. Later changes go to a new overlay.
    pub fn freeze(&mut self) -> FrozenRows {
        assert!(self.frozen.is_none(), "a checkpoint begins only when the one before it is thawed");
        let rows = Arc::new(std::mem::take(&mut self.changed));
        self.frozen = Some(rows.clone());
        FrozenRows {
            file: self.file.clone(),
            database: self.database.clone(),
            rows,
            reusable_bytes: self.reusable_bytes,
        }
    }

    /// Switches reads to the written checkpoint, and frees the frozen rows.
    pub fn thaw(&mut self, written: WrittenCheckpoint) {
        if !planted(Bug::ThawReadsOld) || self.base.is_none() {
            self.base = Some(written.base);
        }
        self.database = Some(written.database);
        self.reusable_bytes = written.reusable_bytes;
        let rows = self.frozen.take();
        if !self.file.disk.is_inline() && rows.as_ref().is_some_and(|rows| rows.bytes() >= BACKGROUND_DROP_BYTES) {
            // If the thread cannot start, the rows are dropped here.
            let _ = std::thread::Builder::new().spawn(move || drop(rows));
        }
    }

    /// Returns the first read error since the last call. Anything applied after that error is unreliable.
    pub fn check(&mut self) -> Result<(), StoreError> {
        self.failed.take().map_or(Ok(()), Err)
    }

    fn stored(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        let found = self.base.as_ref()?.get(key).map(|value| value.map(|v| v.value().to_vec()));
        match found {
            Ok(value) => value,
            Err(error) => {
                self.fail(error.into());
                None
            }
        }
    }

    fn fail(&mut self, error: redb::Error) {
        if self.failed.is_none() {
            self.failed = Some(self.file.database_error("read", &error));
        }
    }
}

impl Kv for PartitionStore {
    fn get(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        if let Some(row) = self.changed.get(key) {
            return row.map(<[u8]>::to_vec);
        }
        if let Some(row) = self.frozen.as_ref().and_then(|frozen| frozen.get(key))
            && !planted(Bug::FrozenUnseen)
        {
            return row.map(<[u8]>::to_vec);
        }
        self.stored(key)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.changes += 1;
        self.gaps.fill(key);
        self.changed.set(key, Some(value));
    }

    fn delete(&mut self, key: &[u8]) {
        self.changes += 1;
        self.changed.set(key, None);
    }

    fn scan(&mut self, from: &[u8], to: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let start = self.gaps.after(from);
        if start >= to {
            return;
        }
        let stored = self.base.as_ref().map(|base| base.range(start..to)).transpose();
        let frozen = self.frozen.as_deref();
        match stored.and_then(|stored| merge(&self.changed, frozen, stored, start, to, visit)) {
            Ok(Some(first)) => self.gaps.add(from, first),
            Ok(None) => {}
            Err(error) => self.fail(error.into()),
        }
    }
}

impl FrozenRows {
    /// Writes the checkpoint and blocks until it is durable. The rows must reflect exactly the records before
    /// `checkpoint.next_offset`. The caller flushes the packs first, because the rows reference their chunks.
    pub fn write(self, checkpoint: Checkpoint) -> Result<WrittenCheckpoint, StoreError> {
        let database = match self.database {
            Some(database) => database,
            None => self.file.open()?,
        };
        let stored = StoredCheckpoint { format: FORMAT, cluster: self.file.cluster.to_vec(), checkpoint };
        let stored = rmp_serde::to_vec(&stored).map_err(|e| self.file.error("encode the checkpoint of", &e))?;

        let commit = || -> Result<u64, redb::Error> {
            let mut write = database.begin_write()?;
            write.set_durability(Durability::Immediate)?;
            // `run --salvage` needs the saved allocator state to open a damaged file. This also selects a two-phase
            // commit, without which redb would take damage for a crash and silently use the previous commit.
            write.set_quick_repair(true);
            let (mut added, mut removed) = (0, 0);
            {
                let mut rows = write.open_table(ROWS)?;
                let left_out = if planted(Bug::CheckpointLosesRow) { self.rows.iter().count() / 2 } else { usize::MAX };
                for (number, (key, value)) in self.rows.iter().enumerate() {
                    let old = match value {
                        _ if number == left_out => continue,
                        None if planted(Bug::CheckpointKeepsDeleted) => continue,
                        Some(value) => rows.insert(key, value)?,
                        None => rows.remove(key)?,
                    };
                    added += value.map_or(0, |value| key.len() + value.len()) as u64;
                    removed += old.map_or(0, |old| key.len() + old.value().len()) as u64;
                }
            }
            let reusable_bytes = (self.reusable_bytes + removed).saturating_sub(added);
            if reusable_bytes / compaction::SAVED_STEP_BYTES != self.reusable_bytes / compaction::SAVED_STEP_BYTES {
                compaction::write_reusable(&write, reusable_bytes)?;
            }
            if planted(Bug::CheckpointInTwoSteps) {
                write.commit()?;
                write = database.begin_write()?;
            }
            write.open_table(META)?.insert(CHECKPOINT, stored.as_slice())?;
            write.commit()?;
            Ok(reusable_bytes)
        };
        let reusable_bytes = commit().map_err(|e| self.file.database_error("write a checkpoint to", &e))?;
        let base = self.file.read_rows(&database)?;
        Ok(WrittenCheckpoint { database, base, reusable_bytes })
    }
}

impl DatabaseFile {
    fn new(dir: &Path, partition: u32, cluster: [u8; 16], cache_bytes: usize, disk: &Disk) -> DatabaseFile {
        DatabaseFile { path: dir.join(format!("{partition}.redb")), cluster, cache_bytes, disk: disk.clone() }
    }

    fn open(&self) -> Result<Arc<Database>, StoreError> {
        let opened = self.disk.database(&self.path, self.cache_bytes);
        Ok(Arc::new(opened.map_err(|e| self.database_error("open", &e.into()))?))
    }

    fn read_rows(&self, database: &Database) -> Result<ReadOnlyTable<&'static [u8], &'static [u8]>, StoreError> {
        let open = || -> Result<_, redb::Error> { Ok(database.begin_read()?.open_table(ROWS)?) };
        open().map_err(|e| self.database_error("read", &e))
    }

    fn checkpoint(&self, database: &Database) -> Result<Option<Checkpoint>, StoreError> {
        let read = || -> Result<Option<Vec<u8>>, redb::Error> {
            let meta = match database.begin_read()?.open_table(META) {
                Ok(meta) => meta,
                // The file was made, and the first checkpoint never finished.
                Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            Ok(meta.get(CHECKPOINT)?.map(|v| v.value().to_vec()))
        };
        let Some(bytes) = read().map_err(|e| self.database_error("read", &e))? else { return Ok(None) };
        let stored: StoredCheckpoint = proto::msgpack::decode(&bytes).map_err(|e| self.error("understand", &e))?;
        if stored.format != FORMAT {
            let reason =
                format!("it has format {}, but this kfs-server supports {FORMAT}; upgrade kfs-server", stored.format);
            return Err(self.error("use", &reason));
        }
        if stored.cluster != self.cluster {
            return Err(self.error("use", &"it belongs to another cluster (another cluster.key)"));
        }
        Ok(Some(stored.checkpoint))
    }

    fn database_error(&self, tried: &'static str, error: &redb::Error) -> StoreError {
        let found = self.disk.databases.damage().filter(|(path, _)| *path == self.path).map(|(_, reason)| reason);
        let reason = match found.or(is_damage(error).then(|| error.to_string())) {
            Some(reason) => Reason::new(Cause::Damage, format!("the file is damaged ({reason}); {REPAIR}")),
            None => Reason::of(error),
        };
        StoreError { tried, path: self.path.clone(), reason }
    }

    fn error(&self, tried: &'static str, reason: &dyn std::fmt::Display) -> StoreError {
        StoreError { tried, path: self.path.clone(), reason: Reason::other(reason) }
    }
}

#[cfg(test)]
mod tests;
