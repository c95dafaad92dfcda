//! Marks a data directory that has run without verification.
//!
//! Its checkpoints give damaged rows valid checksums, so only the marker keeps them from passing as sound.

use super::{DataDir, DataError, damaged, write_new};
use crate::storage::disk::verified::REPAIR;
use std::path::Path;

const MARKER: &str = "salvaged";

pub(crate) fn mark(data: &DataDir) -> Result<(), DataError> {
    if ensure_unmarked(data.path()).is_ok() {
        write_new(&data.path().join(MARKER), "")?;
    }
    data.make_durable()
}

pub(crate) fn ensure_unmarked(dir: &Path) -> Result<(), DataError> {
    match dir.join(MARKER).exists() {
        true => Err(damaged(dir, &format!("it has run with --salvage, so it can no longer be verified; {REPAIR}"))),
        false => Ok(()),
    }
}

/// Removes the salvage marker after another server's state has replaced the rows.
pub(super) fn clear(data: &DataDir) -> Result<(), DataError> {
    ensure_unmarked(data.path()).or_else(|_| data.remove_marker(MARKER))
}
