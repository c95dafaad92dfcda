//! Lists the files that are open for writing, so that a killed mount's successor does not report them as finished.
//!
//! The list lies beside its journal, where older versions ignore it. Each writable handle has a slot of 8 bytes with its
//! inode number, little-endian. A free slot holds 0, and two more values stand for files whose numbers are unknown.

use super::{SUFFIX, has_tag};
use kfs_base::mutex::lock;
use proto::Ino;
use proto::message::FeedRequest;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const EXTENSION: &str = "open";
const SLOT_BYTES: usize = 8;
const MAX_BYTES: u64 = 1 << 20;
/// Any file may have been open.
const ANY_FILE: Ino = Ino(u64::MAX);
/// A file was being created, so it is still empty.
const NEW_FILE: Ino = Ino(u64::MAX - 1);

#[derive(Clone)]
pub(crate) struct OpenFiles(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    path: PathBuf,
    /// Created for the first handle. Gone once the journal is closed.
    file: Option<File>,
    is_closed: bool,
    end: u64,
    free_offsets: Vec<u64>,
    adopted_lists: Vec<PathBuf>,
    abandoned: BTreeSet<Ino>,
}

/// Keeps a file in the list until it is dropped.
pub struct OpenSlot {
    list: OpenFiles,
    offset: u64,
}

impl OpenFiles {
    pub(super) fn beside(journal: &Path) -> OpenFiles {
        OpenFiles(Arc::new(Mutex::new(State { path: journal.with_extension(EXTENSION), ..State::default() })))
    }

    /// Records in a journal's list that any file may have been open. Lists are not synced, so a power loss can take any
    /// slot.
    pub(super) fn distrust(journal: &Path) {
        let path = journal.with_extension(EXTENSION);
        let list = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        if let Err(error) = list.and_then(|list| list.write_all_at(&ANY_FILE.0.to_le_bytes(), 0)) {
            tracing::warn!("cannot write the list of open files {}: {error}", path.display());
        }
    }

    /// Reads the lists whose journals this client holds, or that have no journal any more.
    pub(super) fn adopt(&self, dir: &Path, tag: &str, holds: impl Fn(&Path) -> bool) {
        let Ok(entries) = fs::read_dir(dir) else { return };
        let mut state = lock(&self.0);
        for path in entries.flatten().map(|entry| entry.path()) {
            let journal = path.with_extension(SUFFIX);
            let is_list = has_tag(&path, tag) && path.extension().is_some_and(|end| end == EXTENSION);
            if is_list && (holds(&journal) || !journal.exists()) {
                match read_list(&path) {
                    Ok(files) => state.abandoned.extend(files),
                    Err(error) => {
                        tracing::warn!(
                            "cannot read the list of open files {}: {error}; watchers rescan instead",
                            path.display()
                        );
                        state.abandoned.insert(ANY_FILE);
                    }
                }
                state.adopted_lists.push(path);
            }
        }
    }

    /// Lists a file as open. Returns `None` if the list is full or cannot be written. The journal warns about such a
    /// disk.
    pub(crate) fn add(&self, ino: Ino) -> Option<OpenSlot> {
        let mut state = lock(&self.0);
        if state.file.is_none() && !state.is_closed {
            state.file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&state.path).ok();
        }
        let offset = state.free_offsets.last().copied().unwrap_or(state.end);
        state.file.as_ref().filter(|_| offset < MAX_BYTES)?.write_all_at(&ino.0.to_le_bytes(), offset).ok()?;
        if state.free_offsets.pop().is_none() {
            state.end += SLOT_BYTES as u64;
        }
        Some(OpenSlot { list: self.clone(), offset })
    }

    pub(crate) fn add_new_file(&self) -> Option<OpenSlot> {
        self.add(NEW_FILE)
    }

    /// Whether an earlier mount may have left files that need a close report.
    pub(crate) fn has_adopted(&self) -> bool {
        !lock(&self.0).adopted_lists.is_empty()
    }

    /// Whether earlier mounts left files open, until the server knows of them.
    pub(crate) fn has_abandoned(&self) -> bool {
        !lock(&self.0).abandoned.is_empty()
    }

    /// The known files that earlier mounts left open.
    pub(crate) fn abandoned(&self) -> Vec<Ino> {
        lock(&self.0).abandoned.range(..NEW_FILE).copied().collect()
    }

    /// The requests that report the files that earlier mounts left open. This client has opened those in `writing`
    /// since.
    pub(crate) fn reports(&self, mut writing: Vec<Ino>) -> Vec<FeedRequest> {
        let mut files = lock(&self.0).abandoned.clone();
        let unknown = files.split_off(&NEW_FILE);
        let mut reports = OpenFiles::reports_of(&Vec::from_iter(files));
        if !unknown.is_empty() {
            writing.truncate(FeedRequest::MAX_FILES);
            reports.push(FeedRequest::AbandonedExcept { files: writing, only_empty: !unknown.contains(&ANY_FILE) });
        }
        reports
    }

    pub(crate) fn reports_of(abandoned: &[Ino]) -> Vec<FeedRequest> {
        abandoned.chunks(FeedRequest::MAX_FILES).map(|files| FeedRequest::Abandoned { files: files.to_vec() }).collect()
    }

    /// Deletes the earlier mounts' lists, unless the journal is closed: the next client then needs them.
    pub(crate) fn forget_abandoned(&self) {
        let mut state = lock(&self.0);
        if !state.is_closed {
            state.abandoned.clear();
            state.adopted_lists.drain(..).for_each(|path| remove_list(&path));
        }
    }

    /// Closes the list, and deletes it unless its journal remains.
    pub(super) fn close(&self) {
        let mut state = lock(&self.0);
        state.is_closed = true;
        if state.file.take().is_some() && !state.path.with_extension(SUFFIX).exists() {
            remove_list(&state.path);
        }
    }
}

impl Drop for OpenSlot {
    fn drop(&mut self) {
        let mut state = lock(&self.list.0);
        if let Some(file) = &state.file {
            // At worst, a stale slot turns a close into a rescan.
            let _ = file.write_all_at(&[0; SLOT_BYTES], self.offset);
        }
        state.free_offsets.push(self.offset);
    }
}

fn read_list(path: &Path) -> io::Result<Vec<Ino>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
    let (slots @ [_, ..], []) = bytes.as_chunks::<SLOT_BYTES>() else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is truncated"));
    };
    Ok(slots.iter().map(|slot| Ino(u64::from_le_bytes(*slot))).filter(|ino| ino.0 != 0).collect())
}

fn remove_list(path: &Path) {
    // The next client tries again.
    let _ = fs::remove_file(path);
}
