//! Owns the requests that wait to be sent, and gives each its sequence number (*order*). A *view* is a metadata read.
//!
//! * Changes leave in the order of their submission, and replayed changes in their original order.
//! * A view overtakes the queued changes unless one of them concerns it, because they may wait long on a slow link. The
//!   view then gets a lower order, which tells the caches to apply those changes over its reply.
//! * Completed, journaled changes are held back briefly to share a request, but not once a caller or another session
//!   waits for something behind them.
//! * So are repeated local locks and unlocks of one file. SQLite makes nine per transaction, and with a record for each,
//!   its next fsync would wait for two more round trips.

mod batch;
mod views;

#[cfg(test)]
pub(super) use batch::BACKLOG_REQUESTS;
pub(crate) use batch::BATCH_IDLE_MS;

use super::alarm::Alarm;
use super::content::rename;
use super::entry::{is_control, is_view};
use super::incomplete::{IncompleteFiles, NO_SESSION};
use super::{Action, Entry, Waiter, is_buffered_write, joined};
use crate::types::MAX_WAITING;
use proto::chunk::ChunkName;
use proto::message::{LockOp, Op, SessionOp};
use proto::planted::{Bug, planted};
use proto::{Ino, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The queue's length limit for writes whose programs were told of success. The write buffer bounds their size.
const MAX_WAITING_WRITES: usize = 2 * MAX_WAITING;
/// Up to this size the queue delays a new request only negligibly.
const SHORT_REQUESTS: usize = 64;
const SHORT_BYTES: usize = 128 << 10;

pub(super) struct Queue<W> {
    waiting: VecDeque<Entry<W>>,
    /// The sequence number of the last request submitted.
    last_order: u64,
    /// The sequence number of the last request that the server waits for.
    server_awaits: u64,
    /// Requests up to this sequence number are not held back for a batch.
    flushed_up_to: u64,
    /// The highest sequence number sent.
    sent: u64,
    /// The highest sequence number among replayed changes.
    last_replay: u64,
    /// Until when the queue is held back because the server has a backlog.
    backlog_due_ms: Option<u64>,
    /// The file of the last lock or unlock.
    last_locked: Option<Ino>,
}

impl<W: Waiter> Queue<W> {
    pub fn new() -> Queue<W> {
        Queue {
            waiting: VecDeque::new(),
            last_order: 0,
            server_awaits: 0,
            flushed_up_to: 0,
            sent: 0,
            last_replay: 0,
            backlog_due_ms: None,
            last_locked: None,
        }
    }

    pub fn next_order(&mut self) -> u64 {
        self.last_order += 1;
        self.last_order
    }

    /// Returns whether `op` fits. A full queue first drops the metadata reads whose callers have given up.
    pub fn make_space(&mut self, op: &Op) -> bool {
        let limit = if is_buffered_write(op) { MAX_WAITING_WRITES } else { MAX_WAITING };
        if self.waiting.len() >= limit {
            self.waiting.retain(|entry| !entry.is_abandoned_view());
        }
        self.waiting.len() < limit
    }

    pub fn push(&mut self, mut entry: Entry<W>) {
        // A job's reads stay together, which also saves a search of the queue for each.
        let is_job_view = |entry: &Entry<W>| entry.max_joined > 0 && is_view(entry);
        let follows_own_kind = is_job_view(&entry) && self.waiting.back().is_some_and(is_job_view);
        let index = if follows_own_kind { None } else { self.overtaking_index(&entry.op) };
        match index {
            Some(index) => {
                entry.order = self.overtaking_order();
                self.waiting.insert(index, entry);
            }
            None => {
                if self.note_lock(&entry.op) || !batch::may_hold(&entry) {
                    self.flushed_up_to = entry.order;
                }
                self.waiting.push_back(entry);
            }
        }
    }

    /// Appends a request that the server waits for, and returns its sequence number.
    pub fn push_awaited(&mut self, now_ms: u64, op: SessionOp) -> u64 {
        self.server_awaits = self.next_order();
        self.waiting.push_back(Entry { order: self.server_awaits, ..Entry::internal(Op::Session(op), now_ms) });
        self.server_awaits
    }

    /// Returns a request to the front, with its sequence number unchanged.
    pub fn put_back(&mut self, entry: Entry<W>) {
        self.waiting.push_front(entry);
    }

    /// Puts a request first that the server has declined to execute in `session`.
    pub fn retry(&mut self, entry: Entry<W>, session: Option<SessionId>, out: &mut Vec<Action<W>>) {
        let order = self.overtaking_order();
        out.push(Action::NotSent(entry.all().filter_map(|entry| entry.journaled).collect()));
        for mut entry in entry.unbatch().rev() {
            if let Some(session) = session {
                entry.attempts.withdraw(session);
            }
            self.waiting.push_front(Entry { order, is_retry: true, ..entry });
        }
    }

    pub fn pop(&mut self) -> Option<Entry<W>> {
        self.waiting.pop_front()
    }

    /// Moves the requests that may share the request of `entry` into it.
    pub fn fill_batch(&mut self, entry: &mut Entry<W>) {
        batch::join(entry, &mut self.waiting);
        joined::join(entry, &mut self.waiting);
    }

    pub fn note_sent(&mut self, order: u64) {
        self.sent = self.sent.max(order);
    }

    /// Stops holding back the queued changes for a batch.
    pub fn hurry(&mut self) {
        self.flushed_up_to = self.last_order;
    }

    /// Whether the first change waits for more to join it.
    pub fn holds_for_batch(&mut self, now_ms: u64, alarm: &mut Alarm) -> bool {
        let Some(due_ms) = self.batch_due_ms() else { return false };
        if now_ms < due_ms {
            alarm.wake_at(due_ms);
        } else {
            self.hurry();
        }
        now_ms < due_ms
    }

    /// Whether the queue waits for more requests to share a record. `backlog` has the send times of the requests that the
    /// server has not reached, oldest first.
    pub fn holds_for_backlog(&mut self, now_ms: u64, backlog: impl Iterator<Item = u64>, alarm: &mut Alarm) -> bool {
        // Completed changes have their own delay, and a request that the server waits for blocks other sessions.
        let first = self.front().filter(|first| !first.is_completed && first.order > self.server_awaits);
        let due_ms = first.and_then(|first| batch::backlog_due_ms(first, backlog));
        self.backlog_due_ms = due_ms.filter(|due_ms| now_ms < *due_ms);
        self.backlog_due_ms.inspect(|due_ms| alarm.wake_at(*due_ms)).is_some()
    }

    pub fn deadline_ms(&self) -> u64 {
        self.batch_due_ms().unwrap_or(u64::MAX).min(self.backlog_due_ms.unwrap_or(u64::MAX))
    }

    /// Gives chunks that were uploaded again their new names.
    pub fn rename_chunks(&mut self, names: &BTreeMap<ChunkName, Option<ChunkName>>) {
        for entry in &mut self.waiting {
            entry.uncopied.extend(rename(&mut entry.op, names));
        }
    }

    /// Removes the requests for which `select` gives a value, and returns them with it.
    pub fn extract<T>(&mut self, select: impl Fn(&Entry<W>) -> Option<T>) -> Vec<(Entry<W>, T)> {
        let mut extracted = Vec::new();
        for entry in self.take() {
            match select(&entry) {
                Some(value) => extracted.push((entry, value)),
                None => self.waiting.push_back(entry),
            }
        }
        extracted
    }

    pub fn take(&mut self) -> VecDeque<Entry<W>> {
        std::mem::take(&mut self.waiting)
    }

    /// Queues acknowledged changes that the log has lost.
    pub fn replay(&mut self, mut lost: Vec<Entry<W>>, out: &mut Vec<Action<W>>) {
        if let Some(last) = lost.iter().map(|entry| entry.order).max() {
            out.push(Action::Replaying { changes: lost.len() });
            self.last_replay = self.last_replay.max(last);
            lost.extend(self.waiting.drain(..));
            lost.sort_by_key(|entry| entry.order);
            self.waiting = lost.into();
        }
    }

    /// Carries the requests over to a new session. The server must not be told to forget the `needed` sessions.
    pub fn begin_session(&mut self, needed: &BTreeSet<SessionId>) {
        for entry in &mut self.waiting {
            if let Op::Session(SessionOp::Forget { ended }) = &mut entry.op {
                ended.retain(|session| !needed.contains(session));
            }
            // The delegations under which changes were completed have ended with their session.
            (entry.local, entry.is_carried_over) = (false, true);
        }
        self.waiting.retain(|entry| !is_control(&entry.op));
        (self.server_awaits, self.last_locked) = (0, None);
    }

    /// Makes the queued writes to incomplete files fail instead of being sent.
    pub fn reject_writes(&mut self, incomplete: &IncompleteFiles) {
        for entry in self.waiting.iter_mut().filter(|entry| incomplete.rejects(&entry.op)) {
            entry.only_in = Some(NO_SESSION);
        }
    }

    pub fn last_order(&self) -> u64 {
        self.last_order
    }

    pub fn front(&self) -> Option<&Entry<W>> {
        self.waiting.front()
    }

    pub fn entries(&self) -> impl ExactSizeIterator<Item = &Entry<W>> {
        self.waiting.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn is_short(&self) -> bool {
        self.is_within(SHORT_REQUESTS, SHORT_BYTES)
    }

    /// Whether the server waits for the first request or for one behind it.
    pub fn is_server_waiting(&self) -> bool {
        self.front().is_some_and(|entry| entry.order <= self.server_awaits)
    }

    pub fn is_replaying(&self) -> bool {
        self.waiting.iter().take_while(|entry| entry.order <= self.last_replay).any(|entry| entry.is_replay)
    }

    fn is_within(&self, requests: usize, bytes: usize) -> bool {
        self.waiting.len() <= requests && self.entries().map(|entry| entry.payload.len()).sum::<usize>() <= bytes
    }

    /// Returns whether `op` is a lock request that must leave at once. The server must know a file's first lock to keep it
    /// through an outage, and locks complete locally only while the queue is short.
    fn note_lock(&mut self, op: &Op) -> bool {
        let Op::Lock(LockOp::Lock { ino, .. } | LockOp::Unlock { ino, .. }) = op else { return false };
        self.last_locked.replace(*ino) != Some(*ino) || !self.is_within(SHORT_REQUESTS / 2, SHORT_BYTES / 2)
    }

    fn batch_due_ms(&self) -> Option<u64> {
        let first = self.front().filter(|first| first.order > self.flushed_up_to.max(self.server_awaits))?;
        batch::due_ms(first, self.waiting.back()?)
    }

    /// The sequence number for a request that follows all sent ones and precedes all queued changes.
    fn overtaking_order(&self) -> u64 {
        let first = self.waiting.iter().find(|entry| !is_view(entry)).map_or(u64::MAX, |entry| entry.order);
        self.sent.min(first.saturating_sub(1))
    }

    /// Where to queue a metadata read that may overtake the changes: behind other such reads.
    fn overtaking_index(&self, op: &Op) -> Option<usize> {
        let Op::View(view) = op else { return None };
        let index = self.waiting.iter().position(|entry| !is_view(entry))?;
        // The caches cannot apply a replayed change over a reply that lacks it.
        let inos = views::inodes_read(view).filter(|_| !self.is_replaying())?;
        let is_concerned = |entry: &Entry<W>| inos.iter().any(|ino| views::concerns(&entry.op, *ino));
        let is_free = !self.waiting.iter().any(is_concerned) || planted(Bug::ViewOvertakesAll);
        is_free.then_some(index)
    }
}
