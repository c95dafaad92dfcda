//! Owns the record of the past: old row versions, marks, snapshots, authors and the change feed. All of it is in rows.
//!
//! A row *ends* when it is replaced or deleted. It then moves to a key with the position of its end, and an index row
//! lists it by the time of its end. It keeps its chunk referenced, and counts against the history limit instead of the
//! quota.
//!
//! From machine version 2, history keeps the rows that are visible at [`marks`]. A row that reaches the retention time
//! expires all marks up to its end, so a readable mark never lacks a row. From version 3, thinning enforces the limit
//! and frees a low disk. Earlier versions free the oldest rows instead.
//!
//! A share's member reads no mark before `Membership::first_mark`, and no earlier change in the feed.
//!
//! Work is bounded: a record frees at most [`MIN_FREE_BATCH`] rows plus twice as many as it adds, and ticks visit
//! namespaces round-robin.

mod authors;
mod broker_clock;
mod content;
mod cost;
mod feed;
mod feed_names;
mod feed_record;
pub(super) mod folder_feeds;
pub(super) mod identity;
pub(super) mod inherited;
mod losses;
mod marks;
mod paging;
mod partial;
mod past;
mod policy;
mod pressure;
mod snapshots;
mod tombstones;
mod versions;
pub(super) mod writers;

pub(super) use authors::{first_writer, intern_author, next_writer};
pub(super) use broker_clock::note_clock_jump;
pub(super) use content::{Charge, Retained, Transition, charge_content, retained_prefix};
pub(super) use cost::deletion_cost;
pub(super) use feed::{erase_feed, feed_key, last_change_number, read_feed};
pub(super) use feed_names::{index_name, unindex_name};
pub(super) use feed_record::{record_change, record_rescan};
pub(super) use losses::{forget_loss, losses, note_loss, note_overwrite};
pub(super) use marks::{
    HOUR_MS, clock_ms, drop_expired_marks, is_readable, mark_by_id, mark_key, note_upgrade, oldest_time, resolve,
    split_marks, start_for_member, with_mark,
};
pub(super) use paging::{Gaps, Paging};
pub(super) use partial::{begin_partial, end_partial, is_partial, is_upload_name};
pub(super) use past::{after_versions, is_complete, paged_past, past};
pub(super) use policy::{
    check_history_transfer, expiring_bytes, for_each_owned, has_protected_history, history_limit, keep_history_limit,
    owner_policy, policy_settings, protected_from, protected_from_thinning, retention_ms, store_policy,
    user_history_bytes,
};
pub use pressure::ThinningScope;
pub(super) use pressure::{Sweep, Thinning, history_pressure, measure_pressure, thinning};
pub(super) use snapshots::{
    MAX_HOLDS, create_snapshot, delete_snapshot, has_too_much_pinned, pin_mark, pinned_prefix, snapshots, sweep_pinned,
    unpin_mark,
};
pub(super) use tombstones::{is_purged, tombstone_key, tombstones_of};
pub(super) use versions::{deleted, former, versions};

use super::features::Feature;
use super::rows::{
    self, Begin, DirentRow, ExtentRow, InodeRow, Key, NamespaceRow, Rows, StoredUser, Timeline, Transaction, ValueRow,
    decode, encode, namespace_key, next_position, prefix_end, table,
};
use proto::{Epoch, Ino, LogTime, NamespaceId, Position};
use serde::{Deserialize, Serialize};

/// Before machine version 3, the history limit is the namespace's capacity divided by this.
const VERSION_2_QUOTA_DIVISOR: u64 = 5;
/// Version-1 history merges the versions that one session makes within an interval of this much log time.
const COALESCE_MS: u64 = 60_000;
/// A record may free this many history rows, plus two for each row that it adds.
const MIN_FREE_BATCH: usize = 16;

