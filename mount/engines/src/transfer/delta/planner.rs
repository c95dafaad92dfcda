//! Divides an upload into new content and ranges to clone, and signs it. The planner does no I/O.
//!
//! Readers download whole chunks, and the quota counts only referenced bytes. So a chunk is reused only while most of it
//! is referenced from one region of the file. Other files than the replaced one contribute only whole chunks, so that
//! no bytes that were edited out pass from one file to another.

use super::index::Index;
use super::layout::{Extent, Layout, sorted_ids};
use super::signature::{BlockTable, Chunker, Chunking, HashedBlock, Signature};
use crate::remote::session::Session;
use crate::transfer::extents::{ExtentId, end_of};
use bytes::Bytes;
use kfs_client::Client;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, StoredExtent};
use proto::{Ino, Position};
use std::collections::{BTreeMap, VecDeque};

/// How far beyond a chunk's first reference its others are counted.
const LOOKAHEAD_BYTES: u64 = 3 * CHUNK_BYTES as u64;
const MIN_REFERENCED_PERCENT: u64 = 80;
const MAX_EXTENTS_PER_CHUNK: usize = 16;
/// A smaller chunk is merged with new content after it, which keeps appends from adding an extent each.
const SMALL_CHUNK_BYTES: u32 = 128 << 10;
/// The size assumed for a stream that replaces no file.
const STREAM_BYTES: u64 = 64 << 20;

/// One version of a remote file that may have some of the content.
pub struct Basis {
    attr: Attr,
    extents: Vec<StoredExtent>,
    signed: Option<(Layout, BlockTable)>,
}

pub enum Segment {
    New { offset: u64, plain: Bytes },
    Known(Reuse, Bytes),
}

/// An extent of the new file that lies within one extent of a basis.
#[derive(Clone, Copy)]
pub struct Reuse {
    pub extent: Extent,
    pub ino: Ino,
    pub version: Position,
    pub source_offset: u64,
    /// Enough of the chunk is referenced.
    is_accepted: bool,
}

pub struct Planner {
    client: Client,
    /// Only the first can have a signature.
    bases: Vec<Basis>,
    signature: Signature,
    chunker: Chunker,
    /// Cuts like the basis's signature, if the file has outgrown that block size.
    basis_chunker: Option<Chunker>,
    /// The undecided content and its offsets, without gaps.
    buffered: VecDeque<(u64, Bytes)>,
    /// Segments have been returned up to here.
    position: u64,
    end: u64,
    /// By offset; they do not overlap.
    reuses: BTreeMap<u64, Reuse>,
    /// The end of the last match in the basis.
    source_position: u64,
}

impl Basis {
    pub fn new(attr: Attr, extents: Vec<StoredExtent>) -> Basis {
        Basis { attr, extents, signed: None }
    }

    /// Returns the ids under which the index has the signature, if it has one.
    pub async fn load_signature(&mut self, index: &Index, session: &Session) -> Vec<ExtentId> {
        let ids = sorted_ids(self.extents.iter().map(Extent::from));
        self.signed = index.load(session, &ids).await.map(|(layout, blocks)| (layout, BlockTable::new(blocks)));
        ids
    }

    fn reuse(&self, extent: Extent, source_offset: u64) -> Reuse {
        Reuse { extent, ino: self.attr.ino, version: self.attr.version, source_offset, is_accepted: false }
    }
}

impl Planner {
    pub fn new(client: Client, bases: Vec<Basis>, size: Option<u64>) -> Planner {
        let ideal = Chunking::for_size(size.or(bases.first().map(|basis| basis.attr.size)).unwrap_or(STREAM_BYTES));
        let old = bases.first().and_then(|basis| Some(basis.signed.as_ref()?.1.chunking()));
        let chunking = old.filter(|old| old.average_bytes == ideal.average_bytes).unwrap_or(ideal);
        Planner {
            client,
            bases,
            signature: Signature::new(chunking),
            chunker: Chunker::new(chunking),
            basis_chunker: old.filter(|old| *old != chunking).map(Chunker::new),
            buffered: VecDeque::new(),
            position: 0,
            end: 0,
            reuses: BTreeMap::new(),
            source_position: 0,
        }
    }

