//! Snapshots: named marks whose rows outlive the retention time.
//!
//! Creating a snapshot writes a single row. When a history row that a snapshot sees expires, it moves to
//! [`table::PINNED`] instead of being freed. Deleting a snapshot starts a sweep of that table.

use super::content::{self, Transition};
use super::{HistoryIndexRow, allowed_bytes, begin_of_listed, end_of, free_row, listed_rows, marks};
use crate::rows::{Key, NamespaceRow, Transaction, decode, namespace_key, next_position, prefix_end, table};
use proto::message::{Mark, MarkId, Refusal, Snapshot};
use proto::{NamespaceId, Position};

/// The most holds per namespace. A hold keeps the marks that a restore needs.
pub const MAX_HOLDS: usize = 32;

/// The namespace's snapshots, in the order of their marks.
pub fn snapshots(txn: &mut Transaction) -> Vec<Snapshot> {
    snapshots_and_holds(txn).filter(|snapshot| !snapshot.name.is_empty()).collect()
}

/// The marks that snapshots and holds keep.
pub(super) fn snapshot_marks(txn: &mut Transaction) -> Vec<Mark> {
    snapshots_and_holds(txn).map(|snapshot| snapshot.mark).collect()
}

fn snapshots_and_holds(txn: &mut Transaction) -> impl Iterator<Item = Snapshot> + use<> {
    let rows = txn.rows.list(&snapshots_of(txn.ctx.namespace).done(), Snapshot::MAX_COUNT + 2 * MAX_HOLDS);
    rows.into_iter().map(|(_, snapshot)| snapshot)
}

/// Keeps a mark for a restore, by storing it as a snapshot without a name.
pub fn pin_mark(txn: &mut Transaction, mark: Mark) {
    let hold = Snapshot::new(String::new(), mark, txn.ctx.time);
    txn.rows.put(&snapshot_key(txn.ctx.namespace, &hold), &hold);
}

pub fn unpin_mark(txn: &mut Transaction, mark: Mark) {
    txn.rows.delete(&snapshots_of(txn.ctx.namespace).position(mark.at).done());
}

/// Whether the history that only snapshots and holds keep exceeds the history limit.
pub fn has_too_much_pinned(txn: &mut Transaction) -> bool {
    let row = txn.rows.get::<NamespaceRow>(&namespace_key(txn.ctx.namespace));
    row.is_some_and(|row| txn.timeline().pinned_bytes > allowed_bytes(txn, &row))
}

pub(super) fn snapshot_named(txn: &mut Transaction, name: &str) -> Option<Snapshot> {
    snapshots(txn).into_iter().find(|snapshot| snapshot.name == name)
}

pub(super) fn first_snapshot_from(txn: &mut Transaction, at: Position) -> Option<Mark> {
    let (all, mut found) = (snapshots_of(txn.ctx.namespace), None);
    txn.rows.scan(&all.clone().position(at).done(), &prefix_end(&all.done()), &mut |_, value| {
        found = Some(decode::<Snapshot>(value).mark);
        false
    });
    found
}

pub fn create_snapshot(txn: &mut Transaction, name: &str, mark: Mark) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > Snapshot::MAX_NAME_BYTES || mark.id == MarkId::LEGACY {
        return Err(Refusal::Invalid);
    }
    let snapshots = snapshots(txn);
    if let Some(existing) = snapshots.iter().find(|snapshot| snapshot.name == name) {
        return if existing.mark == mark { Ok(()) } else { Err(Refusal::Exists) };
    }
    if snapshots.len() >= Snapshot::MAX_COUNT {
        return Err(Refusal::TooLarge);
    }
    if !marks::is_readable(txn, &mark) {
        return Err(Refusal::Stale);
    }
    if has_too_much_pinned(txn) {
        return Err(Refusal::QuotaExceeded);
    }
    let snapshot = Snapshot::new(name.to_owned(), mark, txn.ctx.time);
    txn.rows.put(&snapshot_key(txn.ctx.namespace, &snapshot), &snapshot);
    Ok(())
}

pub fn delete_snapshot(txn: &mut Transaction, name: &str) {
    if let Some(snapshot) = snapshot_named(txn, name) {
        txn.rows.delete(&snapshot_key(txn.ctx.namespace, &snapshot));
    }
}

/// Whether a snapshot sees a row with this lifetime.
pub(super) fn is_in_snapshot(txn: &mut Transaction, begin: Position, end: Position) -> bool {
    first_snapshot_from(txn, next_position(begin)).is_some_and(|mark| mark.at <= end)
}

fn is_needed(txn: &mut Transaction, row: &HistoryIndexRow) -> bool {
    let begin = begin_of_listed(&mut txn.rows, row);
    begin.is_some_and(|begin| is_in_snapshot(txn, begin, end_of(&row.key, txn.ctx.at.partition)))
}

/// Pins an expired row if a snapshot sees it. `listed` is its key in [`table::PAST`].
pub(super) fn pin(txn: &mut Transaction, listed: &[u8], row: &HistoryIndexRow) -> bool {
    let is_needed = is_needed(txn, row);
    if is_needed {
        txn.rows.put(&Key::new(table::PINNED).bytes(&listed[1..]).done(), row);
        txn.update_timeline(|timeline| timeline.pinned_bytes += row.bytes);
        content::track_content(txn, row, Transition::Pinned);
    }
    is_needed
}

/// Examines up to `limit` pinned rows and frees those that no snapshot sees. Returns where to continue.
pub fn sweep_pinned(txn: &mut Transaction, from: &[u8], limit: usize) -> Option<Vec<u8>> {
    let (mut rows, next) = listed_rows(txn, from, limit, None);
    rows.retain(|(_, row)| !is_needed(txn, row));
    for (key, row) in &rows {
        txn.rows.delete(key);
        free_row(txn, key, row);
    }
    txn.update_timeline(|timeline| timeline.pinned_bytes -= rows.iter().map(|(_, row)| row.bytes).sum::<u64>());
    next
}

fn snapshots_of(namespace: NamespaceId) -> Key {
    Key::new(table::SNAPSHOT).u32(namespace.0)
}

fn snapshot_key(namespace: NamespaceId, snapshot: &Snapshot) -> Vec<u8> {
    snapshots_of(namespace).position(snapshot.mark.at).bytes(snapshot.name.as_bytes()).done()
}

pub fn pinned_prefix(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::PINNED).u32(namespace.0).done()
}
