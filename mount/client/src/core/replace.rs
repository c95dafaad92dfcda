//! Opens and ends sessions.
//!
//! Only the reply to the next session's open decides the fate of the requests that were in flight.

use super::entry::is_control;
use super::lifecycle::{EAGER_HOLD_MS, Phase};
use super::window::RESEND_FIRST_MS;
use super::{Action, Core, Entry, Journaled, Seal, SessionLimits, Waiter};
use crate::leases::Invalidation;
use crate::types::CallError;
use bytes::Bytes;
use proto::message::{Ended, Op, Open, Outcome, Reply};
use proto::planted::{Bug, planted};
use proto::seal::SealError;
use proto::{NotificationNo, Position, RequestNo, SessionId};
use std::collections::BTreeMap;

impl<W: Waiter> Core<W> {
    /// Opens the session of a new login, and names the sessions that it replaces.
    pub(crate) fn open(
        &mut self,
        now_ms: u64,
        session: SessionId,
        seal: Box<dyn Seal>,
        limits: SessionLimits,
        out: &mut Vec<Action<W>>,
    ) -> Result<(), SealError> {
        if matches!(self.lifecycle.phase(), Phase::Closed) {
            return Ok(());
        }
        self.leave_session(now_ms, out);
        // Any session in which a change was sent may have executed it.
        let sessions =
            self.retained.entries().chain(self.status().pending()).flat_map(|entry| entry.attempts.sessions());
        let predecessors = self.lifecycle.sessions_to_name(sessions);
        let is_eager = self.is_eager && predecessors.is_empty();
        let body = Open { predecessors, delegable: self.grants.is_delegable(), is_eager, accepts_compression: true };
        out.extend(self.lifecycle.open(now_ms, session, seal, &body, limits.reference_ttl_ms)?);
        self.window.set_limits(limits);
        if is_eager {
            self.begin_session(now_ms);
        }
        self.liveness.expect_reply(now_ms);
        self.alarm.wake_at(now_ms + if is_eager { EAGER_HOLD_MS } else { RESEND_FIRST_MS });
        Ok(())
    }

    /// Stops the core, and fails every pending request with `Closed`.
    pub(crate) fn close(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.release_all_held(now_ms, out);
        self.lifecycle.close();
        self.retained.take();
        self.grants.drop_leases();
        let flight = self.window.take_in_flight().into_values();
        let server_queue = self.server_queue.take().into_values();
        for entry in flight.chain(server_queue).flat_map(Entry::unbatch).chain(self.queue.take()) {
            out.push(Action::Done { entry, result: Err(CallError::Closed) });
        }
    }

    /// Leaves the current session and asks for a new login.
    pub(super) fn end_session(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if matches!(self.lifecycle.phase(), Phase::Closed | Phase::Login) {
            return;
        }
        self.liveness.expect_reply(now_ms);
        self.leave_session(now_ms, out);
        self.lifecycle.await_login();
        out.push(Action::WantSession);
    }

    /// Handles the reply to an open. The previous session's requests get their results from it, or are replayed in
    /// order.
    pub(super) fn opened(&mut self, now_ms: u64, reply: Reply, out: &mut Vec<Action<W>>) {
        let Ok(Outcome::Opened { root: _, ended, now: _, limited }) = reply.result else {
            // The ticket has expired or the user was removed. The next login finds out which.
            return self.end_session(now_ms, out);
        };
        self.grants.note_position(reply.at);
        if self.lifecycle.is_opening_eagerly() {
            // The reads that went with the open have their own deadlines.
            self.alarm.wake_at(now_ms);
        } else {
            self.settle_unfinished(now_ms, reply.at, &ended, out);
            self.recover(now_ms, reply.at, &ended, out);
            self.begin_session(now_ms);
        }
        if self.window.is_empty() {
            self.liveness.expect_nothing();
        }
        self.lifecycle.opened(reply.at);
        out.push(Action::Opened { ended, limited });
        self.begin_reclaim(now_ms, out);
        self.measure_next(now_ms, out);
        self.send_ready(now_ms, out);
    }

    fn begin_session(&mut self, now_ms: u64) {
        self.queue.begin_session(&self.retained.sessions());
        self.queue.reject_writes(&self.incomplete);
        self.server_queue.begin_session();
        self.grants.begin_session(&self.queue);
        self.notifications.begin_session(now_ms, self.queue.last_order());
        self.close_reports.begin_session(now_ms, &mut self.queue);
        self.window.begin_session();
        self.round_trips = None;
        self.renewals.begin_session(now_ms, &mut self.alarm);
    }