    /// Takes up to one chunk of content. Returns the segments that are decided, in order.
    pub fn push(&mut self, plain: Bytes) -> Vec<Segment> {
        let offset = self.end;
        self.end += plain.len() as u64;
        self.buffered.push_back((offset, plain.clone()));
        self.cut(|chunker| chunker.push(&plain));
        self.decide(if self.bases.is_empty() { 0 } else { LOOKAHEAD_BYTES })
    }

    /// Returns all remaining segments, and passes over a hole. A file ends with a hole of length 0.
    pub fn skip(&mut self, len: u64) -> Vec<Segment> {
        self.cut(|chunker| chunker.skip(len));
        // A file's last extent must not hide the end of its chunk, because rechunking does not download it to find out.
        if let Some(last) = self.reuses.values_mut().next_back()
            && last.extent.end() == self.end
            && last.extent.chunk_from + last.extent.len < CHUNK_BYTES as u32
            && self.bases[0].extents.last().map(end_of) != Some(last.source_offset + u64::from(last.extent.len))
        {
            last.extent.len -= 1;
            self.reuses.retain(|_, reuse| reuse.extent.len > 0);
        }
        let segments = self.decide(0);
        self.end += len;
        self.position = self.end;
        segments
    }

    pub fn into_signature(self) -> Signature {
        self.signature
    }

    fn cut(&mut self, step: impl Fn(&mut Chunker) -> Vec<HashedBlock>) {
        let blocks = step(&mut self.chunker);
        self.signature.extend(&blocks);
        for block in self.basis_chunker.as_mut().map_or(blocks, step) {
            self.match_block(block);
        }
    }

    fn match_block(&mut self, mut block: HashedBlock) {
        let Some(basis @ Basis { signed: Some((layout, table)), .. }) = self.bases.first() else { return };
        assert!(block.range.start >= self.position, "the lookahead exceeds a chunk and a block");
        let mut found = table.find(&block, self.source_position);
        // An append lengthens the last block. Matching its old part keeps the last chunk whole.
        let (offset, rest) = (block.range.start, basis.attr.size.saturating_sub(self.source_position));
        if found.is_none() && (1..block.range.end - offset).contains(&rest) {
            block = table.chunking().hash(offset, &self.content(offset, offset + rest));
            found = table.find(&block, self.source_position);
        }
        let Some(start) = found else { return };
        self.source_position = start + (block.range.end - block.range.start);
        for old in layout.overlapping(start, self.source_position) {
            let from = start.max(old.offset);
            let (offset, len) =
                (block.range.start + (from - start), (self.source_position.min(old.end()) - from) as u32);
            let continues = |last: &&mut Reuse| {
                from > old.offset
                    && (last.extent.end(), last.source_offset + u64::from(last.extent.len)) == (offset, from)
            };
            if let Some(last) = self.reuses.values_mut().next_back().filter(continues) {
                last.extent.len += len;
            } else {
                let chunk_from = old.chunk_from + (from - old.offset) as u32;
                self.reuses.insert(offset, basis.reuse(Extent { offset, len, chunk_from, ..*old }, from));
            }
        }
    }

    fn decide(&mut self, lookahead_bytes: u64) -> Vec<Segment> {
        let mut segments = Vec::new();
        while let Some(limit) = self.buffered.front().map(|(offset, plain)| offset + plain.len() as u64)
            && limit + lookahead_bytes <= self.end
        {
            self.drop_sparse_chunks(limit);
            self.match_whole_chunks(limit);
            self.merge_small_chunks(limit);
            while self.position < limit {
                let offset = self.position;
                let reuse = self.reuses.remove(&offset);
                self.position = reuse.map_or(self.next_reuse(offset).min(limit), |reuse| reuse.extent.end());
                let plain = self.content(offset, self.position);
                segments.push(match reuse {
                    Some(reuse) => Segment::Known(reuse, plain),
                    None => Segment::New { offset, plain },
                });
            }
            self.buffered.pop_front();
        }
        segments
    }

