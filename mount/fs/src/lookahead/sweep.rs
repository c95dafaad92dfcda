//! Reads ahead across the larger files of a directory, for programs that read them, or their first blocks, in turn.
//!
//! * `neighbours.rs` covers small files, and counts files. Here a wrong guess costs more, so the budget is in bytes.
//! * The budget follows the download window, so a slow link wastes little. The downloader serves demanded reads first.

mod order;
mod plan;

use super::Lookahead;
use kfs_client::WaitLimit;
use lru::LruCache;
use order::ListedFile;
use plan::{Prefetch, Sweep};
use proto::Ino;
use proto::clock::monotonic_ms;
use proto::message::FileKind;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};

const MIN_FILE_BYTES: u64 = 64 << 10;
const MAX_DIRS: NonZeroUsize = NonZeroUsize::new(8).unwrap();
/// Directories with more entries get no read-ahead across files, because sorting them takes too long.
const MAX_ENTRIES: usize = 16_384;
/// The prefetch budget, as a multiple of the download window, which grows only while demand exceeds it.
const WINDOWS: u64 = 3;

/// The directories in which larger files were read last.
pub struct Sweeps(Mutex<LruCache<Ino, Sweep>>);

impl Default for Sweeps {
    fn default() -> Sweeps {
        Sweeps(Mutex::new(LruCache::new(MAX_DIRS)))
    }
}

impl Lookahead {
    /// Records a read, and plans the prefetch of the next files, at most `limit` bytes ahead of the reader.
    pub(super) fn plan_sweep(&self, ino: Ino, size: u64, len: u64, limit: u64) -> Option<Prefetch> {
        let dir = (size > MIN_FILE_BYTES).then(|| self.meta.parent(ino))??;
        let budget = limit.min(WINDOWS * self.context.client().download_window_bytes());
        let mut sweeps = self.sweeps.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sweep = sweeps.get_or_insert_mut(dir, Sweep::default);
        Some(sweep.read(monotonic_ms(), (ino, size), len, budget, || self.larger_files(dir)))
    }

    pub(super) fn start_prefetch(self: &Arc<Self>, Prefetch { mut maps, ranges, .. }: Prefetch) {
        maps.retain(|ino| self.meta.known_version(*ino).is_none());
        self.prefetch_files(maps, usize::MAX, 0);
        if ranges.is_empty() {
            return;
        }
        let lookahead = self.clone();
        proto::task::spawn_on(self.context.runtime(), async move {
            let timeout = WaitLimit::within(lookahead.context.config().close_timeout);
            let mut parts = Vec::new();
            for (ino, range) in ranges {
                if lookahead.is_prefetching(ino) {
                    lookahead.chunks.load_all(&std::mem::take(&mut parts), None);
                }
                if lookahead.wait_for_prefetch(ino, &timeout).await.is_err() {
                    return;
                }
                let content = lookahead.meta.cached_content(ino, range.start, range.end);
                parts.extend(content.and_then(|content| content.parts.ok()).unwrap_or_default());
            }
            lookahead.chunks.load_all(&parts, None);
        });
    }

    /// The directory's files above [`MIN_FILE_BYTES`], in listing order. A stale listing is good enough for a guess.
    fn larger_files(&self, dir: Ino) -> Option<Vec<ListedFile>> {
        let entries = self.meta.last_listing(dir, 0, MAX_ENTRIES + 1)?;
        if entries.len() > MAX_ENTRIES {
            return Some(Vec::new());
        }
        let files = entries.into_iter().filter(|entry| entry.kind == FileKind::File).filter_map(|entry| {
            Some(ListedFile { ino: entry.ino, size: self.meta.last_attr(entry.ino)?.size, name: entry.name })
        });
        Some(files.filter(|file| file.size > MIN_FILE_BYTES).collect())
    }
}
