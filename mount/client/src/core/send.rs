//! The path of a request through the components: from its caller into the queue, and from there into the window.

use super::entry::{is_plain_read, is_view};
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
    /// Queues a request and returns its sequence number. A metadata read may overtake unrelated changes; its reply then
    /// has its final sequence number.
    pub(crate) fn submit(&mut self, now_ms: u64, entry: Entry<W>, out: &mut Vec<Action<W>>) -> u64 {
        let order = self.enqueue(now_ms, entry, out);
        self.send_ready(now_ms, out);
        order
    }

    /// [`Core::submit`] for several requests that may share a frame. [`Core::send_ready`] must follow the last one.
    pub(crate) fn enqueue(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) -> u64 {
        entry.order = self.queue.next_order();
        entry.first_order = entry.order;
        entry.lender = self.lender.filter(|_| matches!(entry.op, Op::View(_)));
        if let Some(mark) = self.pinned.filter(|_| !matches!(entry.op, Op::Session(_))) {
            let extension = entry.extension.get_or_insert_with(|| Box::new(Extension::At { mark, cache: true }));
            if let Extension::Path(path) = &mut **extension {
                path.mark.get_or_insert(mark);
            }
        }
        if self.skips_recalls && matches!(entry.op, Op::View(_)) {
            let extension = entry.extension.get_or_insert_with(|| Box::new(Extension::NoRecall));
            if let Extension::Path(path) = &mut **extension {
                path.no_recall = true;
            }
        }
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
        }
        self.queue.last_order()
    }

    /// Sends the requests that are held back for a batch, because a caller waits.
    pub(crate) fn hurry(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.queue.hurry();
        self.send_ready(now_ms, out);
    }

    /// Cancels a request that is queued on the server.
    pub(crate) fn cancel(&mut self, now_ms: u64, number: RequestNo, out: &mut Vec<Action<W>>) {
        if self.server_queue.contains(number) {
            self.send_control(now_ms, SessionOp::Cancel { number }, out);
        }
    }

    /// Records the result of an append: the offset, or `None` after a failure. Returns the sequence number if this is a
    /// caller's request and its first append has succeeded.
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

    /// Whether the server may queue this change behind an earlier one on the same inode ([`Op::named`]). It must not
    /// complete locally then: its delegation could be returned while it waits, and other clients would overtake it.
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

    /// Gives each of the [`Core::stale_chunks`] its new name, or `None` if this client has no copy.
    pub(crate) fn rename_chunks(
        &mut self,
        now_ms: u64,
        names: &BTreeMap<ChunkName, Option<ChunkName>>,
        out: &mut Vec<Action<W>>,
    ) {
        self.queue.rename_chunks(names);
        self.send_ready(now_ms, out);
    }

    /// Sends queued requests while the window admits them.
    pub(crate) fn send_ready(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if self.queue.holds_for_backlog(now_ms, self.window.backlog(), &mut self.alarm) {
            return;
        }
        if !self.queue.is_empty() {
            out.extend(self.lifecycle.send_held_open(now_ms));
        }
        // Changes wait for the reply to the open. An open that arrived after its successor would repeat them.
        // A request that the server waits for ignores the window, because the server may hold the replies that would
        // open it.
        while (self.is_live() || self.lifecycle.is_opening_eagerly() && self.queue.front().is_some_and(is_plain_read))
            && !self.is_reclaiming()
            && !self.sizes.is_measuring()
            && !self.queue.holds_for_batch(now_ms, &mut self.alarm)
            && !self.server_queue.pauses_replay(self.queue.front())
            && !self.waits_for_disk()
            && (self.is_window_open(now_ms) || self.queue.is_server_waiting())
            && (self.window.log_has_capacity() || self.queue.front().is_some_and(is_view))
            && self.window.has_free_number()
        {
            if !self.stale_chunks().is_empty() {
                return out.push(Action::UploadStaleChunks);
            }
            let Some(entry) = self.queue.pop() else { return };
            if entry.is_dropped() {
                out.push(Action::Done { entry, result: Err(CallError::Interrupted) });
            } else if self.locks.is_lost(&entry, self.session()) {
                out.push(Action::Done { entry, result: Err(CallError::SessionLost) });
            } else {
                self.send_entry(now_ms, entry, out);
            }
        }
    }

    fn is_window_open(&self, now_ms: u64) -> bool {
        let next = self.queue.front();
        let least_ms = self.round_trips.map_or(0, |round_trips| round_trips.least_ms);
        self.window.is_open(next) && next.is_none_or(|next| self.window.keeps_pace(now_ms, least_ms, next))
    }

    /// Sends a control request at once, bypassing the queue and the window.
    pub(super) fn send_control(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) {
        self.send_entry(now_ms, Entry::internal(Op::Session(op), now_ms), out);
    }

    /// Sends an internal request behind all queued requests, and returns its sequence number.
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
