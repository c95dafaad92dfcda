//! History: rows that have ended stay, until they are old or too much.
//!
//! A row that ends moves under a key of its own, with the position of its end, and
//! a second row lists it by the time of its end. What it takes is counted in its
//! namespace, apart from what is in use. It is freed when it is older than
//! the limit of log time, or, oldest first, while the namespace's history takes
//! more than its share of the namespace's bytes, or the answering server's disk is running full. Only then do its chunks lose their
//! references.
//!
//! From machine version 2, history keeps the rows that [`marks`] see. Freeing a row expires all marks up to its end, so a
//! readable mark never lacks a row.
//!
//! Work is bounded: a record frees at most [`AT_ONCE`] rows and twice what it adds,
//! a tick at most [`PER_TICK`] rows of one namespace ([`PER_TICK_SHORT`] while a disk is running full), namespaces in turn.

mod marks;
mod past;
mod requests;
mod snapshots;
mod versions;

pub(super) use marks::{Timeline, timeline_key};
pub(super) use requests::Cleanup;

use super::Machine;
use super::kv::Kv;
use super::rows::{
    Begin, DirentRow, ExtentRow, InodeRow, Key, NamespaceRow, Turn, ValueRow, after, decode, namespace_key, table,
};
use crate::limits::limits;
use proto::{Epoch, LogTime, NamespaceId, Position};
use serde::{Deserialize, Serialize};

/// History may take this part of what a namespace may hold.
const SHARE: u64 = 5;
/// Version-1 history does not tell apart versions of one session within this much log time.
const THIN_MS: u64 = 60_000;
/// Rows that a record frees beside twice what it adds.
const AT_ONCE: usize = 16;
/// Rows that a tick frees.
pub(super) const PER_TICK: usize = 64;
const PER_TICK_SHORT: usize = 1024;

/// That a row of history is there, listed by when it ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PastRow {
    /// The row's own key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// What it counts for.
    pub bytes: u64,
}

/// Where the key that a row had before it ended stands in its history key: after
/// the table and the namespace, before epoch, offset and index of its end.
pub(super) fn original(key: &[u8]) -> Option<&[u8]> {
    key.get(5..key.len().checked_sub(16)?)
}

/// What the history keys of all versions of `key` start with.
fn history_prefix(namespace: NamespaceId, key: &[u8]) -> Key {
    Key::new(table::HISTORY).u32(namespace.0).bytes(key)
}

/// The end position in a history key.
fn end_of(key: &[u8], partition: u32) -> Position {
    let end = u128::from_be_bytes(*key.last_chunk().expect("a history key ends with a position"));
    Position { epoch: Epoch((end >> 96) as u32), partition, offset: (end >> 32) as u64, index: end as u32 }
}

/// Where a row of the tree began; `None` for other tables.
fn begin_of_row(key: &[u8], value: &[u8]) -> Option<Position> {
    let begin = match *key.first()? {
        table::INODE => decode::<InodeRow>(value).state_begin(),
        table::DIRENT => decode::<DirentRow>(value).begin,
        table::EXTENT => decode::<ExtentRow>(value).begin,
        table::LINK | table::XATTR => decode::<ValueRow>(value).begin,
        _ => return None,
    };
    Some(begin.at)
}

fn next_position(at: Position) -> Position {
    Position { index: at.index.saturating_add(1), ..at }
}

/// What a row of history counts for: itself, and the content that it refers to.
pub(super) fn weight(key: &[u8], value: &[u8]) -> u64 {
    let row = (key.len() + value.len()) as u64;
    match original(key).and_then(<[u8]>::first) {
        Some(&table::EXTENT) => row + u64::from(decode::<ExtentRow>(value).len),
        // Kept in partition 0, where the user's namespace may not be.
        Some(&table::USER) => 0,
        _ => row,
    }
}

/// When the row that this row of [`table::PAST`] lists has ended.
pub(super) fn ended(key: &[u8]) -> Option<LogTime> {
    Some(LogTime(u64::from_be_bytes(*key.get(5..)?.first_chunk()?)))
}

fn past_prefix(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::PAST).u32(namespace.0).done()
}