/// The rows that a namespace can have in [`table::HISTORY_STATE`]. The numbers are stored.
#[derive(Clone, Copy)]
pub enum State {
    Policy = 1,
    Thinning = 2,
    Losses = 3,
    EarlyExpiry = 4,
    Purge = 5,
    InheritedRetention = 6,
    FolderFeeds = 7,
}

impl State {
    pub fn key(self, namespace: NamespaceId) -> Vec<u8> {
        Key::new(table::HISTORY_STATE).u32(namespace.0).bytes(&[self as u8]).done()
    }
}

/// A row of [`table::PAST`] or [`table::PINNED`], with its key.
type IndexEntry = (Vec<u8>, HistoryIndexRow);

/// An entry of the index that orders history rows by the time of their end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryIndexRow {
    /// The key of the history row.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The bytes that the row counts against the history limit.
    pub bytes: u64,
}

/// Extracts a row's original key from its history key. The table and namespace precede it; the end position follows it.
pub fn original_key(key: &[u8]) -> Option<&[u8]> {
    let (key, end) = key.get(5..)?.split_last_chunk::<16>()?;
    if end[0] == 0 { Some(key) } else { key.strip_suffix(&LARGE_EPOCH.to_be_bytes()) }
}

/// A zero byte must follow each name in a history key, so that its versions sort before longer names. An epoch above
/// this value starts with another byte, so this value is inserted before it.
const LARGE_EPOCH: u32 = 0x00ff_ffff;

/// The history key of the version of `key` that ends at `end`.
pub fn history_key(namespace: NamespaceId, key: &[u8], end: Position) -> Vec<u8> {
    let prefix = history_prefix(namespace, key);
    let prefix = if end.epoch.0 > LARGE_EPOCH { prefix.u32(LARGE_EPOCH) } else { prefix };
    prefix.position(end).done()
}

/// The common prefix of the history keys of all versions of `key`.
pub fn history_prefix(namespace: NamespaceId, key: &[u8]) -> Key {
    Key::new(table::HISTORY).u32(namespace.0).bytes(key)
}

/// The end position in a history key.
pub fn end_of(key: &[u8], partition: u32) -> Position {
    let end = u128::from_be_bytes(*key.last_chunk().expect("a history key ends with a position"));
    Position { epoch: Epoch((end >> 96) as u32), partition, offset: (end >> 32) as u64, index: end as u32 }
}

/// The position at which a tree row's version was written; `None` for other tables.
pub fn begin_of_row(key: &[u8], value: &[u8]) -> Option<Position> {
    let begin = match *key.first()? {
        table::INODE => decode::<InodeRow>(value).state_begin(),
        table::DIRENT => decode::<DirentRow>(value).begin,
        table::EXTENT => decode::<ExtentRow>(value).begin,
        table::LINK | table::XATTR => decode::<ValueRow>(value).begin,
        _ => return None,
    };
    Some(begin.at)
}

/// The bytes charged for a history row before machine version 3: the row and the content that it references.
fn weight(key: &[u8], value: &[u8]) -> u64 {
    let is_extent = original_key(key).and_then(<[u8]>::first) == Some(&table::EXTENT);
    row_bytes(key, value) + if is_extent { u64::from(decode::<ExtentRow>(value).len) } else { 0 }
}

/// The bytes charged for a history row from machine version 3. [`content`] charges its chunk separately.
pub fn row_bytes(key: &[u8], value: &[u8]) -> u64 {
    match original_key(key).and_then(<[u8]>::first) {
        // User rows are in partition 0, which may not hold the user's namespace.
        Some(&table::USER) => 0,
        _ => (key.len() + value.len()) as u64,
    }
}

/// The time at which a history row ended, read from its key in [`table::PAST`].
pub fn ended(key: &[u8]) -> Option<LogTime> {
    Some(LogTime(u64::from_be_bytes(*key.get(5..)?.first_chunk()?)))
}

pub fn past_prefix(namespace: NamespaceId) -> Vec<u8> {
    Key::new(table::PAST).u32(namespace.0).done()
}

