//! Cuts content into blocks with FastCDC, and hashes them.

use crate::transfer::extents::{is_zero, skip_hole};
use crate::transfer::read_chunk;
use fastcdc::v2020::{FastCDC, Normalization};
use std::fs::File;
use std::io::{self, Seek};
use std::ops::Range;

const MIN_BLOCK_BYTES: u64 = 4 << 10;
const MAX_BLOCK_BYTES: u64 = 128 << 10;
/// Bounds a signature to 24 MiB. The rest of a file is not signed.
const MAX_BLOCKS: usize = 1 << 20;
const HASH_BYTES: usize = 16;
/// A block's hash, then its offset in big-endian order.
const ENTRY_BYTES: usize = HASH_BYTES + 8;

/// The hashes of one file's blocks.
pub struct Signature {
    pub(super) chunking: Chunking,
    pub(super) entries: Vec<u8>,
}

/// Blocks are comparable only under equal parameters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Chunking {
    /// Keys the hashes. It also seeds the cut points, some of which the server sees as the ends of extents. That hides
    /// little, because FastCDC only XORs 64 bits into a public table.
    pub key: [u8; 32],
    pub average_bytes: u32,
}

pub(super) struct HashedBlock {
    pub range: Range<u64>,
    hash: [u8; HASH_BYTES],
}

/// A signature that is sorted by hash.
pub(super) struct BlockTable {
    sorted: Signature,
    /// The offset from which the file is not signed.
    pub end: u64,
}

/// Cuts a stream. The cuts do not depend on how the stream is divided among calls.
pub(super) struct Chunker {
    chunking: Chunking,
    /// The bytes after the last cut.
    rest: Vec<u8>,
    end: u64,
}

impl Signature {
    pub(super) fn new(chunking: Chunking) -> Signature {
        Signature { chunking, entries: Vec::new() }
    }

    /// Reads a file from its start. As in an upload, a chunk of zeros is a hole.
    pub fn of_file(mut file: &File) -> io::Result<Signature> {
        let size = file.metadata()?.len();
        let chunking = Chunking::for_size(size);
        let (mut signature, mut chunker) = (Signature::new(chunking), Chunker::new(chunking));
        file.rewind()?;
        while chunker.end < size {
            if let len @ 1.. = skip_hole(file, size)? {
                signature.extend(&chunker.skip(len));
            }
            let Some(plain) = read_chunk(file, size)? else { break };
            signature.extend(&if is_zero(&plain) { chunker.skip(plain.len() as u64) } else { chunker.push(&plain) });
        }
        signature.extend(&chunker.skip(0));
        Ok(signature)
    }

    pub(super) fn extend(&mut self, blocks: &[HashedBlock]) {
        for block in blocks.iter().take(MAX_BLOCKS - self.entries.len() / ENTRY_BYTES) {
            self.entries.extend_from_slice(&block.hash);
            self.entries.extend_from_slice(&block.range.start.to_be_bytes());
        }
    }
}

impl Chunking {
    /// Blocks grow with the square root of the size, which balances the signature against the bytes that an edit sends.
    pub fn for_size(size: u64) -> Chunking {
        let average_bytes = 1 << size.isqrt().clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES).ilog2();
        Chunking { key: proto::seal::random(), average_bytes }
    }

    pub fn hash(&self, offset: u64, plain: &[u8]) -> HashedBlock {
        let hash = *blake3::keyed_hash(&self.key, plain).as_bytes().first_chunk().expect("a hash has 32 bytes");
        HashedBlock { range: offset..offset + plain.len() as u64, hash }
    }
}

impl BlockTable {
    pub fn new(mut signature: Signature) -> BlockTable {
        let (entries, _) = signature.entries.as_chunks_mut::<ENTRY_BYTES>();
        let end = entries.get(MAX_BLOCKS - 1).map_or(u64::MAX, offset_of);
        entries.sort_unstable();
        BlockTable { sorted: signature, end }
    }

    pub fn chunking(&self) -> Chunking {
        self.sorted.chunking
    }

    /// The offset of an equal block. The first at or after `expected` is preferred, to keep repeated content in order.
    pub fn find(&self, block: &HashedBlock, expected: u64) -> Option<u64> {
        let (entries, _) = self.sorted.entries.as_chunks::<ENTRY_BYTES>();
        let wanted = [&block.hash[..], &expected.to_be_bytes()].concat();
        let next = entries.partition_point(|entry| entry[..] < wanted[..]);
        let mut neighbours = entries.get(next).into_iter().chain(entries[..next].last());
        neighbours.find(|entry| entry.starts_with(&block.hash)).map(offset_of)
    }
}

impl Chunker {
    pub fn new(chunking: Chunking) -> Chunker {
        Chunker { chunking, rest: Vec::new(), end: 0 }
    }

    /// Returns the blocks that are complete.
    pub fn push(&mut self, plain: &[u8]) -> Vec<HashedBlock> {
        self.rest.extend_from_slice(plain);
        self.end += plain.len() as u64;
        self.cut(false)
    }

    /// Ends the last block, and passes over a hole.
    pub fn skip(&mut self, len: u64) -> Vec<HashedBlock> {
        let blocks = self.cut(true);
        self.end += len;
        blocks
    }

    fn cut(&mut self, is_end: bool) -> Vec<HashedBlock> {
        let (key, average) = (&self.chunking.key, self.chunking.average_bytes as usize);
        let seed = blake3::derive_key("kfs 2027-01 block boundaries v1", key);
        let seed = u64::from_le_bytes(*seed.first_chunk().expect("a key has 32 bytes"));
        let cuts =
            FastCDC::with_level_and_seed(&self.rest, average / 2, average, average * 4, Normalization::Level1, seed);
        let (start, mut done, mut blocks) = (self.end - self.rest.len() as u64, 0, Vec::new());
        for end in cuts.map(|cut| cut.offset + cut.length).filter(|end| is_end || *end < self.rest.len()) {
            blocks.push(self.chunking.hash(start + done as u64, &self.rest[done..end]));
            done = end;
        }
        self.rest.drain(..done);
        blocks
    }
}

fn offset_of(entry: &[u8; ENTRY_BYTES]) -> u64 {
    u64::from_be_bytes(*entry.last_chunk().expect("an entry ends with its offset"))
}
