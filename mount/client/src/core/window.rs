//! Owns the session's request numbers and the requests in flight.
//!
//! * A number's record is sealed once, and the same bytes are resent until the server replies. Only a withdrawn change
//!   gets a second record, its filler.
//! * The reply to a change is held while the reply to an earlier, locally completed change is missing. Otherwise the
//!   caches would apply that earlier reply over newer state. [`MAX_AHEAD`] bounds the held replies.

mod acks;
mod flight;
mod pacing;

pub(super) use acks::MAX_AHEAD;
pub(super) use flight::{RESEND_FIRST_MS, backoff_ms};

use super::alarm::Alarm;
use super::content::referenced_chunks;
use super::entry::{is_control, is_view};
use super::{Action, Entry, Seal, SessionLimits};
use crate::types::CallError;
use acks::Acks;
use bytes::Bytes;
use flight::{Append, Filler, InFlight, InFlightRequests};
use pacing::Pacing;
use proto::message::{Acked, BatchedChange, Envelope, Extension, Op, Reply, Request, SessionOp};
use proto::seal::SealError;
use proto::{Position, RequestNo, SessionId, Time};
use std::collections::BTreeMap;

/// A gap is filled at most this often, because the replies to all requests behind a lost one report it.
const GAP_RESEND_MS: u64 = 250;

/// Whether the log guarantees that a set of requests takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    /// The log has the requests in order, so they will take effect.
    Safe,
    /// The log has not acknowledged all of the requests yet.
    Awaited,
    /// Only the server's replies can decide.
    Unknown,
}

/// A request with its reply and the reply's payload.
pub(super) type Replied<W> = (Entry<W>, Reply, Bytes);

pub(super) struct Window<W> {
    max_requests: usize,
    max_bytes: Option<usize>,
    flight: InFlightRequests<W>,
    /// The session in which the requests were numbered.
    session: Option<SessionId>,
    /// Requests in flight that count against `max_requests`.
    counted_requests: usize,
    next: RequestNo,
    acks: Acks,
    /// The highest log offset of a request that got its reply.
    replied_offset: u64,
    /// The last gap that was filled, and when.
    gap_filled: (RequestNo, u64),
    held: BTreeMap<RequestNo, Replied<W>>,
    pacing: Pacing,
    /// The last request that may have travelled on another connection.
    last_unordered: RequestNo,
}

impl<W> Window<W> {
    pub fn new() -> Window<W> {
        Window {
            max_requests: 1,
            max_bytes: None,
            flight: InFlightRequests::default(),
            session: None,
            counted_requests: 0,
            next: RequestNo(1),
            acks: Acks::default(),
            replied_offset: 0,
            gap_filled: (RequestNo(0), 0),
            held: BTreeMap::new(),
            pacing: Pacing::default(),
            last_unordered: RequestNo(0),
        }
    }

    pub fn set_limits(&mut self, limits: SessionLimits) {
        (self.max_requests, self.max_bytes) = (limits.window.max(1), limits.window_bytes);
    }

    pub fn set_extra_connections(&mut self, count: usize) {
        self.flight.extra_connections = count;
    }

    /// Restarts the numbering. The old session's requests and held replies must have been taken.
    pub fn begin_session(&mut self) {
        *self = Window { max_requests: self.max_requests, max_bytes: self.max_bytes, ..Window::new() };
    }

