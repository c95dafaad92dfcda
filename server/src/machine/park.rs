//! Requests that wait in the machine. One is admitted, answered with `Waiting` at once, and *parked*
//! until its time comes, its client cancels it or its session ends. How it ends is a push of its
//! own, held as every answer is until others have confirmed what it could show, and said again
//! until its client confirms it.
//!
//! What a request waits for decides when that is; here is only that it waits.

use super::Machine;
use super::queue::Parked;
use super::rows::Turn;
use proto::message::Refusal;
use proto::planted::{Bug, planted};
use proto::{RequestNo, SessionId};

impl Machine {
    /// Its client gives up. If the request has ended already, that outcome stands.
    pub(super) fn cancel(&mut self, turn: &mut Turn, id: SessionId, number: RequestNo) {
        let Some(what) = self.clients.queue.parked().get(&(id, number)).copied() else { return };
        match what {
            Parked::Lock(_) if planted(Bug::CancelForgotten) => {}
            Parked::Lock(ino) => self.clients.locks.stop_waiting_for_lock(ino, id, number),
            Parked::Delegation(order) => self.clients.queue.stop_waiting(order),
        }
        self.clients.queue.decide(turn, &mut self.clients.sessions, id, number, Err(Refusal::Cancelled), &[]);
        self.clients.queue.confirm_put_off(turn, &mut self.clients.sessions, id);
    }
}
