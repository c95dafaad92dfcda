//! The dirty ranges of a file: written data that is in no write batch yet. No clocks, locks or I/O.
//!
//! Segments do not overlap, and adjacent segments within a chunk are merged. None crosses a multiple of
//! [`CHUNK_BYTES`], so a full segment is a whole chunk. Memory use follows the bytes written, however scattered they
//! are.

use super::budget::buffer_cost;
use super::prefault;
use proto::chunk::CHUNK_BYTES;
use proto::planted::{Bug, planted};
use std::collections::BTreeMap;

const CHUNK: u64 = CHUNK_BYTES as u64;

/// Space left in a chunk for the rest of a write that the kernel has split.
const SPLIT_WRITE_BYTES: usize = 64 << 10;

/// The written ranges of one file.
#[derive(Default)]
pub struct Dirty {
    segments: BTreeMap<u64, Vec<u8>>,
    bytes: usize,
    /// Chunks that have become full and wait to be taken, by their offset.
    full: Vec<u64>,
    /// Whether all the data comes from consecutive appends, so the server places it at the file's actual end.
    appended: bool,
}

/// One contiguous written range, within one chunk.
#[derive(Debug, PartialEq, Eq)]
pub struct Segment {
    pub offset: u64,
    pub data: Vec<u8>,
}

impl Dirty {
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// The bytes held.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The buffer space that the dirty ranges take.
    pub fn buffer_cost(&self) -> usize {
        buffer_cost(self.bytes, self.segments.len())
    }

    /// The most buffer space that a write can add.
    pub fn max_buffer_cost(offset: u64, len: usize) -> usize {
        let chunks = (offset + len as u64).div_ceil(CHUNK) - offset / CHUNK;
        buffer_cost(len, chunks as usize)
    }

    /// The number of separate ranges.
    #[cfg(test)]
    pub fn segments(&self) -> usize {
        self.segments.len()
    }

    /// Whether a whole chunk waits to be taken.
    pub fn has_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// The end of the last range.
    pub fn end(&self) -> Option<u64> {
        self.segments.last_key_value().map(|(offset, data)| offset + data.len() as u64)
    }

    /// Whether all the data comes from consecutive appends.
    pub fn is_appended(&self) -> bool {
        self.appended
    }

