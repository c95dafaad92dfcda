//! Decrypts a range of content from some blocks of its chunk.
//!
//! The blocks are authenticated by their hashes instead of the GCM tag. GCM encrypts in counter mode, so any byte can be
//! decrypted alone.

use super::blocks::{BLOCK_BYTES, BlockHashes, BlockSet};
use super::frames;
use super::{CONTENT_NONCE, ContentKey, DECOMPRESSOR, FORMAT_RAW, FORMAT_ZSTD, ZSTD_PREFIX_BYTES};
use crate::frame::TAG_BYTES;
use bytes::Bytes;
use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use std::ops::Range;
use std::sync::LazyLock;

const AES_BLOCK_BYTES: usize = 16;
/// GCM uses the counter 1 for its tag.
const FIRST_COUNTER: u32 = 2;
/// More than the format byte, the length and the index of frames.
const HEAD_BYTES: usize = 160;

static AES_CTR: LazyLock<Cipher> =
    LazyLock::new(|| Cipher::fetch(None, "AES-256-CTR", None).expect("every OpenSSL with AES-GCM has it"));

/// How a chunk stores its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encoding {
    Raw,
    /// The byte ranges of its zstd frames.
    Frames(Vec<Range<usize>>),
    /// It can only be decoded as a whole.
    Indivisible,
}

impl Encoding {
    /// The blocks that [`Excerpt::open`] needs for a range of the plain content.
    pub fn blocks(&self, plain: &Range<usize>) -> Option<BlockSet> {
        self.span(plain).map(|span| BlockSet::covering(span.start..span.end + TAG_BYTES))
    }

    /// The encrypted bytes that hold a range of the plain content.
    fn span(&self, plain: &Range<usize>) -> Option<Range<usize>> {
        match self {
            Encoding::Raw => Some(plain.start + 1..plain.end + 1),
            Encoding::Frames(frames) => {
                let frame_bytes = frames::plain_bytes(frames);
                let frames = frames.get(plain.start / frame_bytes..plain.end.div_ceil(frame_bytes))?;
                Some(frames.first()?.start..frames.last()?.end)
            }
            Encoding::Indivisible => None,
        }
    }
}

/// Authenticated blocks of one chunk.
#[derive(Debug)]
pub struct Excerpt {
    /// Runs of adjacent blocks, each with its offset in the chunk.
    runs: Vec<(usize, Bytes)>,
}

impl Excerpt {
    /// Checks a payload of [`BlockHashes::encode`] followed by `blocks`, against the hash in the chunk's name.
    pub fn verify(hash: &[u8; 32], blocks: BlockSet, payload: &Bytes) -> Option<Excerpt> {
        let (hashes, mut rest) = BlockHashes::decode(payload, hash)?;
        let take = |run: Range<usize>| {
            let data = rest.split_off(..run.len()).filter(|data| hashes.matches(&run, data))?;
            Some((run.start, payload.slice_ref(data)))
        };
        let runs = blocks.runs(hashes.chunk_bytes()).into_iter().map(take).collect::<Option<_>>()?;
        rest.is_empty().then_some(Excerpt { runs })
    }

    /// Reads the chunk's encoding. `None` if the excerpt lacks [`BlockSet::FIRST`].
    pub fn encoding(&self, key: &ContentKey) -> Option<Encoding> {
        const _: () = assert!(HEAD_BYTES + TAG_BYTES <= BLOCK_BYTES);
        let head = self.decrypt(key, 0..HEAD_BYTES)?;
        let behind_prefix = |frame: Range<usize>| frame.start + ZSTD_PREFIX_BYTES..frame.end + ZSTD_PREFIX_BYTES;
        Some(match (head[0], frames::locate(&head[ZSTD_PREFIX_BYTES..])) {
            (FORMAT_RAW, _) => Encoding::Raw,
            (FORMAT_ZSTD, Some(frames)) => Encoding::Frames(frames.into_iter().map(behind_prefix).collect()),
            _ => Encoding::Indivisible,
        })
    }

