//! Counts the opens that miss in each directory, and lists the files of one that is wanted whole. No I/O.
//!
//! A program that reads a folder in shuffled order, as in training a model, gives no hint but the number of its misses.

use super::order::{File, Tree};
use lru::LruCache;
use proto::Ino;
use proto::message::FileKind;
use std::num::NonZeroUsize;

/// A directory is wanted whole after one miss per this many files, and at least [`MIN_MISSES`].
const FILES_PER_MISS: usize = 40;
const MIN_MISSES: usize = 6;
/// A directory's misses are forgotten after this long without another.
const MAX_GAP_MS: u64 = 60_000;
/// Each prefetched file takes a lease, of which a session has 65,536.
const MAX_FILES: usize = 60_000;
const MAX_DIRS: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

pub struct Folders {
    /// Their lists hold at most [`MAX_FILES`] together.
    dirs: LruCache<Ino, Folder>,
}

struct Folder {
    misses: usize,
    missed_ms: u64,
    /// The misses at which the directory is examined next.
    due_at: usize,
    /// The files that remain to be requested, once the directory is wanted whole.
    unread: Vec<File>,
}

impl Default for Folders {
    fn default() -> Folders {
        Folders { dirs: LruCache::new(MAX_DIRS) }
    }
}

impl Folder {
    fn new(missed_ms: u64) -> Folder {
        Folder { misses: 0, missed_ms, due_at: MIN_MISSES, unread: Vec::new() }
    }
}

impl Folders {
    /// Returns whether the directory may be wanted whole.
    pub fn count_miss(&mut self, dir: Ino, now_ms: u64) -> bool {
        let folder = self.dirs.get_or_insert_mut(dir, || Folder::new(now_ms));
        if now_ms > std::mem::replace(&mut folder.missed_ms, now_ms) + MAX_GAP_MS {
            *folder = Folder::new(now_ms);
        }
        folder.misses += 1;
        folder.misses >= folder.due_at || !folder.unread.is_empty()
    }

    /// The files that remain to be requested, if the directory is wanted whole and the `wanted` bytes of its files fit
    /// the cache. The caller removes those that it requests.
    pub fn unread(
        &mut self,
        tree: &dyn Tree,
        dir: Ino,
        wanted: impl Fn(File) -> u64,
        cache_bytes: u64,
    ) -> Option<&mut Vec<File>> {
        let folder = self.dirs.get_mut(&dir)?;
        if folder.unread.is_empty() {
            let entries = tree.entries(dir, MAX_FILES + 1)?;
            let files = entries.iter().filter(|entry| entry.kind == FileKind::File);
            folder.due_at = files.clone().count() / FILES_PER_MISS;
            if folder.misses < folder.due_at {
                return None;
            }
            // Counting starts again, for a pass after the leases have ended.
            (folder.misses, folder.due_at) = (0, folder.due_at.max(MIN_MISSES));
            let files = Vec::from_iter(files.filter_map(|entry| tree.file(entry.ino)));
            if entries.len() > MAX_FILES || files.iter().copied().map(wanted).sum::<u64>() > cache_bytes {
                return None;
            }
            folder.unread = files;
            self.enforce_limit();
        }
        self.dirs.get_mut(&dir).map(|folder| &mut folder.unread)
    }

    /// Drops the least recently used lists.
    fn enforce_limit(&mut self) {
        let mut files = 0;
        for (_, folder) in &mut self.dirs {
            folder.unread.shrink_to_fit();
            files += folder.unread.len();
            if files > MAX_FILES {
                folder.unread = Vec::new();
            }
        }
    }
}
