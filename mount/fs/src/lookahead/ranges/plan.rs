//! Predicts the next ranges of an open file, and whether its reads need whole chunks. It does no I/O and reads no clock.
//!
//! The kernel reads too little ahead to cover a round trip, and nothing for strided reads. Here, read-ahead grows with
//! the bytes of a *run*, which were really read in sequence. A short run downloads only the blocks that it needs.

use crate::chunks::READ_AHEAD_BYTES;
use crate::lookahead::files::Usage;
use proto::chunk::{CHUNK_BYTES, INLINE_BYTES};
use std::collections::VecDeque;
use std::ops::Range;

const CHUNK: u64 = CHUNK_BYTES as u64;
/// The interleaved runs of one handle, such as the tracks of a video.
const MAX_RUNS: usize = 4;
/// A longer run downloads whole chunks. On a distant link, a short run ends before a wasted chunk would have arrived.
const MAX_NEAR_EXACT_BYTES: u64 = CHUNK / 2;
const MAX_FAR_EXACT_BYTES: u64 = 3 * CHUNK;
/// The read-ahead of such a run for each connection: about what a default broker sends in two round trips.
const SHORT_WINDOW_BYTES: u64 = 256 << 10;
/// Programs that copy whole files read at least this much at once. Players and parsers read less.
const COPY_READ_BYTES: u64 = 128 << 10;
/// The most that the kernel requests for one small read at the start of a file.
const FIRST_READ_BYTES: u64 = 32 << 10;
/// Where wasted bytes cost little, read-ahead is this multiple of the run, and at least [`MIN_WINDOW_BYTES`].
const WINDOW_FACTOR: u64 = 4;
const MIN_WINDOW_BYTES: u64 = 1 << 20;
/// The kernel sends its read-ahead in parallel, so a read can overtake this many others.
const MAX_OVERTAKEN: u64 = 4;
/// This much of a streamed file stays cached behind a sequential reader. It exceeds the kernel's reads in flight.
const KEEP_BEHIND_BYTES: u64 = READ_AHEAD_BYTES;
/// After so many jumps, whole chunks cost less than the later jumps into them. A distant chunk takes several round trips.
const FAR_JUMPS_PER_CHUNK: u64 = 2;
const MIN_FAR_JUMPS: u64 = 4;
const CHUNKS_PER_NEAR_JUMP: u64 = 32;

/// A stride is predicted after this many repeats. Each repeat prefetches [`STRIDES_PER_REPEAT`] more ranges, up to
/// [`MAX_STRIDES`].
const MIN_STRIDE_REPEATS: u32 = 2;
const STRIDES_PER_REPEAT: u32 = 4;
const MAX_STRIDES: u64 = 64;

/// The file and the link at the time of a read.
pub struct Conditions {
    pub size: u64,
    /// How much of the previous large file was read.
    pub usage: Usage,
    pub is_far: bool,
    pub fits_cache: bool,
    pub connections: usize,
    /// The most bytes to fetch ahead.
    pub max_bytes: u64,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// Whether to download only the blocks of this read and of `ahead`.
    pub is_exact: bool,
    pub ahead: Vec<Range<u64>>,
    /// Earlier read-ahead that the program has jumped away from.
    pub abandoned: Vec<Range<u64>>,
    /// A range that a sequential reader no longer needs.
    pub consumed: Option<Range<u64>>,
    /// Whether the program will probably read to the end.
    pub is_streaming: bool,
    /// Whether the program will probably return to the chunks that it has read, and they fit the cache.
    pub is_revisiting: bool,
}

#[derive(Debug, Default)]
pub struct Ranges {
    /// The most recently used one is first.
    runs: VecDeque<Run>,
    stride: Stride,
    jumps: u64,
    /// How far the file was read from its start.
    prefix: u64,
}

#[derive(Debug)]
struct Run {
    start: u64,
    /// The offset after the last byte read.
    next: u64,
    /// Less than the distance from `start` if reads were overtaken or skipped.
    bytes: u64,
    longest_read: u64,
    /// The end of the prefetched range.
    ahead: u64,
}

