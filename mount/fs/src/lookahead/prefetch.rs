//! Read-ahead within a file.
//!
//! On an unprivileged mount the kernel reads only 128 KiB ahead, too little to cover a round trip, and nothing for
//! strided reads. So the mount detects sequential reads and strided reads (a table's column, the index of each part of
//! an archive), and prefetches up to [`READ_AHEAD_BYTES`] into the memory cache.

use super::Lookahead;
use super::files::{LARGE_FILE_BYTES, Usage};
use crate::chunks::{MAX_HEAD_BYTES, READ_AHEAD_BYTES};
use crate::context::Part;
use kfs_base::mutex::lock;
use kfs_client::WaitLimit;
use proto::Ino;
use proto::chunk::CHUNK_BYTES;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// The smallest read-ahead window worth requesting.
const MIN_WINDOW_BYTES: u64 = 1 << 20;
/// Read-ahead covers this much time at the link's rate, but at least the bytes that keep a thin link busy.
const AHEAD_MS: u64 = 2000;
const MIN_LIMIT_BYTES: u64 = 2 << 20;
/// The most that the kernel requests for one small read at the start of a file.
const FIRST_READ_BYTES: u64 = 32 << 10;
/// The read-ahead window, as a multiple of the bytes read sequentially so far.
const WINDOW_FACTOR: u64 = 4;
/// The kernel sends its read-ahead in parallel, so sequential reads can arrive out of order by this much.
const MAX_REORDER_BYTES: u64 = 1 << 20;
/// After this many jumps in a row, a read near the last one is probably a coincidence.
const RANDOM_JUMPS: u32 = 8;

/// This much of a streamed file stays cached behind a sequential reader. It exceeds the kernel's reads in flight.
const KEEP_BEHIND_BYTES: u64 = 20 << 20;

/// A stride is predicted after this many repeats. Each repeat prefetches [`STRIDES_PER_REPEAT`] more ranges, up to
/// [`MAX_STRIDES`].
const MIN_STRIDE_REPEATS: u32 = 2;
const STRIDES_PER_REPEAT: u32 = 4;
const MAX_STRIDES: u64 = 64;

/// The access pattern of one file handle. Clones share it.
#[derive(Clone, Default)]
pub struct ReadPattern(Arc<Mutex<Sequence>>);

impl ReadPattern {
    /// Whether a read at this offset would leave the current sequence.
    pub fn is_jump(&self, offset: u64, len: u64) -> bool {
        lock(&self.0).is_jump(offset, len)
    }
}

/// Detects sequential and strided reads on one handle. No I/O.
#[derive(Debug, Default)]
pub struct Sequence {
    stride: Stride,
    /// Consecutive reads that left the sequence.
    jumps: u32,
    /// The offset after the last byte read.
    next: u64,
    /// Bytes read in sequence.
    run: u64,
    /// Bytes of the sequence whose reads were overtaken and are still expected.
    skipped: u64,
    /// How far the file was read from its start.
    prefix: u64,
    /// The end of the prefetched range.
    ahead: u64,
    /// Whether read-ahead is fetching part of the extent map. Only one such fetch runs at a time.
    is_fetching_map: bool,
}

impl Sequence {
    /// Records a read. Returns the ranges to prefetch, at most `limit` bytes ahead.
    pub fn read(&mut self, offset: u64, len: u64, limit: u64) -> Vec<Range<u64>> {
        let end = offset + len;
        if self.is_jump(offset, len) {
            self.jumps = self.jumps.saturating_add(1);
            let read_bytes = std::mem::replace(&mut self.run, len);
            (self.next, self.ahead, self.skipped) = (end, end, 0);
            return self.stride.move_to(offset, read_bytes, if self.is_fetching_map { 0 } else { limit });
        }
        self.jumps = 0;
        self.run += len;
        self.skipped = match offset.checked_sub(self.next) {
            Some(gap) => (self.skipped + gap).min(MAX_REORDER_BYTES.max(len)),
            None => self.skipped.saturating_sub(len),
        };
        self.next = self.next.max(end);
        if self.run >= self.next / 2 {
            self.prefix = self.prefix.max(self.next);
        }
        if self.is_fetching_map || self.stride.covers(self.run) {
            return Vec::new();
        }
        let window = (self.run * WINDOW_FACTOR).max(MIN_WINDOW_BYTES).min(limit);
        let from = self.ahead.max(self.next);
        let to = self.next + window;
        // Avoid one request per read: fetch half of a growing window at a time, or a quarter of a full window.
        let step = if window < limit { window / 2 } else { window / 4 };
        if to < from + step.max(1) {
            return Vec::new();
        }
        self.ahead = to;
        std::iter::once(from..to).collect()
    }

