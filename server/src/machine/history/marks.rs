//! Sets and finds marks: the positions at which history holds the whole tree.
//!
//! A mark at position P sees the rows with begin < P <= end. History keeps an ended row only if a mark sees it, so
//! the rules for setting marks decide what history costs.

use crate::machine::features::Feature;
use crate::machine::rows::{InodeRow, Key, Timeline, Turn, decode, table};
use proto::message::{Delete, FileKind, HistoryPressure, Mark, MarkId, Op, Upload, When, WriteAt};
use proto::{Ino, Name, NamespaceId, Position, Time};

const MINUTE_MS: i64 = 60_000;
pub(super) const HOUR_MS: i64 = 60 * MINUTE_MS;
/// A change after this much quiet gets a mark.
const PAUSE_MS: i64 = 1000;
/// How far a change's date may be from its record's append time.
const MAX_SKEW_MS: i64 = 10_000;
/// Marks per minute and [`Loss`], so that builds and databases coalesce.
const BUDGET: u8 = 30;
/// The part of the budget open to files changed within [`PAUSE_MS`]. The rest serves people who work beside a build.
const BUSY_FILE_BUDGET: u8 = 20;
/// Streamed writes are flushed at multiples of this; a finished append rarely ends on one.
const PAGE_BYTES: u64 = 4096;
/// The row that holds the time of the raise to version 2, in milliseconds.
const RAISED_KEY: [u8; 1] = [table::TIMELINE];

/// How a change would destroy a state that no mark has seen.
#[derive(Clone, Copy)]
enum Loss {
    Removal,
    Replacement,
    Append,
}

pub(super) fn mark_key(namespace: NamespaceId, id: MarkId) -> Vec<u8> {
    Key::new(table::MARK).u32(namespace.0).u64(id.0).done()
}

/// Rounds up, so that a change is never dated before it happened.
fn millis(time: Time) -> i64 {
    time.secs.saturating_mul(1000).saturating_add(i64::from(time.nanos.div_ceil(1_000_000)))
}

