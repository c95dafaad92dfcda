//! Reads a local file for its upload, and tells afterwards whether the blocks are one version of it.

use crate::job::mtime_of;
use crate::transfer::extents::{is_zero, skip_hole};
use crate::transfer::upload::Block;
use crate::transfer::{age_of, read_chunk};
use proto::chunk::CHUNK_BYTES;
use std::fs::{File, Metadata};
use std::hash::BuildHasher;
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use std::time::Duration;

/// For this long after a change, another may leave the times as they are: they are coarse, and a memory map sets them
/// only once per write-back.
const UNSETTLED: Duration = Duration::from_secs(60);

/// Several times faster than BLAKE3. The seed is random, because a block that contains it can hide an edit.
static CHECKSUM: LazyLock<foldhash::quality::RandomState> = LazyLock::new(Default::default);

pub struct Blocks<'a> {
    file: &'a File,
    opened: &'a Metadata,
    is_unsettled: bool,
    offset: u64,
    /// Reading ends here, so that it does not follow a growing file for ever.
    end: u64,
    hasher: blake3::Hasher,
}

impl<'a> Blocks<'a> {
    /// The file's position must be 0.
    pub fn new(file: &'a File, opened: &'a Metadata) -> Blocks<'a> {
        // The files in /proc have no size and no blocks, and can differ at each read.
        let end = if opened.len() == 0 { u64::MAX } else { opened.len() };
        let is_unsettled = age_of(opened) < UNSETTLED && opened.blocks() > 0;
        Blocks { file, opened, is_unsettled, offset: 0, end, hasher: blake3::Hasher::new() }
    }

    pub fn read(&mut self) -> io::Result<Option<Block>> {
        if self.offset >= self.end {
            return Ok(None);
        }
        let size = self.opened.len();
        if let len @ 1.. = skip_hole(self.file, size)? {
            self.offset += len;
            return Ok(Some(Block::Hole { len }));
        }
        let Some(plain) = read_chunk(self.file.take(self.end - self.offset), size)? else { return Ok(None) };
        self.offset += plain.len() as u64;
        if plain.len() < CHUNK_BYTES {
            self.end = self.offset;
        }
        // Zeros and holes must give the same digest.
        if !is_zero(&plain) {
            self.hasher.update(&CHECKSUM.hash_one(&plain).to_le_bytes()).update(&self.offset.to_le_bytes());
        }
        Ok(Some(Block::Data(plain)))
    }

    /// Identifies the bytes that were read, within this process.
    pub fn digest(&self) -> blake3::Hash {
        self.hasher.clone().update(&self.offset.to_le_bytes()).finalize()
    }

    /// Whether the file still starts with the bytes that were read, and they include all that it had when it was opened.
    pub async fn are_current(&self) -> io::Result<bool> {
        let stamp = |meta: &Metadata| (meta.len(), mtime_of(meta), meta.ctime(), meta.ctime_nsec());
        let has_changed = stamp(&self.file.metadata()?) != stamp(self.opened);
        if !has_changed && !self.is_unsettled {
            return Ok(true);
        }
        let mut again = Blocks { end: self.offset, ..Blocks::new(self.file, self.opened) };
        again.file.rewind()?;
        while again.read()?.is_some() {
            tokio::task::yield_now().await;
        }
        Ok(self.offset >= self.opened.len() && again.digest() == self.digest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    const SIZE: u64 = 3 * CHUNK_BYTES as u64 + 10;

    /// Runs `change` after the first block. Returns the bytes read, unless they must not be published.
    async fn read_during(change: impl FnOnce(&File) -> io::Result<()>) -> Option<u64> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![1; CHUNK_BYTES], 0).unwrap();
        file.write_all_at(&[1], SIZE - 1).unwrap();
        let opened = file.metadata().unwrap();
        let mut blocks = Blocks::new(&file, &opened);
        blocks.read().unwrap();
        change(&file).unwrap();
        while blocks.read().unwrap().is_some() {}
        blocks.are_current().await.unwrap().then_some(blocks.offset)
    }

    #[tokio::test]
    async fn only_a_whole_version_is_current() {
        assert_eq!(read_during(|_| Ok(())).await, Some(SIZE));
        assert_eq!(read_during(|file| file.write_all_at(b"more", SIZE)).await, Some(SIZE));
        assert_eq!(read_during(|file| file.write_all_at(b"other", 0)).await, None);
        assert_eq!(read_during(|file| file.write_all_at(&vec![2; SIZE as usize + 1], 0)).await, None);
        assert_eq!(read_during(|file| file.set_len(CHUNK_BYTES as u64)).await, None);
    }

    #[tokio::test]
    async fn the_public_seed_of_the_checksum_hides_no_edit() {
        let file = tempfile::tempfile().unwrap();
        let seeds = 0xc0ac_29b7_c97c_50dd_u64.to_ne_bytes().repeat(CHUNK_BYTES / 8);
        file.write_all_at(&seeds, 0).unwrap();
        let opened = file.metadata().unwrap();
        let mut blocks = Blocks::new(&file, &opened);
        while blocks.read().unwrap().is_some() {}
        file.write_all_at(b"an edit", 672).unwrap();
        assert!(!blocks.are_current().await.unwrap());
    }
}
