//! The file in which a publisher keeps its cursor. One process holds it at a time.
//!
//! It needs no checksum, because the server rejects a cursor whose hash does not fit its number.

use crate::error::{Context, Result, bail};
use crate::remote::{Remote, names};
use kfs_base::escape::shown;
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use proto::message::FeedCursor;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

const MAX_FILE_BYTES: u64 = 256;

pub struct SavedCursor {
    file: PathBuf,
    _lock: File,
}

impl SavedCursor {
    /// The file's name derives from the home's key, which outlasts brokers' addresses, passwords and devices.
    pub fn lock(home: &Remote, path: &OsStr, topic: &str) -> Result<SavedCursor> {
        let dir = kfs_client::state_dir().context("no directory for the cursor; set XDG_STATE_HOME or HOME")?;
        let dir = dir.join("publish");
        let mut id = blake3::Hasher::new();
        id.update(home.client.keys().fingerprint().as_bytes()).update(topic.as_bytes());
        for name in names(path)? {
            id.update(b"/").update(name.as_bytes());
        }
        let file = dir.join(format!("{topic:.64}-{}.cursor", &id.finalize().to_hex()[..16]));
        let failed = || format!("cannot keep the cursor in {}", shown(&dir));
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(failed)?;
        let lock = File::create(file.with_extension("lock")).with_context(failed)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("another process already publishes {} to {topic}", shown(path)),
            locked => locked.with_context(failed)?,
        }
        Ok(SavedCursor { file, _lock: lock })
    }

    /// `None` only if no cursor was ever saved.
    pub fn read(&self) -> Result<Option<FeedCursor>> {
        let text = match kfs_base::text::read_file(&self.file, MAX_FILE_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read the saved cursor {}", shown(&self.file)))?,
        };
        let cursor = text.trim().parse::<FeedCursor>().ok();
        cursor.map(Some).with_context(|| format!("the saved cursor {} is damaged", shown(&self.file)))
    }

    pub fn write(&self, cursor: FeedCursor) -> Result<()> {
        small_file::replace(&self.file, &self.file.with_extension("new"), format!("{cursor}\n"), Survives::New)
            .with_context(|| format!("cannot save the cursor in {}", shown(&self.file)))
    }
}
