//! Withdraws a change whose caller got an error.
//!
//! An unsent change is dropped, and one that is queued on the server is cancelled. A change in flight has a number that
//! the server waits for, so a no-op *filler* is resent in its place. The server admits whichever of the two arrives
//! first, and the session survives.
//!
//! The change's result tells its fate: a reply means that it took effect, and `SessionLost` or `Closed` that it may
//! have.

use super::{Action, Core, Entry, Waiter};
use crate::types::CallError;

impl<W: Waiter> Core<W> {
    /// Withdraws the change with this sequence number. Returns whether the producer may hold a copy that Kafka lacks.
    pub(crate) fn withdraw(&mut self, now_ms: u64, first_order: u64, out: &mut Vec<Action<W>>) -> bool {
        let is_live = self.is_live();
        if let Some((entry, ())) = self.queue.extract(|entry| (entry.first_order == first_order).then_some(())).pop() {
            out.push(Action::Done {
                entry: Entry { is_withdrawn: true, ..entry },
                result: Err(CallError::Interrupted),
            });
            self.send_ready(now_ms, out);
            false
        } else if let Some(number) = self.server_queue.withdraw(first_order) {
            if is_live {
                self.cancel(now_ms, number, out);
            }
            false
        } else {
            // The requests of a session that is being replaced are not resent.
            let seal = self.lifecycle.sealer().filter(|_| is_live).map(|(_, seal)| seal);
            self.window.withdraw(first_order, seal)
        }
    }
}