impl Ranges {
    pub fn read(&mut self, read: Range<u64>, conditions: &Conditions) -> Plan {
        let len = read.end - read.start;
        let mut plan = Plan::default();
        let continued = self.runs.iter().position(|run| run.is_continued_by(read.start, len));
        let mut run = continued.and_then(|index| self.runs.remove(index)).unwrap_or_else(|| {
            let last_bytes = self.runs.front().map_or(0, |run| run.bytes);
            plan.ahead = self.stride.move_to(read.start, last_bytes, conditions.max_bytes);
            plan.abandoned = self.abandon();
            self.jumps += u64::from(read.start > 0);
            self.runs.truncate(MAX_RUNS - 1);
            Run { start: read.start, next: read.start, bytes: 0, longest_read: 0, ahead: 0 }
        });
        run.next = run.next.max(read.end);
        run.bytes = (run.bytes + len).min(run.next - run.start);
        run.longest_read = run.longest_read.max(len);
        if run.start == 0 && run.bytes >= run.next / 2 {
            self.prefix = self.prefix.max(run.next);
        }
        let is_expected_whole = run.start == 0 && (!conditions.is_far || conditions.usage == Usage::Whole);
        // The chunk of a smaller file is compressed as a whole.
        let is_divisible = conditions.size > INLINE_BYTES as u64;
        let max_exact_bytes = if conditions.is_far { MAX_FAR_EXACT_BYTES } else { MAX_NEAR_EXACT_BYTES };
        plan.is_revisiting = self.returns_to_chunks(conditions);
        plan.is_exact = is_divisible && run.bytes <= max_exact_bytes && !is_expected_whole && !plan.is_revisiting;
        plan.is_streaming = run.bytes > if run.longest_read >= COPY_READ_BYTES { CHUNK / 2 } else { max_exact_bytes };
        if !self.stride.covers(run.bytes) {
            plan.ahead.extend(run.extend(run.window(is_expected_whole, conditions), plan.is_exact, conditions));
        }
        plan.ahead.retain_mut(|range| {
            range.end = range.end.min(conditions.size);
            !range.is_empty()
        });
        let behind = read.start.saturating_sub(KEEP_BEHIND_BYTES);
        plan.consumed = (run.bytes >= KEEP_BEHIND_BYTES + len).then_some(behind..behind + len);
        self.runs.push_front(run);
        plan
    }

    /// Returns how far the file was read from its start, and the read-ahead that was not read.
    pub fn close(&mut self) -> (u64, Vec<Range<u64>>) {
        (self.prefix, self.abandon())
    }

    /// A run that continues after all requests its read-ahead again.
    fn abandon(&mut self) -> Vec<Range<u64>> {
        let unread = self.runs.iter_mut().map(|run| run.next..std::mem::take(&mut run.ahead));
        unread.filter(|range| !range.is_empty()).collect()
    }

    fn returns_to_chunks(&self, conditions: &Conditions) -> bool {
        let chunks = conditions.size / CHUNK;
        let far_jumps = (chunks * FAR_JUMPS_PER_CHUNK).max(MIN_FAR_JUMPS);
        conditions.fits_cache && self.jumps >= if conditions.is_far { far_jumps } else { chunks / CHUNKS_PER_NEAR_JUMP }
    }
}

impl Run {
    fn is_continued_by(&self, offset: u64, len: u64) -> bool {
        match offset.checked_sub(self.next) {
            Some(gap) => gap <= MAX_OVERTAKEN * self.longest_read.min(len),
            None => {
                let may_be_late = self.next - self.start >= self.bytes + len;
                offset >= self.start && self.next - offset <= if may_be_late { KEEP_BEHIND_BYTES } else { len }
            }
        }
    }

    /// How many bytes to have requested beyond the last read.
    fn window(&self, is_expected_whole: bool, conditions: &Conditions) -> u64 {
        let header_bytes = match conditions.usage {
            Usage::Prefix(bytes) if bytes <= MIN_WINDOW_BYTES => bytes.max(FIRST_READ_BYTES),
            Usage::Whole => 0,
            _ => FIRST_READ_BYTES,
        };
        let may_be_all = if self.start == 0 { self.next <= header_bytes } else { self.bytes == self.longest_read };
        match self.bytes {
            _ if may_be_all => 0,
            // On a distant link, every wasted byte delays the next read.
            bytes if conditions.is_far && !is_expected_whole && bytes <= MAX_FAR_EXACT_BYTES => {
                bytes.min(SHORT_WINDOW_BYTES * conditions.connections as u64)
            }
            bytes if conditions.is_far && !is_expected_whole && self.longest_read < COPY_READ_BYTES => bytes,
            bytes => (bytes * WINDOW_FACTOR).max(MIN_WINDOW_BYTES),
        }
    }

    /// Avoids one request per read: fetches half of a growing window at a time, or a quarter of a full one.
    fn extend(&mut self, window: u64, is_exact: bool, conditions: &Conditions) -> Option<Range<u64>> {
        let step = if window < conditions.max_bytes { window / 2 } else { conditions.max_bytes / 4 };
        let from = self.ahead.max(self.next);
        let to = self.next + window.min(conditions.max_bytes);
        if to < from + step.max(1) {
            return None;
        }
        self.ahead = if is_exact { to } else { to.next_multiple_of(CHUNK) };
        Some(from..self.ahead)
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
        // Even a small range may download a whole chunk.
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

#[cfg(test)]
mod tests;
