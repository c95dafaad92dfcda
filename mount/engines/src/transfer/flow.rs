//! Divides the memory and the bandwidth of one direction among files. A small file never waits for a large one.

use super::is_large;
use super::upload::MAX_SMALL_BYTES;
use kfs_client::Client;
use kfs_client::content::Throttle;
pub use kfs_sys::rate::Rate;
use proto::chunk::CHUNK_BYTES;
use proto::log::Topic;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The content of a file up to this size comes with its extents.
const INLINE_BYTES: u64 = 4 << 10;
/// So does that of a file up to this size, if it compresses well.
const TINY_BYTES: u64 = 16 << 10;
/// About what a request or reply adds to a small file's content.
const OVERHEAD_BYTES: u64 = 300;
const SMALL_BYTES_IN_FLIGHT: usize = 8 << 20;
/// The most large files in flight. They share the chunks of a window, and each needs at least one.
const LARGE_FILES_IN_FLIGHT: usize = 16;

/// The memory and bandwidth limits that all uploads, or all downloads, share.
pub struct Flow {
    small_bytes: Semaphore,
    large_files: Semaphore,
    /// Counts the plain bytes of all files. Large files wait for it.
    all: Throttle,
    /// Counts only small files, which wait for it.
    small: Throttle,
}

/// One file's share of a [`Flow`].
pub struct Allowance<'a> {
    flow: &'a Flow,
    is_large: bool,
    permit: Option<SemaphorePermit<'a>>,
    /// The file's size; 0 for a stream.
    size: u64,
    transferred_bytes: AtomicU64,
}

impl Flow {
    pub fn new(Rate(rate): Rate) -> Flow {
        Flow {
            small_bytes: Semaphore::new(SMALL_BYTES_IN_FLIGHT),
            large_files: Semaphore::new(LARGE_FILES_IN_FLIGHT),
            all: Throttle::new(rate),
            small: Throttle::new(rate),
        }
    }

    pub async fn admit(&self, size: u64) -> Allowance<'_> {
        let is_large = is_large(size);
        let (budget, cost) = if is_large { (&self.large_files, 1) } else { (&self.small_bytes, size as u32) };
        let permit = budget.acquire_many(cost).await.expect("nothing closes the semaphores");
        Allowance { flow: self, is_large, permit: Some(permit), size, transferred_bytes: AtomicU64::new(0) }
    }

    /// Whether a file's content may be requested before the file is admitted.
    pub fn may_prefetch(&self, size: u64) -> bool {
        size <= TINY_BYTES && self.all.rate().is_none()
    }

    /// Lets the client open the connections for uploads of these sizes.
    pub fn announce_uploads(&self, client: &Client, sizes: impl Iterator<Item = u64>) {
        self.announce(client, sizes, MAX_SMALL_BYTES as u64, [Topic::Requests, Topic::Chunks]);
    }

    pub fn announce_downloads(&self, client: &Client, sizes: impl Iterator<Item = u64>) {
        self.announce(client, sizes, INLINE_BYTES, [Topic::Replies, Topic::Bulk]);
    }

    /// Files up to `max_inline` bytes cross the first topic, and others the second.
    fn announce(&self, client: &Client, sizes: impl Iterator<Item = u64>, max_inline: u64, topics: [Topic; 2]) {
        if self.all.rate().is_some() {
            return;
        }
        let mut totals = [0_u64; 2];
        for size in sizes {
            let total = &mut totals[usize::from(size > max_inline)];
            *total = total.saturating_add(size).saturating_add(OVERHEAD_BYTES);
        }
        for (topic, bytes) in topics.into_iter().zip(totals).filter(|(_, bytes)| is_large(*bytes)) {
            client.content().prepare_transfer(topic, bytes);
        }
    }

    /// Admits a stream without waiting, because its writer may hold all other allowances. A stream beyond the limit
    /// gets one chunk in flight.
    pub fn admit_stream(&self) -> Allowance<'_> {
        let permit = self.large_files.try_acquire().ok();
        Allowance { flow: self, is_large: true, permit, size: 0, transferred_bytes: AtomicU64::new(0) }
    }
}

impl Allowance<'_> {
    /// The chunks that this file may have in flight, if the connection has room for `total`.
    pub(super) fn window(&self, total: usize) -> usize {
        let limit = self.flow.all.rate().map_or(u64::MAX, |rate| 2 + rate / (4 * CHUNK_BYTES as u64));
        self.share(limit.min(total as u64) as usize)
    }

    /// This file's part of `total` chunks of memory.
    pub(super) fn share(&self, total: usize) -> usize {
        if self.permit.is_none() {
            return 1;
        }
        let files = if self.is_large { LARGE_FILES_IN_FLIGHT - self.flow.large_files.available_permits() } else { 1 };
        (total / files).max(1)
    }

    /// Counts `bytes` that will cross `topic`. Beyond the first chunk the file is no small edit, so the client gets to
    /// open connections for all of it.
    pub(super) fn announce(&self, client: &Client, topic: Topic, bytes: usize) {
        let before = self.transferred_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if (before..before + bytes as u64).contains(&(CHUNK_BYTES as u64)) && self.flow.all.rate().is_none() {
            client.content().prepare_transfer(topic, self.size);
        }
    }

    /// Charges `bytes` to the bandwidth limit at once. The returned future waits until they may be transferred.
    pub(super) fn pace(&self, bytes: usize) -> impl Future<Output = ()> + use<> {
        let after_all = self.flow.all.book(bytes);
        let due = if self.is_large { after_all } else { self.flow.small.book(bytes) };
        async move {
            if let Some(due) = due {
                tokio::time::sleep_until(due).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn small_files_go_first_within_the_rate() {
        let flow = Flow::new(Rate(1000));
        tokio::time::sleep(Duration::from_secs(60)).await;
        let (large, small) = (flow.admit(u64::MAX).await, flow.admit(2000).await);
        let start = Instant::now() - Duration::from_millis(250);
        let (first, second, third) = (large.pace(10_000), small.pace(2000), large.pace(10_000));
        for (wait, seconds) in [(second, 2), (first, 10), (third, 22)] {
            wait.await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