    /// Numbers, seals and sends a request. Returns its highest `Entry::order`, or `None` if sealing has failed.
    pub fn send(
        &mut self,
        now_ms: u64,
        mut entry: Entry<W>,
        session: SessionId,
        seal: &mut dyn Seal,
        out: &mut Vec<Action<W>>,
    ) -> Option<u64> {
        let number = self.next;
        let is_unordered = entry.is_unordered();
        let may_be_early = is_unordered || self.last_unordered > self.acks.top();
        let record = match seal_entry(seal, number, &mut entry, self.acks.for_request(number), may_be_early) {
            Ok(record) => record,
            Err(error) => {
                let error = CallError::Unsendable { reason: error.to_string() };
                out.extend(entry.unbatch().map(|entry| Action::Done { entry, result: Err(error.clone()) }));
                return None;
            }
        };
        self.next = number.next();
        self.session = Some(session);
        if entry.op.outlives_session() {
            let is_joined = entry.is_joined();
            let later = entry.batched.iter_mut().map(|later| &mut later.attempts);
            for (index, attempts) in std::iter::once(&mut entry.attempts).chain(later).enumerate() {
                attempts.add((session, number));
                if is_joined {
                    attempts.note_joined(index);
                }
            }
        }
        if is_unordered {
            self.last_unordered = number;
        }
        self.pacing.sent(paced_requests(&entry));
        self.counted_requests += usize::from(!is_control(&entry.op));
        let journaled = entry.all().filter_map(|entry| entry.journaled).collect();
        out.push(Action::Send { number, frame: record.clone(), journaled, is_resend: false, is_unordered });
        let hash = proto::frame::record_hash(&record);
        let order = entry.all().map(|entry| entry.order).max();
        let flight = InFlight {
            entry,
            record,
            hash,
            first_sent_ms: now_ms,
            sent_ms: now_ms,
            sends: 1,
            append: Append::Queued,
            overtaken: false,
            filler: None,
        };
        self.flight.insert(number, flight);
        order
    }

    /// Marks a change as withdrawn. Returns whether it is in flight without the log's acknowledgement.
    pub fn withdraw(&mut self, first_order: u64, seal: Option<&mut dyn Seal>) -> bool {
        let is_meant = |entry: &Entry<W>| entry.first_order == first_order;
        let found = self.flight.range_mut(..).find(|(_, flight)| flight.entry.all().any(is_meant));
        let Some((number, flight)) = found else { return false };
        // The filler replaces a whole batch, whose other items are then sent again.
        match flight.entry.batched.iter_mut().find(|later| is_meant(later)) {
            Some(later) => later.is_withdrawn = true,
            None => flight.entry.is_withdrawn = true,
        }
        // A filler that was sent for another item has the batch's original record.
        if flight.filler.is_none() {
            let filler = filler(Acked { floor: self.acks.floor(), also: Vec::new() });
            flight.filler = seal.and_then(|seal| seal.request(*number, &filler, &[]).ok()).map(Filler::Ready);
        }
        !matches!(flight.append, Append::Done { .. })
    }

    /// Resends a withdrawn change that reached the server before its no-op replacement ([`filler`]), because the server
    /// repeats the reply only for the original record. Returns whether a replacement was sent.
    pub fn resend_original(&mut self, now_ms: u64, number: RequestNo, out: &mut Vec<Action<W>>) -> bool {
        let has_filler = self.flight.restore_original(number);
        self.flight.resend(now_ms, number..=number, |_, _| has_filler, out);
        has_filler
    }

    /// Records the result of an append. Returns the sequence number if this is a caller's request and its first append
    /// has succeeded.
    pub fn appended(
        &mut self,
        now_ms: u64,
        number: RequestNo,
        offset: Option<u64>,
        has_queued: bool,
        alarm: &mut Alarm,
    ) -> Option<u64> {
        let append = offset.map_or(Append::Failed, |offset| Append::Done { offset, acknowledged_ms: now_ms });
        let had_capacity = self.flight.has_capacity();
        let flight = self.flight.set_append_result(number, append)?;
        let is_first = flight.sends == 1 && offset.is_some() && !is_control(&flight.entry.op);
        let order = flight.entry.batched.last().map_or(flight.entry.order, |last| last.order);
        let due_ms = match offset {
            Some(_) => now_ms + backoff_ms(flight.sends),
            None => now_ms + RESEND_FIRST_MS,
        };
        let unblocks_queue = !had_capacity && self.flight.has_capacity() && has_queued;
        alarm.wake_at(if unblocks_queue { now_ms } else { due_ms });
        is_first.then_some(order)
    }

    /// Removes a request that got its reply, and returns it with the time at which it was first sent.
    pub fn note_reply(&mut self, now_ms: u64, number: RequestNo, at: Position) -> Option<(Entry<W>, u64)> {
        let flight = self.remove(number)?;
        if let requests @ 1.. = paced_requests(&flight.entry) {
            self.pacing.answered(now_ms, requests, self.max_requests);
        }
        self.replied_offset = self.replied_offset.max(at.offset);
        self.acks.note_reply(number);
        Some((flight.entry, flight.first_sent_ms))
    }