    /// A range of the plain content. `None` if these blocks or the chunk do not have all of it.
    pub fn open(&self, key: &ContentKey, encoding: &Encoding, plain: &Range<usize>) -> Option<Bytes> {
        let text = self.decrypt(key, encoding.span(plain)?)?;
        let Encoding::Frames(frames) = encoding else { return Some(text) };
        let frame_bytes = frames::plain_bytes(frames);
        let skipped = plain.start % frame_bytes;
        let wanted = skipped..skipped + plain.len();
        let capacity = wanted.end.next_multiple_of(frame_bytes);
        let frames = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(&text, capacity)).ok()?;
        // A slice would keep its whole frames in a cache that counts only its length.
        frames.get(wanted).map(Bytes::copy_from_slice)
    }

    fn decrypt(&self, key: &ContentKey, span: Range<usize>) -> Option<Bytes> {
        let start = span.start - span.start % AES_BLOCK_BYTES;
        // Only the last block authenticates the chunk's size. Bytes behind the span prove that it excludes the tag.
        let run = self.runs.iter().find_map(|(at, run)| run.get(start.checked_sub(*at)?..span.end + TAG_BYTES - at))?;
        let counter = FIRST_COUNTER + (start / AES_BLOCK_BYTES) as u32;
        let (mut cipher, mut text) = (CipherCtx::new().ok()?, Vec::new());
        let iv = [&CONTENT_NONCE[..], &counter.to_be_bytes()].concat();
        cipher.decrypt_init(Some(&AES_CTR), Some(&key.0), Some(&iv)).ok()?;
        cipher.cipher_update_vec(&run[..span.end - start], &mut text).ok()?;
        Some(Bytes::from(text).slice(span.start - start..))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{noise, words};
    use super::super::{CHUNK_BYTES, INLINE_BYTES, SEALED_OVERHEAD_BYTES, open_content, seal_content};
    use super::*;
    use crate::seal::hash_of;

    fn payload(sealed: &[u8], blocks: BlockSet) -> Vec<u8> {
        let runs = blocks.runs(sealed.len()).into_iter().flat_map(|run| sealed[run].to_vec());
        BlockHashes::of(sealed).unwrap().encode().into_iter().chain(runs).collect()
    }

    fn excerpt(sealed: &[u8], blocks: BlockSet) -> Excerpt {
        Excerpt::verify(&hash_of(sealed), blocks, &payload(sealed, blocks).into()).unwrap()
    }

    fn read(sealed: &[u8], key: &ContentKey, range: Range<usize>) -> Option<Bytes> {
        let encoding = excerpt(sealed, BlockSet::FIRST).encoding(key).unwrap();
        excerpt(sealed, encoding.blocks(&range)?).open(key, &encoding, &range)
    }

    fn near_noise(len: usize) -> Vec<u8> {
        noise(len).into_iter().map(|byte| byte & 0x7f).collect()
    }

    #[test]
    fn content_that_hardly_compresses_has_small_frames_and_still_matches_large_ones() {
        let plain = near_noise(CHUNK_BYTES);
        let (sealed, key) = seal_content(&plain).unwrap();
        assert!(
            matches!(excerpt(&sealed, BlockSet::FIRST).encoding(&key), Some(Encoding::Frames(all)) if all.len() == 32)
        );
        let earlier = super::super::seal_with(&key, &plain, Some(frames::LARGE_BYTES));
        assert!([sealed, earlier].iter().all(|sealed| super::super::has_content(&key, &hash_of(sealed), &plain)));
    }

    #[test]
    fn every_range_decrypts_and_none_beyond_the_end() {
        let on_block = |blocks: usize| blocks * BLOCK_BYTES - SEALED_OVERHEAD_BYTES;
        let raw = [on_block(1) + 1, on_block(2), on_block(3) + 5, on_block(33), CHUNK_BYTES].map(noise);
        let compressed = [INLINE_BYTES + 1, CHUNK_BYTES].into_iter().flat_map(|len| [words(len), near_noise(len)]);
        for plain in raw.into_iter().chain(compressed) {
            let ((sealed, key), end) = (seal_content(&plain).unwrap(), plain.len());
            let part = read(&sealed, &key, 0..100).expect("is there").try_into_mut().expect("has no other owner");
            assert!(part.capacity() < 1000, "a part keeps {} bytes in memory", part.capacity());
            let starts = (0..end).step_by(4093).chain([end - 1]);
            for range in starts.flat_map(|start| [1, 4096, 70_000].map(|len| start..end.min(start + len))) {
                assert!(read(&sealed, &key, range.clone()).unwrap() == plain[range.clone()], "{range:?} of {end}");
            }
            assert_eq!(read(&sealed, &key, end - 1..end + 1), None, "{end}");
        }
    }

    #[test]
    fn the_sample_of_indexed_frames_decrypts_whole_and_in_parts() {
        let (sealed, key) = (include_bytes!("../../samples/content-frames.bin"), ContentKey([9; 32]));
        let plain = words(INLINE_BYTES + 1);
        assert!(open_content(&key, sealed).unwrap() == plain);
        assert!(read(sealed, &key, 130_000..135_000).unwrap() == plain[130_000..135_000]);
    }

    #[test]
    fn a_single_zstd_frame_is_indivisible() {
        let (sealed, key) = seal_content(&words(INLINE_BYTES)).unwrap();
        assert_eq!(excerpt(&sealed, BlockSet::FIRST).encoding(&key), Some(Encoding::Indivisible));
    }

    #[test]
    fn an_unaligned_run_does_not_match() {
        let sealed = noise(4 * BLOCK_BYTES);
        let matches = |run: Range<usize>| BlockHashes::of(&sealed).unwrap().matches(&run, &sealed[run.clone()]);
        assert!(matches(BLOCK_BYTES..2 * BLOCK_BYTES));
        assert!(!matches(1..BLOCK_BYTES) && !matches(1024..2 * BLOCK_BYTES));
    }

    #[test]
    fn altered_truncated_and_misplaced_blocks_are_rejected() {
        let (sealed, _) = seal_content(&noise(4 * BLOCK_BYTES)).unwrap();
        let blocks = BlockSet::FIRST.union(BlockSet::covering(sealed.len() - 1..sealed.len()));
        let verifies = |blocks, payload: &[u8]| Excerpt::verify(&hash_of(&sealed), blocks, &payload.to_vec().into());
        let good = payload(&sealed, blocks);
        assert!(verifies(blocks, &good).is_some());
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(verifies(blocks, &flipped).is_none() && verifies(blocks, &good[..at]).is_none(), "byte {at}");
        }
        let second = BlockSet::covering(BLOCK_BYTES..BLOCK_BYTES + 1);
        assert!(verifies(BlockSet::FIRST, &payload(&sealed, second)).is_none());
        assert!(verifies(blocks, &payload(&seal_content(&noise(4 * BLOCK_BYTES)).unwrap().0, blocks)).is_none());
    }
}
