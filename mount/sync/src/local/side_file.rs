//! The small files in `.kfs`, beside the state database.

use crate::model::{STAGING_DIR, STATE_DIR, checksum};
use std::fs::{self, File};
use std::path::Path;

/// Replaces the file atomically and durably, with a checksum.
pub fn save(root: &Path, name: &str, encoded: Vec<u8>) -> std::io::Result<()> {
    let (dir, bytes) = (root.join(STATE_DIR), checksum::append(encoded));
    if fs::read(dir.join(name)).is_ok_and(|stored| stored == bytes) {
        return Ok(());
    }
    let new = dir.join(STAGING_DIR).join(name);
    fs::write(&new, bytes).and_then(|()| File::open(&new)?.sync_all())?;
    fs::rename(&new, dir.join(name)).and_then(|()| File::open(&dir)?.sync_all())
}
