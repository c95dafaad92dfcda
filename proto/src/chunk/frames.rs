//! Compresses large content as independent zstd frames behind an index, so that a part can be read alone.
//!
//! The index is a skippable frame with the compressed size of each frame. zstd decodes the sequence as a whole, so
//! readers that do not know the index open it too.

use std::ops::Range;
use zstd::bulk::Compressor;

/// The two plaintext sizes that all frames but the last can have.
pub(super) const LARGE_BYTES: usize = 64 << 10;
pub(super) const SMALL_BYTES: usize = 16 << 10;
const SKIPPABLE_MAGIC: [u8; 4] = 0x184D_2A50_u32.to_le_bytes();
/// The magic number and the size of the index.
const HEADER_BYTES: usize = 8;

/// Returns the bytes written, or `None` if they do not fit `out`.
pub(super) fn compress(zstd: &mut Compressor<'_>, plain: &[u8], frame_bytes: usize, out: &mut [u8]) -> Option<usize> {
    let index_bytes = plain.len().div_ceil(frame_bytes) * size_of::<u32>();
    let mut index = [SKIPPABLE_MAGIC, (index_bytes as u32).to_le_bytes()].concat();
    let mut end = HEADER_BYTES + index_bytes;
    for frame in plain.chunks(frame_bytes) {
        let bytes = zstd.compress_to_buffer(frame, out.get_mut(end..)?).ok()?;
        index.extend((bytes as u32).to_le_bytes());
        end += bytes;
    }
    out.get_mut(..index.len())?.copy_from_slice(&index);
    Some(end)
}

/// The plaintext size of a chunk's frames. Only content above half a chunk has frames, so their number tells it.
pub(super) fn plain_bytes(frames: &[Range<usize>]) -> usize {
    if frames.len() > super::CHUNK_BYTES / LARGE_BYTES { SMALL_BYTES } else { LARGE_BYTES }
}

/// Where each frame lies in the compressed data that starts with `head`. `None` if it has no index.
pub(super) fn locate(head: &[u8]) -> Option<Vec<Range<usize>>> {
    let (size, rest) = head.strip_prefix(&SKIPPABLE_MAGIC)?.split_first_chunk()?;
    let index = rest.get(..u32::from_le_bytes(*size) as usize)?;
    let mut end = HEADER_BYTES + index.len();
    let next = |size: &[u8; 4]| {
        let start = end;
        end = start.checked_add(u32::from_le_bytes(*size) as usize).filter(|end| *end <= super::CHUNK_BYTES)?;
        Some(start..end)
    };
    let sizes = index.as_chunks().0;
    (sizes.len() <= super::CHUNK_BYTES / SMALL_BYTES).then(|| sizes.iter().map(next).collect())?
}
