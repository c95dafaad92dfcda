//! Purges single deleted inodes from history, from machine version 3.
//!
//! History has no index from an inode to its former names. A tombstone therefore hides the inode at once, and a sweep
//! of the namespace's history frees its rows. The tombstones go after a whole sweep that added none.

use super::past::{self, after_versions};
use super::snapshots::{self, pinned_prefix};
use super::tombstones::{is_purged, tombstone_key, tombstones_of};
use super::{PastRow, State, begin_of_row, free_row, history_key, listed_rows, original, past_prefix, policy};
use crate::machine::kv::Kv;
use crate::machine::rows::{InodeRow, Turn, decode, inode_key, table};
use crate::machine::{Machine, tree};
use proto::message::{HistoryRequest, Mark, Refusal};
use proto::{Ino, Position};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Sweep {
    /// The next key in [`table::PAST`] or [`table::PINNED`]; `None` while the tombstones are deleted.
    from: Option<Vec<u8>>,
    needs_another: bool,
}

impl Machine {
    pub(super) fn purge_inodes(&mut self, turn: &mut Turn, inodes: &[Ino], is_dry_run: bool) -> Result<(), Refusal> {
        if inodes.len() > HistoryRequest::MAX_PURGED_INODES {
            return Err(Refusal::TooLarge);
        }
        let mut kept: Vec<Mark> = snapshots::snapshots(turn).into_iter().map(|snapshot| snapshot.mark).collect();
        kept.extend(self.actively_held(turn.ctx.namespace));
        let (protected_from, mut purged) = (policy::protected_from(turn), Vec::new());
        for &ino in inodes {
            if ino.namespace() != turn.ctx.namespace {
                return Err(Refusal::NotPermitted);
            }
            let Some(begin) = turn.begin_of_version(ino, Position::default()) else { continue };
            if protected_from.is_some_and(|from| turn.begin_of_version(ino, from).is_some()) {
                return Err(Refusal::NotPermitted);
            }
            if turn.rows.exists(ino) {
                return Err(Refusal::Exists);
            }
            let first_kept = kept.iter().map(|mark| mark.at).filter(|at| begin < *at).min();
            let shown = first_kept.and_then(|at| past::past(turn, at).get(&inode_key(ino)));
            if shown.is_some_and(|row| decode::<InodeRow>(&row).attr.nlink > 0) {
                return Err(Refusal::Conflict);
            }
            purged.push(ino);
        }
        if !is_dry_run && !purged.is_empty() {
            let (at, sweep) =
                (turn.ctx.at, Sweep { from: Some(past_prefix(turn.ctx.namespace)), needs_another: false });
            purged.into_iter().for_each(|ino| turn.rows.put(&tombstone_key(ino), &at));
            turn.rows.put(&State::Purge.key(turn.ctx.namespace), &sweep);
            self.clean_up(turn);
        }
        Ok(())
    }
}

impl Turn<'_> {
    /// Where the first version of an inode began that ended at or after `from`.
    fn begin_of_version(&mut self, ino: Ino, from: Position) -> Option<Position> {
        let (key, mut begin) = (inode_key(ino), None);
        let start = history_key(self.ctx.namespace, &key, from);
        self.rows.scan(&start, &after_versions(self.ctx.namespace, &key), &mut |_, value| {
            begin = begin_of_row(&key, value);
            false
        });
        begin
    }

    /// Continues the sweep for up to `limit` rows. Returns whether work remains.
    pub(super) fn sweep_purged(&mut self, limit: usize) -> bool {
        let state = State::Purge.key(self.ctx.namespace);
        let Some(Sweep { from, mut needs_another }) = self.rows.get(&state) else { return false };
        let Some(from) = from else {
            let tombstones = self.rows.list::<Position>(&tombstones_of(self.ctx.namespace).done(), limit);
            tombstones.iter().for_each(|(key, _)| self.rows.delete(key));
            if tombstones.len() < limit {
                self.rows.delete(&state);
            }
            return tombstones.len() == limit;
        };
        // The extents of a large file reach history some ticks after its removal.
        needs_another |= tree::namespace_has_orphans(self);
        let (rows, rest) = listed_rows(self, &from, limit, None);
        for (listed, row) in rows {
            needs_another |= self.free_if_purged(&listed, &row);
        }
        let from = match rest {
            None if from[0] == table::PAST => Some(pinned_prefix(self.ctx.namespace)),
            None if std::mem::take(&mut needs_another) => Some(past_prefix(self.ctx.namespace)),
            rest => rest,
        };
        self.rows.put(&state, &Sweep { from, needs_another });
        true
    }

    /// Returns whether the row led to a new tombstone: an emptied file keeps its extents under another number.
    fn free_if_purged(&mut self, listed: &[u8], row: &PastRow) -> bool {
        let (Some(key), Some(value)) = (original(&row.key), self.rows.get_bytes(&row.key)) else { return false };
        if !is_purged(self.rows.kv(), key, &value) {
            return false;
        }
        self.rows.delete(listed);
        if listed[0] == table::PINNED {
            self.update_timeline(|timeline| timeline.pinned_bytes -= row.bytes);
        }
        free_row(self, listed, row);
        let content = (key[0] == table::INODE).then(|| tombstone_key(decode::<InodeRow>(&value).content()));
        let Some(content) = content.filter(|content| self.rows.get_bytes(content).is_none()) else { return false };
        let at = self.ctx.at;
        self.rows.put(&content, &at);
        true
    }
}
