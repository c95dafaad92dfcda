//! Serves views of a directory that a burst is filling, without recalling its delegation.
//!
//! * Each view sends the holder a flush request and runs when that is confirmed, so it sees every change that was
//!   complete when it arrived. To the reader it is a slow reply that grants no lease on anything delegated.
//! * A reply must not reflect its session's later changes. If one comes first, the reader asks again.
//! * If that keeps happening, or the holder does not confirm in time, the view waits for an ordinary recall.

use super::Machine;
use super::queue::DeferredView;
use super::rows::Turn;
use bytes::Bytes;
use proto::message::Refusal;
use std::collections::BTreeSet;

impl Machine {
    /// Runs after each frame and before queued changes, because a reply carries the position of the frame's start.
    pub(super) fn serve_flushed(&mut self, turn: &mut Turn) {
        let now = turn.ctx.now;
        let due = self.clients.flushes.take_due(&self.clients.sessions, now);
        for view in due {
            let (id, is_flushed) = (
                view.to.session,
                now < view.deadline && self.clients.queue.can_flush(&self.clients.sessions, view.holder),
            );
            let may_retry = self.clients.flushes.may_retry(id);
            if is_flushed && !view.is_overtaken {
                self.clients.flushes.reset_retries(id);
                self.serve_view(turn, view);
            } else if is_flushed && may_retry {
                turn.results.touch_nothing();
                self.clients.answer(turn, view.to, Err(Refusal::Again), Bytes::new(), false);
            } else {
                self.clients.recall_instead(turn, view);
            }
        }
    }

    fn serve_view(&mut self, turn: &mut Turn, DeferredView { to, mut asked, repeat, holder, .. }: DeferredView) {
        asked.flushed = Some(holder);
        turn.ctx.at.index += 1;
        self.prepare(turn, to.session, &asked);
        match self.execute_or_wait(turn, to, &asked, repeat) {
            Ok((result, payload)) => self.clients.answer(turn, to, result, payload, false),
            Err(leases) => self.clients.wait(turn, to, asked, leases, BTreeSet::new()),
        }
    }
}
