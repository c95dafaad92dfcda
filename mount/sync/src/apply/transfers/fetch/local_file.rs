//! Takes the content of remote extents from a local file. The file may have changed, so every read is verified.

use crate::local::{Disk, disk};
use crate::model::{Content, RelPath, hash};
use kfs_client::Client;
use kfs_engines::transfer::delta::Locator;
use kfs_engines::transfer::extents::{extent_id, read_extent};
use kfs_engines::transfer::read_chunk;
use proto::chunk::CHUNK_BYTES;
use proto::message::StoredExtent;
use std::cell::RefCell;
use std::fs::File;
use std::io::{Seek, SeekFrom};

pub struct LocalFile {
    pub(super) path: RelPath,
    /// The file's content at its last sync.
    pub(super) synced: Content,
    /// The extents of that version, if the index has them.
    pub(super) locator: Locator,
    /// The number and content of the block that was verified last.
    verified: RefCell<Option<(u64, Vec<u8>)>>,
}

impl LocalFile {
    pub fn new(path: RelPath, synced: Content) -> LocalFile {
        LocalFile { path, synced, locator: Locator::default(), verified: RefCell::default() }
    }

    pub(super) fn read(&self, disk: &Disk, client: &Client, extent: &StoredExtent) -> Option<Vec<u8>> {
        let file = disk::open(&disk.locate(&self.path).ok()?).ok()?;
        let is_unmoved = self.synced.extents.binary_search(&extent_id(extent)).is_ok();
        let offset = if is_unmoved { Some(extent.offset) } else { self.locator.find(extent) };
        offset
            .and_then(|offset| self.read_synced(&file, offset, extent.len as usize))
            .or_else(|| read_extent(&file, extent).filter(|plain| client.content().holds(extent, plain)))
    }

    /// A range of the synced version, if the file still has it.
    fn read_synced(&self, mut file: &File, offset: u64, len: usize) -> Option<Vec<u8>> {
        let (mut plain, mut verified) = (Vec::with_capacity(len), self.verified.borrow_mut());
        while plain.len() < len {
            let position = offset + plain.len() as u64;
            let (number, from) = (position / CHUNK_BYTES as u64, position % CHUNK_BYTES as u64);
            if verified.as_ref().is_none_or(|(last, _)| *last != number) {
                file.seek(SeekFrom::Start(position - from)).ok()?;
                let block = read_chunk(file, u64::MAX).ok()??;
                *verified = (hash(&block) == *self.synced.blocks.get(number as usize)?).then_some((number, block));
            }
            let rest = verified.as_ref()?.1.get(from as usize..).filter(|rest| !rest.is_empty())?;
            plain.extend_from_slice(&rest[..rest.len().min(len - plain.len())]);
        }
        Some(plain)
    }
}