    /// Writes `data` at `offset`, replacing any overlap. With `append`, `offset` is the end of the file as this mount
    /// knows it.
    pub fn write(&mut self, offset: u64, data: &[u8], append: bool) {
        if data.is_empty() {
            return;
        }
        self.appended = append && (self.segments.is_empty() || (self.appended && self.end() == Some(offset)));
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let space = (CHUNK - at % CHUNK) as usize;
            let (part, after) = rest.split_at(space.min(rest.len()));
            self.write_within_chunk(at, part);
            at += part.len() as u64;
            rest = after;
        }
    }

    fn write_within_chunk(&mut self, offset: u64, data: &[u8]) {
        let chunk = offset - offset % CHUNK;
        let end = offset + data.len() as u64;
        let before = self.segments.range(chunk..=offset).next_back();
        let start = match before {
            Some((start, segment)) if start + segment.len() as u64 >= offset => *start,
            _ => {
                self.segments.insert(offset, Vec::new());
                offset
            }
        };
        // Merge the following segments that the new data overlaps or touches.
        let reached: Vec<u64> =
            self.segments.range(start + 1..=end).map(|(at, _)| *at).take_while(|at| *at < chunk + CHUNK).collect();
        let mut tail: Option<(u64, Vec<u8>)> = None;
        for at in reached {
            let segment = self.segments.remove(&at).expect("listed just now");
            self.bytes -= segment.len();
            tail = Some((at, segment));
        }
        let segment = self.segments.get_mut(&start).expect("found or inserted just now");
        self.bytes -= segment.len();
        let was_full = segment.len() == CHUNK_BYTES;
        let from = (offset - start) as usize;
        let overlap = data.len().min(segment.len() - from);
        if !planted(Bug::OlderWriteWins) {
            segment[from..from + overlap].copy_from_slice(&data[..overlap]);
        }
        prefault::extend(segment, &data[overlap..]);
        if let Some((at, following)) = tail
            && at + following.len() as u64 > start + segment.len() as u64
        {
            let known = (start + segment.len() as u64 - at) as usize;
            segment.extend_from_slice(&following[known..]);
        }
        self.bytes += segment.len();
        if segment.len() == CHUNK_BYTES && !was_full {
            self.full.push(start);
        }
    }

    /// Whether appended data must be flushed before `len` more bytes are added. Another client may append between two
    /// chunks, so a write that fits one chunk must not span two. `may_continue` says that the kernel may have split the
    /// write.
    pub fn must_flush_before(&self, len: usize, may_continue: bool) -> bool {
        self.appended && self.bytes + len > if may_continue { CHUNK_BYTES - SPLIT_WRITE_BYTES } else { CHUNK_BYTES }
    }

    /// Takes the full chunks out. Appended data is taken all at once, to keep its order.
    pub fn take_full(&mut self) -> Vec<Segment> {
        if self.appended {
            return self.take_all();
        }
        let full = std::mem::take(&mut self.full);
        full.into_iter()
            .filter(|offset| self.segments.get(offset).is_some_and(|s| s.len() == CHUNK_BYTES))
            .collect::<Vec<_>>()
            .into_iter()
            .map(|offset| self.take(offset))
            .collect()
    }

    /// Takes everything out, in order of offset.
    pub fn take_all(&mut self) -> Vec<Segment> {
        self.full.clear();
        self.bytes = 0;
        std::mem::take(&mut self.segments).into_iter().map(|(offset, data)| Segment { offset, data }).collect()
    }

    fn take(&mut self, offset: u64) -> Segment {
        let data = self.segments.remove(&offset).expect("the caller has found it");
        self.bytes -= data.len();
        Segment { offset, data }
    }

    /// The parts of `offset..offset+len` that are held, as (offset, bytes).
    pub fn parts(&self, offset: u64, len: u64) -> impl Iterator<Item = (u64, &[u8])> {
        let end = offset.saturating_add(len);
        let first = offset - offset % CHUNK;
        self.segments.range(first..end).filter_map(move |(start, data)| {
            let from = offset.max(*start);
            let to = end.min(start + data.len() as u64);
            (from < to).then(|| (from, &data[(from - start) as usize..(to - start) as usize]))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn content(dirty: &Dirty, len: usize) -> Vec<Option<u8>> {
        let mut out = vec![None; len];
        for (offset, bytes) in dirty.parts(0, len as u64) {
            for (i, b) in bytes.iter().enumerate() {
                out[offset as usize + i] = Some(*b);
            }
        }
        out
    }

    #[test]
    fn adjacent_ranges_merge_within_a_chunk() {
        let mut dirty = Dirty::default();
        dirty.write(0, &[1; 100], false);
        dirty.write(200, &[3; 100], false);
        assert_eq!(dirty.segments(), 2);
        dirty.write(100, &[2; 100], false);
        assert_eq!((dirty.segments(), dirty.bytes()), (1, 300));
        dirty.write(0, &vec![9; CHUNK_BYTES + 5], false);
        assert_eq!((dirty.segments(), dirty.bytes()), (2, CHUNK_BYTES + 5));
        let full = dirty.take_full();
        assert_eq!(full.len(), 1);
        assert_eq!((full[0].offset, full[0].data.len()), (0, CHUNK_BYTES));
        assert_eq!(dirty.end(), Some(CHUNK + 5));
    }

    #[test]
    fn appended_data_is_taken_in_order() {
        let mut dirty = Dirty::default();
        dirty.write(1000, &vec![1; CHUNK_BYTES], true);
        assert!(dirty.is_appended());
        let taken = dirty.take_full();
        assert_eq!(taken.iter().map(|segment| segment.offset).collect::<Vec<_>>(), [1000, CHUNK]);
        assert_eq!((taken[0].offset, taken[0].data.len()), (1000, CHUNK_BYTES - 1000));
        dirty.write(CHUNK + 1000, &[2; 10], true);
        assert!(dirty.is_appended());
        dirty.write(CHUNK, &[2; 10], false);
        assert!(!dirty.is_appended(), "a write elsewhere makes offsets count");
    }

    proptest! {
        // Each case compares megabytes.
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn dirty_ranges_hold_what_was_written(
            writes in proptest::collection::vec((0u64..3 * CHUNK, 1usize..200_000, any::<u8>(), 0u8..7), 1..20)
        ) {
            let len = 4 * CHUNK_BYTES;
            let mut dirty = Dirty::default();
            let mut model = vec![None; len];
            for (offset, bytes, value, what) in writes {
                match what {
                    0 => for segment in dirty.take_full() {
                        prop_assert_eq!(segment.data.len(), CHUNK_BYTES);
                        for (i, b) in segment.data.iter().enumerate() {
                            prop_assert_eq!(model[segment.offset as usize + i].take(), Some(*b));
                        }
                    },
                    _ => {
                        dirty.write(offset, &vec![value; bytes], false);
                        model[offset as usize..offset as usize + bytes].fill(Some(value));
                    }
                }
                for (offset, data) in &dirty.segments {
                    prop_assert!(!data.is_empty() && offset % CHUNK + data.len() as u64 <= CHUNK);
                }
            }
            prop_assert_eq!(dirty.bytes(), model.iter().flatten().count());
            prop_assert!(content(&dirty, len) == model);
            let end = model.iter().rposition(|b| b.is_some()).map(|at| at as u64 + 1);
            prop_assert_eq!(dirty.end(), end);
        }
    }
}
