//! Predicts how much a deletion adds to history.
//!
//! That can be far more than the files' sizes: old versions are free while a current file references their chunks.

use super::{Retained, Transition, history_key, retained_prefix, row_bytes};
use crate::rows::{Transaction, encode, extent_key, inode_key, link_key, prefix_end, xattr_key};
use proto::Ino;
use proto::chunk::ChunkName;
use proto::message::{FileKind, RelocationCost};
use std::collections::BTreeMap;

/// A request stops after about this many rows.
const MAX_ROWS: usize = 4096;

/// The bytes that deleting `inodes` would add to history, starting at byte `from` of the first. Assumes that no other
/// file references their chunks, and skips missing inodes.
pub fn deletion_cost(txn: &mut Transaction, inodes: &[Ino], mut from: u64) -> RelocationCost {
    let (namespace, at) = (txn.ctx.namespace, txn.ctx.at);
    let size = |key: &[u8], value: &[u8]| row_bytes(&history_key(namespace, key, at), value);
    let (mut cost, mut rows) = (RelocationCost::default(), Vec::new());
    let mut chunks = BTreeMap::<ChunkName, Retained>::new();
    for (index, &ino) in (0..).zip(inodes) {
        let from = std::mem::take(&mut from);
        let Ok(inode) = txn.inode(ino) else { continue };
        if rows.len() >= MAX_ROWS {
            cost.next = Some((index, 0));
            break;
        }
        if from == 0 {
            rows.push(size(&inode_key(ino), &encode(&inode)));
            let target = (inode.attr.kind == FileKind::Symlink).then(|| link_key(ino));
            for prefix in target.into_iter().chain(inode.attr.has_xattrs.then(|| xattr_key(ino, &[]))) {
                txn.rows.scan(&prefix, &prefix_end(&prefix), &mut |key, value| {
                    rows.push(size(key, value));
                    true
                });
            }
        }
        let (extents, _) = txn.rows.extents_in(inode.content(), from, u64::MAX, MAX_ROWS);
        for extent in &extents {
            rows.push(size(&extent_key(ino, extent.end()), &encode(extent)));
            let key = retained_prefix(namespace).bytes(&extent.chunk.to_bytes()).done();
            let retained = chunks.entry(extent.chunk).or_insert_with(|| txn.rows.get(&key).unwrap_or_default());
            retained.apply(extent, Transition::Added);
        }
        if let Some(last) = extents.last().filter(|_| extents.len() >= MAX_ROWS) {
            cost.next = Some((index, last.end()));
            break;
        }
    }
    let content = chunks.values().map(|chunk| chunk.due(chunk.rows).bytes.saturating_sub(chunk.charged.bytes));
    cost.history_bytes = content.chain(rows).sum();
    cost
}
