//! Snapshots: named marks that keep their rows past the horizon.
//!
//! Creating one writes a single row. When a history row that a snapshot sees expires, it moves to [`table::PINNED`]
//! instead of being freed. Deleting a snapshot starts a sweep of that table.

use super::content::Transition;
use super::holds::MAX_HOLDS;
use super::{PastRow, end_of};
use crate::machine::rows::{Key, NamespaceRow, Turn, after, decode, namespace_key, next_position, table};
use proto::message::{Mark, MarkId, Refusal, Snapshot};
use proto::{NamespaceId, Position};

fn snapshots_of(namespace: NamespaceId) -> Key {
    Key::new(table::SNAPSHOT).u32(namespace.0)
}

fn snapshot_key(namespace: NamespaceId, snapshot: &Snapshot) -> Vec<u8> {
    snapshots_of(namespace).position(snapshot.mark.at).bytes(snapshot.name.as_bytes()).done()
}

pub(super) fn pinned_prefix(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::PINNED).u32(namespace.0).done()
}

impl Turn<'_> {
    /// In the order of their marks.
    pub fn snapshots(&mut self) -> Vec<Snapshot> {
        self.snapshots_and_holds().filter(|snapshot| !snapshot.name.is_empty()).collect()
    }

    /// Includes held marks.
    pub(super) fn snapshot_marks(&mut self) -> Vec<Mark> {
        self.snapshots_and_holds().map(|snapshot| snapshot.mark).collect()
    }

    fn snapshots_and_holds(&mut self) -> impl Iterator<Item = Snapshot> + use<> {
        let rows = self.rows.list(&snapshots_of(self.ctx.namespace).done(), Snapshot::MAX_COUNT + 2 * MAX_HOLDS);
        rows.into_iter().map(|(_, snapshot)| snapshot)
    }

    /// Stores a held mark.
    pub(super) fn pin_mark(&mut self, mark: Mark) {
        let hold = Snapshot::new(String::new(), mark, self.ctx.time);
        self.rows.put(&snapshot_key(self.ctx.namespace, &hold), &hold);
    }

    pub(super) fn unpin_mark(&mut self, mark: Mark) {
        self.rows.delete(&snapshots_of(self.ctx.namespace).position(mark.at).done());
    }

    pub(super) fn has_too_much_pinned(&mut self) -> bool {
        let row = self.rows.get::<NamespaceRow>(&namespace_key(self.ctx.namespace));
        row.is_some_and(|row| self.timeline().pinned_bytes > self.allowed_bytes(&row))
    }

    pub(super) fn snapshot_named(&mut self, name: &str) -> Option<Snapshot> {
        self.snapshots().into_iter().find(|snapshot| snapshot.name == name)
    }

    pub(super) fn first_snapshot_from(&mut self, at: Position) -> Option<Mark> {
        let (all, mut found) = (snapshots_of(self.ctx.namespace), None);
        self.rows.scan(&all.clone().position(at).done(), &after(&all.done()), &mut |_, value| {
            found = Some(decode::<Snapshot>(value).mark);
            false
        });
        found
    }

    pub(super) fn create_snapshot(&mut self, name: &str, mark: Mark) -> Result<(), Refusal> {
        if name.is_empty() || name.len() > Snapshot::MAX_NAME_BYTES || mark.id == MarkId::LEGACY {
            return Err(Refusal::Invalid);
        }
        let snapshots = self.snapshots();
        if let Some(existing) = snapshots.iter().find(|snapshot| snapshot.name == name) {
            return if existing.mark == mark { Ok(()) } else { Err(Refusal::Exists) };
        }
        if snapshots.len() >= Snapshot::MAX_COUNT {
            return Err(Refusal::TooLarge);
        }
        if !self.is_readable(&mark) {
            return Err(Refusal::Stale);
        }
        if self.has_too_much_pinned() {
            return Err(Refusal::QuotaExceeded);
        }
        let snapshot = Snapshot::new(name.to_owned(), mark, self.ctx.time);
        self.rows.put(&snapshot_key(self.ctx.namespace, &snapshot), &snapshot);
        Ok(())
    }

    pub fn delete_snapshot(&mut self, name: &str) {
        if let Some(snapshot) = self.snapshot_named(name) {
            self.rows.delete(&snapshot_key(self.ctx.namespace, &snapshot));
        }
    }

    /// Whether a snapshot sees a row with this lifetime.
    pub(super) fn is_in_snapshot(&mut self, begin: Position, end: Position) -> bool {
        self.first_snapshot_from(next_position(begin)).is_some_and(|mark| mark.at <= end)
    }

    fn is_needed(&mut self, row: &PastRow) -> bool {
        let begin = self.begin_of_listed(row);
        begin.is_some_and(|begin| self.is_in_snapshot(begin, end_of(&row.key, self.ctx.at.partition)))
    }

    /// Pins an expired row if a snapshot sees it. `listed` is its key in [`table::PAST`].
    pub(super) fn pin(&mut self, listed: &[u8], row: &PastRow) -> bool {
        let is_needed = self.is_needed(row);
        if is_needed {
            self.rows.put(&Key::new(table::PINNED).bytes(&listed[1..]).done(), row);
            self.update_timeline(|timeline| timeline.pinned_bytes += row.bytes);
            self.track_content(row, Transition::Pinned);
        }
        is_needed
    }

    /// Examines up to `limit` pinned rows and frees those that no snapshot sees. Returns where to continue.
    pub(super) fn sweep_pinned(&mut self, from: &[u8], limit: usize) -> Option<Vec<u8>> {
        let (mut rows, next) = self.listed_rows(from, limit, None);
        rows.retain(|(_, row)| !self.is_needed(row));
        for (key, row) in &rows {
            self.rows.delete(key);
            self.free_row(key, row);
        }
        self.update_timeline(|timeline| timeline.pinned_bytes -= rows.iter().map(|(_, row)| row.bytes).sum::<u64>());
        next
    }
}
