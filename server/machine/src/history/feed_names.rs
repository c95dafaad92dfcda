//! The index from inodes to their names, which gives changes their paths. Only namespaces with a feed have it.

use super::feed;
use crate::rows::{DirentRow, Key, Rows, Transaction, decode, prefix_end, table};
use bytes::Bytes;
use proto::{Ino, Name, NamespaceId};

/// Directory entries that one request indexes.
const INDEX_STEP: usize = 4096;
/// The longest path in the feed, equal to `PATH_MAX`.
pub(super) const MAX_PATH_BYTES: usize = 4096;
/// The name's offset in a key of `DIRENT` or `NAME`: a table byte and two numbers precede it.
const NAME_OFFSET: usize = 17;

pub fn index_name(txn: &mut Transaction, ino: Ino, dir: Ino, name: &Name) {
    if feed::has_feed(txn) {
        txn.rows.put(&name_key(ino, dir, name.as_bytes()), &());
    }
}

pub fn unindex_name(txn: &mut Transaction, ino: Ino, dir: Ino, name: &Name) {
    if feed::has_feed(txn) {
        txn.rows.delete(&name_key(ino, dir, name.as_bytes()));
    }
}

/// Indexes existing entries from a key on. Returns the key to continue from.
pub(super) fn index_names(txn: &mut Transaction, from: &[u8]) -> Option<Bytes> {
    let first_key = |namespace| Key::new(table::DIRENT).u64(Ino::new(NamespaceId(namespace), 0).0).done();
    let (start, end) = (first_key(txn.ctx.namespace.0), first_key(txn.ctx.namespace.0 + 1));
    let (mut keys, mut next) = (Vec::new(), None);
    txn.rows.scan(from.max(&start[..]), &end, &mut |key, value| {
        if keys.len() == INDEX_STEP {
            next = Some(Bytes::copy_from_slice(key));
        } else {
            keys.push(name_key(decode::<DirentRow>(value).ino, ino_at(&key[1..]), &key[NAME_OFFSET..]));
        }
        next.is_none()
    });
    keys.iter().for_each(|key| txn.rows.put(key, &()));
    next
}

/// Up to `limit` names of an inode, each with its directory.
pub(super) fn names_of(rows: &mut Rows, ino: Ino, limit: usize) -> Vec<(Ino, Vec<u8>)> {
    let (prefix, mut names) = (Key::new(table::NAME).u64(ino.0).done(), Vec::new());
    rows.scan(&prefix, &prefix_end(&prefix), &mut |key, _| {
        names.push((ino_at(&key[prefix.len()..]), key[NAME_OFFSET..].to_vec()));
        names.len() < limit
    });
    names
}

/// The path of a name in a directory, unless it is too long.
pub(super) fn path_of(txn: &mut Transaction, mut dir: Ino, name: &[u8]) -> Option<Bytes> {
    let mut path = name.to_vec();
    while dir != Ino::root(txn.ctx.namespace) {
        let (parent, name) = names_of(&mut txn.rows, dir, 1).pop()?;
        (dir, path) = (parent, [name, path].join(&b'/'));
        if path.len() > MAX_PATH_BYTES {
            return None;
        }
    }
    Some(path.into())
}

fn name_key(ino: Ino, dir: Ino, name: &[u8]) -> Vec<u8> {
    Key::new(table::NAME).u64(ino.0).u64(dir.0).bytes(name).done()
}

fn ino_at(key: &[u8]) -> Ino {
    Ino(u64::from_be_bytes(*key.first_chunk().expect("the key holds an inode number")))
}