    fn is_jump(&self, offset: u64, len: u64) -> bool {
        if self.jumps >= RANDOM_JUMPS {
            return offset.abs_diff(self.next) > (2 * len).min(MAX_REORDER_BYTES);
        }
        // A kernel read may be overtaken by all other reads in flight.
        let late = if self.skipped >= len { KEEP_BEHIND_BYTES } else { MAX_REORDER_BYTES };
        offset > self.next + MAX_REORDER_BYTES || offset + late < self.next
    }

    /// The range that a sequential reader no longer needs. Call it after recording the read.
    fn evictable_range(&self, offset: u64, len: u64) -> Option<Range<u64>> {
        let from = offset.saturating_sub(KEEP_BEHIND_BYTES);
        (self.run >= KEEP_BEHIND_BYTES + len).then_some(from..from + len)
    }
}

/// Detects reads at a constant distance, forwards or backwards.
#[derive(Debug, Default)]
struct Stride {
    /// The offset of the last jump. `step` is its distance from the previous jump.
    start: u64,
    step: i64,
    /// The bytes read after each jump.
    read_bytes: u64,
    /// Consecutive jumps with the same distance.
    repeats: u32,
    /// The number of future ranges already prefetched.
    ahead: u64,
}

impl Stride {
    /// Records a jump to `offset`, after `read_bytes` were read at the last position. Returns the ranges to prefetch.
    fn move_to(&mut self, offset: u64, read_bytes: u64, limit: u64) -> Vec<Range<u64>> {
        let step = offset.wrapping_sub(self.start) as i64;
        let is_repeat = step == self.step;
        self.repeats = if is_repeat { self.repeats.saturating_add(1) } else { 0 };
        self.ahead = if is_repeat { self.ahead.saturating_sub(1) } else { 0 };
        (self.start, self.step) = (offset, step);
        self.read_bytes = if is_repeat { self.read_bytes.max(read_bytes) } else { read_bytes };
        if self.repeats < MIN_STRIDE_REPEATS {
            return Vec::new();
        }
        // Even a small range downloads a whole chunk.
        let fit = limit / self.read_bytes.max(CHUNK_BYTES as u64);
        let max = fit.min(MAX_STRIDES).min(self.repeats.saturating_mul(STRIDES_PER_REPEAT).into());
        if self.ahead > max / 2 {
            return Vec::new();
        }
        let place = |number: u64| {
            let from = offset.checked_add_signed(step.checked_mul(number as i64)?)?;
            Some(from..from.saturating_add(self.read_bytes))
        };
        let places = (self.ahead + 1..=max).map_while(place).collect();
        self.ahead = self.ahead.max(max);
        places
    }

    /// Whether `run` bytes read at this position still fit the stride pattern.
    fn covers(&self, run: u64) -> bool {
        self.repeats >= MIN_STRIDE_REPEATS && run <= self.read_bytes
    }
}