    /// Whether this reply is the first to overtake that of an earlier change, whose effects are therefore unknown.
    pub fn overtakes_change(&mut self, number: RequestNo) -> bool {
        let mut first = false;
        for (_, flight) in self.flight.range_mut(..number) {
            if flight.entry.op.outlives_session() && !flight.entry.is_overlaid() && !flight.overtaken {
                flight.overtaken = true;
                first = true;
            }
        }
        first
    }

    /// Returns the reply, or holds it for [`Window::release`].
    pub fn pass_or_hold(&mut self, number: RequestNo, replied: Replied<W>) -> Option<Replied<W>> {
        let (entry, ..) = &replied;
        if entry.op.outlives_session() && self.is_behind_local(number) {
            self.held.insert(number, replied);
            return None;
        }
        Some(replied)
    }

    /// The next held reply that no longer waits for an earlier one.
    pub fn release(&mut self) -> Option<Replied<W>> {
        let number = *self.held.keys().next().filter(|number| !self.is_behind_local(**number))?;
        self.held.remove(&number)
    }

    pub fn take_held(&mut self) -> Vec<Replied<W>> {
        std::mem::take(&mut self.held).into_values().collect()
    }

    pub fn take_in_flight(&mut self) -> BTreeMap<RequestNo, Entry<W>> {
        self.counted_requests = 0;
        self.pacing = Pacing::default();
        self.flight.take().into_iter().map(|(number, flight)| (number, flight.entry)).collect()
    }

    /// Resends the request that the server expects, and all later ones.
    pub fn fill_gap(&mut self, now_ms: u64, expected: RequestNo, out: &mut Vec<Action<W>>) {
        let (filled, when_ms) = self.gap_filled;
        if filled == expected && now_ms < when_ms + GAP_RESEND_MS {
            return;
        }
        self.gap_filled = (expected, now_ms);
        if self.flight.contains_key(&expected) {
            self.flight.resend(now_ms, expected.., |_, _| true, out);
        }
    }

    pub fn resend_due(&mut self, now_ms: u64, last_received_ms: u64, out: &mut Vec<Action<W>>) {
        let top = self.acks.top();
        self.flight.resend(now_ms, .., |number, flight| now_ms >= flight.due_ms(number, top, last_received_ms), out);
    }

    /// Removes the requests that are due for resending. Only a planted bug does this.
    pub fn take_due(&mut self, now_ms: u64, last_received_ms: u64) -> Vec<Entry<W>> {
        let due = self.resend_times(last_received_ms).filter(|(_, due_ms)| now_ms >= *due_ms);
        let due: Vec<RequestNo> = due.map(|(number, _)| number).collect();
        due.into_iter().filter_map(|number| self.remove(number)).map(|flight| flight.entry).collect()
    }

    pub fn deadline_ms(&self, last_received_ms: u64) -> u64 {
        self.resend_times(last_received_ms).map(|(_, due_ms)| due_ms).min().unwrap_or(u64::MAX)
    }

    /// Whether the server's limits admit another request. A metadata read is exempt from the byte limit.
    pub fn is_open(&self, next: Option<&Entry<W>>) -> bool {
        let bytes = || self.flight.values().map(|flight| flight.record.len()).sum::<usize>();
        let fits = |limit: usize| next.is_some_and(is_view) || bytes() < limit;
        self.counted_requests < self.max_requests && self.max_bytes.is_none_or(fits)
    }

    /// Whether `next` may leave without filling the server's backlog; see [`pacing`].
    pub fn keeps_pace(&self, now_ms: u64, round_trip_ms: u64, next: &Entry<W>) -> bool {
        !next.is_paced() || self.pacing.admits(now_ms, round_trip_ms, next.has_content(), self.max_requests)
    }

    /// Whether few enough bytes wait for the log's acknowledgement.
    pub fn log_has_capacity(&self) -> bool {
        self.flight.has_capacity()
    }

    /// Whether the server can remember the reply to one more number.
    pub fn has_free_number(&self) -> bool {
        self.next.0 - self.acks.floor().0 <= MAX_AHEAD
    }

    /// The send times of the requests after the last one that got a reply.
    pub fn backlog(&self) -> impl Iterator<Item = u64> {
        self.flight.range(self.acks.top().next()..).map(|(_, flight)| flight.first_sent_ms)
    }

    pub fn session(&self) -> Option<SessionId> {
        self.session
    }

