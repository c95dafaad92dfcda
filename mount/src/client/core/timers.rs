//! What comes due by time alone: requests that are sent again, and the records that keep a session alive.

use super::entry::is_upkeep;
use super::flight::Flight;
use super::lifecycle::Phase;
use super::{Action, Core, Waiter};
use proto::RequestNo;
use proto::message::{Op, SessionOp};
use proto::planted::{Bug, planted};

impl<W: Waiter> Core<W> {
    pub(super) fn resend_due(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let top = self.acks.top();
        if planted(Bug::ResendRenumbered) {
            let due = |(number, flight): &(&RequestNo, &Flight<W>)| {
                now_ms >= flight.due_ms(**number, top, self.liveness.heard_ms())
            };
            let due: Vec<RequestNo> = self.flight.iter().filter(due).map(|(number, _)| *number).collect();
            for number in due {
                if let Some(flight) = self.flight.remove(&number) {
                    self.ordinary -= usize::from(!is_upkeep(&flight.entry.op));
                    self.number(now_ms, flight.entry, out);
                }
            }
            return;
        }
        let heard_ms = self.liveness.heard_ms();
        self.flight.send_again(now_ms, .., |number, flight| now_ms >= flight.due_ms(number, top, heard_ms), out);
    }

    pub(super) fn renew(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if now_ms < self.renewal_ms().min(self.query_due_ms()) {
            return;
        }
        if !self.is_renewing() {
            let query = self.retained.query(now_ms);
            self.send_renewal(now_ms, query, out);
        }
    }

    pub(super) fn is_renewing(&self) -> bool {
        self.flight.values().any(|flight| matches!(flight.entry.op, Op::Session(SessionOp::Renew)))
    }

    /// When the next renewal is due if nothing else is sent before.
    pub(super) fn renewal_ms(&self) -> u64 {
        self.renewals.due_ms(self.promises.last_used_ms())
    }

    pub(super) fn next_deadline_ms(&self) -> u64 {
        let mut next = self.liveness.deadline_ms(self.lifecycle.phase());
        match self.lifecycle.phase() {
            Phase::Login | Phase::Closed => {}
            Phase::Opening { .. } => {
                next = next.min(self.lifecycle.resend_due_ms());
            }
            Phase::Live => {
                let top = self.acks.top();
                for (number, flight) in self.flight.iter() {
                    next = next.min(flight.due_ms(*number, top, self.liveness.heard_ms()));
                }
                next = next.min(self.pushes.deadline_ms().unwrap_or(u64::MAX));
                next = next.min(self.kernel.deadline_ms().unwrap_or(u64::MAX));
                next = next.min(self.flush_due_ms().unwrap_or(u64::MAX));
                if self.pushes.wait_for_journals() {
                    next = next.min(self.again.adopting_until_ms().unwrap_or(u64::MAX));
                }
                next = next.min(self.queue.deadline_ms());
                if !self.is_renewing() {
                    next = next.min(self.renewal_ms()).min(self.query_due_ms());
                }
            }
        }
        next
    }
}
