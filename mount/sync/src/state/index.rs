//! Finds paths in the base by inode number on either side, and by content, so that a copy needs no transfer.
//!
//! A key is a prefix and a path. Entries are hints, because an earlier version may have changed the base without them.

use super::Raw;
use crate::model::{Base, Hash, RelPath, Side};
use kfs_engines::error::Result;
use redb::{ReadOnlyTable, ReadableTable, Table, TableDefinition};

pub const IDS: TableDefinition<Raw, ()> = TableDefinition::new("by inode");
pub const INDEX: TableDefinition<Raw, ()> = TableDefinition::new("by content");
/// A smaller file is sent faster than it is found and copied.
const MIN_BYTES: u64 = 64 << 10;
const MAX_HARD_LINKS: usize = 8;
const MAX_COPIES: usize = 4;

/// Replaces the entries of a path in [`IDS`] and [`INDEX`].
pub fn update(tables: [&mut Table<Raw, ()>; 2], path: &RelPath, old: Option<&Base>, new: Option<&Base>) -> Result<()> {
    let [old, new] = [old, new].map(|base| base.map(prefixes).unwrap_or_default());
    for (table, (old, new)) in tables.into_iter().zip(old.into_iter().zip(new)) {
        for prefix in old.iter().filter(|prefix| !new.contains(prefix)) {
            table.remove(&[prefix, path.bytes()].concat()[..])?;
        }
        for prefix in new.iter().filter(|prefix| !old.contains(prefix)) {
            table.insert(&[prefix, path.bytes()].concat()[..], ())?;
        }
    }
    Ok(())
}

pub fn by_inode(ids: &ReadOnlyTable<Raw, ()>, side: Side, ino: u64) -> Result<Vec<RelPath>> {
    let prefix = inode_prefix(side, ino);
    find(ids, &prefix, prefix.len(), MAX_HARD_LINKS)
}

/// A few files of this size. A fingerprint is the hash of the first block, or the lowest extent id.
pub fn by_content(index: &ReadOnlyTable<Raw, ()>, size: u64, fingerprint: Option<Hash>) -> Result<Vec<RelPath>> {
    let limit = if size < MIN_BYTES { 0 } else { MAX_COPIES };
    find(index, &content_prefix(size, fingerprint), size_of::<u64>() + size_of::<Hash>(), limit)
}

fn find(table: &ReadOnlyTable<Raw, ()>, prefix: &[u8], path_offset: usize, limit: usize) -> Result<Vec<RelPath>> {
    let mut paths = Vec::new();
    for row in table.range(prefix..)?.take(limit) {
        let (key, _) = row?;
        let Some(path) = key.value().get(path_offset..).filter(|_| key.value().starts_with(prefix)) else { break };
        paths.push(RelPath::new(path));
    }
    Ok(paths)
}

fn prefixes(Base { nodes, content }: &Base) -> [Vec<Vec<u8>>; 2] {
    let (size, fingerprints) = (nodes.remote.size, content.blocks.first().into_iter().chain(content.extents.first()));
    let contents = fingerprints.filter(|_| size >= MIN_BYTES).map(|hash| content_prefix(size, Some(*hash)));
    [Side::BOTH.map(|side| inode_prefix(side, nodes[side].id.ino)).into(), contents.collect()]
}

fn inode_prefix(side: Side, ino: u64) -> Vec<u8> {
    std::iter::once(u8::from(side == Side::Remote)).chain(ino.to_be_bytes()).collect()
}

fn content_prefix(size: u64, fingerprint: Option<Hash>) -> Vec<u8> {
    size.to_be_bytes().into_iter().chain(fingerprint.into_iter().flat_map(Hash::into_array)).collect()
}
