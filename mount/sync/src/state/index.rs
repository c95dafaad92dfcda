//! Finds files in the base by their content, so that a copy needs no transfer.
//!
//! A key is a size, a fingerprint and a path. Entries are hints: the caller verifies each block.

use super::Raw;
use crate::model::{Base, Hash, RelPath};
use anyhow::Result;
use redb::{ReadOnlyTable, Table, TableDefinition};

pub const INDEX: TableDefinition<Raw, ()> = TableDefinition::new("by content");
/// A smaller file is sent faster than it is found and copied.
const MIN_BYTES: u64 = 64 << 10;
const MAX_CANDIDATES: usize = 4;
const PATH_OFFSET: usize = size_of::<u64>() + size_of::<Hash>();

pub fn update(index: &mut Table<Raw, ()>, path: &RelPath, old: Option<&Base>, new: Option<&Base>) -> Result<()> {
    for key in old.iter().flat_map(|base| keys(path, base)) {
        index.remove(&key[..])?;
    }
    for key in new.iter().flat_map(|base| keys(path, base)) {
        index.insert(&key[..], ())?;
    }
    Ok(())
}

/// A few files of this size. A fingerprint is the hash of the first block, or the lowest extent id.
pub fn find(index: &ReadOnlyTable<Raw, ()>, size: u64, fingerprint: Option<Hash>) -> Result<Vec<RelPath>> {
    if size < MIN_BYTES {
        return Ok(Vec::new());
    }
    let (prefix, mut paths) = (prefix(size, fingerprint), Vec::new());
    for row in index.range(&prefix[..]..)?.take(MAX_CANDIDATES) {
        let (key, _) = row?;
        paths.extend(key.value().get(PATH_OFFSET..).filter(|_| key.value().starts_with(&prefix)).map(RelPath::new));
    }
    Ok(paths)
}

fn keys(path: &RelPath, Base { nodes, content }: &Base) -> Vec<Vec<u8>> {
    let (size, fingerprints) = (nodes.remote.size, content.blocks.first().into_iter().chain(content.extents.first()));
    let key = |fingerprint: &Hash| [&prefix(size, Some(*fingerprint))[..], path.bytes()].concat();
    fingerprints.filter(|_| size >= MIN_BYTES).map(key).collect()
}

fn prefix(size: u64, fingerprint: Option<Hash>) -> Vec<u8> {
    size.to_be_bytes().into_iter().chain(fingerprint.into_iter().flat_map(Hash::into_array)).collect()
}
