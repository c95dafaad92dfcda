//! Defragments files by merging small extents. A log written line by line has one extent per line, and costs a reader
//! one round trip per 256 extents. The server cannot decrypt content, so a mount that has just read the file merges
//! them.
//!
//! * Only chunks in memory are merged; nothing is downloaded.
//! * A merge runs in the background and is not journaled. The server refuses it if the extents have changed
//!   ([`Upload::Merge`]).
//! * At most one request is in flight, for at most a fifth of the time.

use super::Chunks;
use crate::context::MergeFrom;
use kfs_base::mutex::lock;
use kfs_client::content::inline_piece;
use kfs_client::{Request, Submitted, part};
use proto::Ino;
use proto::chunk::ChunkName;
use proto::message::{Op, StoredExtent, Upload};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Larger extents are never merged, so data is not rewritten repeatedly.
const MAX_SMALL_EXTENT_BYTES: u32 = 16 << 10;
/// The most queued runs; each takes up to 20 KiB. The next read of the file finds the dropped runs again.
const MAX_RUNS: usize = 512;
/// Delays merging so that the read that found the extents finishes first.
const START_DELAY: Duration = Duration::from_secs(1);
/// The pause after a merge request, as a multiple of that request's duration.
const PAUSE_FACTOR: u32 = 4;

/// Adjacent small extents, in the form that [`Upload::digest`] takes.
type Run = Vec<(ChunkName, u32, u32)>;

/// The runs of extents that wait to be merged.
#[derive(Default)]
pub struct Merges(Mutex<MergeQueue>);

#[derive(Default)]
struct MergeQueue {
    /// Keyed by inode and file offset.
    runs: BTreeMap<(Ino, u64), Run>,
    is_task_running: bool,
}

impl Merges {
    /// Takes the next run. After `None`, the merge task must exit.
    fn next(&self) -> Option<((Ino, u64), Run)> {
        let mut queue = lock(&self.0);
        queue.is_task_running = !queue.runs.is_empty();
        queue.runs.pop_first()
    }
}

/// Splits extents into runs at each large extent, at each hole, and before a run would exceed `max_bytes`.
fn runs(extents: &[StoredExtent], max_bytes: usize) -> impl Iterator<Item = &[StoredExtent]> {
    let mut bytes = 0;
    extents.chunk_by(move |one, next| {
        bytes += one.len as usize;
        let touch = one.offset + u64::from(one.len) == next.offset;
        let continues =
            touch && one.len.max(next.len) <= MAX_SMALL_EXTENT_BYTES && bytes + next.len as usize <= max_bytes;
        if !continues {
            bytes = 0;
        }
        continues
    })
}

impl Chunks {
    /// Queues merges for extents that were just fetched for a read. `is_whole_file` says that the file has no others.
    pub fn merge_later(self: &Arc<Self>, ino: Ino, extents: &[StoredExtent], is_whole_file: bool) {
        let Some(MergeFrom { in_a_row, in_all }) = self.context.config().merge_from else { return };
        if extents.len() < if is_whole_file { in_all } else { in_a_row } {
            return;
        }
        let runs = runs(extents, self.context.inline_bytes()).flat_map(|run| run.chunks(Upload::MAX_PIECES));
        let mut queue = lock(&self.merges.0);
        for run in runs.filter(|run| run.len() >= in_a_row).take(MAX_RUNS - queue.runs.len()) {
            let parts = run.iter().map(|extent| (extent.chunk, extent.chunk_from, extent.len));
            queue.runs.insert((ino, run[0].offset), parts.collect());
        }
        if !queue.runs.is_empty() && !std::mem::replace(&mut queue.is_task_running, true) {
            proto::task::spawn_on(self.context.runtime(), merge_all(Arc::downgrade(self)));
        }
    }

    /// Submits the merge of one run. Returns `None` if one of its chunks is not in memory.
    fn merge(&self, (ino, offset): (Ino, u64), run: Run) -> Option<Submitted> {
        let parts = run.iter().map(|(chunk, from, len)| part(&self.cache().whole(chunk)?, *from, *len));
        let plain = parts.collect::<Option<Vec<_>>>()?.concat();
        let sealed = self.context.client().content().encrypt_now(&plain).ok()?;
        let piece = Box::new(inline_piece(&sealed, offset, plain.len() as u32, 0));
        let merge = Upload::Merge { ino, piece, of: Upload::digest(run.into_iter()) };
        Some(self.context.client().requests().submit(Request::new(Op::Upload(merge)).with_payload(sealed.sealed)))
    }
}

/// The merge task. It holds only a weak reference, so it ends with the filesystem.
async fn merge_all(chunks: Weak<Chunks>) {
    sleep(START_DELAY).await;
    let next = |chunks: Arc<Chunks>| chunks.merges.next().map(|(place, run)| chunks.merge(place, run));
    while let Some(merge) = chunks.upgrade().and_then(next) {
        let Some(submitted) = merge else { continue };
        let sent = Instant::now();
        if let Err(error) = submitted.await {
            tracing::debug!("could not merge small extents; the file is unchanged: {error}");
        }
        sleep(PAUSE_FACTOR * sent.elapsed()).await;
    }
}
