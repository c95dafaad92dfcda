//! Authenticates parts of an encrypted chunk.
//!
//! BLAKE3 is a hash tree, and a chunk's name contains its root. The hashes of a chunk's blocks are one level of that
//! tree, so anyone can compute them, and a reader can check them against the name. The writer authenticates the name's
//! hash by binding the content key to it.

use super::SEALED_MAX_BYTES;
use blake3::hazmat::{ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A power of two, so that a block is a subtree.
pub(super) const BLOCK_BYTES: usize = 8 << 10;
const MAX_BLOCKS: usize = SEALED_MAX_BYTES.div_ceil(BLOCK_BYTES);
const _: () = assert!(MAX_BLOCKS <= u128::BITS as usize);

/// Some blocks of a chunk, one bit each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockSet(u128);

impl BlockSet {
    /// The block that tells how the chunk is encoded.
    pub const FIRST: BlockSet = BlockSet(1);

    pub(super) fn covering(bytes: Range<usize>) -> BlockSet {
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES).min(MAX_BLOCKS);
        BlockSet(blocks.map(|block| 1 << block).sum())
    }

    pub fn union(self, other: BlockSet) -> BlockSet {
        BlockSet(self.0 | other.0)
    }

    /// Adds the neighbours of each block.
    pub fn widened(self) -> BlockSet {
        BlockSet(self.0 | (self.0 << 1) | (self.0 >> 1))
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The byte ranges of adjacent blocks, in a chunk of `chunk_bytes`.
    pub fn runs(self, chunk_bytes: usize) -> Vec<Range<usize>> {
        let mut runs: Vec<Range<usize>> = Vec::new();
        for block in (0..chunk_bytes.div_ceil(BLOCK_BYTES).min(MAX_BLOCKS)).filter(|block| self.0 >> block & 1 == 1) {
            let (start, end) = (block * BLOCK_BYTES, chunk_bytes.min((block + 1) * BLOCK_BYTES));
            match runs.last_mut() {
                Some(run) if run.end == start => run.end = end,
                _ => runs.push(start..end),
            }
        }
        runs
    }
}

/// The hashes of all blocks of a chunk that has at least two.
#[derive(Clone, Debug)]
pub struct BlockHashes {
    chunk_bytes: usize,
    hashes: Vec<ChainingValue>,
}

impl BlockHashes {
    pub fn of(sealed: &[u8]) -> Option<BlockHashes> {
        is_divisible(sealed.len()).then(|| BlockHashes { chunk_bytes: sealed.len(), hashes: hash_blocks(0, sealed) })
    }

    pub fn chunk_bytes(&self) -> usize {
        self.chunk_bytes
    }

    /// The BLAKE3 of the whole chunk.
    pub(super) fn root(&self) -> [u8; 32] {
        let [left, right] = children(&self.hashes);
        merge_subtrees_root(&left, &right, Mode::Hash).into()
    }

    /// The length of [`BlockHashes::encode`], if a chunk of this size has block hashes.
    pub fn encoded_bytes(chunk_bytes: usize) -> Option<usize> {
        is_divisible(chunk_bytes)
            .then(|| size_of::<u32>() + chunk_bytes.div_ceil(BLOCK_BYTES) * size_of::<ChainingValue>())
    }

    /// Whether `data` is this run of [`BlockSet::runs`].
    pub fn matches(&self, run: &Range<usize>, data: &[u8]) -> bool {
        let expected = self.hashes.get(run.start / BLOCK_BYTES..run.end.div_ceil(BLOCK_BYTES));
        run.start.is_multiple_of(BLOCK_BYTES)
            && data.len() == run.len()
            && expected.is_some_and(|expected| expected == hash_blocks(run.start, data))
    }

    /// The chunk's size as a little-endian `u32`, then the hashes.
    pub fn encode(&self) -> Vec<u8> {
        [&(self.chunk_bytes as u32).to_le_bytes(), self.hashes.as_flattened()].concat()
    }

    /// Decodes the hashes at the start of `bytes`, if they lead to `root`. Also returns the remaining bytes.
    pub fn decode<'a>(bytes: &'a [u8], root: &[u8; 32]) -> Option<(BlockHashes, &'a [u8])> {
        let (size, rest) = bytes.split_first_chunk()?;
        let chunk_bytes = Some(u32::from_le_bytes(*size) as usize).filter(|bytes| is_divisible(*bytes))?;
        let (hashes, rest) = rest.split_at_checked(chunk_bytes.div_ceil(BLOCK_BYTES) * size_of::<ChainingValue>())?;
        let hashes = BlockHashes { chunk_bytes, hashes: hashes.as_chunks().0.to_vec() };
        (hashes.root() == *root).then_some((hashes, rest))
    }
}

fn is_divisible(chunk_bytes: usize) -> bool {
    (BLOCK_BYTES + 1..=SEALED_MAX_BYTES).contains(&chunk_bytes)
}

fn hash_blocks(start: usize, data: &[u8]) -> Vec<ChainingValue> {
    let hash = |(index, block): (usize, &[u8])| {
        let offset = (start + index * BLOCK_BYTES) as u64;
        blake3::Hasher::new().set_input_offset(offset).update(block).finalize_non_root()
    };
    data.chunks(BLOCK_BYTES).enumerate().map(hash).collect()
}

/// The two subtrees above several blocks. In BLAKE3 the left one is the largest complete tree.
fn children(hashes: &[ChainingValue]) -> [ChainingValue; 2] {
    let (left, right) = hashes.split_at(hashes.len().next_power_of_two() / 2);
    [left, right].map(|side| match side {
        [block] => *block,
        _ => {
            let [left, right] = children(side);
            merge_subtrees_non_root(&left, &right, Mode::Hash)
        }
    })
}
