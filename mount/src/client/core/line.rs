//! The line of what waits to be sent: for a session, for the window, and for the log to tell of what was sent before.
//!
//! Changes leave in the order in which they were entered. They have mostly been answered here, and may wait for long on a
//! slow link; somebody waits for a view. So that goes before all that waits, unless some of it concerns what it looks at. Its
//! answer shows none of what waits then, and its order says so: what has a higher one is put over the answer, as over that of a
//! view which was entered before.

use super::acks::MAX_AHEAD;
use super::entry::{is_upkeep, is_view};
use super::flight::{Append, Flight, RESEND_FIRST_MS};
use super::{Action, Core, Entry, MAX_WRITTEN_WAITING, Waiter, gather, is_written};
use crate::client::types::{CallError, MAX_WAITING};
use proto::Ino;
use proto::message::{Acked, Envelope, Op, SessionOp, Upload, View};
use proto::planted::{Bug, planted};
use std::slice;

impl<W: Waiter> Core<W> {
    /// Whether one more may wait. While nothing can be sent, views stay in the line that nobody waits for any more.
    pub(super) fn has_room_for(&mut self, op: &Op) -> bool {
        let most = if is_written(op) { MAX_WRITTEN_WAITING } else { MAX_WAITING };
        if self.waiting.len() >= most {
            self.waiting.retain(|entry| !entry.is_moot());
        }
        self.waiting.len() < most
    }

    /// Lets an entry wait: a view before changes that it may go before, all else behind everything.
    pub(super) fn line_up(&mut self, mut entry: Entry<W>) {
        match self.place_ahead(&entry.op) {
            Some(place) => {
                entry.order = self.order_ahead();
                self.waiting.insert(place, entry);
            }
            None => {
                self.hurry_for(&entry);
                self.waiting.push_back(entry);
            }
        }
    }

    /// The order of what is sent before all changes that wait, behind all that was sent.
    pub(super) fn order_ahead(&self) -> u64 {
        let first = self.waiting.iter().find(|entry| !is_view(entry)).map_or(u64::MAX, |entry| entry.order);
        self.ordered.numbered().min(first.saturating_sub(1))
    }

    /// Where a view is put that goes before something, behind other views that do.
    fn place_ahead(&self, op: &Op) -> Option<usize> {
        let Op::View(view) = op else { return None };
        let place = self.waiting.iter().position(|entry| !is_view(entry))?;
        // The caches cannot apply a replayed change over a reply that lacks it.
        let inos = looked_at(view).filter(|_| !self.is_replaying())?;
        let is_concerned = |entry: &Entry<W>| inos.iter().any(|ino| concerns(&entry.op, *ino));
        let is_free = !self.waiting.iter().any(is_concerned) || planted(Bug::ViewOvertakesAll);
        is_free.then_some(place)
    }

    /// Numbers and sends what the window has room for.
    pub(super) fn pump(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if self.waits_in_crowd(now_ms) {
            return;
        }
        while self.is_live()
            && !self.is_reclaiming()
            && !self.gathers(now_ms)
            && !self.holds_again()
            && !self.waits_for_disk()
            && (self.is_window_open() || self.owes_word())
            && (self.flight.have_room() || self.waiting.front().is_some_and(is_view))
            && self.next.0 - self.acks.floor().0 <= MAX_AHEAD
        {
            if !self.wants_content().is_empty() {
                return out.push(Action::WantContent);
            }
            let Some(entry) = self.waiting.pop_front() else { return };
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
        let fits = |limit: usize| self.waiting.front().is_some_and(is_view) || bytes() < limit;
        self.ordinary < self.limits.window && self.limits.window_bytes.is_none_or(fits)
    }

    /// Whether what waits first stands before something that the server waits for, and others with it: answers that fill the
    /// window may be held until that comes, so it does not wait for the window.
    fn owes_word(&self) -> bool {
        self.waiting.front().is_some_and(|entry| entry.order <= self.owed)
    }

    /// Sends what the core itself has to say, beyond the window.
    pub(super) fn upkeep(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) {
        self.number(now_ms, Entry::own(Op::Session(op), now_ms), out);
    }

    /// The same behind all that has been entered.
    pub(super) fn behind(&mut self, now_ms: u64, op: SessionOp, out: &mut Vec<Action<W>>) -> u64 {
        self.entered += 1;
        self.owed = self.entered;
        self.waiting.push_back(Entry { order: self.entered, ..Entry::own(Op::Session(op), now_ms) });
        self.pump(now_ms, out);
        self.entered
    }

    /// Gives the next number to an entry and sends it.
    pub(super) fn number(&mut self, now_ms: u64, mut entry: Entry<W>, out: &mut Vec<Action<W>>) {
        let Some((session, seal)) = self.lifecycle.sealer() else {
            return self.waiting.push_front(entry);
        };
        let number = self.next;
        let acked: Acked = self.acks.tell(number);
        gather::join(&mut entry, &mut self.waiting);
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
        entry.all().for_each(|entry| self.ordered.number(entry));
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

/// What a view looks at; of what is in a directory it tells as well, and what waits of that is put over it. `None`
/// goes before nothing: what is used depends on everything.
fn looked_at(view: &View) -> Option<&[Ino]> {
    match view {
        View::Lookup { dir, .. }
        | View::Lookups { dir, .. }
        | View::Readdir { dir, .. }
        | View::Fingerprints { dir, .. } => Some(slice::from_ref(dir)),
        View::Walk { dirs, .. } => Some(dirs),
        View::Getattr { ino } | View::Readlink { ino } | View::Xattrs { ino } | View::Extents { ino, .. } => {
            Some(slice::from_ref(ino))
        }
        View::Statfs => None,
    }
}

/// Whether a request makes this inode, may free it, or changes it, its content or its entries.
fn concerns(op: &Op, ino: Ino) -> bool {
    match op {
        // A copy leaves its source as it is.
        Op::Upload(Upload::Clone { to, .. }) => *to == ino,
        Op::Session(SessionOp::Release { inos }) => inos.contains(&ino),
        _ => op.named().any(|named| named == ino),
    }
}
