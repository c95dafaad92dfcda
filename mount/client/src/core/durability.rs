//! Retains each acknowledged change until a server has it on disk, and recovers what the log loses before that.
//!
//! * Renewals carry the queries and repairs, one at a time.
//! * The reply to a new session's open decides which retained changes the server lacks. They are replayed in their
//!   original order, and nothing overtakes them.
//! * Changes that the server has are never replayed. Their lost chunks are repaired under the old names.

use super::incomplete::written_file;
use super::{Action, Core, Entry, Waiter};
use crate::types::CallError;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::durability::{Query, Report};
use proto::message::{Ended, Op, Outcome, Refusal, Reply, SessionOp};
use proto::{NotificationNo, Position};

impl<W: Waiter> Core<W> {
    /// Retains a change from an adopted journal that an earlier session has applied.
    pub(crate) fn retain_adopted(&mut self, now_ms: u64, entry: Entry<W>) {
        self.retain(now_ms, &entry, &Outcome::Done, self.lifecycle.opened_at());
    }

    /// Asks for a checkpoint, if anything is retained.
    pub(crate) fn request_checkpoint(&mut self) {
        self.retained.hurry();
        self.schedule_query();
    }

    /// Completes [`Action::Repair`]. Without `content` the chunk stays lost.
    pub(crate) fn repair(&mut self, now_ms: u64, name: ChunkName, content: Option<Bytes>, out: &mut Vec<Action<W>>) {
        match content {
            Some(content) if self.may_query() => self.send_renewal(now_ms, Some(Query::repairing(name, content)), out),
            // The server's next report lists the chunk again.
            Some(_) => {}
            None => {
                self.retained.forget_chunk(&name);
                self.send_ready(now_ms, out);
            }
        }
    }

    pub(super) fn retain(&mut self, now_ms: u64, entry: &Entry<W>, outcome: &Outcome, at: Position) {
        if !entry.is_retained(outcome) {
            return self.note_released(entry);
        }
        let size_before = self.sizes.before(&entry.op, outcome);
        self.retained.add(now_ms, Entry { size_before, ..entry.replay_copy(now_ms, outcome) }, at);
        self.schedule_query();
    }

    /// Whether the next request waits for repairs or for a checkpoint.
    pub(super) fn waits_for_disk(&self) -> bool {
        // Other sessions wait for the changes that precede a confirmation.
        let may_wait = |entry: &Entry<W>| entry.op.outlives_session() && !self.queue.is_server_waiting();
        self.retained.is_verifying() || self.retained.is_full() && self.queue.front().is_some_and(may_wait)
    }

    pub(super) fn query_due_ms(&self) -> u64 {
        if self.window.has_free_number() { self.retained.query_due_ms() } else { u64::MAX }
    }

    pub(super) fn renew(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if now_ms < self.renewal_ms().min(self.query_due_ms()) {
            return;
        }
        if !self.window.is_renewing() {
            let waits = self.is_eager && self.retained.is_awaited();
            let query = self.retained.query(now_ms).map(|query| Query { waits, ..query });
            self.send_renewal(now_ms, query, out);
        }
    }

    fn send_renewal(&mut self, now_ms: u64, query: Option<Query>, out: &mut Vec<Action<W>>) {
        let payload = query.map_or_else(proto::durability::plain_renewal, |query| query.encode());
        self.send_entry(now_ms, Entry { payload, ..Entry::internal(Op::Session(SessionOp::Renew), now_ms) }, out);
    }

    /// Processes the durability report in the reply to a renewal that carried `query`.
    pub(super) fn on_renewal_reply(&mut self, now_ms: u64, query: &[u8], report: &[u8], out: &mut Vec<Action<W>>) {
        if let Some((query, report)) = Query::decode(query).zip(Report::decode(report)) {
            let released = self.retained.release(now_ms, &query.chunks, &report);
            released.iter().for_each(|entry| self.note_released(entry));
            out.extend((!released.is_empty()).then_some(Action::Released(released)));
            out.extend(self.retained.next_missing().map(Action::Repair));
        }
        self.schedule_query();
    }

    /// Compares all changes with the server's state, after a session has opened at `at`.
    pub(super) fn recover(&mut self, now_ms: u64, at: Position, ended: &[Ended], out: &mut Vec<Action<W>>) {
        self.incomplete.session_replaced(ended);
        self.finish_executed(now_ms, at, ended, out);
        let lost = self.retained.take_lost(now_ms, at, ended, out);
        self.queue.replay(lost, out);
        // A state that may be an old copy skips epoch numbers.
        if at.epoch.0.saturating_sub(self.lifecycle.opened_at().epoch.0) > 1 {
            self.sizes.restored(self.queue.entries());
        }
        self.alarm.wake_at(self.retained.query_due_ms());
    }

    pub(super) fn measure_next(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if let Some(entry) = self.sizes.next_query(now_ms) {
            self.send_entry(now_ms, entry, out);
        }
    }

    /// Rejects the writes to a file that a restore has shortened.
    pub(super) fn on_size_reply(&mut self, now_ms: u64, reply: &Reply, out: &mut Vec<Action<W>>) {
        let shortened = match &reply.result {
            Ok(Outcome::Entry(attr)) => self.sizes.measured(Some(attr)),
            Err(Refusal::Again) => None,
            _ => self.sizes.measured(None),
        };
        if let Some(ino) = shortened {
            self.incomplete.add(ino);
            self.queue.reject_writes(&self.incomplete);
        }
        self.measure_next(now_ms, out);
    }

    /// Completes the waiting changes that a session before the last one has executed after all.
    fn finish_executed(&mut self, now_ms: u64, opened_at: Position, ended: &[Ended], out: &mut Vec<Action<W>>) {
        let executed = self.queue.extract(|entry| entry.attempts.execution(ended, self.window.session()));
        for (entry, reply) in executed {
            let reply = reply.as_ref();
            // Without its result, an item of a batch may be one that the server has left out.
            if entry.attempts.was_joined() && reply.is_none_or(|reply| reply.result == Ok(Outcome::Done)) {
                out.push(Action::Done { entry, result: Err(CallError::SessionLost) });
                continue;
            }
            let result = match reply {
                Some(reply) if !matches!(reply.result, Ok(Outcome::Each(_))) => reply.result.clone(),
                _ => reply.and_then(Reply::refusal).map_or(Ok(Outcome::Done), Err),
            };
            let reply = Reply::bare(reply.map_or(opened_at, |reply| reply.at), NotificationNo(0), result);
            self.finish(now_ms, Entry { local: false, ..entry }, reply, Bytes::new(), out);
        }
    }

    fn note_released(&mut self, entry: &Entry<W>) {
        let attempt = entry.attempts.last().filter(|(session, _)| Some(*session) == self.session());
        if let Some((ino, attempt)) = written_file(&entry.op).zip(attempt) {
            self.incomplete.released(ino, attempt);
        }
    }

    fn may_query(&self) -> bool {
        self.is_live() && self.query_due_ms() < u64::MAX && !self.window.is_renewing()
    }

    fn schedule_query(&mut self) {
        if self.query_due_ms() < self.alarm.due_ms() && self.may_query() {
            self.alarm.wake_at(self.query_due_ms());
        }
    }
}