impl Turn<'_> {
    /// Ends a row. Says whether history kept it.
    pub fn retire<T: Serialize>(&mut self, key: &[u8], begin: &Begin, row: &T) -> bool {
        self.delete(key);
        self.remember(key, begin, row)
    }

    /// Keeps in history what stood under `key` until now, unless it is too short-lived.
    pub fn remember<T: Serialize>(&mut self, key: &[u8], begin: &Begin, row: &T) -> bool {
        if !self.is_worth_keeping(key, begin) {
            return false;
        }
        let (epoch, offset) = (self.at.epoch.0, self.at.offset);
        let kept = history_prefix(self.namespace, key).position(self.at).done();
        let value = super::rows::encode(row);
        let bytes = weight(&kept, &value);
        self.put_bytes(&kept, &value);
        let past = Key::new(table::PAST)
            .u32(self.namespace.0)
            .u64(self.now.0)
            .u32(epoch)
            .u64(offset)
            // Each frame of a record counts for itself.
            .u32(self.at.frame().into())
            .u32(self.remembered as u32)
            .done();
        self.put(&past, &PastRow { key: kept, bytes });
        self.remembered += 1;
        self.history_bytes += bytes as i64;
        true
    }

    fn is_worth_keeping(&mut self, key: &[u8], begin: &Begin) -> bool {
        let timeline = self.timeline();
        if timeline.start.is_none() || key.first() == Some(&table::USER) {
            return begin.by != self.by || begin.time.0 / THIN_MS != self.now.0 / THIN_MS;
        }
        begin.at < timeline.newest_at && (timeline.has_marks() || self.is_in_snapshot(begin.at, self.at))
    }

    /// Whether history would take no more than half of what it may with so many bytes more.
    pub fn has_history_to_spare(&mut self, bytes: u64) -> bool {
        let row = self.get::<NamespaceRow>(&namespace_key(self.namespace));
        row.is_some_and(|row| row.history_bytes.saturating_add(bytes) <= row.may_hold() / SHARE / 2)
    }

    /// Frees what history need not keep any longer, after a record that added to it.
    pub(super) fn bound_history(&mut self) {
        if self.remembered > self.bounded {
            let added = self.remembered - self.bounded;
            self.bounded = self.remembered;
            self.free_history(AT_ONCE + 2 * added, false);
        }
    }

    /// Frees up to `limit` rows of the namespace's history that are over, or of all. Says how many.
    fn free_history(&mut self, limit: usize, all: bool) -> usize {
        let key = namespace_key(self.namespace);
        let row = self.get::<NamespaceRow>(&key);
        let allowed = row.as_ref().map_or(u64::MAX, |row| row.may_hold() / SHARE);
        let mut bytes = row.map_or(0, |row| row.history_bytes).saturating_add_signed(self.history_bytes);
        let Timeline { horizon, retention_ms, pinned_bytes, .. } = self.timeline();
        bytes = bytes.saturating_sub(pinned_bytes);
        let (now, keep_ms, partition) = (self.now, retention_ms.unwrap_or(limits().history_ms), self.at.partition);
        let mut over: Vec<(Vec<u8>, PastRow)> = Vec::new();
        let prefix = past_prefix(self.namespace);
        self.scan(&prefix, &after(&prefix), &mut |key, value| {
            let old = ended(key).is_some_and(|ended| ended.plus_ms(keep_ms) <= now);
            let row: PastRow = decode(value);
            if over.len() == limit || !(all || old || end_of(&row.key, partition) < horizon || bytes > allowed) {
                return false;
            }
            bytes = bytes.saturating_sub(row.bytes);
            over.push((key.to_vec(), row));
            true
        });
        let freed = over.len();
        if self.version >= 2
            && let Some(end) = over.iter().map(|(_, row)| end_of(&row.key, partition)).max()
        {
            self.update_timeline(|timeline| timeline.horizon = horizon.max(next_position(end)));
            self.drop_expired_marks(limit);
        }
        let has_snapshots = freed > 0 && self.first_snapshot_from(Position::default()).is_some();
        for (past, row) in over {
            self.delete(&past);
            if !(has_snapshots && self.pin(&past, &row)) {
                self.free_row(&row);
            }
        }
        freed
    }

    fn free_row(&mut self, row: &PastRow) {
        if original(&row.key).and_then(<[u8]>::first) == Some(&table::EXTENT)
            && let Some(extent) = self.get::<ExtentRow>(&row.key)
        {
            self.refer(&extent.chunk, -1);
        }
        self.delete(&row.key);
        self.history_bytes -= row.bytes as i64;
    }
}

impl Machine {
    /// Whether any namespace has history, which ticks would free while a disk is running full.
    pub fn has_history(kv: &mut dyn Kv) -> bool {
        let mut found = false;
        kv.scan(&[table::PAST], &after(&[table::PAST]), &mut |_, _| {
            found = true;
            false
        });
        found
    }

    /// Frees old history of one namespace, the next in turn.
    pub(super) fn expire_history(&mut self, turn: &mut Turn, disk_short: bool) {
        self.continue_cleanup(turn);
        let Some(namespace) = next_with_history(turn, self.live.history_turn) else { return };
        turn.namespace = namespace;
        let limit = if disk_short { PER_TICK_SHORT } else { PER_TICK };
        let freed = turn.free_history(limit, disk_short);
        turn.settle();
        // One that has more to free stays in turn.
        let next = if freed < limit { namespace.0 + 1 } else { namespace.0 };
        self.live.history_turn = NamespaceId(next);
    }
}

/// The first namespace from `from` on that has history, or from the beginning.
fn next_with_history(turn: &mut Turn, from: NamespaceId) -> Option<NamespaceId> {
    let mut first_from = |from: NamespaceId| {
        let mut found = None;
        turn.scan(&past_prefix(from), &after(&[table::PAST]), &mut |key, _| {
            found = key.get(1..).and_then(<[u8]>::first_chunk).map(|bytes| NamespaceId(u32::from_be_bytes(*bytes)));
            false
        });
        found
    };
    first_from(from).or_else(|| first_from(NamespaceId(0)))
}
