//! Rewrites what has too many extents. A log that was written line by line has one for each line, and costs whoever reads it a round
//! trip for every 256 of them. The server cannot mend that, since it opens no content; a mount that has just read it can.
//!
//! * Nothing is downloaded for it: only what is in memory is merged.
//! * Nobody waits for it, it stands in no journal, and where the file has changed since it is refused ([`Upload::Merge`]).
//! * One request is under way, for no more than a fifth of the time.

use super::Chunks;
use crate::context::MergeFrom;
use kfs_client::{Submitted, part};
use proto::Ino;
use proto::chunk::ChunkName;
use proto::message::{Op, Piece, Source, StoredExtent, Upload};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// An extent of more bytes is left as it is, so nothing is rewritten again and again.
const MAX_SMALL_EXTENT_BYTES: u32 = 16 << 10;
/// Runs that wait, with 20 KiB each at most. Others are found again when the file is read again.
const MAX_RUNS: usize = 512;
/// Whoever reads goes first.
const START_DELAY: Duration = Duration::from_secs(1);
/// Between two requests passes so many times what one has taken.
const PAUSE_FACTOR: u32 = 4;

/// Small extents without a gap, as [`Upload::digest`] takes them.
type Run = Vec<(ChunkName, u32, u32)>;

/// What is to be merged.
#[derive(Default)]
pub struct Merges(Mutex<MergeQueue>);

#[derive(Default)]
struct MergeQueue {
    /// By file and offset.
    runs: BTreeMap<(Ino, u64), Run>,
    is_task_running: bool,
}

impl Merges {
    fn queue(&self) -> MutexGuard<'_, MergeQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whoever gets none sees to them no longer.
    fn next(&self) -> Option<((Ino, u64), Run)> {
        let mut queue = self.queue();
        queue.is_task_running = !queue.runs.is_empty();
        queue.runs.pop_first()
    }
}

/// Divides extents where one is not small, where there is a hole, and where they would be more than `most` bytes.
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
    /// These extents of a file have been asked for, to be read; `are_all` that it has.
    pub fn merge_later(self: &Arc<Self>, ino: Ino, extents: &[StoredExtent], is_whole_file: bool) {
        let Some(MergeFrom { in_a_row, in_all }) = self.context.config().merge_from else { return };
        if extents.len() < if is_whole_file { in_all } else { in_a_row } {
            return;
        }
        let runs = runs(extents, self.context.inline_bytes()).flat_map(|run| run.chunks(Upload::MAX_PIECES));
        let mut queue = self.merges.queue();
        for run in runs.filter(|run| run.len() >= in_a_row).take(MAX_RUNS - queue.runs.len()) {
            let parts = run.iter().map(|extent| (extent.chunk, extent.chunk_from, extent.len));
            queue.runs.insert((ino, run[0].offset), parts.collect());
        }
        if !queue.runs.is_empty() && !std::mem::replace(&mut queue.is_task_running, true) {
            proto::task::spawn_on(self.context.runtime(), merge_all(Arc::downgrade(self)));
        }
    }

    /// `None` where some of it is not in memory.
    fn merge(&self, (ino, offset): (Ino, u64), run: Run) -> Option<Submitted> {
        let parts = run.iter().map(|(chunk, from, len)| part(&self.blocks.get(chunk)?, *from, *len));
        let plain = parts.collect::<Option<Vec<_>>>()?.concat();
        let sealed = self.context.keys().seal_content(&plain).ok()?;
        let source = Source::Inline { payload_from: 0, payload_len: sealed.sealed.len() as u32 };
        let piece = Box::new(Piece { offset, len: plain.len() as u32, source, chunk_from: 0, key: sealed.key });
        let merge = Upload::Merge { ino, piece, of: Upload::digest(run.into_iter()) };
        Some(self.context.client().submit(Op::Upload(merge), sealed.sealed))
    }
}

/// Ends with the filesystem, which it does not keep.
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
