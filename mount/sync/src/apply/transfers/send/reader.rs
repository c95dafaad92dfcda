//! Reads one consistent state of a local file, even while a program appends to it.
//!
//! A file that has grown is read twice. If both passes agree, it had that content when the first pass reached its end.

use crate::local::disk::hash_hole;
use crate::model::{Busy, Hash, Node, hash};
use kfs_engines::error::{Result, ensure};
use kfs_engines::transfer::{is_large, read_chunk};
use proto::chunk::CHUNK_BYTES;
use std::fs::File;
use std::io::{Read, Seek};

pub struct Reader<'a> {
    file: &'a File,
    scanned: Node,
    latest: Node,
    hashes: Vec<Hash>,
    size: u64,
}

impl<'a> Reader<'a> {
    pub fn new(file: &'a File, scanned: Node) -> Result<Reader<'a>> {
        let mut reader = Reader { file, scanned, latest: scanned, hashes: Vec::new(), size: 0 };
        reader.check()?;
        Ok(reader)
    }

    /// Passes over the blocks of a hole, and returns their bytes.
    pub fn skip_hole(&mut self) -> Result<u64> {
        if !self.size.is_multiple_of(CHUNK_BYTES as u64) {
            return Ok(0);
        }
        let bytes = hash_hole(self.file, self.latest.size, &mut self.hashes)?;
        self.size += bytes;
        Ok(bytes)
    }

    /// The next block. A short one is the last.
    pub fn read(&mut self) -> Result<Option<Vec<u8>>> {
        if !self.size.is_multiple_of(CHUNK_BYTES as u64) {
            return Ok(None);
        }
        let block = read_chunk(self.file, self.latest.size)?;
        self.check()?;
        self.hashes.extend(block.as_deref().map(hash));
        self.size += block.as_ref().map_or(0, Vec::len) as u64;
        Ok(block)
    }

    pub fn hashes(&self) -> &[Hash] {
        &self.hashes
    }

    /// The state that was read, and the hashes of its blocks.
    pub fn finish(mut self) -> Result<(Node, Vec<Hash>)> {
        if self.scanned.matches(self.latest) {
            return Ok((self.scanned, self.hashes));
        }
        ensure!(self.size >= self.scanned.size, Busy::Changed);
        self.file.rewind()?;
        let (mut again, mut left) = (Vec::new(), self.size);
        loop {
            left -= hash_hole(self.file, self.size, &mut again)?;
            let Some(block) = read_chunk(self.file.take(left), left)? else { break };
            left -= block.len() as u64;
            again.push(hash(&block));
        }
        ensure!(again == self.hashes, Busy::Changed);
        Ok((Node { size: self.size, mode: self.scanned.mode, ..self.latest }.unverified(), self.hashes))
    }

    fn check(&mut self) -> Result<()> {
        let (old, now) = (self.scanned, Node::local(&self.file.metadata()?));
        // An empty file is usually in the middle of a save. One that has become large must not hold up the round.
        let has_grown =
            old.id.ino == now.id.ino && (1..now.size).contains(&old.size) && is_large(old.size) == is_large(now.size);
        let expected = if has_grown { Node { mode: old.mode, ..now } } else { old };
        ensure!(expected.matches(now), Busy::Changed);
        self.latest = now;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_engines::error;
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_are_not_read_but_a_write_into_one_is_noticed() {
        const SIZE: u64 = 1 << 30;
        let blocks_after_writes_at = |offsets: &[u64]| -> Result<usize> {
            let file = tempfile::tempfile()?;
            file.set_len(SIZE)?;
            let mut reader = Reader::new(&file, Node::local(&file.metadata()?))?;
            assert_eq!(reader.skip_hole()?, SIZE);
            offsets.iter().try_for_each(|offset| file.write_all_at(b"x", *offset))?;
            assert_eq!(reader.read()?, Some(b"x".to_vec()));
            Ok(reader.finish()?.1.len())
        };
        assert_eq!(blocks_after_writes_at(&[SIZE]).unwrap(), 1 + SIZE as usize / CHUNK_BYTES);
        assert!(matches!(blocks_after_writes_at(&[SIZE / 2, SIZE]).unwrap_err().kind(), error::Kind::Busy(_)));
    }

    #[test]
    fn an_append_is_accepted_unless_bytes_that_were_read_have_changed() {
        const SIZE: u64 = 600_000;
        let size_after_writes_at = |offsets: &[u64]| -> Result<u64> {
            let file = tempfile::tempfile()?;
            file.set_len(SIZE)?;
            let mut reader = Reader::new(&file, Node::local(&file.metadata()?))?;
            reader.read()?;
            offsets.iter().try_for_each(|offset| file.write_all_at(b"x", *offset))?;
            reader.read()?;
            file.write_all_at(b"late", SIZE + 1)?;
            assert!(reader.read()?.is_none());
            Ok(reader.finish()?.0.size)
        };
        assert_eq!(size_after_writes_at(&[]).unwrap(), SIZE);
        assert_eq!(size_after_writes_at(&[SIZE]).unwrap(), SIZE + 1);
        assert!(matches!(size_after_writes_at(&[0, SIZE]).unwrap_err().kind(), error::Kind::Busy(_)));
    }
}
