//! Snapshots: named marks that keep their rows past the horizon.
//!
//! Creating one writes a single row. When a history row that a snapshot sees expires, it moves to [`table::PINNED`]
//! instead of being freed. Deleting a snapshot starts a sweep of that table.

use super::content::{self, Transition};
use super::{PastRow, allowed_bytes, begin_of_listed, end_of, free_row, listed_rows, marks};
use crate::rows::{Key, NamespaceRow, Turn, after, decode, namespace_key, next_position, table};
use proto::message::{Mark, MarkId, Refusal, Snapshot};
use proto::{NamespaceId, Position};

/// Per namespace.
pub const MAX_HOLDS: usize = 32;

/// In the order of their marks.
pub fn snapshots(turn: &mut Turn) -> Vec<Snapshot> {
    snapshots_and_holds(turn).filter(|snapshot| !snapshot.name.is_empty()).collect()
}

/// Includes held marks.
pub(super) fn snapshot_marks(turn: &mut Turn) -> Vec<Mark> {
    snapshots_and_holds(turn).map(|snapshot| snapshot.mark).collect()
}

fn snapshots_and_holds(turn: &mut Turn) -> impl Iterator<Item = Snapshot> + use<> {
    let rows = turn.rows.list(&snapshots_of(turn.ctx.namespace).done(), Snapshot::MAX_COUNT + 2 * MAX_HOLDS);
    rows.into_iter().map(|(_, snapshot)| snapshot)
}

/// Stores a held mark.
pub fn pin_mark(turn: &mut Turn, mark: Mark) {
    let hold = Snapshot::new(String::new(), mark, turn.ctx.time);
    turn.rows.put(&snapshot_key(turn.ctx.namespace, &hold), &hold);
}

pub fn unpin_mark(turn: &mut Turn, mark: Mark) {
    turn.rows.delete(&snapshots_of(turn.ctx.namespace).position(mark.at).done());
}

pub fn has_too_much_pinned(turn: &mut Turn) -> bool {
    let row = turn.rows.get::<NamespaceRow>(&namespace_key(turn.ctx.namespace));
    row.is_some_and(|row| turn.timeline().pinned_bytes > allowed_bytes(turn, &row))
}

pub(super) fn snapshot_named(turn: &mut Turn, name: &str) -> Option<Snapshot> {
    snapshots(turn).into_iter().find(|snapshot| snapshot.name == name)
}

pub(super) fn first_snapshot_from(turn: &mut Turn, at: Position) -> Option<Mark> {
    let (all, mut found) = (snapshots_of(turn.ctx.namespace), None);
    turn.rows.scan(&all.clone().position(at).done(), &after(&all.done()), &mut |_, value| {
        found = Some(decode::<Snapshot>(value).mark);
        false
    });
    found
}

pub fn create_snapshot(turn: &mut Turn, name: &str, mark: Mark) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > Snapshot::MAX_NAME_BYTES || mark.id == MarkId::LEGACY {
        return Err(Refusal::Invalid);
    }
    let snapshots = snapshots(turn);
    if let Some(existing) = snapshots.iter().find(|snapshot| snapshot.name == name) {
        return if existing.mark == mark { Ok(()) } else { Err(Refusal::Exists) };
    }
    if snapshots.len() >= Snapshot::MAX_COUNT {
        return Err(Refusal::TooLarge);
    }
    if !marks::is_readable(turn, &mark) {
        return Err(Refusal::Stale);
    }
    if has_too_much_pinned(turn) {
        return Err(Refusal::QuotaExceeded);
    }
    let snapshot = Snapshot::new(name.to_owned(), mark, turn.ctx.time);
    turn.rows.put(&snapshot_key(turn.ctx.namespace, &snapshot), &snapshot);
    Ok(())
}

pub fn delete_snapshot(turn: &mut Turn, name: &str) {
    if let Some(snapshot) = snapshot_named(turn, name) {
        turn.rows.delete(&snapshot_key(turn.ctx.namespace, &snapshot));
    }
}

/// Whether a snapshot sees a row with this lifetime.
pub(super) fn is_in_snapshot(turn: &mut Turn, begin: Position, end: Position) -> bool {
    first_snapshot_from(turn, next_position(begin)).is_some_and(|mark| mark.at <= end)
}

fn is_needed(turn: &mut Turn, row: &PastRow) -> bool {
    let begin = begin_of_listed(&mut turn.rows, row);
    begin.is_some_and(|begin| is_in_snapshot(turn, begin, end_of(&row.key, turn.ctx.at.partition)))
}

/// Pins an expired row if a snapshot sees it. `listed` is its key in [`table::PAST`].
pub(super) fn pin(turn: &mut Turn, listed: &[u8], row: &PastRow) -> bool {
    let is_needed = is_needed(turn, row);
    if is_needed {
        turn.rows.put(&Key::new(table::PINNED).bytes(&listed[1..]).done(), row);
        turn.update_timeline(|timeline| timeline.pinned_bytes += row.bytes);
        content::track_content(turn, row, Transition::Pinned);
    }
    is_needed
}

/// Examines up to `limit` pinned rows and frees those that no snapshot sees. Returns where to continue.
pub fn sweep_pinned(turn: &mut Turn, from: &[u8], limit: usize) -> Option<Vec<u8>> {
    let (mut rows, next) = listed_rows(turn, from, limit, None);
    rows.retain(|(_, row)| !is_needed(turn, row));
    for (key, row) in &rows {
        turn.rows.delete(key);
        free_row(turn, key, row);
    }
    turn.update_timeline(|timeline| timeline.pinned_bytes -= rows.iter().map(|(_, row)| row.bytes).sum::<u64>());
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
