//! Loads the content that a read needs, and the ranges that `ranges/plan.rs` predicts.

mod plan;

use super::Lookahead;
use super::files::LARGE_FILE_BYTES;
use crate::context::Part;
use kfs_base::mutex::lock;
use kfs_client::content::{Fetch, Spill};
use kfs_client::{Reader, WaitLimit};
use plan::{Conditions, Plan, Ranges};
use proto::Ino;
use proto::log::Topic;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The chunks that a handle keeps on disk take at most this multiple of its file's size.
const MAX_SPILL_FACTOR: u64 = 4;

/// The access pattern of one file handle. Clones share it.
#[derive(Clone, Default)]
pub struct ReadPattern(Arc<Pattern>);

#[derive(Default)]
struct Pattern {
    ranges: Mutex<Ranges>,
    /// Whether read-ahead is fetching part of the extent map. Only one such fetch runs at a time.
    is_fetching_map: AtomicBool,
    spill: Mutex<Arc<Spill>>,
}

impl Pattern {
    /// Replaces the spill file once it exceeds four times the file's size, because rewrites leave outdated chunks in it.
    fn spill(&self, size: u64) -> Arc<Spill> {
        let mut spill = lock(&self.spill);
        if spill.bytes() / MAX_SPILL_FACTOR > size {
            *spill = Arc::default();
        }
        spill.clone()
    }
}

impl Lookahead {
    /// Starts to load the `parts` of a read, and then what is likely to be read next. Returns how to get those parts.
    pub fn start_read(
        self: &Arc<Self>,
        ino: Ino,
        (reader, ReadPattern(pattern)): (Reader, &ReadPattern),
        range: Range<u64>,
        size: u64,
        parts: &[Part],
    ) -> Fetch {
        tracing::trace!(ino = ino.0, ?range, size, "read");
        // Fast path: a small file that is read at once.
        if range == (0..size) && size <= LARGE_FILE_BYTES || self.context.serves_stale() {
            let fetch = Fetch { reader: Some(reader), ..Fetch::default() };
            self.chunks.load(parts, &fetch);
            return fetch;
        }
        let content = self.context.client().content();
        let conditions = Conditions {
            size,
            usage: self.files.usage(),
            is_far: self.is_far(),
            fits_cache: size <= self.chunks.largest_cache_bytes(),
            connections: content.download_connections(),
            max_bytes: if pattern.is_fetching_map.load(Ordering::Relaxed) { 0 } else { self.read_ahead_limit() },
        };
        let Plan { is_exact, ahead, abandoned, consumed, is_streaming, is_revisiting } =
            lock(&pattern.ranges).read(range.clone(), &conditions);
        let is_streamed = self.chunks.is_streamed(size) && !is_revisiting;
        let may_spill = size > self.chunks.capacity_bytes() as u64 / 2 && !is_revisiting;
        let fetch = Fetch { reader: Some(reader), is_exact, spill: may_spill.then(|| pattern.spill(size)) };
        self.cancel(ino, abandoned);
        self.chunks.load(parts, &fetch);
        if let Some(consumed) = consumed.filter(|_| is_streamed) {
            for extent in Part::extents(&self.cached_parts(ino, consumed).unwrap_or_default()) {
                self.chunks.cache().evict_if_consumed(&extent.chunk, extent.range().end);
            }
        }
        if is_streaming && !ahead.is_empty() {
            content.prepare_transfer(Topic::Bulk, size - range.end);
        }
        self.load_ahead(ino, pattern, ahead, Fetch { reader: None, ..fetch.clone() });
        if size > LARGE_FILE_BYTES {
            self.prefetch_after_read(ino, range.end);
        }
        fetch
    }

    /// Drops a closed handle's read-ahead, and learns from it how much of the next files will be read.
    pub fn record_close(&self, ino: Ino, ReadPattern(pattern): &ReadPattern) {
        let (prefix, abandoned) = lock(&pattern.ranges).close();
        self.cancel(ino, abandoned);
        if prefix > 0
            && let Some(attr) = self.meta.cache().last_attr(ino).filter(|attr| attr.size > LARGE_FILE_BYTES)
        {
            self.files.closed(attr.size, prefix);
        }
    }

    fn load_ahead(self: &Arc<Self>, ino: Ino, pattern: &Arc<Pattern>, ranges: Vec<Range<u64>>, fetch: Fetch) {
        // Start ranges with cached extents now. Otherwise the reader would get there first and fetch chunk by chunk.
        let mut unknown = self.load_known(ino, Vec::new(), ranges, &fetch);
        if unknown.is_empty() {
            return;
        }
        pattern.is_fetching_map.store(true, Ordering::Relaxed);
        let (lookahead, pattern) = (self.clone(), pattern.clone());
        proto::task::spawn_on(self.context.runtime(), async move {
            let timeout = WaitLimit::within(lookahead.context.config().close_timeout);
            while let Some(range) = unknown.pop_front()
                && let Ok(mapped) = lookahead.meta.content(ino, range.start, range.end, &timeout).await
            {
                // One page of extents usually covers the next ranges too.
                unknown = lookahead.load_known(ino, mapped.parts, unknown, &fetch);
            }
            pattern.is_fetching_map.store(false, Ordering::Relaxed);
        });
    }

    /// Starts loading `parts` and those `ranges` whose extents are cached. Returns the other ranges.
    fn load_known(
        &self,
        ino: Ino,
        mut parts: Vec<Part>,
        ranges: impl IntoIterator<Item = Range<u64>>,
        fetch: &Fetch,
    ) -> VecDeque<Range<u64>> {
        let mut unknown = VecDeque::new();
        for range in ranges {
            match self.cached_parts(ino, range.clone()) {
                Some(known) => parts.extend(known),
                None => unknown.push_back(range),
            }
        }
        self.chunks.load(&parts, fetch);
        unknown
    }

    fn cancel(&self, ino: Ino, ranges: Vec<Range<u64>>) {
        for parts in ranges.into_iter().filter_map(|range| self.cached_parts(ino, range)) {
            self.chunks.reader().cancel(Part::extents(&parts));
        }
    }

    pub(super) fn cached_parts(&self, ino: Ino, range: Range<u64>) -> Option<Vec<Part>> {
        self.meta.cached_content(ino, range.start, range.end)?.parts.ok()
    }
}
