//! Replaces small files atomically.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// What a power cut may leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Survives {
    /// Perhaps an empty file.
    Nothing,
    OldOrNew,
    New,
}

/// No other writer may use `temporary` at the same time.
pub fn replace(path: &Path, temporary: &Path, content: impl AsRef<[u8]>, survives: Survives) -> io::Result<()> {
    commit(File::create(temporary)?, temporary, path, survives, |file| file.write_all(content.as_ref()))
}

/// Only the owner can read the new file. Several processes may replace it at once.
pub fn replace_private(path: &Path, content: impl AsRef<[u8]>, survives: Survives) -> io::Result<()> {
    let temporary = path.with_extension(format!("{:x}.new", rand::random::<u64>()));
    let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    commit(file, &temporary, path, survives, |file| file.write_all(content.as_ref()))
}

/// Fills the new file `temporary` and renames it to `path`. A failure removes it.
pub fn commit(
    mut file: File,
    temporary: &Path,
    path: &Path,
    survives: Survives,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    fill(&mut file)
        .and_then(|()| if survives == Survives::Nothing { Ok(()) } else { file.sync_all() })
        .and_then(|()| fs::rename(temporary, path))
        .inspect_err(|_| drop(fs::remove_file(temporary)))?;
    if survives == Survives::New { File::open(path.with_file_name("."))?.sync_all() } else { Ok(()) }
}
