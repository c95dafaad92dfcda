//! A file's extent map, without keys and log positions.

use crate::transfer::extents::ExtentId;
use proto::message::StoredExtent;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The hash of an encrypted chunk.
pub(super) type ChunkHash = serde_bytes::ByteArray<32>;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Extent {
    pub(super) offset: u64,
    pub(super) len: u32,
    pub(super) chunk: ChunkHash,
    pub(super) chunk_from: u32,
    /// The chunk's plain size, as far as this machine has seen it referenced. The server does not know it.
    pub(super) chunk_bytes: u32,
}

/// Extents by offset.
#[derive(Default, Serialize, Deserialize)]
pub struct Layout(Vec<Extent>);

/// Extents by their place in a chunk.
#[derive(Default)]
pub struct Locator(BTreeMap<(ChunkHash, u32), Extent>);

impl Extent {
    pub(crate) fn whole_chunk(offset: u64, len: u32, hash: [u8; 32]) -> Extent {
        Extent { offset, len, chunk: hash.into(), chunk_from: 0, chunk_bytes: len }
    }

    pub(crate) fn id(&self) -> ExtentId {
        let Extent { offset, len, chunk, chunk_from, .. } = self;
        let parts = [&chunk[..], &offset.to_le_bytes(), &len.to_le_bytes(), &chunk_from.to_le_bytes()];
        ExtentId::new(*blake3::hash(&parts.concat()).as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

impl From<&StoredExtent> for Extent {
    fn from(&StoredExtent { offset, len, chunk, chunk_from, .. }: &StoredExtent) -> Extent {
        Extent { offset, len, chunk: chunk.hash.into(), chunk_from, chunk_bytes: chunk_from.saturating_add(len) }
    }
}

impl Layout {
    /// `earlier` is a previous version, which may have referenced more of the same chunks.
    pub fn new(mut extents: Vec<Extent>, earlier: &Locator) -> Layout {
        let mut sizes = BTreeMap::<ChunkHash, u32>::new();
        for extent in extents.iter().chain(earlier.0.values()) {
            let size = sizes.entry(extent.chunk).or_default();
            *size = extent.chunk_bytes.max(*size);
        }
        extents.iter_mut().for_each(|extent| extent.chunk_bytes = sizes[&extent.chunk]);
        extents.sort_unstable_by_key(|extent| extent.offset);
        Layout(extents)
    }

    /// The sorted ids of the extents.
    pub fn ids(&self) -> Vec<ExtentId> {
        sorted_ids(self.0.iter().copied())
    }

    pub fn into_locator(self) -> Locator {
        Locator(self.0.into_iter().map(|extent| ((extent.chunk, extent.chunk_from), extent)).collect())
    }

    pub(super) fn overlapping(&self, start: u64, end: u64) -> impl Iterator<Item = &Extent> {
        let first = self.0.partition_point(|extent| extent.end() <= start);
        self.0[first..].iter().take_while(move |extent| extent.offset < end)
    }
}

impl Locator {
    /// The offset at which the file has the content of another file's extent.
    pub fn find(&self, wanted: &StoredExtent) -> Option<u64> {
        let chunk = ChunkHash::new(wanted.chunk.hash);
        self.0.range((chunk, 0)..=(chunk, wanted.chunk_from)).rev().find_map(|(_, extent)| {
            let offset = extent.offset + u64::from(wanted.chunk_from - extent.chunk_from);
            (offset + u64::from(wanted.len) <= extent.end()).then_some(offset)
        })
    }
}

pub(super) fn sorted_ids(extents: impl Iterator<Item = Extent>) -> Vec<ExtentId> {
    let mut ids = Vec::from_iter(extents.map(|extent| extent.id()));
    ids.sort_unstable();
    ids
}
