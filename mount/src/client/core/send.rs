//! The path of a request through the components: from its caller into the queue, and from there into the window.

use super::acks::MAX_AHEAD;
use super::entry::{is_upkeep, is_view};
use super::flight::{Append, Flight, RESEND_FIRST_MS};
use super::lifecycle::Phase;
use super::{Action, Core, Entry, Waiter};
use crate::client::types::CallError;
use proto::chunk::ChunkName;
use proto::message::{Acked, Envelope, Extension, Op, SessionOp};
use std::collections::{BTreeMap, BTreeSet};

impl<W: Waiter> Core<W> {
    /// Enters a request behind all entered before it, a view before what waits and does not concern it. Gives its order; a
    /// view's comes with its answer.
    pub(crate) fn submit(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) -> u64 {
        entry.order = self.queue.next_order();
        if let Some(mark) = self.pinned.filter(|_| !matches!(entry.op, Op::Session(_))) {
            entry.extension.get_or_insert_with(|| Box::new(Extension::At { mark, cache: true }));
        }
        self.readers.mark_view(now_ms, &mut entry);
        if matches!(self.lifecycle.phase(), Phase::Closed) {
            out.push(Action::Done { entry, result: Err(CallError::Closed) });
        } else if !self.queue.make_room(&entry.op) {
            out.push(Action::Done { entry, result: Err(CallError::Overloaded) });
        } else {
            self.renewals.submitted(now_ms);
            self.may_have_asked |= entry.may_be_parked();
            self.note_lock_request(&entry);
            self.queue.push(entry);
            self.pump(now_ms, out);
        }
        self.queue.entered()
    }

    /// Chunks to be uploaded again before anything else can be sent; empty if there are none.
    pub(crate) fn wants_content(&self) -> BTreeSet<ChunkName> {
        self.queue.front().map(|entry| self.lifecycle.stale_chunks(entry, self.liveness.heard_ms())).unwrap_or_default()
    }

    /// What became of [`Core::wants_content`]: each chunk's new name, or `None` if this client has no copy.
    pub(crate) fn content_uploaded(
        &mut self,
        now_ms: u64,
        names: &BTreeMap<ChunkName, Option<ChunkName>>,
        out: &mut Vec<Action<W>>,
    ) {
        self.queue.rename_chunks(names);
        self.pump(now_ms, out);
    }

    /// Somebody waits: nothing that has been entered is held back.
    pub(crate) fn hurry(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        self.queue.hurry();
        self.pump(now_ms, out);
    }

    /// Numbers and sends what the window has room for.
    pub(super) fn pump(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let backlog = self.flight.range(self.acks.top().next()..).map(|(_, flight)| flight.first_sent_ms);
        if self.queue.holds_for_backlog(now_ms, backlog, &mut self.alarm) {
            return;
        }
        // An owed request ignores the window, because the server may hold the replies that would open it.
        while self.is_live()
            && !self.is_reclaiming()
            && !self.queue.holds_for_batch(now_ms, &mut self.alarm)
            && !self.holds_again()
            && !self.waits_for_disk()
            && (self.is_window_open() || self.queue.is_owed())
            && (self.flight.have_room() || self.queue.front().is_some_and(is_view))
            && self.next.0 - self.acks.floor().0 <= MAX_AHEAD
        {
            if !self.wants_content().is_empty() {
                return out.push(Action::WantContent);
            }
            let Some(entry) = self.queue.pop() else { return };
            // Sending it would only delay others.
            if entry.is_moot() {
                out.push(Action::Done { entry, result: Err(CallError::Interrupted) });
            } else if self.has_lost_lock(&entry) {
                out.push(Action::Done { entry, result: Err(CallError::SessionLost) });
            } else {
                self.number(now_ms, entry, out);
            }
        }
    }

    pub(super) fn is_window_open(&self) -> bool {
        let bytes = || self.flight.values().map(|flight| flight.record.len()).sum::<usize>();
        let fits = |limit: usize| self.queue.front().is_some_and(is_view) || bytes() < limit;
        self.ordinary < self.limits.window && self.limits.window_bytes.is_none_or(fits)
    }

    /// Sends what the core itself has to say, beyond the window.
    pub(super) fn upkeep(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) {
        self.number(now_ms, Entry::own(Op::Session(op), now_ms), out);
    }

    /// Sends a request of the core behind all queued requests, and returns its order.
    pub(super) fn behind(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) -> u64 {
        let order = self.queue.push_owed(now_ms, op);
        self.pump(now_ms, out);
        order
    }

    /// Gives the next number to an entry and sends it.
    pub(super) fn number(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) {
        let Some((session, seal)) = self.lifecycle.sealer() else {
            return self.queue.put_back(entry);
        };
        let number = self.next;
        let acked: Acked = self.acks.tell(number);
        self.queue.fill_batch(&mut entry);
        let (request, payload) = entry.request(acked);
        let sealed = match entry.extension.as_deref() {
            Some(extension) => seal.envelope(number, &Envelope::new(request.clone(), extension.clone()), &payload),
            None => seal.request(number, &request, &payload),
        };
        entry.restore(request);
        let record = match sealed {
            Ok(record) => record,
            Err(error) => {
                let error = CallError::Unsendable { reason: error.to_string() };
                return out.extend(entry.apart().map(|entry| Action::Done { entry, result: Err(error.clone()) }));
            }
        };
        self.next = number.next();
        self.flight_session = Some(session);
        if entry.op.outlives_session() {
            entry.attempts.add((session, number));
            entry.then.iter_mut().for_each(|later| later.attempts.add((session, number)));
        }
        self.ordinary += usize::from(!is_upkeep(&entry.op));
        self.renewals.sent(now_ms);
        self.liveness.expect_reply(now_ms);
        self.alarm.wake_at(now_ms + RESEND_FIRST_MS);
        let journaled = entry.all().filter_map(|entry| entry.journaled).collect();
        out.push(Action::Send { number, frame: record.clone(), journaled, again: false });
        let hash = proto::frame::record_hash(&record);
        entry.all().for_each(|entry| self.queue.note_sent(entry.order));
        let flight = Flight {
            entry,
            record,
            hash,
            first_sent_ms: now_ms,
            sent_ms: now_ms,
            sends: 1,
            append: Append::Queued,
            overtaken: false,
        };
        self.flight.insert(number, flight);
    }
}
