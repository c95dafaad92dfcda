//! The path of a request through the components: from its caller into the queue, and from there into the window.

use super::entry::is_view;
use super::lifecycle::Phase;
use super::window::RESEND_FIRST_MS;
use super::{Action, Core, Entry, Waiter};
use crate::types::CallError;
use proto::chunk::ChunkName;
use proto::message::{Extension, Op, SessionOp};
use proto::planted::{Bug, planted};
use proto::{RequestNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};

impl<W: Waiter> Core<W> {
    /// Enters a request behind all entered before it, a view before what waits and does not concern it. Gives its order; a
    /// view's comes with its answer.
    pub(crate) fn submit(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) -> u64 {
        entry.order = self.queue.next_order();
        entry.first_order = entry.order;
        if let Some(mark) = self.pinned.filter(|_| !matches!(entry.op, Op::Session(_))) {
            entry.extension.get_or_insert_with(|| Box::new(Extension::At { mark, cache: true }));
        }
        self.no_recall.mark_view(now_ms, &mut entry);
        if matches!(self.lifecycle.phase(), Phase::Closed) {
            out.push(Action::Done { entry, result: Err(CallError::Closed) });
        } else if !self.queue.make_space(&entry.op) {
            out.push(Action::Done { entry, result: Err(CallError::Overloaded) });
        } else {
            self.renewals.submitted(now_ms);
            self.server_queue.note_request(&entry);
            self.locks.note_request(&entry);
            self.close_reports.note_request(&entry);
            self.queue.push(entry);
            self.send_ready(now_ms, out);
        }
        self.queue.last_order()
    }

    /// Somebody waits: nothing that has been entered is held back.
    pub(crate) fn hurry(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.queue.hurry();
        self.send_ready(now_ms, out);
    }

    /// Asks the server to let a waiting request end.
    pub(crate) fn cancel(&mut self, now_ms: u64, number: RequestNo, out: &mut Vec<Action<W>>) {
        if self.server_queue.contains(number) {
            self.send_control(now_ms, SessionOp::Cancel { number }, out);
        }
    }

    /// The log's word on a record sent: stored at an offset, or not as far as it knows. Gives the order of somebody's request
    /// that has got there for the first time.
    pub(crate) fn appended(
        &mut self,
        now_ms: u64,
        session: SessionId,
        number: RequestNo,
        offset: Option<u64>,
    ) -> Option<u64> {
        if self.session() != Some(session) {
            return None;
        }
        self.window.appended(now_ms, number, offset, !self.queue.is_empty(), &mut self.alarm)
    }

    /// Whether what is entered now is sent at once, or behind little that is only held back to gather.
    pub(crate) fn sends_at_once(&self) -> bool {
        self.window.log_has_capacity() && self.window.is_open(self.queue.front()) && self.queue.is_short()
    }

    /// Whether what is entered is sent at once, as far as the log goes.
    pub(crate) fn has_capacity(&self) -> bool {
        self.window.log_has_capacity()
    }

    /// Whether this change, entered now, may be parked behind an earlier one ([`Op::named`]). Then it must not be answered here:
    /// its place would be given back while it waits, and others come first.
    pub(crate) fn may_queue_behind(&mut self, op: &Op) -> bool {
        self.server_queue.may_block(op, self.window.entries().flat_map(Entry::all).chain(self.queue.entries()))
    }

    /// Chunks to be uploaded again before anything else can be sent; empty if there are none.
    pub(crate) fn stale_chunks(&self) -> BTreeSet<ChunkName> {
        self.queue
            .front()
            .map(|entry| self.lifecycle.stale_chunks(entry, self.liveness.last_received_ms()))
            .unwrap_or_default()
    }

    /// What became of [`Core::stale_chunks`]: each chunk's new name, or `None` if this client has no copy.
    pub(crate) fn rename_chunks(
        &mut self,
        now_ms: u64,
        names: &BTreeMap<ChunkName, Option<ChunkName>>,
        out: &mut Vec<Action<W>>,
    ) {
        self.queue.rename_chunks(names);
        self.send_ready(now_ms, out);
    }

    /// Numbers and sends what the window has room for.
    pub(super) fn send_ready(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if self.queue.holds_for_backlog(now_ms, self.window.backlog(), &mut self.alarm) {
            return;
        }
        // An owed request ignores the window, because the server may hold the replies that would open it.
        while self.is_live()
            && !self.is_reclaiming()
            && !self.queue.holds_for_batch(now_ms, &mut self.alarm)
            && !self.server_queue.pauses_replay(self.queue.front())
            && !self.waits_for_disk()
            && (self.window.is_open(self.queue.front()) || self.queue.is_server_waiting())
            && (self.window.log_has_capacity() || self.queue.front().is_some_and(is_view))
            && self.window.has_free_number()
        {
            if !self.stale_chunks().is_empty() {
                return out.push(Action::UploadStaleChunks);
            }
            let Some(entry) = self.queue.pop() else { return };
            if entry.is_abandoned_view() || entry.is_withdrawn {
                out.push(Action::Done { entry, result: Err(CallError::Interrupted) });
            } else if self.locks.is_lost(&entry, self.session()) {
                out.push(Action::Done { entry, result: Err(CallError::SessionLost) });
            } else {
                self.send_entry(now_ms, entry, out);
            }
        }
    }

    /// Sends what the core itself has to say, beyond the window.
    pub(super) fn send_control(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) {
        self.send_entry(now_ms, Entry::internal(Op::Session(op), now_ms), out);
    }

    /// Sends a request of the core behind all queued requests, and returns its order.
    pub(super) fn send_behind_queue(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) -> u64 {
        let order = self.queue.push_awaited(now_ms, op);
        self.send_ready(now_ms, out);
        order
    }

    pub(super) fn resend_due(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let last_received_ms = self.liveness.last_received_ms();
        if planted(Bug::ResendRenumbered) {
            for entry in self.window.take_due(now_ms, last_received_ms) {
                self.send_entry(now_ms, entry, out);
            }
        } else {
            self.window.resend_due(now_ms, last_received_ms, out);
        }
    }

    /// Gives the next number to an entry and sends it.
    pub(super) fn send_entry(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) {
        let Some((session, seal)) = self.lifecycle.sealer() else {
            return self.queue.put_back(entry);
        };
        self.queue.fill_batch(&mut entry);
        if let Some(order) = self.window.send(now_ms, entry, session, seal, out) {
            self.queue.note_sent(order);
            self.renewals.sent(now_ms);
            self.liveness.expect_reply(now_ms);
            self.alarm.wake_at(now_ms + RESEND_FIRST_MS);
        }
    }
}