impl Turn<'_> {
    /// Records when the partition reached version 2, which dates each namespace's first mark.
    pub fn note_raise(&mut self) {
        if let Some(append_ms) = self.ctx.append_ms {
            self.rows.put(&RAISED_KEY, &append_ms);
        }
    }

    /// Runs `change`, after setting a mark if `op` calls for one. A refused change sets none.
    pub fn with_mark<T, E>(&mut self, op: &Op, change: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        if !self.ctx.has(Feature::Marks) || matches!(op, Op::Upload(Upload::Accessed { .. } | Upload::Merge { .. })) {
            return change(self);
        }
        let before = self.timeline();
        let mut timeline = self.dated_timeline();
        let now_ms = self.change_ms(&timeline);
        let is_new_minute = now_ms / MINUTE_MS != timeline.last_change_ms / MINUTE_MS;
        if is_new_minute {
            timeline.spent = [0; 3];
        }
        let is_due = is_new_minute || now_ms.saturating_sub(timeline.last_change_ms) >= PAUSE_MS;
        let is_new_hour = now_ms / HOUR_MS != timeline.last_change_ms / HOUR_MS;
        let needs_mark = !timeline.has_marks()
            || timeline.has_changes
                && (is_due || self.spend(&mut timeline, op))
                && (is_new_hour || self.history_pressure() == HistoryPressure::Normal);
        let mark = needs_mark.then(|| timeline.add_mark(self.ctx.at, now_ms));
        (timeline.last_change_ms, timeline.has_changes) = (now_ms, true);
        timeline.has_additions |= !matches!(op, Op::Delete(_));

        // The change must already keep what the mark sees.
        self.ledger.cached_timeline = Some((self.ctx.namespace, timeline));
        let result = change(self);
        self.ledger.cached_timeline = Some((self.ctx.namespace, before));
        if result.is_ok() {
            self.store_timeline(timeline, mark);
        }
        result
    }

    /// A mark expires with the first row that ends after it, even if the tree stays the same, as in a merge. It must
    /// then not stand for the state before a later change.
    pub(super) fn outdate_newest_mark(&mut self) {
        if self.ctx.has(Feature::HistoryPolicy) {
            self.update_timeline(|timeline| timeline.has_changes |= timeline.start.is_some());
        }
    }

    fn store_timeline(&mut self, timeline: Timeline, mark: Option<Mark>) {
        if let Some(mark) = mark {
            self.rows.put(&mark_key(self.ctx.namespace, mark.id), &mark);
        }
        self.update_timeline(|stored| *stored = timeline);
    }

    /// The timeline. Before the first mark, the tree is known to be unchanged since the raise or its creation.
    fn dated_timeline(&mut self) -> Timeline {
        let mut timeline = self.timeline();
        if timeline.start.is_none() {
            let now_ms = self.change_ms(&timeline);
            let root_ms = self.inode(Ino::root(self.ctx.namespace)).map_or(now_ms, |root| millis(root.attr.ctime));
            timeline.last_change_ms = self.rows.get(&RAISED_KEY).unwrap_or(now_ms).max(root_ms).min(now_ms);
        }
        timeline
    }

    /// The broker's time, which no client can advance. Without one, time passes only with changes.
    pub(super) fn clock_ms(&mut self) -> i64 {
        self.ctx.append_ms.unwrap_or_else(|| self.timeline().last_change_ms)
    }

    pub(super) fn last_change(&mut self) -> Time {
        Time::from_millis(self.timeline().last_change_ms)
    }

    /// The date of the current request. It goes back only if the broker's clock does.
    fn change_ms(&self, timeline: &Timeline) -> i64 {
        let ms = millis(self.ctx.time).max(timeline.last_change_ms);
        self.ctx
            .append_ms
            .map_or(ms, |append| ms.clamp(append.saturating_sub(MAX_SKEW_MS), append.saturating_add(MAX_SKEW_MS)))
    }

    /// Takes a mark from the budget if `op` would destroy an unmarked state.
    fn spend(&mut self, timeline: &mut Timeline, op: &Op) -> bool {
        let Some((loss, victim)) = self.loss(timeline, op) else { return false };
        let budget = if self.is_busy(&victim) { BUSY_FILE_BUDGET } else { BUDGET };
        let spent = &mut timeline.spent[loss as usize];
        let has_budget = *spent < budget;
        *spent += u8::from(has_budget);
        has_budget
    }

    fn loss(&mut self, timeline: &Timeline, op: &Op) -> Option<(Loss, InodeRow)> {
        let is_unmarked = |row: &InodeRow| row.attr.version >= timeline.newest_at;
        if let Some(row) = self.file_of_other_writer(op).filter(is_unmarked) {
            return Some((Loss::Replacement, row));
        }
        match op {
            // One mark covers a whole `rm -r`.
            Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) if timeline.has_additions => {
                let (_, row) = self.find(*dir, name)?;
                // Lock files and temporary links would use up the budget.
                let is_scratch = row.attr.kind == FileKind::File && (row.attr.size == 0 || row.attr.nlink > 1);
                (!is_scratch || !self.is_busy(&row)).then_some((Loss::Removal, row))
            }
            Op::Upload(Upload::Rename { from_dir, from, to_dir, to, .. }) => {
                let (named_at, row) = self.find(*to_dir, to).or_else(|| self.find(*from_dir, from))?;
                (named_at >= timeline.newest_at || is_unmarked(&row)).then_some((Loss::Replacement, row))
            }
            Op::Upload(Upload::Setattr { ino, change }) => {
                let (size, row) = (change.size?, self.inode(*ino).ok()?);
                (size < row.attr.size && row.state_begin().at >= timeline.newest_at).then_some((Loss::Replacement, row))
            }
            Op::Upload(Upload::Write { ino, at, pieces, .. }) => {
                let offset = pieces.first()?.offset;
                if *at == WriteAt::Offsets && offset.is_multiple_of(PAGE_BYTES) {
                    return None;
                }
                let row = self.inode(*ino).ok()?;
                let appends =
                    (*at == WriteAt::End || offset == row.attr.size) && !row.attr.size.is_multiple_of(PAGE_BYTES);
                (appends && row.state_begin().at >= timeline.newest_at).then_some((Loss::Append, row))
            }
            _ => None,
        }
    }

    /// The inode with this name, and the position at which it got the name.
    fn find(&mut self, dir: Ino, name: &Name) -> Option<(Position, InodeRow)> {
        let dirent = self.rows.dirent(dir, name)?;
        Some((dirent.begin.at, self.inode(dirent.ino).ok()?))
    }

    fn is_busy(&self, row: &InodeRow) -> bool {
        millis(self.ctx.time).saturating_sub(millis(row.attr.ctime)) < PAUSE_MS
    }

    /// The readable mark that `when` selects.
    pub(super) fn resolve(&mut self, when: &When) -> Option<Mark> {
        let mut timeline = self.dated_timeline();
        match when {
            When::Time(time) if *time < Time::from_millis(timeline.last_change_ms) => self.mark_at_time(*time),
            When::Now | When::Time(_) if timeline.has_marks() && !timeline.has_changes => self.mark(timeline.newest),
            When::Now | When::Time(_) => {
                let mark = timeline.add_mark(self.ctx.at, self.change_ms(&timeline));
                self.store_timeline(timeline, Some(mark));
                Some(mark)
            }
            When::Mark(id) => self
                .mark(*id)
                .or_else(|| self.snapshot_marks().into_iter().find(|mark| mark.id == *id && *id != MarkId::LEGACY)),
            When::Snapshot(name) => self.snapshot_named(name).map(|snapshot| snapshot.mark),
            When::Legacy(at) => self.legacy_mark(Position { partition: self.ctx.at.partition, ..*at }),
            _ => None,
        }
    }

    /// A time keeps selecting a thinned or expired mark that a snapshot or a hold keeps, so a restore can be repeated.
    fn mark_at_time(&mut self, time: Time) -> Option<Mark> {
        let retained = self.split_marks(|mark| mark.time <= time).0;
        if !self.ctx.has(Feature::HistoryPolicy) {
            return retained;
        }
        let pinned = self.snapshot_marks().into_iter().rfind(|mark| mark.time <= time);
        pinned.filter(|pinned| retained.map_or(time <= pinned.until, |retained| retained.at < pinned.at)).or(retained)
    }

    /// Whether a mark from a client is genuine and has not expired.
    pub(super) fn is_readable(&mut self, mark: &Mark) -> bool {
        let known = match mark.id {
            MarkId::LEGACY => self.legacy_mark(mark.at),
            id => self.mark(id).or_else(|| self.first_snapshot_from(mark.at)),
        };
        known == Some(*mark)
    }

    /// The earliest time that [`When::Time`] can select.
    pub(super) fn oldest_time(&mut self) -> Time {
        let oldest = self.split_marks(|_| false).1;
        oldest.map_or_else(|| Time::from_millis(self.dated_timeline().last_change_ms), |mark| mark.time)
    }

    /// The first readable mark at or after a position.
    pub(super) fn first_mark_from(&mut self, at: Position) -> Option<Mark> {
        let horizon = self.timeline().horizon;
        let retained = self.legacy_mark(at.max(horizon)).or_else(|| self.split_marks(|mark| mark.at < at).1);
        retained.into_iter().chain(self.first_snapshot_from(at)).min_by_key(|mark| mark.at)
    }

    /// The last readable mark at or before a position. `snapshots` are the namespace's, in order.
    pub(super) fn last_mark_until(&mut self, at: Position, snapshots: &[Mark]) -> Option<Mark> {
        let retained = self.legacy_mark(at).or_else(|| self.split_marks(|mark| mark.at <= at).0);
        snapshots.iter().rfind(|mark| mark.at <= at).copied().into_iter().chain(retained).max_by_key(|mark| mark.at)
    }

    fn legacy_mark(&mut self, at: Position) -> Option<Mark> {
        let timeline = self.timeline();
        let is_legacy = (timeline.horizon..timeline.start?).contains(&at);
        let mark = Mark::new(MarkId::LEGACY, at, Time::default(), Time::default());
        (is_legacy || Some(at) < timeline.start && self.first_snapshot_from(at) == Some(mark)).then_some(mark)
    }

    pub(super) fn mark(&mut self, id: MarkId) -> Option<Mark> {
        let horizon = self.timeline().horizon;
        self.rows.get(&mark_key(self.ctx.namespace, id)).filter(|mark: &Mark| mark.at >= horizon)
    }

    /// The first mark with a row from this id on, even if it has expired.
    fn stored_mark_from(&mut self, id: MarkId) -> Option<Mark> {
        let from = mark_key(self.ctx.namespace, id);
        let mut found = self.rows.get(&from);
        if found.is_none() {
            self.rows.scan(&from, &mark_key(self.ctx.namespace, MarkId(u64::MAX)), &mut |_, value| {
                found = Some(decode(value));
                false
            });
        }
        found
    }

    /// Binary search over the unexpired marks: the last for which `is_before` holds, and the next.
    pub(super) fn split_marks(&mut self, is_before: impl Fn(&Mark) -> bool) -> (Option<Mark>, Option<Mark>) {
        let timeline = self.timeline();
        let (mut low, mut high, mut next) = (timeline.dropped.0, timeline.newest.0 + 1, None);
        while low + 1 < high {
            let middle = low.midpoint(high);
            match self.stored_mark_from(MarkId(middle)) {
                Some(mark) if mark.at < timeline.horizon || is_before(&mark) => low = mark.id.0,
                later => (high, next) = (middle, later),
            }
        }
        (self.mark(MarkId(low)), next)
    }

    /// Deletes the rows of up to `limit` expired marks. Returns how many.
    pub(super) fn drop_expired_marks(&mut self, limit: usize) -> usize {
        let Timeline { mut dropped, horizon, .. } = self.timeline();
        let mut count = 0;
        while count < limit
            && let Some(mark) = self.stored_mark_from(MarkId(dropped.0 + 1)).filter(|mark| mark.at < horizon)
        {
            self.rows.delete(&mark_key(self.ctx.namespace, mark.id));
            (dropped, count) = (mark.id, count + 1);
        }
        self.update_timeline(|timeline| timeline.dropped = dropped);
        count
    }
}
