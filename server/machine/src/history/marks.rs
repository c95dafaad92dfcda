//! Sets and finds marks: the positions at which history holds the whole tree.
//!
//! A mark at position P sees the rows with begin < P <= end. History keeps an ended row only if a mark sees it, so
//! the rules for setting marks decide what history costs.

use super::broker_clock::{BrokerClock, Cutoff, note_clock_jump};
use super::{authors, pressure, snapshots};
use crate::features::Feature;
use crate::rows::{InodeRow, Key, RequestContext, Timeline, Transaction, decode, table};
use proto::message::{Delete, FileKind, HistoryPressure, Mark, MarkId, Op, Upload, When, WriteAt};
use proto::{Ino, Name, NamespaceId, Position, Time};

const MINUTE_MS: i64 = 60_000;
pub const HOUR_MS: i64 = 60 * MINUTE_MS;
/// A change after this much quiet gets a mark.
const PAUSE_MS: i64 = 1000;
/// How far a change's date may be from its record's append time.
pub(super) const MAX_SKEW_MS: i64 = 10_000;
/// The most extra marks per minute for each kind of [`Loss`], so that the versions of builds and databases coalesce.
const BUDGET: u8 = 30;
/// The part of the budget open to files changed within [`PAUSE_MS`]. The rest serves people who work beside a build.
const BUSY_FILE_BUDGET: u8 = 20;
/// Streamed writes are flushed at multiples of this; a finished append rarely ends on one.
const PAGE_BYTES: u64 = 4096;
/// The row that holds the time of the upgrade to version 2, in milliseconds.
const UPGRADE_TIME_KEY: [u8; 1] = [table::TIMELINE];

/// How a change would destroy a state that no mark has seen.
#[derive(Clone, Copy)]
enum Loss {
    Removal,
    Replacement,
    Append,
}

pub fn mark_key(namespace: NamespaceId, id: MarkId) -> Vec<u8> {
    Key::new(table::MARK).u32(namespace.0).u64(id.0).done()
}

/// Rounds up, so that a change is never dated before it happened.
fn millis(time: Time) -> i64 {
    time.secs.saturating_mul(1000).saturating_add(i64::from(time.nanos.div_ceil(1_000_000)))
}

/// Records when the partition reached version 2, which dates each namespace's first mark.
pub fn note_upgrade(txn: &mut Transaction) {
    if let Some(append_ms) = txn.ctx.append_ms {
        txn.rows.put(&UPGRADE_TIME_KEY, &append_ms);
    }
}

/// Runs `change`, after setting a mark if `op` calls for one. A refused change sets none.
pub fn with_mark<T, E>(
    txn: &mut Transaction,
    op: &Op,
    change: impl FnOnce(&mut Transaction) -> Result<T, E>,
) -> Result<T, E> {
    if !txn.ctx.has(Feature::Marks) || matches!(op, Op::Upload(Upload::Accessed { .. } | Upload::Merge { .. })) {
        return change(txn);
    }
    let before = txn.timeline();
    let mut timeline = dated_timeline(txn);
    let now_ms = change_ms(&txn.ctx, &timeline);
    let is_new_minute = now_ms / MINUTE_MS != timeline.last_change_ms / MINUTE_MS;
    if is_new_minute {
        timeline.spent = [0; 3];
    }
    let is_due = is_new_minute || now_ms.saturating_sub(timeline.last_change_ms) >= PAUSE_MS;
    let is_new_hour = now_ms / HOUR_MS != timeline.last_change_ms / HOUR_MS;
    // A burst of changes reads the clock's row only once a second.
    let is_new_second = now_ms / 1000 != timeline.last_change_ms / 1000;
    let clock = is_new_second.then(|| BrokerClock::advanced(txn)).flatten().map(|(clock, _)| clock);
    let needs_mark = !timeline.has_marks()
        || clock.as_ref().is_some_and(|clock| clock.went_back_after(timeline.newest_at))
        || timeline.has_changes
            && (is_due || spend(txn, &mut timeline, op))
            && (is_new_hour || pressure::history_pressure(txn) == HistoryPressure::Normal);
    let mark = needs_mark.then(|| timeline.add_mark(txn.ctx.at, now_ms));
    (timeline.last_change_ms, timeline.has_changes) = (now_ms, true);
    timeline.has_additions |= !matches!(op, Op::Delete(_));

    // The change must already see the new mark, so that history keeps the rows that it replaces.
    txn.ledger.cached_timeline = Some((txn.ctx.namespace, timeline));
    let result = change(txn);
    txn.ledger.cached_timeline = Some((txn.ctx.namespace, before));
    if result.is_ok() {
        store_timeline(txn, timeline, mark);
        if let Some(clock) = clock {
            clock.store(txn);
        }
    }
    result
}

