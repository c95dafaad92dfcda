//! Appends to a recently used file with one request. Loggers such as TensorBoard reopen their file for each record.

use super::connection::Namespace;
use super::fsspec::create_parent;
use super::{ErrorKind, Intent, Kfs, Result, Writer};
use kfs_base::mutex::lock;
use kfs_engines::error::Kind;
use kfs_engines::transfer::upload::MAX_SMALL_BYTES;
use lru::LruCache;
use proto::Ino;
use proto::message::Guard;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::{Arc, Mutex};

const MAX_FILES: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// How often an append starts again because someone else has created its file first.
const MAX_LOST_RACES: u32 = 8;

/// The files that were last opened for appending, by path.
pub struct Appends(Mutex<LruCache<OsString, AppendedFile>>);

#[derive(Clone)]
pub struct AppendedFile {
    pub namespace: Arc<Namespace>,
    pub ino: Ino,
    /// With these, the server checks that the path still leads to the file.
    pub guards: Vec<Guard>,
}

impl Default for Appends {
    fn default() -> Appends {
        Appends(Mutex::new(LruCache::new(MAX_FILES)))
    }
}

impl Appends {
    pub fn remember(&self, path: &OsStr, file: AppendedFile) {
        lock(&self.0).put(path.to_owned(), file);
    }
}

impl Kfs {
    /// Whether an append to `path` can skip the lookup at its start.
    pub(crate) fn has_appended_to(&self, path: &Path) -> bool {
        lock(&self.connection.appends.0).contains(path.as_os_str())
    }

    /// Appends `content`, and returns when it is durable. `opened` is an unused writer for `path`.
    pub(crate) fn append(&self, path: &Path, mode: u32, mut opened: Option<Writer>, content: &[u8]) -> Result<()> {
        let is_small = (1..=MAX_SMALL_BYTES).contains(&content.len());
        if opened.is_none() && is_small && self.append_at_once(path.as_os_str(), content)? {
            return Ok(());
        }
        let mut lost_races = 0;
        loop {
            let mut writer = opened.take().map_or_else(|| self.open_late_append(path, mode), Ok)?;
            writer.write_all(content)?;
            match writer.commit() {
                Err(error) if error.kind() == ErrorKind::AlreadyExists && lost_races < MAX_LOST_RACES => {
                    lost_races += 1
                }
                result => return result,
            }
        }
    }

    /// Does the lookup that the start of an append has skipped.
    pub(crate) fn open_late_append(&self, path: &Path, mode: u32) -> Result<Writer> {
        lock(&self.connection.appends.0).pop(path.as_os_str());
        let open = || self.open_writer(path, Intent::Append, mode).map(|(writer, _)| writer);
        let create_dir =
            || self.connection.run(path.as_os_str(), async |home| create_parent(home, path.as_os_str()).await);
        match open() {
            Err(error) if error.kind() == ErrorKind::NotFound && create_dir()? => open(),
            opened => opened,
        }
    }

    /// False if the server has refused, and so has appended nothing.
    fn append_at_once(&self, path: &OsStr, content: &[u8]) -> Result<bool> {
        let known = lock(&self.connection.appends.0).get(path).cloned();
        let Some(AppendedFile { namespace, ino, guards }) = known else { return Ok(false) };
        let appended = self.connection.run(path, async |_| {
            let since = namespace.uploader.client.durability().mark();
            match namespace.uploader.append_small(content, ino, guards).await {
                Err(error) if matches!(error.kind(), Kind::Refused(_)) => Ok(false),
                Err(error) => Err(error),
                Ok(_) => namespace.confirm(since).await.map(|()| true),
            }
        });
        appended.inspect_err(|_| drop(lock(&self.connection.appends.0).pop(path)))
    }
}
