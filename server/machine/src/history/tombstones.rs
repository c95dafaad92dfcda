//! Hides purged inodes from the past until `retention` has freed their rows.

use super::{State, begin_of_row};
use crate::kv::Kv;
use crate::rows::{DirentRow, Key, Transaction, decode, table};
use proto::{Ino, NamespaceId};

pub fn tombstones_of(namespace: NamespaceId) -> Key {
    Key::new(table::TOMBSTONE).u32(namespace.0)
}

pub fn tombstone_key(ino: Ino) -> Vec<u8> {
    tombstones_of(ino.namespace()).u64(ino.0).done()
}

/// Whether a row of the tree belongs to a purged inode or names one. A later inode with the same number is unaffected.
pub fn is_purged(kv: &mut dyn Kv, key: &[u8], value: &[u8]) -> bool {
    let (Some(begin), Some(owner)) = (begin_of_row(key, value), key[1..].first_chunk()) else { return false };
    let named = (key[0] == table::DIRENT).then(|| decode::<DirentRow>(value).ino);
    let mut inodes = named.into_iter().chain([Ino(u64::from_be_bytes(*owner))]);
    inodes.any(|ino| kv.get(&tombstone_key(ino)).is_some_and(|purged| begin < decode(&purged)))
}

pub(super) fn is_purging(txn: &mut Transaction) -> bool {
    txn.rows.get_bytes(&State::Purge.key(txn.ctx.namespace)).is_some()
}