    /// Completes, fails or requeues each request that the previous session left in flight or queued on the server.
    fn settle_unfinished(&mut self, now_ms: u64, opened_at: Position, ended: &[Ended], out: &mut Vec<Action<W>>) {
        let fate = self.window.session().and_then(|id| ended.iter().find(|ended| ended.session == id));
        let mut results: BTreeMap<RequestNo, Reply> =
            fate.map(|fate| fate.results.iter().cloned().collect()).unwrap_or_default();
        if planted(Bug::ResendWithoutAsking) {
            results.clear();
        }
        let last =
            fate.filter(|fate| fate.known && !planted(Bug::ResendWithoutAsking)).map_or(RequestNo(0), |fate| fate.last);
        let mut to_replay = Vec::new();
        let mut unfinished = self.window.take_in_flight();
        unfinished.extend(self.server_queue.take());
        for (number, entry) in unfinished {
            match results.remove(&number) {
                _ if is_control(&entry.op) || entry.is_reclaim() || entry.is_size_query() => {}
                // The reclaim decides which locks the new session holds.
                _ if matches!(entry.op, Op::Lock(_)) => {
                    out.push(Action::Done { entry, result: Err(CallError::SessionLost) });
                }
                Some(reply) if reply.is_void() => match self.locks.is_lost(&entry, self.session()) {
                    false => to_replay.push(entry),
                    true => out.push(Action::Done { entry, result: Err(CallError::SessionLost) }),
                },
                // The reply's leases ended with the old session.
                Some(reply) if number <= last => {
                    let reply = Reply::bare(reply.at, reply.pushed, reply.result);
                    self.finish(now_ms, Entry { local: false, ..entry }, reply, Bytes::new(), out);
                }
                // The change was applied, but the server omitted its result. No caller needs that: the change was
                // completed locally, or comes from an earlier mount.
                _ if number <= last && (entry.is_completed || entry.journaled.is_some_and(Journaled::is_adopted)) => {
                    let done = Reply::bare(opened_at, NotificationNo(0), Ok(Outcome::Done));
                    self.finish(now_ms, Entry { local: false, ..entry }, done, Bytes::new(), out);
                }
                _ if number <= last && entry.op.outlives_session() => {
                    let lost = |entry| Action::Done { entry, result: Err(CallError::SessionLost) };
                    out.extend(entry.unbatch().map(lost));
                }
                // The server has forgotten the session, and with it whether the change was executed.
                _ if entry.all().any(|entry| entry.is_withdrawn) && !fate.is_some_and(|fate| fate.known) => {
                    let lost = |entry| Action::Done { entry, result: Err(CallError::SessionLost) };
                    out.extend(entry.unbatch().map(lost));
                }
                _ if self.locks.is_lost(&entry, self.session()) => {
                    out.push(Action::Done { entry, result: Err(CallError::SessionLost) });
                }
                _ => to_replay.push(entry),
            }
        }
        for entry in to_replay.into_iter().flat_map(Entry::unbatch).rev() {
            self.queue.put_back(entry);
        }
    }

    /// Starts to reclaim the locks, which a new session does first.
    fn begin_reclaim(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let superseded = self.queue.extract(|entry| self.locks.supersedes(entry).then_some(CallError::SessionLost));
        out.extend(superseded.into_iter().map(|(entry, error)| Action::Done { entry, result: Err(error) }));
        self.reclaim_next(now_ms, out);
    }

    pub(super) fn reclaim_next(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if let Some(entry) = self.locks.next_reclaim(now_ms) {
            self.send_entry(now_ms, entry, out);
        }
    }

    /// Stops sending and receiving in the current session.
    fn leave_session(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.release_all_held(now_ms, out);
        if self.lifecycle.leave() {
            self.locks.session_ended();
            self.grants.drop_leases();
            out.push(Action::Invalidate(Invalidation::All));
        }
    }

    /// Delivers the held replies without waiting for the missing earlier ones.
    fn release_all_held(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        for (entry, reply, payload) in self.window.take_held() {
            self.finish(now_ms, entry, reply, payload, out);
        }
    }
}