    /// Accepts or drops all references to each chunk that has one below `limit`.
    fn drop_sparse_chunks(&mut self, limit: u64) {
        while let Some((_, &Reuse { extent, .. })) = self.reuses.range(..limit).find(|(_, reuse)| !reuse.is_accepted) {
            let is_peer = |reuse: &Reuse| !reuse.is_accepted && reuse.extent.chunk == extent.chunk;
            let mut peers = Vec::from_iter(self.reuses.values_mut().filter(|reuse| is_peer(reuse)));
            peers.sort_unstable_by_key(|reuse| reuse.extent.chunk_from);
            // Repeated content counts once.
            let (mut bytes, mut reached) = (0, 0);
            for Extent { chunk_from, len, .. } in peers.iter().map(|reuse| reuse.extent) {
                bytes += u64::from((chunk_from + len).saturating_sub(chunk_from.max(reached)));
                reached = (chunk_from + len).max(reached);
            }
            if is_most_of(bytes, &extent) && peers.len() <= MAX_EXTENTS_PER_CHUNK {
                peers.into_iter().for_each(|reuse| reuse.is_accepted = true);
            } else {
                self.reuses.retain(|_, reuse| !is_peer(reuse));
            }
        }
    }

    /// Without a signature, only a whole chunk that has not moved can be recognised.
    fn match_whole_chunks(&mut self, limit: u64) {
        for basis in &self.bases {
            let start = basis.signed.as_ref().map_or(0, |(_, table)| table.end).max(self.position);
            let first = basis.extents.partition_point(|old| old.offset < start);
            for old in basis.extents[first..].iter().take_while(|old| old.offset < limit && end_of(old) <= self.end) {
                let before = self.reuses.range(..end_of(old)).next_back();
                if before.is_none_or(|(_, reuse)| reuse.extent.end() <= old.offset)
                    && self.client.content().holds(old, &self.content(old.offset, end_of(old)))
                {
                    self.reuses.insert(old.offset, Reuse { is_accepted: true, ..basis.reuse(old.into(), old.offset) });
                }
            }
        }
    }

    /// Sends a small chunk again if at least half as much new content follows it, so that sizes grow geometrically.
    fn merge_small_chunks(&mut self, limit: u64) {
        for extent in Vec::from_iter(self.reuses.range(..limit).rev().map(|(_, reuse)| reuse.extent)) {
            let new_bytes = self.next_reuse(extent.end()).min(limit).saturating_sub(extent.end());
            let len = u64::from(extent.len);
            if extent.chunk_bytes < SMALL_CHUNK_BYTES && is_most_of(len, &extent) && 2 * new_bytes >= len {
                self.reuses.retain(|_, reuse| reuse.extent.chunk != extent.chunk);
            }
        }
    }

    fn next_reuse(&self, from: u64) -> u64 {
        self.reuses.range(from..).next().map_or(self.end, |(offset, _)| *offset)
    }

    fn content(&self, start: u64, end: u64) -> Bytes {
        let overlap = |(offset, plain): &(u64, Bytes)| {
            let [from, to] = [start, end].map(|at| at.saturating_sub(*offset).min(plain.len() as u64) as usize);
            (from < to).then(|| plain.slice(from..to))
        };
        match &Vec::from_iter(self.buffered.iter().filter_map(overlap))[..] {
            [only] => only.clone(),
            parts => parts.concat().into(),
        }
    }
}

fn is_most_of(bytes: u64, extent: &Extent) -> bool {
    100 * bytes >= MIN_REFERENCED_PERCENT * u64::from(extent.chunk_bytes)
}
