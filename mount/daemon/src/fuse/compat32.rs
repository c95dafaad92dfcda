//! Fits directory offsets and `statfs` counts into the fields of 32-bit programs without large-file support.

use foldhash::HashMap;
use kfs_base::mutex::lock;
use kfs_fs::{DirEntry, Statfs};
use proto::message::Cursor;
use std::sync::Mutex;

/// Keeps 30 of an offset's 63 bits, which leaves space below 2^31 to resolve collisions.
const DROPPED_BITS: u32 = 33;
const MAX_COUNT: u64 = i32::MAX as u64;

/// An open directory: its inode number and its handle.
pub(super) type OpenDir = (u64, u64);

/// Maps directory offsets to 31 bits. A short offset is the real offset's high bits, incremented on a collision. Each
/// handle remembers its last reply, so a sequential listing is exact. After a `seekdir` further back, colliding names
/// can be skipped.
#[derive(Default)]
pub(super) struct ShortOffsets(Mutex<HashMap<OpenDir, HashMap<u64, u64>>>);

impl ShortOffsets {
    /// The real directory offset for a short offset.
    pub fn widen(&self, dir: OpenDir, short: u64) -> u64 {
        let known = lock(&self.0).get(&dir).and_then(|reply| reply.get(&short).copied());
        known.unwrap_or_else(|| match short.checked_sub(Cursor::FIRST) {
            Some(high) => (high + 1).saturating_mul(1 << DROPPED_BITS).min(Cursor::END) - 1,
            None => short,
        })
    }

    /// Shortens the offsets of the entries that follow the short offset `after`.
    pub fn shorten(&self, dir: OpenDir, after: u64, entries: &mut [DirEntry]) {
        let mut reply = HashMap::from_iter([(after, self.widen(dir, after))]);
        let mut short = after;
        for entry in entries.iter_mut().filter(|entry| entry.offset >= Cursor::FIRST) {
            short = ((entry.offset >> DROPPED_BITS) + Cursor::FIRST).max(short + 1);
            reply.insert(short, std::mem::replace(&mut entry.offset, short));
        }
        lock(&self.0).insert(dir, reply);
    }

    pub fn release(&self, dir: OpenDir) {
        lock(&self.0).remove(&dir);
    }
}

/// Caps the used and the free count separately, so that free space never appears as zero.
pub(super) fn cap(statfs: Statfs, block_bytes: u64) -> Statfs {
    let capped = |total: u64, used: u64, max: u64| {
        let used = used.min(total);
        (used.min(max) + (total - used).min(max), used.min(max))
    };
    let (bytes_total, bytes_used) = capped(statfs.bytes_total, statfs.bytes_used, MAX_COUNT * block_bytes);
    let (inodes_total, inodes_used) = capped(statfs.inodes_total, statfs.inodes_used, MAX_COUNT);
    Statfs { bytes_total, bytes_used, inodes_total, inodes_used }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::FileKind;

    #[test]
    fn a_listing_resumes_exactly_between_colliding_offsets() {
        let real = [1, 2, 16, 5 << 40, (5 << 40) + 1, (5 << 40) + 2, Cursor::END - 2, Cursor::END - 1];
        let entry = |offset| DirEntry { name: Vec::new(), ino: offset, kind: FileKind::File, offset, stat: None };
        let (offsets, dir, mut short) = (ShortOffsets::default(), (1, 1), 0);
        for expected in real {
            let after = offsets.widen(dir, short);
            let mut rest: Vec<DirEntry> = real.into_iter().filter(|offset| *offset > after).map(entry).collect();
            offsets.shorten(dir, short, &mut rest);
            short = rest[0].offset;
            assert!(rest[0].ino == expected && short <= MAX_COUNT, "{rest:?}");
        }
    }
}
