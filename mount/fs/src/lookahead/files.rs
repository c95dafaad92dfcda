//! Prefetches the files that a program will open next: their extent maps, and as much content as it reads of each.
//!
//! `order.rs` detects the order of opens, `plan.rs` picks the files, and `budget.rs` limits the bytes. `folders.rs`
//! counts the opens in no order. They use only cached names. Chunks that a program waits for overtake prefetches in the
//! client's download queue.

mod budget;
mod folders;
mod order;
mod plan;

use super::listings::InFlight;
use super::{HIGH_LATENCY_MS, Lookahead};
use crate::error::FsError;
use crate::meta::{CachedEntry, Coverage, Meta, content_view};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kfs_base::mutex::lock;
use kfs_client::content::Fetch;
use kfs_client::{Reply, WaitLimit};
use order::{File, Tree};
use plan::{Link, Planner, Prefetch};
use proto::Ino;
use proto::chunk::INLINE_BYTES;
use proto::clock::monotonic_ms;
use proto::log::Topic;
use std::sync::{Arc, Mutex};

pub use plan::Usage;

/// A program may read only the start of a larger file. A smaller one is always fetched whole.
pub const LARGE_FILE_BYTES: u64 = 128 << 10;

#[derive(Default)]
pub struct FilePrefetcher {
    planner: Mutex<Planner>,
    /// The requests for extent maps.
    requested: InFlight,
}

impl FilePrefetcher {
    pub fn usage(&self) -> Usage {
        lock(&self.planner).usage()
    }

    /// Records that a program has closed a large file after reading its first `prefix` bytes.
    pub fn closed(&self, size: u64, prefix: u64) {
        lock(&self.planner).closed(size, prefix);
    }
}

impl Lookahead {
    /// Whether a prefetch of the file's extent map is in flight.
    pub(super) fn is_prefetching(&self, ino: Ino) -> bool {
        self.files.requested.contains(ino)
    }

    pub(super) async fn wait_for_prefetch(&self, ino: Ino, timeout: &WaitLimit) -> Result<(), FsError> {
        self.files.requested.wait(ino, timeout).await.map(|_| ())
    }

    /// Records an open, which `is_miss` if it had to send its own request.
    pub(super) fn prefetch_after_open(self: &Arc<Self>, ino: Ino, wants_data: bool, is_miss: bool) {
        let Some(file) = self.meta.file(ino) else { return };
        let Some(due) = lock(&self.files.planner).opened(file, wants_data, is_miss) else { return };
        let link = self.link();
        let prefetch = lock(&self.files.planner).plan(&*self.meta, file, due, &link, monotonic_ms());
        self.start_prefetch(prefetch);
    }

    /// Records that a large file has been read up to `end`.
    pub(super) fn prefetch_after_read(self: &Arc<Self>, ino: Ino, end: u64) {
        if lock(&self.files.planner).is_current(ino) {
            let link = self.link();
            let prefetch = lock(&self.files.planner).read(ino, end, &link);
            self.start_prefetch(prefetch);
        }
    }

    fn link(&self) -> Link {
        let round_trip_ms = self.context.client().health().trips().least_ms;
        Link {
            round_trip_ms,
            max_bytes: self.read_ahead_limit(),
            requests: self.files.requested.count(),
            loading_bytes: self.chunks.cache().loading_bytes(),
            cache_bytes: self.chunks.largest_cache_bytes(),
        }
    }

    fn start_prefetch(self: &Arc<Self>, Prefetch { maps, maps_per_record, content, expected_bytes }: Prefetch) {
        self.context.client().content().prepare_transfer(Topic::Bulk, expected_bytes);
        // Content needs its extent map again if the lease has ended.
        let needed = content.iter().map(|(file, _)| file.ino).chain(maps);
        let unknown = needed.filter(|ino| !self.is_prefetching(*ino) && !self.meta.is_mapped(*ino));
        let mut begun = Vec::from_iter(unknown.filter_map(|ino| Some((ino, self.files.requested.begin(ino)?))));
        while !begun.is_empty() {
            let batch = Vec::from_iter(begun.drain(..begun.len().min(maps_per_record)));
            let submitted =
                self.context.client().requests().submit_all(batch.iter().map(|(ino, _)| content_view(*ino)));
            for ((_, request_guard), submitted) in batch.into_iter().zip(submitted) {
                // Handle each reply separately, so a file that waits for a recall does not delay opens of the others.
                self.context.on_background_reply(self, submitted, move |lookahead, reply| {
                    if let Some(Ok(reply)) = reply.map(Reply::typed) {
                        lookahead.meta.cache_extents(0, reply);
                    }
                    drop(request_guard);
                });
            }
        }
        if !content.is_empty() {
            proto::task::spawn_on(self.context.runtime(), self.clone().load_content(content));
        }
    }

    /// Downloads the start of each file once its extent map is there, in as few requests as possible.
    async fn load_content(self: Arc<Self>, content: Vec<(File, u64)>) {
        let (this, timeout) = (&self, &WaitLimit::within(self.context.config().close_timeout));
        let mapped = FuturesUnordered::new();
        for (file, end) in content {
            mapped.push(async move { this.wait_for_prefetch(file.ino, timeout).await.ok().map(|()| (file, end)) });
        }
        let count = mapped.len();
        let mut batches = mapped.ready_chunks(count);
        while let Some(batch) = batches.next().await {
            self.load_mapped(batch.into_iter().flatten());
        }
    }

    fn load_mapped(&self, content: impl Iterator<Item = (File, u64)>) {
        let content = Vec::from_iter(content);
        let is_far = self.is_far();
        let is_exact = |(file, end): &(File, u64)| is_far && *end < file.size && file.size > INLINE_BYTES as u64;
        for same in content.chunk_by(|one, next| is_exact(one) == is_exact(next)) {
            let parts = same.iter().filter_map(|(file, end)| self.cached_parts(file.ino, 0..*end)).flatten();
            self.chunks.load(&Vec::from_iter(parts), &Fetch { is_exact: is_exact(&same[0]), ..Fetch::default() });
        }
    }
}

impl Tree for Meta {
    fn file(&self, ino: Ino) -> Option<File> {
        let attr = self.cache().last_attr(ino).filter(|attr| attr.nlink > 0)?;
        // A file that no program has reached yet is only predicted, which needs no directory.
        Some(File { ino, dir: self.dir_of(&attr).unwrap_or(ino), size: attr.size })
    }

    fn entries(&self, dir: Ino, limit: usize) -> Option<Vec<CachedEntry>> {
        // Without a lease, another mount may be writing here, and prefetches would interrupt it.
        (self.cached_coverage(dir) == Coverage::All).then(|| self.cache().last_listing(dir, 0, limit))?
    }

    fn take_expected(&self, after: File, count: usize) -> Option<Vec<Ino>> {
        self.with_large_dir(after.dir, |large, _| large.take_expected_after(after.ino, count))
    }

    fn is_mapped(&self, ino: Ino) -> bool {
        self.known_version(ino).is_some()
    }
}

#[cfg(test)]
mod tests;
