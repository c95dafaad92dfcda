//! A partial extent map of a file: each byte is in a chunk, in a hole, or not fetched yet. No I/O.
//!
//! Extents do not overlap, and each lies in a known range. A known range without an extent is a hole. The metadata
//! cache decides how long a map is valid.

pub use kfs_client::content::Extent;
use proto::message::StoredExtent;
use std::collections::BTreeMap;

/// The known part of one file's extent map.
#[derive(Clone, Debug, Default)]
pub struct ExtentMap {
    /// Boxed, because a B-tree node allocates eleven slots and most files have one extent.
    extents: BTreeMap<u64, Box<Extent>>,
    /// The known ranges, as start and end offsets. Adjacent ranges are merged.
    known: BTreeMap<u64, u64>,
}

/// A part of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Hole { len: u64 },
    Data(Extent),
}

impl Part {
    /// The extents among these parts.
    pub fn extents(parts: &[Part]) -> impl Iterator<Item = &Extent> {
        parts.iter().filter_map(|part| if let Part::Data(extent) = part { Some(extent) } else { None })
    }
}

impl ExtentMap {
    /// The map of a file that has no content.
    pub fn empty_file() -> ExtentMap {
        ExtentMap { extents: BTreeMap::new(), known: BTreeMap::from([(0, u64::MAX)]) }
    }

    /// Approximate memory use, including the cache entry.
    pub fn bytes(&self) -> usize {
        // A B-tree node has eleven slots, and all nodes but the root are about half full or more.
        let nodes = |entries: usize| entries.div_ceil(6) * 208;
        let extents = self.extents.len() * (size_of::<Extent>() + 16);
        288 + nodes(self.extents.len()) + nodes(self.known.len()) + extents
    }

    /// Inserts the page of extents that the server returned for offset `from`. `end` says that no extent follows.
    /// Returns the end of the range that the page covers.
    pub fn insert_page(&mut self, from: u64, extents: &[StoredExtent], end: bool) -> u64 {
        let last = extents.last().map_or(from, |e| e.offset + u64::from(e.len));
        let to = if end { u64::MAX } else { last.max(from) };
        self.remove_range(from, to);
        for e in extents {
            self.put(e.offset, e.into());
        }
        self.mark_known(from, to);
        to
    }

    /// Maps the bytes at `offset` to `extent`, replacing any overlap.
    pub fn put(&mut self, offset: u64, extent: Extent) {
        let end = offset + u64::from(extent.len);
        if extent.len == 0 {
            return;
        }
        self.remove_range(offset, end);
        self.extents.insert(offset, Box::new(extent));
        self.mark_known(offset, end);
    }

    /// Marks a range as unknown, so that the next read fetches it.
    pub fn forget(&mut self, from: u64, to: u64) {
        self.remove_range(from, to);
        let overlapping: Vec<(u64, u64)> = self
            .known
            .range(..to)
            .rev()
            .take_while(|(_, end)| **end > from)
            .map(|(start, end)| (*start, *end))
            .collect();
        for (start, end) in overlapping {
            self.known.remove(&start);
            if start < from {
                self.known.insert(start, from);
            }
            if end > to {
                self.known.insert(to, end);
            }
        }
    }

    /// Applies a truncation or extension to `size`: no extent lies beyond it.
    pub fn truncate(&mut self, size: u64) {
        self.remove_range(size, u64::MAX);
        self.mark_known(size, u64::MAX);
    }

    /// Turns a range into a hole.
    pub fn clear(&mut self, from: u64, to: u64) {
        self.remove_range(from, to);
        self.mark_known(from, to);
    }

    /// The first unknown byte at or after `from`.
    pub fn known_to(&self, from: u64) -> u64 {
        self.known.range(..=from).next_back().map_or(from, |(_, end)| (*end).max(from))
    }

    /// The parts that make up `from..to`, or the first byte that is not known.
    pub fn parts(&self, from: u64, to: u64) -> Result<Vec<Part>, u64> {
        let known_to = self.known_to(from);
        if known_to < to {
            return Err(known_to);
        }
        let mut parts = Vec::new();
        let mut at = from;
        let first = match self.extents.range(..from).next_back() {
            Some((offset, e)) if offset + u64::from(e.len) > from => *offset,
            _ => from,
        };
        for (offset, extent) in self.extents.range(first..to) {
            let start = (*offset).max(from);
            let end = (offset + u64::from(extent.len)).min(to);
            if start > at {
                parts.push(Part::Hole { len: start - at });
            }
            let skipped = (start - offset) as u32;
            parts.push(Part::Data(Extent {
                len: (end - start) as u32,
                chunk_from: extent.chunk_from + skipped,
                ..Extent::clone(extent)
            }));
            at = end;
        }
        if at < to {
            parts.push(Part::Hole { len: to - at });
        }
        Ok(parts)
    }

