//! Requests that wait until what others are delegated is given back. They are parked: answered `Waiting` at once, and
//! how they end is a push.
//!
//! * A view is not kept. When nothing stands in its way any more it ends with `Again`, and its client asks again.
//! * A change, or a request about locks, is kept whole and is executed when nothing stands in its way any more, at the end of
//!   the turn that saw to that, at a position of its own. It may meet something else that is delegated by then, and waits on.
//! * Changes of one session that name the same inode stay in order: the later one waits for the earlier one. So a mount does
//!   not answer for a change itself behind one that may have to wait.
//! * Behind a change that is entered again (`tree/replay.rs`) all later changes and views of its session wait: its program has
//!   gone on, and nobody knows what relies on it.
//! * Those that are free go on in the order of their coming.

use super::Machine;
use super::queue::Waiting;
use super::rows::Turn;
use crate::limits::limits;
use proto::message::{Outcome, Promise, Refusal};

impl Machine {
    /// Ends a turn: if something was given back in it, whoever waits for nothing more goes on.
    pub(super) fn go_on(&mut self, turn: &mut Turn) {
        if !self.clients.queue.begin_resuming(&mut self.clients.sessions) {
            return;
        }
        self.clients.end_given_back(turn);
        let (mut from, mut left) = (0, limits().waited_at_once);
        while left > 0
            && let Some(order) = self.clients.queue.next_free(&self.clients.sessions, from)
        {
            let waiting = &self.clients.queue.waiting()[&order];
            let id = waiting.to.session;
            left = left.saturating_sub(waiting.change.as_ref().map_or(1, |change| change.ops().count()));
            // It must not quote what one before it has freed.
            self.clients.uploads.mark_freed(turn, &self.clients.sessions);
            self.go_on_with(turn, order);
            // Unless something is given back by that, it has freed later ones of its session only.
            from = if self.clients.queue.confirm_put_off(turn, &mut self.clients.sessions, id) { 0 } else { order + 1 };
        }
        self.clients.queue.end_resuming(&mut self.clients.sessions, left == 0);
    }

    fn go_on_with(&mut self, turn: &mut Turn, order: u64) {
        let Some(waiting) = self.clients.queue.waiting().get(&order).cloned() else { return };
        let Waiting { to, change, things, .. } = &*waiting;
        let Some(asked) = change else {
            self.clients.sessions.note_asked_again(self.cluster.now(), things);
            self.clients.queue.stop_waiting(order);
            return self.clients.queue.decide(
                turn,
                &mut self.clients.sessions,
                to.session,
                to.number,
                Err(Refusal::Again),
                &[],
            );
        };
        if !asked.is_barrier() {
            self.clients.sessions.note_contended(self.cluster.now(), things);
        }
        // The frame's number above it is never reached: a change takes more than four of the bytes that may wait.
        turn.ctx.at.index += 1;
        self.prepare(turn, to.session, asked);
        match self.execute_or_wait(turn, *to, asked, false) {
            // For others' locks from now on.
            Ok((Ok(Outcome::Waiting), _)) => self.clients.queue.stop_waiting(order),
            Ok((result, _)) => {
                self.clients.queue.stop_waiting(order);
                let changes = self.clients.queue.break_changed(turn, &mut self.clients.sessions, to.session);
                if !turn.results.made.is_empty() {
                    let made = turn.results.made.clone();
                    let granted = self.clients.sessions.grant(turn, to.session, made);
                    self.clients.delegate(turn, to.session, &granted);
                }
                let shown: Vec<Promise> = turn.results.reads.iter().copied().chain(changes).collect();
                self.clients.queue.decide(turn, &mut self.clients.sessions, to.session, to.number, result, &shown);
            }
            Err(things) => {
                self.clients.sessions.note_contended(self.cluster.now(), &things);
                self.clients.bursts.recall_for(turn, &mut self.clients.sessions, to.session, asked, &things);
                self.clients.queue.wait_again(order, things);
            }
        }
    }
}
