//! Requests that have been admitted and wait in the machine: how they end is told by a push.

use super::window::MAX_AHEAD;
use super::{Action, Core, Entry, Waiter};
use bytes::Bytes;
use proto::message::{Answer, Op, Outcome, Refusal, SessionOp};
use proto::planted::{Bug, planted};
use proto::{Position, PushNo, RequestNo};

/// What is entered again waits in the machine for all that stands before it, which ends the session where more than 1024 requests
/// wait, or too many bytes. So while this many do, no more of it is sent; what is under way by then comes on top.
const PARKED_BEFORE_AGAIN: usize = 128;
const PARKED_BYTES_BEFORE_AGAIN: usize = 1 << 20;
const _: () = assert!(PARKED_BEFORE_AGAIN as u64 + MAX_AHEAD < 1024);

impl<W: Waiter> Core<W> {
    /// All that waits in the machine.
    pub(super) fn parked(&self) -> impl Iterator<Item = &Entry<W>> {
        self.parked.values().flat_map(Entry::all)
    }

    /// The changes among that, without whoever waits for a lock.
    pub(super) fn parked_changes(&self) -> impl Iterator<Item = &Entry<W>> {
        self.parked().filter(|entry| entry.op.outlives_session())
    }

    /// Whether this change, entered now, may be parked behind an earlier one ([`Op::named`]). Then it must not be answered here:
    /// its place would be given back while it waits, and others come first.
    pub(crate) fn may_park_behind(&mut self, op: &Op) -> bool {
        if !self.may_have_asked || planted(Bug::AnsweredBehindParked) {
            return false;
        }
        let mut has_asked = false;
        let mut earlier = self.unanswered().filter(|entry| entry.may_be_parked()).inspect(|_| has_asked = true);
        let is_behind = earlier.any(|entry| entry.op.named().any(|one| op.named().any(|other| one == other)));
        drop(earlier);
        self.may_have_asked = has_asked;
        is_behind
    }

    /// Whether what is to be sent next is entered again, and too much waits already.
    pub(super) fn holds_again(&self) -> bool {
        // Not who waits for a lock: that may be for one whose end stands in this very line.
        self.queue.front().is_some_and(|entry| entry.of_earlier)
            && (self.parked_changes().count() >= PARKED_BEFORE_AGAIN
                || self.parked_changes().map(|entry| entry.payload.len()).sum::<usize>() >= PARKED_BYTES_BEFORE_AGAIN)
    }

    /// The request waits.
    pub(super) fn park(&mut self, number: RequestNo, mut entry: Entry<W>) {
        if let (Some(waiter), Some(session)) = (&mut entry.waiter, self.session()) {
            waiter.parked(session, number);
        }
        self.parked.insert(number, entry);
    }

    /// A request that waited has ended, as this push says.
    pub(super) fn outcome(
        &mut self,
        now_ms: u64,
        (pushed, at): (PushNo, Position),
        number: RequestNo,
        result: Result<Outcome, Refusal>,
        out: &mut Vec<Action<W>>,
    ) {
        if result == Err(Refusal::NotDelegated) {
            // As when an answer says so: it is among what is entered again.
            return self.ended(now_ms, out);
        }
        if self.window.hash(number).is_some() {
            // Its answer is lost or late. The server forgets the outcome when it is confirmed, so it cannot wait for that.
            self.answer(now_ms, number, Answer::bare(at, pushed, Ok(Outcome::Waiting)), Bytes::new(), out);
        }
        let Some(entry) = self.parked.remove(&number) else { return };
        match result {
            Err(Refusal::Again) => self.queue.retry(entry, self.session(), out),
            _ => self.finish(now_ms, entry, Answer::bare(at, PushNo(0), result), Bytes::new(), out),
        }
        self.pump(now_ms, out);
    }

    /// Asks the server to let a waiting request end.
    pub(crate) fn cancel(&mut self, now_ms: u64, number: RequestNo, out: &mut Vec<Action<W>>) {
        if self.parked.contains_key(&number) {
            self.upkeep(now_ms, SessionOp::Cancel { number }, out);
        }
    }
}
