//! Compresses large content as independent zstd frames behind an index, so that a part can be read alone.
//!
//! The index is a skippable frame with the compressed size of each frame. zstd decodes the sequence as a whole, so
//! readers that do not know the index open it too.

use std::ops::Range;
use zstd::bulk::Compressor;

/// The plaintext size of each frame but the last.
pub(super) const FRAME_BYTES: usize = 64 << 10;
const SKIPPABLE_MAGIC: [u8; 4] = 0x184D_2A50_u32.to_le_bytes();
/// The magic number and the size of the index.
const HEADER_BYTES: usize = 8;

/// Returns the bytes written, or `None` if they do not fit `out`.
pub(super) fn compress(zstd: &mut Compressor<'_>, plain: &[u8], out: &mut [u8]) -> Option<usize> {
    let index_bytes = plain.len().div_ceil(FRAME_BYTES) * size_of::<u32>();
    let mut index = [SKIPPABLE_MAGIC, (index_bytes as u32).to_le_bytes()].concat();
    let mut end = HEADER_BYTES + index_bytes;
    for frame in plain.chunks(FRAME_BYTES) {
        let bytes = zstd.compress_to_buffer(frame, out.get_mut(end..)?).ok()?;
        index.extend((bytes as u32).to_le_bytes());
        end += bytes;
    }
    out.get_mut(..index.len())?.copy_from_slice(&index);
    Some(end)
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
    (sizes.len() <= super::CHUNK_BYTES / FRAME_BYTES).then(|| sizes.iter().map(next).collect())?
}
