//! Purges single deleted inodes from history, from machine version 3.
//!
//! History has no index from an inode to its former names. A tombstone therefore hides the inode at once, and a sweep
//! of the namespace's history frees its rows. The tombstones are deleted after a whole sweep that added no tombstone.

use super::Retention;
use crate::history::{
    self, HistoryIndexRow, State, after_versions, begin_of_row, history_key, is_purged, original_key, past_prefix,
    pinned_prefix, tombstone_key, tombstones_of,
};
use crate::kv::Kv;
use crate::rows::{InodeRow, Transaction, decode, inode_key, table};
use crate::sessions::Sessions;
use crate::tree;
use proto::message::{HistoryRequest, Mark, Refusal};
use proto::{Ino, Position};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Sweep {
    /// The next key in [`table::PAST`] or [`table::PINNED`]; `None` while the tombstones are deleted.
    from: Option<Vec<u8>>,
    needs_another: bool,
}

impl Retention {
    pub(super) fn purge_inodes(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        inodes: &[Ino],
        is_dry_run: bool,
    ) -> Result<(), Refusal> {
        if inodes.len() > HistoryRequest::MAX_PURGED_INODES {
            return Err(Refusal::TooLarge);
        }
        let mut kept: Vec<Mark> = history::snapshots(txn).into_iter().map(|snapshot| snapshot.mark).collect();
        kept.extend(self.actively_held(sessions, txn.ctx.namespace));
        let (protected_from, mut purged) = (history::protected_from(txn), Vec::new());
        for &ino in inodes {
            if ino.namespace() != txn.ctx.namespace {
                return Err(Refusal::NotPermitted);
            }
            let Some(begin) = begin_of_version(txn, ino, Position::default()) else { continue };
            if protected_from.is_some_and(|from| begin_of_version(txn, ino, from).is_some()) {
                return Err(Refusal::NotPermitted);
            }
            if txn.rows.exists(ino) {
                return Err(Refusal::Exists);
            }
            let first_kept = kept.iter().map(|mark| mark.at).filter(|at| begin < *at).min();
            let shown = first_kept.and_then(|at| history::past(txn, at).get(&inode_key(ino)));
            if shown.is_some_and(|row| decode::<InodeRow>(&row).attr.nlink > 0) {
                return Err(Refusal::Conflict);
            }
            purged.push(ino);
        }
        if !is_dry_run && !purged.is_empty() {
            let (at, sweep) = (txn.ctx.at, Sweep { from: Some(past_prefix(txn.ctx.namespace)), needs_another: false });
            purged.into_iter().for_each(|ino| txn.rows.put(&tombstone_key(ino), &at));
            txn.rows.put(&State::Purge.key(txn.ctx.namespace), &sweep);
            self.clean_up(txn);
        }
        Ok(())
    }
}

/// The start position of the inode's first version that ended at or after `from`.
fn begin_of_version(txn: &mut Transaction, ino: Ino, from: Position) -> Option<Position> {
    let (key, mut begin) = (inode_key(ino), None);
    let start = history_key(txn.ctx.namespace, &key, from);
    txn.rows.scan(&start, &after_versions(txn.ctx.namespace, &key), &mut |_, value| {
        begin = begin_of_row(&key, value);
        false
    });
    begin
}

/// Continues the sweep for up to `limit` rows. Returns whether work remains.
pub(super) fn sweep_purged(txn: &mut Transaction, limit: usize) -> bool {
    let state = State::Purge.key(txn.ctx.namespace);
    let Some(Sweep { from, mut needs_another }) = txn.rows.get(&state) else { return false };
    let Some(from) = from else {
        let tombstones = txn.rows.list::<Position>(&tombstones_of(txn.ctx.namespace).done(), limit);
        tombstones.iter().for_each(|(key, _)| txn.rows.delete(key));
        if tombstones.len() < limit {
            txn.rows.delete(&state);
        }
        return tombstones.len() == limit;
    };
    // The extents of a large file reach history some ticks after its removal.
    needs_another |= tree::namespace_has_orphans(txn);
    let (rows, rest) = history::listed_rows(txn, &from, limit, None);
    for (listed, row) in rows {
        needs_another |= free_if_purged(txn, &listed, &row);
    }
    let from = match rest {
        None if from[0] == table::PAST => Some(pinned_prefix(txn.ctx.namespace)),
        None if std::mem::take(&mut needs_another) => Some(past_prefix(txn.ctx.namespace)),
        rest => rest,
    };
    txn.rows.put(&state, &Sweep { from, needs_another });
    true
}

/// Frees a history row of a purged inode. Returns whether that added a tombstone, as it does for a truncated file whose
/// extents have a separate content id.
fn free_if_purged(txn: &mut Transaction, listed: &[u8], row: &HistoryIndexRow) -> bool {
    let (Some(key), Some(value)) = (original_key(&row.key), txn.rows.get_bytes(&row.key)) else { return false };
    if !is_purged(txn.rows.kv(), key, &value) {
        return false;
    }
    txn.rows.delete(listed);
    if listed[0] == table::PINNED {
        txn.update_timeline(|timeline| timeline.pinned_bytes -= row.bytes);
    }
    history::free_row(txn, listed, row);
    let content = (key[0] == table::INODE).then(|| tombstone_key(decode::<InodeRow>(&value).content()));
    let Some(content) = content.filter(|content| txn.rows.get_bytes(content).is_none()) else { return false };
    let at = txn.ctx.at;
    txn.rows.put(&content, &at);
    true
}