/// Makes the next change eligible for a new mark. A mark expires with the first row that ends after it, even if the
/// tree stays the same, as in a merge. It would then expire too early to show the state before a later change.
pub(super) fn outdate_newest_mark(txn: &mut Transaction) {
    if txn.ctx.has(Feature::HistoryPolicy) {
        txn.update_timeline(|timeline| timeline.has_changes |= timeline.start.is_some());
    }
}

fn store_timeline(txn: &mut Transaction, timeline: Timeline, mark: Option<Mark>) {
    if let Some(mark) = mark {
        txn.rows.put(&mark_key(txn.ctx.namespace, mark.id), &mark);
    }
    txn.update_timeline(|stored| *stored = timeline);
}

/// The timeline, with an estimate of the last change if there is no mark yet. The tree is then unchanged since its
/// creation or the upgrade to version 2.
fn dated_timeline(txn: &mut Transaction) -> Timeline {
    let mut timeline = txn.timeline();
    if timeline.start.is_none() {
        let now_ms = change_ms(&txn.ctx, &timeline);
        let root_ms = txn.inode(Ino::root(txn.ctx.namespace)).map_or(now_ms, |root| millis(root.attr.ctime));
        timeline.last_change_ms = txn.rows.get(&UPGRADE_TIME_KEY).unwrap_or(now_ms).max(root_ms).min(now_ms);
    }
    timeline
}

/// The broker's time, which no client can advance. If the broker stamps no records, the time of the last change.
pub fn clock_ms(txn: &mut Transaction) -> i64 {
    txn.ctx.append_ms.unwrap_or_else(|| txn.timeline().last_change_ms)
}

pub(super) fn last_change(txn: &mut Transaction) -> Time {
    Time::from_millis(txn.timeline().last_change_ms)
}

/// The date of the current request. It goes back only if the broker's clock does.
fn change_ms(ctx: &RequestContext, timeline: &Timeline) -> i64 {
    let is_set_back = |append_ms: &i64| timeline.last_change_ms > append_ms.saturating_add(MAX_SKEW_MS);
    let set_back_ms = ctx.append_ms.filter(is_set_back).filter(|_| ctx.has(Feature::ClockJumps));
    let ms = millis(ctx.time).max(set_back_ms.unwrap_or(timeline.last_change_ms));
    ctx.append_ms.map_or(ms, |append| ms.clamp(append.saturating_sub(MAX_SKEW_MS), append.saturating_add(MAX_SKEW_MS)))
}

/// Takes a mark from the budget if `op` would destroy an unmarked state.
fn spend(txn: &mut Transaction, timeline: &mut Timeline, op: &Op) -> bool {
    let Some((loss, victim)) = loss(txn, timeline, op) else { return false };
    let budget = if is_busy(&txn.ctx, &victim) { BUSY_FILE_BUDGET } else { BUDGET };
    let spent = &mut timeline.spent[loss as usize];
    let has_budget = *spent < budget;
    *spent += u8::from(has_budget);
    has_budget
}

