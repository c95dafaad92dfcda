//! Bounds the work of decoding an index, which may come from another member of a share.
//!
//! gix limits neither the expansion of the paths in version 4, nor the depth of the cached trees.

use super::MAX_INDEX_BYTES;

const HEADER_BYTES: usize = 12;
const STAT_BYTES: usize = 40;
const EXTENDED: u16 = 0x4000;
const PATH_LENGTH: u16 = 0xfff;

/// The index without its optional extensions. `None` if it is cut short, or its paths exceed the limit.
pub fn essentials(bytes: &[u8], hash_bytes: usize) -> Option<Vec<u8>> {
    let (body, checksum) = bytes.split_at_checked(bytes.len().checked_sub(hash_bytes)?)?;
    let (entries, mut extensions) = body.split_at_checked(entries_end(body, hash_bytes)?)?;
    let mut kept = entries.to_vec();
    while !extensions.is_empty() {
        let (extension, rest) = extensions.split_at_checked(8 + number(extensions, 4)? as usize)?;
        if extension[0].is_ascii_lowercase() {
            kept.extend(extension);
        }
        extensions = rest;
    }
    kept.extend(checksum);
    Some(kept)
}

fn entries_end(bytes: &[u8], hash_bytes: usize) -> Option<usize> {
    let has_prefixes = number(bytes, 4)? == 4;
    let nul_after = |at: usize| bytes.get(at..)?.iter().position(|byte| *byte == 0);
    let mut at = HEADER_BYTES;
    let mut path_bytes = 0_usize;
    let mut total_bytes = 0;
    for _ in 0..number(bytes, 8)? {
        let flags_at = at + STAT_BYTES + hash_bytes;
        let flags = u16::from_be_bytes(*bytes.get(flags_at..)?.first_chunk()?);
        let path_at = flags_at + if flags & EXTENDED == 0 { 2 } else { 4 };
        if has_prefixes {
            let (dropped, width) = varint(bytes.get(path_at..)?)?;
            let added = nul_after(path_at + width)?;
            path_bytes = path_bytes.saturating_sub(dropped) + added;
            at = path_at + width + added + 1;
        } else {
            // gix does not skip the padding of such a long path, so it would read other entries than these.
            path_bytes = Some(flags & PATH_LENGTH).filter(|length| *length < PATH_LENGTH)?.into();
            at += (path_at - at + path_bytes + 1).next_multiple_of(8);
        }
        total_bytes = Some(total_bytes + path_bytes as u64).filter(|total| *total <= 4 * MAX_INDEX_BYTES)?;
    }
    Some(at)
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// A number in git's variable-length encoding, and its width.
fn varint(bytes: &[u8]) -> Option<(usize, usize)> {
    let width = bytes.iter().take(4).position(|byte| byte & 0x80 == 0)? + 1;
    let value = bytes[..width].iter().fold(0, |value, byte| (value << 7 | usize::from(byte & 0x7f)) + 1);
    Some((value - 1, width))
}
