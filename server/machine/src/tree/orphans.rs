//! Frees orphaned extents: those of a deleted or truncated file that had more than one record may free.
//!
//! They stay under a content id that no inode uses, and only keep their chunks referenced. A file truncated to zero
//! continues under a new id. Deleting a large file is therefore as cheap as deleting a small one, as with ext4's orphan
//! list. A row of [`table::ORPHANED`] records the session and time of the deletion.
//!
//! Each tick frees [`Limits::cut_at_once`](crate::limits::Limits::cut_at_once) extents. Each change in the namespace
//! also frees a few, so that they cannot accumulate.

use super::{settle_usage, write};
use crate::features::Feature;
use crate::history;
use crate::limits::limits;
use crate::rows::{
    Begin, InodeRow, Key, NamespaceRow, RequestContext, Transaction, decode, namespace_key, prefix_end, table,
};
use proto::Ino;

/// The orphaned extents that each change frees: more than most changes add.
const ORPHANS_PER_CHANGE: usize = 4;

fn orphaned_key(content: Ino) -> Vec<u8> {
    Key::new(table::ORPHANED).u64(content.0).done()
}

/// Removes all of a file's content.
pub(super) fn truncate_to_zero(txn: &mut Transaction, row: &mut InodeRow) {
    history::note_loss(txn, row);
    if !remove_content(txn, row) {
        row.content = Some(next_content_id(txn));
    }
    row.attr.allocated = 0;
}

/// Removes a file's extents within the work budget, and orphans the rest. Returns whether all were removed.
pub(super) fn remove_content(txn: &mut Transaction, row: &InodeRow) -> bool {
    let limit = limits().cut_at_once.saturating_sub(txn.ledger.rows_removed).max(1);
    let mut left = limit;
    let freed = write::clear_some(txn, row.content(), 0, u64::MAX, &mut left);
    txn.ledger.rows_removed += limit - left;
    if left == 0 {
        txn.ledger.add_used_bytes(-(row.attr.allocated.saturating_sub(freed) as i64));
        txn.rows.put(&orphaned_key(row.content()), &txn.ctx.begin());
        txn.ledger.has_orphans = true;
    }
    left > 0
}

/// Allocates a content id that will never be an inode number.
fn next_content_id(txn: &mut Transaction) -> Ino {
    let key = namespace_key(txn.ctx.namespace);
    let mut row: NamespaceRow = txn.rows.get(&key).expect("a namespace with files has a row");
    row.contents += 1;
    txn.rows.put(&key, &row);
    Ino::new(txn.ctx.namespace, (1 << Ino::COUNTER_BITS) - row.contents)
}

/// Whether this content id has orphaned extents.
pub(super) fn is_orphaned(txn: &mut Transaction, content: Ino) -> bool {
    txn.ledger.has_orphans && txn.rows.get_bytes(&orphaned_key(content)).is_some()
}

/// Frees a few orphaned extents of the current namespace.
pub(super) fn free_some_orphans(txn: &mut Transaction) {
    if txn.ledger.has_orphans {
        let (first, last) = inode_range(&txn.ctx);
        free_orphans_of(txn, first, last, ORPHANS_PER_CHANGE);
    }
}

pub fn namespace_has_orphans(txn: &mut Transaction) -> bool {
    let (first, last) = inode_range(&txn.ctx);
    txn.ledger.has_orphans && first_orphaned(txn, first, last).is_some()
}

fn inode_range(ctx: &RequestContext) -> (Ino, Ino) {
    (Ino::new(ctx.namespace, 0), Ino::new(ctx.namespace, (1 << Ino::COUNTER_BITS) - 1))
}

/// Frees one tick's batch of orphaned extents, all in one namespace.
pub fn free_orphans(txn: &mut Transaction) {
    if !txn.ledger.has_orphans {
        return;
    }
    match first_orphaned(txn, Ino(0), Ino(u64::MAX)) {
        Some((content, _)) => {
            txn.ctx.namespace = content.namespace();
            free_orphans_of(
                txn,
                content,
                Ino::new(txn.ctx.namespace, (1 << Ino::COUNTER_BITS) - 1),
                limits().cut_at_once,
            );
            settle_usage(txn);
        }
        None => txn.ledger.has_orphans = false,
    }
}

fn free_orphans_of(txn: &mut Transaction, first: Ino, last: Ino, mut left: usize) {
    while left > 0
        && let Some((content, ended)) = first_orphaned(txn, first, last)
    {
        // Version 1 dates the extents by the file's deletion. Later versions need history in log order to expire marks.
        let (now, by) = (txn.ctx.now, txn.ctx.by);
        if !txn.ctx.has(Feature::Marks) {
            (txn.ctx.now, txn.ctx.by) = (ended.time, ended.by);
        }
        let freed = write::clear_some(txn, content, 0, u64::MAX, &mut left);
        (txn.ctx.now, txn.ctx.by) = (now, by);
        // Undo the deduction: these bytes already left the usage when they were orphaned.
        txn.ledger.add_used_bytes(freed as i64);
        if left > 0 {
            txn.rows.delete(&orphaned_key(content));
            history::end_partial(txn, content);
        }
    }
}

fn first_orphaned(txn: &mut Transaction, first: Ino, last: Ino) -> Option<(Ino, Begin)> {
    let mut found = None;
    txn.rows.scan(&orphaned_key(first), &prefix_end(&orphaned_key(last)), &mut |key, ended| {
        let content = key.get(1..).and_then(<[u8]>::first_chunk).map(|content| Ino(u64::from_be_bytes(*content)));
        found = content.map(|content| (content, decode(ended)));
        false
    });
    found
}
