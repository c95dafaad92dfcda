//! Reads and writes a partition's checkpoint in pages, outside the apply loop, for a state copy.

use super::overlay::Gaps;
use super::{CHECKPOINT, Checkpoint, DatabaseFile, FORMAT, META, PartitionStore, ROWS, StoreError, StoredCheckpoint};
use crate::storage::disk::Disk;
use kfs_machine::kv::Kv;
use redb::{Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable};
use std::path::Path;
use std::sync::Arc;

/// Bytes of rows that one transaction writes.
const WRITE_BYTES: usize = 8 << 20;

/// Reads a partition's checkpoints independently of the apply loop.
#[derive(Clone)]
pub struct StoreReader {
    file: DatabaseFile,
    database: Arc<Database>,
}

/// A read transaction that keeps one checkpoint readable while later ones are written.
pub struct PinnedCheckpoint {
    file: DatabaseFile,
    rows: ReadOnlyTable<&'static [u8], &'static [u8]>,
    pub checkpoint: Checkpoint,
}

/// A row, or a part of one: key, part of the value, whether the value ends with it.
pub type RowPart = (Vec<u8>, Vec<u8>, bool);

impl PartitionStore {
    /// `None` before the first checkpoint.
    pub fn reader(&self) -> Option<StoreReader> {
        Some(StoreReader { file: self.file.clone(), database: self.database.clone()? })
    }

    /// The current rows, for reading on another thread. Later changes do not affect them.
    pub(crate) fn fork(&self) -> Result<PartitionStore, StoreError> {
        // The database may already have the frozen rows, which is harmless.
        let database = self.database.clone().filter(|_| self.base.is_some());
        let base = database.as_ref().map(|database| self.file.read_rows(database)).transpose()?;
        let (file, frozen, changed) = (self.file.clone(), self.frozen.clone(), self.changed.clone());
        let gaps = Gaps::default();
        Ok(PartitionStore { file, database, base, frozen, changed, gaps, changes: 0, reusable_bytes: 0, failed: None })
    }

    pub(crate) fn for_each_row(
        &mut self,
        mut visit: impl FnMut(&[u8], &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut result = Ok(());
        // Keys start with a table number below this bound.
        self.scan(&[], &[u8::MAX; 2], &mut |key, value| {
            result = visit(key, value);
            result.is_ok()
        });
        self.check()?;
        result
    }
}

impl StoreReader {
    /// Pins the last checkpoint; `None` if there is none yet.
    pub fn hold(&self) -> Result<Option<PinnedCheckpoint>, StoreError> {
        let open = || -> Result<_, redb::Error> {
            let read = self.database.begin_read()?;
            let meta = match read.open_table(META) {
                Ok(meta) => meta,
                Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            let stored = meta.get(CHECKPOINT)?.map(|v| v.value().to_vec());
            Ok(Some((stored, read.open_table(ROWS)?)))
        };
        let Some((Some(stored), rows)) = open().map_err(|e| self.file.database_error("read", &e))? else {
            return Ok(None);
        };
        let stored: StoredCheckpoint =
            proto::msgpack::decode(&stored).map_err(|e| self.file.error("understand", &e))?;
        Ok(Some(PinnedCheckpoint { file: self.file.clone(), rows, checkpoint: stored.checkpoint }))
    }
}

impl PinnedCheckpoint {
    /// Reads about `bytes` of rows after the key `after`, and whether they are the last. If `value_from` is above 0,
    /// the page starts with the rest of that key's value from that byte.
    pub fn rows(&self, after: &[u8], value_from: u64, bytes: usize) -> Result<(Vec<RowPart>, bool), StoreError> {
        let read = || -> Result<_, redb::Error> {
            let mut parts: Vec<RowPart> = Vec::new();
            let mut left = bytes;
            for row in self.rows.range(after..)? {
                let (key, value) = row?;
                let (key, mut value) = (key.value(), value.value());
                if key == after && !after.is_empty() {
                    if value_from == 0 {
                        continue;
                    }
                    value = value.get(usize::try_from(value_from).unwrap_or(usize::MAX)..).unwrap_or(&[]);
                }
                // Count each row's encoding overhead, so that a page of small rows stays within the limit.
                let needed = key.len() + value.len() + 32;
                if needed > left && !parts.is_empty() {
                    return Ok((parts, false));
                }
                if needed > left {
                    let part = &value[..left.saturating_sub(key.len() + 32).min(value.len())];
                    parts.push((key.to_vec(), part.to_vec(), false));
                    return Ok((parts, false));
                }
                left -= needed;
                parts.push((key.to_vec(), value.to_vec(), true));
            }
            Ok((parts, true))
        };
        read().map_err(|e| self.file.database_error("read", &e))
    }
}

/// Writes another server's rows. Without [`StoreWriter::finish`] the database has no checkpoint, so it cannot be
/// mistaken for a complete one.
pub struct StoreWriter {
    file: DatabaseFile,
    database: Arc<Database>,
    rows: Vec<(Vec<u8>, Vec<u8>)>,
    bytes: usize,
}

impl StoreWriter {
    /// Creates `dir/<partition>.redb`, which must not exist.
    pub fn create(
        dir: &Path,
        partition: u32,
        cluster: [u8; 16],
        cache_bytes: usize,
        disk: &Disk,
    ) -> Result<StoreWriter, StoreError> {
        let file = DatabaseFile::new(dir, partition, cluster, cache_bytes, disk);
        let database = file.open()?;
        Ok(StoreWriter { file, database, rows: Vec::new(), bytes: 0 })
    }

    pub fn add(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), StoreError> {
        self.bytes += key.len() + value.len();
        self.rows.push((key, value));
        if self.bytes >= WRITE_BYTES { self.write(None) } else { Ok(()) }
    }

    /// Durably commits the remaining rows together with the checkpoint.
    pub fn finish(mut self, checkpoint: Checkpoint) -> Result<(), StoreError> {
        let cluster = self.file.cluster.to_vec();
        self.write(Some(&StoredCheckpoint { format: FORMAT, cluster, checkpoint }))
    }

    fn write(&mut self, checkpoint: Option<&StoredCheckpoint>) -> Result<(), StoreError> {
        let stored = checkpoint.map(rmp_serde::to_vec).transpose();
        let stored = stored.map_err(|e| self.file.error("encode the checkpoint of", &e))?;
        let rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        let commit = || -> Result<(), redb::Error> {
            let mut write = self.database.begin_write()?;
            write.set_durability(Durability::Immediate)?;
            write.set_quick_repair(true);
            {
                let mut table = write.open_table(ROWS)?;
                for (key, value) in &rows {
                    table.insert(key.as_slice(), value.as_slice())?;
                }
                if let Some(stored) = &stored {
                    write.open_table(META)?.insert(CHECKPOINT, stored.as_slice())?;
                }
            }
            write.commit()?;
            Ok(())
        };
        commit().map_err(|e| self.file.database_error("write a snapshot to", &e))
    }
}
