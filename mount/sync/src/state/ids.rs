//! Finds nodes in the base by their inode number on either side.
//!
//! Entries are hints: an earlier version may have changed the base without them.

use super::Raw;
use crate::model::{Base, RelPath, Side};
use anyhow::Result;
use redb::{ReadOnlyTable, Table, TableDefinition};

pub const IDS: TableDefinition<Raw, ()> = TableDefinition::new("by inode");
/// Hard links share a number.
const MAX_CANDIDATES: usize = 8;

pub fn update(ids: &mut Table<Raw, ()>, path: &RelPath, old: Option<&Base>, new: Option<&Base>) -> Result<()> {
    for side in Side::BOTH {
        let key = |base: &Base| [&prefix(side, base.nodes[side].id.ino)[..], path.bytes()].concat();
        let (old, new) = (old.map(key), new.map(key));
        if old == new {
            continue;
        }
        if let Some(key) = old {
            ids.remove(&key[..])?;
        }
        if let Some(key) = new {
            ids.insert(&key[..], ())?;
        }
    }
    Ok(())
}

pub fn find(ids: &ReadOnlyTable<Raw, ()>, side: Side, ino: u64) -> Result<Vec<RelPath>> {
    let (prefix, mut paths) = (prefix(side, ino), Vec::new());
    for row in ids.range(&prefix[..]..)?.take(MAX_CANDIDATES) {
        let (key, _) = row?;
        let Some(path) = key.value().strip_prefix(&prefix[..]).map(RelPath::new) else { break };
        paths.push(path);
    }
    Ok(paths)
}

fn prefix(side: Side, ino: u64) -> Vec<u8> {
    std::iter::once(u8::from(side == Side::Remote)).chain(ino.to_be_bytes()).collect()
}