impl Lookahead {
    /// Records a read, and prefetches the data likely to be read next.
    pub fn read_ahead(self: &Arc<Self>, ino: Ino, pattern: &ReadPattern, offset: u64, len: u64, size: u64) {
        // Fast path: a small file that is read at once.
        if len == size && size <= LARGE_FILE_BYTES {
            return;
        }
        let is_header = size > LARGE_FILE_BYTES && offset + len <= self.header_bytes();
        let limit = if is_header { 0 } else { self.read_ahead_limit() };
        let (wanted, behind) = {
            let mut sequence = lock(&pattern.0);
            (sequence.read(offset, len, limit), sequence.evictable_range(offset, len))
        };
        if let Some(behind) = behind.filter(|_| self.chunks.is_streamed(size)) {
            self.drop_blocks(ino, behind);
        }
        let wanted = wanted.into_iter().map(|range| range.start..range.end.min(size)).filter(|range| !range.is_empty());
        // Start ranges with cached extents now. Otherwise the reader would get there first and fetch chunk by chunk.
        let mut unknown = self.load_known(ino, Vec::new(), wanted);
        if size > LARGE_FILE_BYTES {
            self.prefetch_after_read(ino, offset + len);
        }
        if unknown.is_empty() {
            return;
        }
        lock(&pattern.0).is_fetching_map = true;
        let (lookahead, pattern) = (self.clone(), pattern.clone());
        proto::task::spawn_on(self.context.runtime(), async move {
            let timeout = WaitLimit::within(lookahead.context.config().close_timeout);
            while let Some(range) = unknown.pop_front() {
                // A failed prefetch is ignored: the read retries it and reports the error.
                let Ok(mapped) = lookahead.meta.content(ino, range.start, range.end, &timeout).await else {
                    break;
                };
                // One page of extents usually covers the next ranges too.
                unknown = lookahead.load_known(ino, mapped.parts, unknown);
            }
            lock(&pattern.0).is_fetching_map = false;
        });
    }

    /// Learns from a closed handle how much of the next files will be read.
    pub fn record_close(&self, ino: Ino, pattern: &ReadPattern) {
        let prefix = lock(&pattern.0).prefix;
        if prefix > 0
            && let Some(attr) = self.meta.cache().last_attr(ino).filter(|attr| attr.size > LARGE_FILE_BYTES)
        {
            self.files.closed(attr.size, prefix);
        }
    }

    /// The most bytes to fetch ahead of a program, within its file and beyond.
    pub(super) fn read_ahead_limit(&self) -> u64 {
        let affordable = self.chunks.link_rate().bytes_in_ms(AHEAD_MS).clamp(MIN_LIMIT_BYTES, READ_AHEAD_BYTES);
        affordable
            .min(self.chunks.capacity_bytes() as u64 / 4)
            .min(self.context.client().content().max_read_ahead_bytes())
    }

    /// Read-ahead starts only beyond this offset, because the program may want no more of the file.
    fn header_bytes(&self) -> u64 {
        let (usage, is_thin) = (self.files.usage(), self.chunks.link_rate().is_thin());
        let least = if is_thin { MAX_HEAD_BYTES } else { FIRST_READ_BYTES };
        match usage {
            Usage::Prefix(bytes) if bytes <= MIN_WINDOW_BYTES => bytes.max(least),
            Usage::Whole if !is_thin => 0,
            _ => least,
        }
    }

    /// Evicts the chunks of a range that a sequential reader has passed, if its extents are cached.
    fn drop_blocks(&self, ino: Ino, range: Range<u64>) {
        let content = self.meta.cached_content(ino, range.start, range.end);
        for part in content.and_then(|content| content.parts.ok()).into_iter().flatten() {
            if let Part::Data(extent) = part {
                self.chunks.evict_if_consumed(&extent);
            }
        }
    }

