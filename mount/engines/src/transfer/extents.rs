//! Compares local bytes with the extents and holes of a remote file, without downloading them.

use super::delta::Extent;
use proto::chunk::CHUNK_BYTES;
use proto::message::StoredExtent;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::hash::BuildHasher;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

pub(super) static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// Identifies an extent: equal ids mean equal bytes at the same offset. Synced folders store these ids.
pub type ExtentId = serde_bytes::ByteArray<16>;

pub fn extent_id(extent: &StoredExtent) -> ExtentId {
    Extent::from(extent).id()
}

/// The bytes that a local file has at the extent's place.
pub fn read_extent(file: &File, extent: &StoredExtent) -> Option<Vec<u8>> {
    let mut content = vec![0; extent.len as usize];
    file.read_exact_at(&mut content, extent.offset).ok().map(|()| content)
}

pub(super) fn end_of(extent: &StoredExtent) -> u64 {
    extent.offset + u64::from(extent.len)
}

/// Detects an accidental change of local content, several times faster than BLAKE3. It can differ between builds.
pub(super) fn checksum(content: &[u8]) -> [u8; 8] {
    foldhash::quality::FixedState::default().hash_one(content).to_le_bytes()
}

/// Whether the block is all zeros. It must not be longer than one chunk.
pub fn is_zero(block: &[u8]) -> bool {
    ZEROS.starts_with(block)
}

pub(super) fn zero(file: &File, mut range: Range<u64>) -> io::Result<()> {
    while let Some(block) = find_data(file, range.clone())? {
        file.write_all_at(&ZEROS[..(block.end - block.start) as usize], block.start)?;
        range.start = block.end;
    }
    Ok(())
}

/// The first block in the range that is not all zeros.
pub(super) fn find_data(file: &File, Range { mut start, end }: Range<u64>) -> io::Result<Option<Range<u64>>> {
    while start < end {
        let from = next_data(file, start).unwrap_or(end).min(end);
        start = end.min(from + CHUNK_BYTES as u64);
        let mut block = vec![0; (start - from) as usize];
        file.read_exact_at(&mut block, from)?;
        if !is_zero(&block) {
            return Ok(Some(from..start));
        }
    }
    Ok(None)
}

/// Moves the file's position past the whole chunks of a hole, and returns their bytes. `size` is from an earlier `stat`.
pub fn skip_hole(file: &File, size: u64) -> io::Result<u64> {
    if size <= CHUNK_BYTES as u64 {
        return Ok(0);
    }
    // A file that cannot seek has no holes.
    let Ok(offset) = rustix::fs::tell(file) else { return Ok(0) };
    let end = match next_data(file, offset) {
        Some(data) => data,
        None => file.metadata()?.len(),
    };
    let bytes = end.min(size).saturating_sub(offset) / CHUNK_BYTES as u64 * CHUNK_BYTES as u64;
    rustix::fs::seek(file, SeekFrom::Start(offset + bytes))?;
    Ok(bytes)
}

/// Skips a hole, and moves the file's position. `None` if no data follows.
pub fn next_data(file: &File, offset: u64) -> Option<u64> {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => None,
        found => Some(found.unwrap_or(offset)),
    }
}