fn loss(txn: &mut Transaction, timeline: &Timeline, op: &Op) -> Option<(Loss, InodeRow)> {
    let is_unmarked = |row: &InodeRow| row.attr.version >= timeline.newest_at;
    if let Some(row) = authors::file_of_other_writer(txn, op).filter(is_unmarked) {
        return Some((Loss::Replacement, row));
    }
    match op {
        // One mark covers a whole `rm -r`.
        Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) if timeline.has_additions => {
            let (_, row) = find(txn, *dir, name)?;
            // Lock files and temporary links would use up the budget.
            let is_scratch = row.attr.kind == FileKind::File && (row.attr.size == 0 || row.attr.nlink > 1);
            (!is_scratch || !is_busy(&txn.ctx, &row)).then_some((Loss::Removal, row))
        }
        Op::Upload(Upload::Rename { from_dir, from, to_dir, to, .. }) => {
            let (named_at, row) = find(txn, *to_dir, to).or_else(|| find(txn, *from_dir, from))?;
            (named_at >= timeline.newest_at || is_unmarked(&row)).then_some((Loss::Replacement, row))
        }
        Op::Upload(Upload::Setattr { ino, change }) => {
            let (size, row) = (change.size?, txn.inode(*ino).ok()?);
            (size < row.attr.size && row.state_begin().at >= timeline.newest_at).then_some((Loss::Replacement, row))
        }
        Op::Upload(Upload::Write { ino, at, pieces, .. }) => {
            let offset = pieces.first()?.offset;
            if *at == WriteAt::Offsets && offset.is_multiple_of(PAGE_BYTES) {
                return None;
            }
            let row = txn.inode(*ino).ok()?;
            let appends = (*at == WriteAt::End || offset == row.attr.size) && !row.attr.size.is_multiple_of(PAGE_BYTES);
            (appends && row.state_begin().at >= timeline.newest_at).then_some((Loss::Append, row))
        }
        _ => None,
    }
}

/// The inode with this name, and the position at which it got the name.
fn find(txn: &mut Transaction, dir: Ino, name: &Name) -> Option<(Position, InodeRow)> {
    let dirent = txn.rows.dirent(dir, name)?;
    Some((dirent.begin.at, txn.inode(dirent.ino).ok()?))
}

fn is_busy(ctx: &RequestContext, row: &InodeRow) -> bool {
    millis(ctx.time).saturating_sub(millis(row.attr.ctime)) < PAUSE_MS
}

/// The position of a mark that shows the current tree, and that no snapshot names yet.
pub fn start_for_member(txn: &mut Transaction) -> Position {
    let newest_at = txn.timeline().newest_at;
    if snapshots::first_snapshot_from(txn, newest_at).is_some() {
        outdate_newest_mark(txn);
    }
    select(txn, &When::Now).map_or(txn.ctx.at, |mark| mark.at)
}

/// The readable mark that `when` selects.
pub fn resolve(txn: &mut Transaction, when: &When) -> Option<Mark> {
    select(txn, when).filter(|mark| mark.at >= txn.membership().first_mark)
}

fn select(txn: &mut Transaction, when: &When) -> Option<Mark> {
    let mut timeline = dated_timeline(txn);
    let last_change = Time::from_millis(timeline.last_change_ms);
    match when {
        When::Time(time) if !Cutoff::at(txn, *time).includes(txn.ctx.at, last_change) => mark_at_time(txn, *time),
        When::Now | When::Time(_) if timeline.has_marks() && !timeline.has_changes => mark_by_id(txn, timeline.newest),
        When::Now | When::Time(_) => {
            note_clock_jump(txn);
            let mark = timeline.add_mark(txn.ctx.at, change_ms(&txn.ctx, &timeline));
            store_timeline(txn, timeline, Some(mark));
            Some(mark)
        }
        When::Mark(id) => mark_by_id(txn, *id).or_else(|| {
            snapshots::snapshot_marks(txn).into_iter().find(|mark| mark.id == *id && *id != MarkId::LEGACY)
        }),
        When::Snapshot(name) => snapshots::snapshot_named(txn, name).map(|snapshot| snapshot.mark),
        When::Legacy(at) => legacy_mark(txn, Position { partition: txn.ctx.at.partition, ..*at }),
    }
}

/// The mark that shows the tree at `time`. It can be an expired mark that a snapshot or hold keeps, so that a restore
/// can be repeated.
fn mark_at_time(txn: &mut Transaction, time: Time) -> Option<Mark> {
    let cutoff = Cutoff::at(txn, time);
    let retained = split_marks(txn, |mark| cutoff.includes(mark.at, mark.time)).0;
    if !txn.ctx.has(Feature::HistoryPolicy) {
        return retained;
    }
    let pinned = snapshots::snapshot_marks(txn).into_iter().rfind(|mark| cutoff.includes(mark.at, mark.time));
    pinned.filter(|pinned| retained.map_or(time <= pinned.until, |retained| retained.at < pinned.at)).or(retained)
}