    /// Removes extents, or their parts, within a range.
    fn remove_range(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        let before = self.extents.range(..from).next_back().map(|(offset, e)| (*offset, offset + u64::from(e.len)));
        if let Some((offset, end)) = before
            && end > from
        {
            let extent = self.extents.get_mut(&offset).expect("found just now");
            let whole = extent.clone();
            extent.len = (from - offset) as u32;
            if end > to {
                self.extents.insert(to, without_prefix(whole, (to - offset) as u32));
            }
        }
        let within: Vec<u64> = self.extents.range(from..to).map(|(offset, _)| *offset).collect();
        for offset in within {
            let extent = self.extents.remove(&offset).expect("listed just now");
            if offset + u64::from(extent.len) > to {
                self.extents.insert(to, without_prefix(extent, (to - offset) as u32));
            }
        }
    }

    fn mark_known(&mut self, mut from: u64, mut to: u64) {
        if from >= to {
            return;
        }
        let touching: Vec<(u64, u64)> = self
            .known
            .range(..=to)
            .rev()
            .take_while(|(_, end)| **end >= from)
            .map(|(start, end)| (*start, *end))
            .collect();
        for (start, end) in touching {
            self.known.remove(&start);
            from = from.min(start);
            to = to.max(end);
        }
        self.known.insert(from, to);
    }
}

/// An extent without its first `skipped` bytes.
fn without_prefix(mut extent: Box<Extent>, skipped: u32) -> Box<Extent> {
    extent.len -= skipped;
    extent.chunk_from += skipped;
    extent
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::chunk::{ChunkName, WrappedKey};
    use proto::log::Topic;
    use proto::{Epoch, SessionId};

    fn extent(number: u64, len: u32, chunk_from: u32) -> Extent {
        Extent {
            len,
            chunk: ChunkName {
                topic: Topic::Chunks,
                epoch: Epoch(1),
                partition: 0,
                offset: number,
                index: 0,
                session: SessionId::default(),
                hash: [0; 32],
            },
            chunk_from,
            key: WrappedKey { key_epoch: 1, wrapped: [0; WrappedKey::BYTES] },
        }
    }

    #[test]
    fn unknown_ranges_differ_from_holes() {
        let mut map = ExtentMap::default();
        assert_eq!(map.parts(10, 20), Err(10));
        map.put(0, extent(1, 15, 0));
        assert_eq!(map.parts(10, 20), Err(15));
        map.truncate(15);
        assert_eq!(map.parts(10, 20), Ok(vec![Part::Data(extent(1, 5, 10)), Part::Hole { len: 5 }]));
        map.forget(3, 5);
        assert_eq!(map.parts(0, 4), Err(3));
        assert_eq!(map.parts(5, 6), Ok(vec![Part::Data(extent(1, 1, 5))]));
    }

    proptest! {
        #[test]
        fn the_last_change_to_a_range_wins(
            changes in proptest::collection::vec((0u64..300, 1u32..100, 0u8..10), 1..40)
        ) {
            // Each byte of the model is (chunk, byte of the chunk).
            let mut model: Vec<Option<Option<(u64, u32)>>> = vec![None; 500];
            let mut map = ExtentMap::default();
            for (number, (offset, len, what)) in changes.into_iter().enumerate() {
                let number = number as u64;
                let to = offset + u64::from(len);
                match what {
                    0 => {
                        map.truncate(offset);
                        model[offset as usize..].fill(Some(None));
                    }
                    1 => {
                        map.forget(offset, to);
                        model[offset as usize..to as usize].fill(None);
                    }
                    _ => {
                        map.put(offset, extent(number, len, 7));
                        for i in 0..len {
                            model[offset as usize + i as usize] = Some(Some((number, 7 + i)));
                        }
                    }
                }
                for (from, to) in [(0, 500), (offset, to), (to, 450), (offset / 2, to)] {
                    let expected = model[from as usize..to as usize].iter().position(|b| b.is_none());
                    match map.parts(from, to) {
                        Err(at) => prop_assert_eq!(Some(at - from), expected.map(|i| i as u64)),
                        Ok(parts) => {
                            prop_assert_eq!(expected, None);
                            let mut bytes = Vec::new();
                            for part in parts {
                                match part {
                                    Part::Hole { len } => bytes.extend((0..len).map(|_| Some(None))),
                                    Part::Data(e) => bytes.extend(
                                        (0..e.len).map(|i| Some(Some((e.chunk.offset, e.chunk_from + i)))),
                                    ),
                                }
                            }
                            prop_assert!(bytes == model[from as usize..to as usize]);
                        }
                    }
                }
            }
        }
    }
}
