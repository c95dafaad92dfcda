//! The requests in flight, and their resend timers.

use crate::core::{Action, Entry};
use bytes::Bytes;
use proto::RequestNo;
use std::collections::BTreeMap;
use std::collections::btree_map::RangeMut;
use std::ops::{Deref, RangeBounds};

/// Silence after which a record is sent again, in milliseconds; doubled each time.
pub const RESEND_FIRST_MS: u64 = 1_000;
const RESEND_MAX_MS: u64 = 8_000;

pub(super) struct InFlight<W> {
    pub(super) entry: Entry<W>,
    pub(super) record: Bytes,
    pub(super) hash: [u8; 32],
    pub(super) first_sent_ms: u64,
    pub(super) sent_ms: u64,
    pub(super) sends: u32,
    pub(super) append: Append,
    /// A later request got its reply, so the server has applied this one.
    pub(super) overtaken: bool,
    pub(super) filler: Option<Filler>,
}

/// The no-op record that is resent in place of a withdrawn change, unless the log has stored the change.
pub(super) enum Filler {
    Ready(Bytes),
    Sent { original: Bytes },
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Append {
    /// The log has not acknowledged the record yet.
    Queued,
    /// The log has the record at this offset. It may also have earlier copies.
    Done {
        offset: u64,
        acknowledged_ms: u64,
    },
    Failed,
}

/// Sending pauses while this many bytes await the log's acknowledgement; a single request may be larger. They take 4 s
/// at 1 Mbit/s, and librdkafka resends after 10 s.
const MAX_QUEUED_BYTES: usize = 512 << 10;
/// Keeps one more connection busy, which moves about half of this per round trip.
const BYTES_PER_EXTRA_CONNECTION: usize = 192 << 10;

/// One session's requests in flight, by number.
pub(super) struct InFlightRequests<W> {
    all: BTreeMap<RequestNo, InFlight<W>>,
    /// The size of the records that the log has not acknowledged.
    queued_bytes: usize,
    pub(super) extra_connections: usize,
}

impl<W> Default for InFlightRequests<W> {
    fn default() -> Self {
        InFlightRequests { all: BTreeMap::new(), queued_bytes: 0, extra_connections: 0 }
    }
}

impl<W> Deref for InFlightRequests<W> {
    type Target = BTreeMap<RequestNo, InFlight<W>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<W> InFlightRequests<W> {
    pub(super) fn has_capacity(&self) -> bool {
        self.queued_bytes < MAX_QUEUED_BYTES + self.extra_connections * BYTES_PER_EXTRA_CONNECTION
    }

    pub(super) fn insert(&mut self, number: RequestNo, flight: InFlight<W>) {
        self.queued_bytes += flight.queued_bytes();
        self.all.insert(number, flight);
    }

    pub(super) fn remove(&mut self, number: &RequestNo) -> Option<InFlight<W>> {
        let flight = self.all.remove(number)?;
        self.queued_bytes -= flight.queued_bytes();
        Some(flight)
    }

    pub(super) fn take(&mut self) -> BTreeMap<RequestNo, InFlight<W>> {
        std::mem::take(self).all
    }

    /// The requests in `range`. Callers must not change `append`, on which `queued_bytes` depends.
    pub(super) fn range_mut(&mut self, range: impl RangeBounds<RequestNo>) -> RangeMut<'_, RequestNo, InFlight<W>> {
        self.all.range_mut(range)
    }

    /// Records the result of an append. Returns the request, if it is still in flight.
    pub(super) fn set_append_result(&mut self, number: RequestNo, append: Append) -> Option<&mut InFlight<W>> {
        let flight = self.all.get_mut(&number)?;
        self.queued_bytes -= flight.queued_bytes();
        flight.append = append;
        Some(flight)
    }

    /// Restores a withdrawn change's own record. Returns whether a [`Filler`] had replaced it.
    pub(super) fn restore_original(&mut self, number: RequestNo) -> bool {
        let Some(flight) = self.all.get_mut(&number) else { return false };
        let Some(Filler::Sent { original }) = flight.filler.take() else { return false };
        self.queued_bytes -= flight.queued_bytes();
        flight.replace_record(original);
        self.queued_bytes += flight.queued_bytes();
        true
    }

    /// Resends the requests in `range` that are due.
    pub(super) fn resend(
        &mut self,
        now_ms: u64,
        range: impl RangeBounds<RequestNo>,
        is_due: impl Fn(RequestNo, &InFlight<W>) -> bool,
        out: &mut Vec<Action<W>>,
    ) {
        for (number, flight) in self.all.range_mut(range).filter(|(number, flight)| is_due(**number, flight)) {
            self.queued_bytes -= flight.queued_bytes();
            out.push(flight.resend(now_ms, *number));
            self.queued_bytes += flight.queued_bytes();
        }
    }
}

impl<W> InFlight<W> {
    fn queued_bytes(&self) -> usize {
        if self.append == Append::Queued { self.record.len() } else { 0 }
    }

    fn replace_record(&mut self, record: Bytes) -> Bytes {
        self.hash = proto::frame::record_hash(&record);
        std::mem::replace(&mut self.record, record)
    }

    fn resend(&mut self, now_ms: u64, number: RequestNo) -> Action<W> {
        if let Some(Filler::Ready(filler)) = &self.filler
            && !matches!(self.append, Append::Done { .. })
        {
            let filler = filler.clone();
            self.filler = Some(Filler::Sent { original: self.replace_record(filler) });
        }
        self.sent_ms = now_ms;
        self.sends += 1;
        self.append = Append::Queued;
        let frame = self.record.clone();
        let journaled = self.entry.all().filter_map(|entry| entry.journaled).collect();
        Action::Send { number, frame, journaled, is_resend: true, is_unordered: false }
    }

    /// When to resend the request. Never while its append is pending, which takes seconds on a slow link. Replies to
    /// earlier requests restart the timer, because the server has yet to reach this one.
    pub(super) fn due_ms(&self, number: RequestNo, top: RequestNo, last_received_ms: u64) -> u64 {
        let quiet_since = if number < top { self.sent_ms } else { self.sent_ms.max(last_received_ms) };
        match self.append {
            Append::Queued => u64::MAX,
            Append::Done { acknowledged_ms, .. } => quiet_since.max(acknowledged_ms) + backoff_ms(self.sends),
            Append::Failed => self.sent_ms + RESEND_FIRST_MS,
        }
    }
}

pub fn backoff_ms(sends: u32) -> u64 {
    (RESEND_FIRST_MS << sends.saturating_sub(1).min(3)).min(RESEND_MAX_MS)
}