/// Deletes a row from the current state. Returns whether history keeps it.
pub fn retire<T: Serialize>(txn: &mut Transaction, key: &[u8], begin: &Begin, row: &T) -> bool {
    txn.rows.delete(key);
    archive(txn, key, begin, row)
}

/// Copies the old value of `key` to history, unless it was too short-lived to keep. Returns whether it did.
pub fn archive<T: Serialize>(txn: &mut Transaction, key: &[u8], begin: &Begin, row: &T) -> bool {
    if !is_worth_keeping(txn, key, begin) {
        return false;
    }
    let (epoch, offset) = (txn.ctx.at.epoch.0, txn.ctx.at.offset);
    let kept = history_key(txn.ctx.namespace, key, txn.ctx.at);
    let value = encode(row);
    let bytes = if !txn.ctx.has(Feature::HistoryPolicy) { weight(&kept, &value) } else { row_bytes(&kept, &value) };
    txn.rows.put_bytes(&kept, &value);
    let past = Key::new(table::PAST)
        .u32(txn.ctx.namespace.0)
        .u64(txn.ctx.now.0)
        .u32(epoch)
        .u64(offset)
        // The counter below restarts with each frame, so the key needs the frame's number.
        .u32(txn.ctx.at.frame().into())
        .u32(txn.ledger.history_rows_added as u32)
        .done();
    let listed = HistoryIndexRow { key: kept, bytes };
    txn.rows.put(&past, &listed);
    content::track_content(txn, &listed, Transition::Added);
    marks::outdate_newest_mark(txn);
    txn.ledger.history_rows_added += 1;
    txn.ledger.history_bytes += bytes as i64;
    true
}

fn is_worth_keeping(txn: &mut Transaction, key: &[u8], begin: &Begin) -> bool {
    let timeline = txn.timeline();
    if timeline.start.is_none() || key.first() == Some(&table::USER) {
        return begin.by != txn.ctx.by || begin.time.0 / COALESCE_MS != txn.ctx.now.0 / COALESCE_MS;
    }
    begin.at < timeline.newest_at
        && (timeline.has_marks() || snapshots::is_in_snapshot(txn, begin.at, txn.ctx.at))
        && !partial::is_partial_extent(txn, key)
}

/// Whether history would stay within half of its limit after adding `bytes`.
pub fn has_history_to_spare(txn: &mut Transaction, bytes: u64) -> bool {
    let row = txn.rows.get::<NamespaceRow>(&namespace_key(txn.ctx.namespace));
    row.is_some_and(|row| row.history_bytes.saturating_add(bytes) <= allowed_bytes(txn, &row) / 2)
}

fn allowed_bytes(txn: &mut Transaction, row: &NamespaceRow) -> u64 {
    if !txn.ctx.has(Feature::HistoryPolicy) {
        row.capacity_bytes() / VERSION_2_QUOTA_DIVISOR
    } else {
        policy::history_limit(txn).unwrap_or(u64::MAX)
    }
}

/// Frees expired history, in proportion to the rows that this transaction has added.
pub fn bound_history(txn: &mut Transaction) {
    if txn.ledger.history_rows_added > txn.ledger.history_rows_checked {
        let added = txn.ledger.history_rows_added - txn.ledger.history_rows_checked;
        txn.ledger.history_rows_checked = txn.ledger.history_rows_added;
        free_history(txn, MIN_FREE_BATCH + 2 * added, false);
    }
}