    /// Starts loading `parts` and those `ranges` whose extents are cached. Returns the other ranges.
    fn load_known(
        &self,
        ino: Ino,
        mut parts: Vec<Part>,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> VecDeque<Range<u64>> {
        let mut unknown = VecDeque::new();
        for range in ranges {
            let content = self.meta.cached_content(ino, range.start, range.end);
            match content.and_then(|content| content.parts.ok()) {
                Some(known) => parts.extend(known),
                None => unknown.push_back(range),
            }
        }
        self.chunks.load_all(&parts, None);
        unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;

    #[test]
    fn sequential_reads_grow_the_window() {
        let mut sequence = Sequence::default();
        let first = sequence.read(0, 128 * KIB, READ_AHEAD_BYTES);
        let mut requested = (128 + 1024) * KIB;
        assert_eq!((first.len(), first[0].start, first[0].end), (1, 128 * KIB, requested));
        for i in 1..400 {
            for range in sequence.read(i * 128 * KIB, 128 * KIB, READ_AHEAD_BYTES) {
                assert_eq!(range.start, requested, "no overlap and no gap");
                requested = range.end;
            }
        }
        assert!(requested >= 399 * 128 * KIB + READ_AHEAD_BYTES * 3 / 4);
    }

    #[test]
    fn scattered_reads_fetch_nothing() {
        let mut sequence = Sequence::default();
        for offset in [50 << 20, 10 << 20, 90 << 20, 30 << 20] {
            assert_eq!(sequence.read(offset, 4096, READ_AHEAD_BYTES), []);
        }
        // The kernel delivers sequential reads slightly out of order.
        let mut sequence = Sequence::default();
        for offset in [0, 256 * KIB, 128 * KIB, 384 * KIB] {
            sequence.read(offset, 128 * KIB, READ_AHEAD_BYTES);
        }
        assert_eq!(sequence.run, 512 * KIB);
    }

    #[test]
    fn a_random_reader_starts_read_ahead_only_with_an_adjacent_read() {
        let mut sequence = Sequence::default();
        for mib in [50, 10, 90, 30, 75, 5, 62, 21] {
            sequence.read(mib << 20, 4 * KIB, READ_AHEAD_BYTES);
        }
        let nearby = (21 << 20) + 300 * KIB;
        assert_eq!(sequence.read(nearby, 4 * KIB, READ_AHEAD_BYTES), []);
        assert_ne!(sequence.read(nearby + 4 * KIB, 16 * KIB, READ_AHEAD_BYTES), []);
        assert!(!sequence.is_jump(nearby + 300 * KIB, 4 * KIB), "a sequence may arrive out of order");
    }

    #[test]
    fn a_large_read_that_is_overtaken_does_not_end_a_sequence() {
        let mut sequence = Sequence::default();
        for mib in (0..10).chain([11, 12, 13, 10, 14]) {
            sequence.read(mib << 20, 1 << 20, READ_AHEAD_BYTES);
        }
        assert_eq!(sequence.run, 15 << 20);
        sequence.read(0, 1 << 20, READ_AHEAD_BYTES);
        assert_eq!(sequence.run, 1 << 20, "a jump back restarts the sequence");
    }

    #[test]
    fn strided_reads_are_prefetched() {
        for (first, step) in [(0, 4i64 << 20), (900 << 20, -(3i64 << 20))] {
            let mut sequence = Sequence::default();
            let mut requested = Vec::new();
            let mut missed = 0;
            for i in 0..200 {
                let place = first + step * i;
                // Two reads per stride.
                for (from, len) in [(place as u64, 64 * KIB), (place as u64 + 64 * KIB, 32 * KIB)] {
                    missed +=
                        usize::from(!requested.iter().any(|r: &Range<u64>| r.start <= from && from + len <= r.end));
                    requested.extend(sequence.read(from, len, READ_AHEAD_BYTES));
                }
                requested.retain(|range| (range.start as i64 - place) * step.signum() >= 0);
                let bytes: u64 = requested.len() as u64 * CHUNK_BYTES as u64;
                assert!(bytes <= READ_AHEAD_BYTES + 2 * CHUNK_BYTES as u64, "{bytes} at {place}");
            }
            assert!(missed <= 10, "{missed} of 400, {step}");
        }
    }

    #[test]
    fn strides_before_the_start_are_not_prefetched() {
        let mut stride = Stride::default();
        let steps = [9u64 << 20, 6 << 20, 3 << 20].map(|offset| stride.move_to(offset, 4096, READ_AHEAD_BYTES));
        assert!(steps.iter().all(Vec::is_empty));
        assert_eq!(stride.move_to(0, 4096, READ_AHEAD_BYTES), [], "nothing is before the beginning");
    }
}