/// Whether a mark from a client is genuine, has not expired, and is not from before the client's membership.
pub fn is_readable(txn: &mut Transaction, mark: &Mark) -> bool {
    let known = match mark.id {
        MarkId::LEGACY => legacy_mark(txn, mark.at),
        id => mark_by_id(txn, id).or_else(|| snapshots::first_snapshot_from(txn, mark.at)),
    };
    known == Some(*mark) && mark.at >= txn.membership().first_mark
}

/// The earliest time that [`When::Time`] can select.
pub fn oldest_time(txn: &mut Transaction) -> Time {
    let first_mark = txn.membership().first_mark;
    let oldest = split_marks(txn, |mark| mark.at < first_mark).1;
    oldest.map_or_else(|| Time::from_millis(dated_timeline(txn).last_change_ms), |mark| mark.time)
}

/// The first readable mark at or after a position.
pub(super) fn first_mark_from(txn: &mut Transaction, at: Position) -> Option<Mark> {
    let horizon = txn.timeline().horizon;
    let retained = legacy_mark(txn, at.max(horizon)).or_else(|| split_marks(txn, |mark| mark.at < at).1);
    retained.into_iter().chain(snapshots::first_snapshot_from(txn, at)).min_by_key(|mark| mark.at)
}

/// The last readable mark at or before a position. `snapshots` are the namespace's, in order.
pub(super) fn last_mark_until(txn: &mut Transaction, at: Position, snapshots: &[Mark]) -> Option<Mark> {
    let retained = legacy_mark(txn, at).or_else(|| split_marks(txn, |mark| mark.at <= at).0);
    snapshots.iter().rfind(|mark| mark.at <= at).copied().into_iter().chain(retained).max_by_key(|mark| mark.at)
}

fn legacy_mark(txn: &mut Transaction, at: Position) -> Option<Mark> {
    let timeline = txn.timeline();
    let is_legacy = (timeline.horizon..timeline.start?).contains(&at);
    let mark = Mark::new(MarkId::LEGACY, at, Time::default(), Time::default());
    (is_legacy || Some(at) < timeline.start && snapshots::first_snapshot_from(txn, at) == Some(mark)).then_some(mark)
}

pub fn mark_by_id(txn: &mut Transaction, id: MarkId) -> Option<Mark> {
    let horizon = txn.timeline().horizon;
    txn.rows.get(&mark_key(txn.ctx.namespace, id)).filter(|mark: &Mark| mark.at >= horizon)
}

/// The first mark with a row from this id on, even if it has expired.
fn stored_mark_from(txn: &mut Transaction, id: MarkId) -> Option<Mark> {
    let from = mark_key(txn.ctx.namespace, id);
    let mut found = txn.rows.get(&from);
    if found.is_none() {
        txn.rows.scan(&from, &mark_key(txn.ctx.namespace, MarkId(u64::MAX)), &mut |_, value| {
            found = Some(decode(value));
            false
        });
    }
    found
}

/// Binary search over the unexpired marks: the last for which `is_before` holds, and the next.
pub fn split_marks(txn: &mut Transaction, is_before: impl Fn(&Mark) -> bool) -> (Option<Mark>, Option<Mark>) {
    let timeline = txn.timeline();
    let (mut low, mut high, mut next) = (timeline.dropped.0, timeline.newest.0 + 1, None);
    while low + 1 < high {
        let middle = low.midpoint(high);
        match stored_mark_from(txn, MarkId(middle)) {
            Some(mark) if mark.at < timeline.horizon || is_before(&mark) => low = mark.id.0,
            later => (high, next) = (middle, later),
        }
    }
    (mark_by_id(txn, MarkId(low)), next)
}

/// Deletes the rows of up to `limit` expired marks. Returns how many.
pub fn drop_expired_marks(txn: &mut Transaction, limit: usize) -> usize {
    let Timeline { mut dropped, horizon, .. } = txn.timeline();
    let mut count = 0;
    while count < limit
        && let Some(mark) = stored_mark_from(txn, MarkId(dropped.0 + 1)).filter(|mark| mark.at < horizon)
    {
        txn.rows.delete(&mark_key(txn.ctx.namespace, mark.id));
        (dropped, count) = (mark.id, count + 1);
    }
    txn.update_timeline(|timeline| timeline.dropped = dropped);
    count
}
