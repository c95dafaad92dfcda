//! Counts the content that only history keeps, from machine version 3.
//!
//! A chunk counts once, however many versions reference it, and not at all while a current file does. Rows that ended
//! before version 3 are each charged for their content until they expire, so the upgrade rewrites nothing.

use super::{HistoryIndexRow, original_key, row_bytes};
use crate::rows::{ExtentRow, Key, Transaction, chunk_key, decode, table};
use proto::NamespaceId;
use proto::chunk::ChunkName;
use serde::{Deserialize, Serialize};

/// The references from history to one chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retained {
    pub rows: u64,
    /// The total length of the history extents that reference the chunk.
    pub referenced: Charge,
    /// The highest chunk offset that any extent has referenced. The server does not know a chunk's plaintext size.
    pub size_bytes: u64,
    /// The bytes currently charged to the namespace's history for this chunk.
    pub charged: Charge,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charge {
    pub bytes: u64,
    /// The part of `bytes` that only snapshots keep.
    pub pinned_bytes: u64,
}

/// A change in the state of a history row.
#[derive(Clone, Copy)]
pub enum Transition {
    Added,
    Pinned,
    Freed,
    PinnedFreed,
}

impl Retained {
    /// The charge for a chunk with this many references in all.
    pub fn due(&self, references: u64) -> Charge {
        let limit = if references > self.rows { 0 } else { self.size_bytes };
        Charge { bytes: self.referenced.bytes.min(limit), pinned_bytes: self.referenced.pinned_bytes.min(limit) }
    }

    pub fn apply(&mut self, extent: &ExtentRow, transition: Transition) {
        let (rows, pinned): (i64, i64) = match transition {
            Transition::Added => (1, 0),
            Transition::Pinned => (0, 1),
            Transition::Freed => (-1, 0),
            Transition::PinnedFreed => (-1, -1),
        };
        let (len, sum) = (i64::from(extent.len), &mut self.referenced);
        sum.bytes = sum.bytes.saturating_add_signed(rows * len);
        sum.pinned_bytes = sum.pinned_bytes.saturating_add_signed(pinned * len);
        self.rows = self.rows.saturating_add_signed(rows);
        self.size_bytes = self.size_bytes.max(u64::from(extent.chunk_from) + u64::from(extent.len));
    }
}

pub fn retained_prefix(namespace: NamespaceId) -> Key {
    Key::new(table::RETAINED).u32(namespace.0)
}

/// Updates the counts of the chunk that a history row references, if it is an extent.
pub(super) fn track_content(txn: &mut Transaction, row: &HistoryIndexRow, transition: Transition) {
    if original_key(&row.key).and_then(<[u8]>::first) != Some(&table::EXTENT) {
        return;
    }
    let Some(value) = txn.rows.get_bytes(&row.key) else { return };
    let extent: ExtentRow = decode(&value);
    // Even a change of 0 makes `settle_usage` recompute the charge.
    txn.ledger
        .add_references(&extent.chunk, -i64::from(matches!(transition, Transition::Freed | Transition::PinnedFreed)));
    if row.bytes == row_bytes(&row.key, &value) {
        let key = retained_prefix(txn.ctx.namespace).bytes(&extent.chunk.to_bytes()).done();
        let mut retained: Retained = txn.rows.get(&key).unwrap_or_default();
        retained.apply(&extent, transition);
        txn.rows.put(&key, &retained);
    }
}

/// Updates a chunk's charge, before its stored reference count changes by `change`.
pub fn charge_content(txn: &mut Transaction, chunk: &ChunkName, change: i64) {
    let name = chunk.to_bytes();
    let key = retained_prefix(txn.ctx.namespace).bytes(&name).done();
    let Some(retained) = txn.rows.get::<Retained>(&key) else { return };
    let references =
        txn.rows.get::<u64>(&chunk_key(txn.ctx.namespace, &name)).unwrap_or(0).saturating_add_signed(change);
    let (old, new) = (retained.charged, retained.due(references));
    txn.ledger.history_bytes += new.bytes as i64 - old.bytes as i64;
    txn.update_timeline(|timeline| {
        timeline.pinned_bytes = (timeline.pinned_bytes + new.pinned_bytes).saturating_sub(old.pinned_bytes);
    });
    if retained.rows == 0 {
        txn.rows.delete(&key);
    } else if new != old {
        txn.rows.put(&key, &Retained { charged: new, ..retained });
    }
}
