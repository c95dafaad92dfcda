//! Estimates a database's reusable space, and returns it to the filesystem.
//!
//! redb can count its free pages only by reading all others. So checkpoints record how far the rows' total size is below
//! its peak since the last compaction. Pages also have overhead, so that estimate is usually too low.

use super::{META, PartitionStore, StoreError};
use crate::storage::disk::allocated_bytes;
use redb::{CompactionError, CompactionMode, Database, ReadableDatabase, WriteTransaction};
use std::sync::Arc;

/// The estimate's key in [`META`]. Earlier releases ignore it.
const REUSABLE: &str = "reusable bytes";
/// Smaller changes of the estimate are not worth a write.
pub(super) const SAVED_STEP_BYTES: u64 = 64 << 10;

impl PartitionStore {
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.reusable_bytes
    }

    /// Whether at least an eighth of the file is reusable.
    pub(crate) fn is_sparse(&self) -> bool {
        self.reusable_bytes >= allocated_bytes(&self.file.path) / 8
    }

    /// Shrinks the file in place, which reads all of it. Returns `false` if a checkpoint or a reader is using it.
    pub(crate) fn compact(&mut self) -> Result<bool, StoreError> {
        let database = self.database.as_mut().and_then(Arc::get_mut);
        let Some(database) = database.filter(|_| self.frozen.is_none() && self.base.is_some()) else {
            return Ok(false);
        };
        self.base = None;
        let compacted = compact(database).map_err(|e| self.file.database_error("compact", &e));
        match compacted.and_then(|is_done| Ok((is_done, self.file.read_rows(database)?))) {
            Ok((is_done, base)) => {
                self.base = Some(base);
                self.reusable_bytes = if is_done { 0 } else { self.reusable_bytes };
                Ok(is_done)
            }
            // All rows now look absent, so the next record must fail too.
            Err(error) => Err(self.failed.insert(error).clone()),
        }
    }
}

fn compact(database: &mut Database) -> Result<bool, redb::Error> {
    match database.compact(CompactionMode::Balanced) {
        Err(CompactionError::TransactionInProgress) => return Ok(false),
        compacted => compacted?,
    };
    let mut write = database.begin_write()?;
    write.set_quick_repair(true);
    write_reusable(&write, 0)?;
    write.commit()?;
    Ok(true)
}

pub(super) fn read_reusable(database: &Database) -> Result<u64, redb::Error> {
    let stored = database.begin_read()?.open_table(META)?.get_owned(REUSABLE)?;
    Ok(stored.and_then(|bytes| bytes.value().try_into().ok()).map_or(0, u64::from_be_bytes))
}

pub(super) fn write_reusable(write: &WriteTransaction, bytes: u64) -> Result<(), redb::Error> {
    write.open_table(META)?.insert(REUSABLE, bytes.to_be_bytes().as_slice())?;
    Ok(())
}