    /// The hash of a record in flight.
    pub fn hash(&self, number: RequestNo) -> Option<[u8; 32]> {
        self.flight.get(&number).map(|flight| flight.hash)
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry<W>> {
        self.flight.values().map(|flight| &flight.entry)
    }

    pub fn is_empty(&self) -> bool {
        self.flight.is_empty()
    }

    pub fn is_renewing(&self) -> bool {
        self.entries().any(|entry| matches!(entry.op, Op::Session(SessionOp::Renew)))
    }

    /// Whether the log has the selected requests, each behind all lower numbers. A retrying producer can reorder records,
    /// and the server ignores those behind a gap. Only a reply can vouch for a request that needs chunks or a lock.
    pub fn stored(&self, is_selected: impl Fn(&Entry<W>) -> bool) -> Stored {
        let Some((last, _)) = self.flight.iter().rfind(|(_, flight)| is_selected(&flight.entry)) else {
            return Stored::Safe;
        };
        // The requests in flight must follow all those that got a reply.
        let mut min_offset = self.replied_offset;
        let mut stored = Stored::Safe;
        for flight in self.flight.range(..=*last).map(|(_, flight)| flight) {
            let entry = &flight.entry;
            let needs_lock = entry.only_in.is_some() && !entry.is_local_lock();
            let cannot_be_refused =
                entry.local && !entry.is_retry && !needs_lock && referenced_chunks(&entry.op).is_empty();
            match flight.append {
                _ if is_selected(entry) && !cannot_be_refused => return Stored::Unknown,
                Append::Queued => stored = Stored::Awaited,
                Append::Done { offset, .. } if offset >= min_offset => min_offset = offset,
                Append::Done { .. } | Append::Failed => return Stored::Unknown,
            }
        }
        stored
    }

    fn remove(&mut self, number: RequestNo) -> Option<InFlight<W>> {
        let flight = self.flight.remove(&number)?;
        self.counted_requests -= usize::from(!is_control(&flight.entry.op));
        self.pacing.removed(paced_requests(&flight.entry));
        Some(flight)
    }

    fn resend_times(&self, last_received_ms: u64) -> impl Iterator<Item = (RequestNo, u64)> {
        self.flight
            .iter()
            .map(move |(number, flight)| (*number, flight.due_ms(*number, self.acks.top(), last_received_ms)))
    }

    /// Whether an earlier change that the caches already show is still in flight.
    fn is_behind_local(&self, number: RequestNo) -> bool {
        self.flight.range(..number).any(|(_, flight)| flight.entry.is_overlaid())
    }
}

fn seal_entry<W>(
    seal: &mut dyn Seal,
    number: RequestNo,
    entry: &mut Entry<W>,
    acked: Acked,
    may_be_early: bool,
) -> Result<Bytes, SealError> {
    if entry.is_joined() {
        let request =
            Request { lender: entry.lender, may_be_early, ..Request::bare(acked, entry.time, Extension::CARRIER) };
        return seal.envelope(number, &Envelope::new(request, Extension::Batch(entry.batch())), &entry.all_payloads());
    }
    let (mut request, payload) = entry.request(acked);
    request.may_be_early = may_be_early;
    let sealed = match entry.extension.as_deref() {
        Some(extension) => seal.envelope(number, &Envelope::new(request.clone(), extension.clone()), &payload),
        None => seal.request(number, &request, &payload),
    };
    entry.restore(request);
    sealed
}

fn paced_requests<W>(entry: &Entry<W>) -> usize {
    entry.all().filter(|entry| entry.is_paced()).count()
}

/// A request that only uses up its number. Servers of all versions refuse a batch of renewals as `Invalid`. They remember
/// a refusal, so a later session or mount also learns that the change was not executed.
fn filler(acked: Acked) -> Request {
    let (time, op) = (Time::default(), Op::Session(SessionOp::Renew));
    Request { then: vec![BatchedChange { time, op: op.clone(), payload_bytes: 0 }], ..Request::bare(acked, time, op) }
}

#[cfg(test)]
impl<W> Window<W> {
    pub fn next_number(&self) -> RequestNo {
        self.next
    }

    pub fn numbers(&self) -> Vec<RequestNo> {
        self.flight.keys().copied().collect()
    }

    pub fn sends(&self, number: RequestNo) -> u32 {
        self.flight[&number].sends
    }
}
