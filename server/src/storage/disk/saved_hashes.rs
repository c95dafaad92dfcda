//! Keeps a database's page hashes in `NAME.hashes` between a clean stop and the next start.
//!
//! The file holds a checksum and one hash per page. redb changes its header before any other page, so the header's hash
//! shows whether any program has used the database since. The file is only a cache: without it, a start reads all pages.

use super::verified::{PAGE_BYTES, PageHash};
use std::fs::{self, File};
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// By page number. `None` until the page is read or written whole.
pub(super) type Hashes = Vec<Option<PageHash>>;

pub(super) fn exist(database: &Path) -> bool {
    path_for(database).exists()
}

/// Removes the saved hashes, and returns them if they are intact and describe the database as it is.
pub(super) fn take(database: &Path) -> Option<Hashes> {
    let saved = fs::read(path_for(database));
    fs::remove_file(path_for(database)).ok()?;
    let (checksum, body) = saved.as_deref().ok()?.split_first_chunk::<32>()?;
    let decode = |bytes: &[u8; 8]| NonZeroU64::new(u64::from_le_bytes(*bytes)).map(PageHash);
    let hashes: Hashes = body.as_chunks().0.iter().map(decode).collect();
    (blake3::hash(body) == *checksum && hashes.first() == Some(&Some(header_hash(database).ok()?))).then_some(hashes)
}

/// Saves the hashes of a closed database.
pub(super) fn save(database: &Path, hashes: &[Option<PageHash>]) -> io::Result<()> {
    let pages = [Some(header_hash(database)?)].into_iter().chain(hashes.iter().skip(1).copied());
    let body: Vec<u8> = pages.flat_map(|hash| hash.map_or(0, |hash| hash.0.get()).to_le_bytes()).collect();
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path_for(database))?;
    file.write_all(blake3::hash(&body).as_bytes())?;
    file.write_all(&body)
}

fn header_hash(database: &Path) -> io::Result<PageHash> {
    let mut page = [0; PAGE_BYTES];
    File::open(database)?.read_exact_at(&mut page, 0)?;
    Ok(PageHash::of(&page))
}

fn path_for(database: &Path) -> PathBuf {
    database.with_extension("hashes")
}