/// Frees up to `limit` expired history rows of the namespace, or with `all` unexpired rows too. Returns their number.
pub fn free_history(txn: &mut Transaction, limit: usize, all: bool) -> usize {
    let key = namespace_key(txn.ctx.namespace);
    let row = txn.rows.get::<NamespaceRow>(&key);
    let allowed =
        row.as_ref().filter(|_| !txn.ctx.has(Feature::HistoryPolicy)).map_or(u64::MAX, |row| allowed_bytes(txn, row));
    let mut bytes = row.map_or(0, |row| row.history_bytes).saturating_add_signed(txn.ledger.history_bytes);
    let Timeline { horizon, pinned_bytes, .. } = txn.timeline();
    bytes = bytes.saturating_sub(pinned_bytes);
    let (now, keep_ms, partition) = (txn.ctx.now, policy::retention_ms(txn), txn.ctx.at.partition);
    let mut expired: Vec<(Vec<u8>, HistoryIndexRow)> = Vec::new();
    let prefix = past_prefix(txn.ctx.namespace);
    txn.rows.scan(&prefix, &prefix_end(&prefix), &mut |key, value| {
        let old = ended(key).is_some_and(|ended| ended.plus_ms(keep_ms) <= now);
        let row: HistoryIndexRow = decode(value);
        if expired.len() == limit || !(all || old || end_of(&row.key, partition) < horizon || bytes > allowed) {
            return false;
        }
        bytes = bytes.saturating_sub(row.bytes);
        expired.push((key.to_vec(), row));
        true
    });
    let freed = expired.len();
    if txn.ctx.has(Feature::Marks)
        && let Some(end) = expired.iter().map(|(_, row)| end_of(&row.key, partition)).max()
    {
        txn.update_timeline(|timeline| timeline.horizon = horizon.max(next_position(end)));
        marks::drop_expired_marks(txn, limit);
    }
    let has_snapshots = freed > 0 && snapshots::first_snapshot_from(txn, Position::default()).is_some();
    for (past, row) in expired {
        expire_row(txn, &past, &row, has_snapshots);
    }
    freed
}

/// Frees a row that no mark sees, or pins it if a snapshot does.
pub fn expire_row(txn: &mut Transaction, listed: &[u8], row: &HistoryIndexRow, may_have_snapshots: bool) {
    txn.rows.delete(listed);
    if !(may_have_snapshots && snapshots::pin(txn, listed, row)) {
        free_row(txn, listed, row);
    }
}

/// Deletes a history row. `listed` is the key of its index entry, which the caller deletes.
pub fn free_row(txn: &mut Transaction, listed: &[u8], row: &HistoryIndexRow) {
    // After a removal under machine version 2, this row has the only key to the user's shares.
    if original_key(&row.key).is_some_and(|key| key.first() == Some(&table::USER))
        && let Some(user) = txn.rows.get::<StoredUser>(&row.key)
    {
        rows::keep_recovery_keys(txn, &user);
    }
    content::track_content(
        txn,
        row,
        if listed[0] == table::PINNED { Transition::PinnedFreed } else { Transition::Freed },
    );
    txn.rows.delete(&row.key);
    if let Some(ino) = original_key(&row.key).and_then(|key| key.strip_prefix(&[table::INODE])?.first_chunk()) {
        identity::note_freed(txn, Ino(u64::from_be_bytes(*ino)));
    }
    txn.ledger.history_bytes -= row.bytes as i64;
}

/// Up to `limit` index entries, starting at the key `from`, of rows that ended before `until`. Also returns the next
/// key.
pub fn listed_rows(
    txn: &mut Transaction,
    from: &[u8],
    limit: usize,
    until: Option<Position>,
) -> (Vec<IndexEntry>, Option<Vec<u8>>) {
    let mut rows: Vec<IndexEntry> = Vec::new();
    txn.rows.scan(from, &prefix_end(&Key::new(from[0]).u32(txn.ctx.namespace.0).done()), &mut |key, value| {
        let row: HistoryIndexRow = decode(value);
        if until.is_some_and(|until| end_of(&row.key, until.partition) >= until) {
            return false;
        }
        rows.push((key.to_vec(), row));
        rows.len() <= limit
    });
    let next = if rows.len() > limit { rows.pop().map(|(key, _)| key) } else { None };
    (rows, next)
}

/// The position at which an indexed history row was written.
pub fn begin_of_listed(rows: &mut Rows, row: &HistoryIndexRow) -> Option<Position> {
    begin_of_row(original_key(&row.key)?, &rows.get_bytes(&row.key)?)
}
