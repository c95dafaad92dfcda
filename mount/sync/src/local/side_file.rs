//! The small files in `.kfs`, beside the state database.

use crate::model::{STAGING_DIR, STATE_DIR, checksum};
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use std::fs;
use std::path::Path;

/// Replaces the file atomically and durably, with a checksum.
pub fn save(root: &Path, name: &str, encoded: Vec<u8>) -> std::io::Result<()> {
    let (dir, bytes) = (root.join(STATE_DIR), checksum::append(encoded));
    if fs::read(dir.join(name)).is_ok_and(|stored| stored == bytes) {
        return Ok(());
    }
    small_file::replace(&dir.join(name), &dir.join(STAGING_DIR).join(name), bytes, Survives::New)
}
