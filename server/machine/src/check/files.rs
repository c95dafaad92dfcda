//! Finds the files that reference given chunks. Unreadable rows are skipped: the main check reports them.

use crate::kv::Kv;
use crate::rows::{DirentRow, ExtentRow, InodeRow, StoredUser, prefix_end, table, try_decode};
use proto::chunk::ChunkName;
use proto::message::{FileKind, UserName};
use proto::{Ino, NamespaceId};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

/// The inode and path of each name of a current file that references one of `chunks`.
pub fn referencing(kv: &mut dyn Kv, chunks: &BTreeSet<ChunkName>) -> Vec<(Ino, Vec<u8>)> {
    let mut contents = BTreeSet::new();
    each_row(kv, table::EXTENT, |key, extent: ExtentRow| {
        if chunks.contains(&extent.chunk) {
            contents.extend(leading_ino(key));
        }
    });
    if contents.is_empty() {
        return Vec::new();
    }
    let (mut files, mut dirs) = (BTreeSet::new(), BTreeSet::new());
    each_row(kv, table::INODE, |_, inode: InodeRow| {
        if inode.attr.kind == FileKind::Dir {
            dirs.insert(inode.attr.ino);
        } else if contents.contains(&inode.content()) {
            files.insert(inode.attr.ino);
        }
    });
    let (mut names, mut parents) = (Vec::new(), BTreeMap::new());
    each_row(kv, table::DIRENT, |key, entry: DirentRow| {
        // The key holds the directory, the name's hash and the name.
        let (Some(dir), Some(name)) = (leading_ino(key), key.get(16..)) else { return };
        if files.contains(&entry.ino) {
            names.push((entry.ino, (dir, name.to_vec())));
        } else if dirs.contains(&entry.ino) {
            parents.insert(entry.ino, (dir, name.to_vec()));
        }
    });
    let path = |entry: &(Ino, Vec<u8>)| {
        // The bound ends a cycle in a damaged tree.
        let upwards = std::iter::successors(Some(entry), |(dir, _)| parents.get(dir)).take(parents.len() + 1);
        upwards.fold(Vec::new(), |below, (_, name)| [&b"/"[..], &name[..], &below[..]].concat())
    };
    names.iter().map(|(ino, entry)| (*ino, path(entry))).collect()
}

/// The owner of each namespace. Only partition 0 has users.
pub fn owners(kv: &mut dyn Kv) -> Vec<(NamespaceId, UserName)> {
    let mut owners = Vec::new();
    each_row(kv, table::USER, |_, user: StoredUser| owners.push((user.namespace, user.name)));
    owners
}

fn each_row<T: DeserializeOwned>(kv: &mut dyn Kv, table: u8, mut visit: impl FnMut(&[u8], T)) {
    kv.scan(&[table], &prefix_end(&[table]), &mut |key, value| {
        if let Ok(row) = try_decode(value) {
            visit(&key[1..], row);
        }
        true
    });
}

fn leading_ino(key: &[u8]) -> Option<Ino> {
    key.first_chunk().map(|bytes| Ino(u64::from_be_bytes(*bytes)))
}
