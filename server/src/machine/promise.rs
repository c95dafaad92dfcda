//! Promises, the pushes that break them, and the answers that wait for those.
//!
//! A change is applied at once, but no answer that depends on what has changed
//! leaves, to anyone but the push's addressee, before every session that relied on
//! it has confirmed its push, has ended, or could no longer rely on anything
//! because its lease is over. An answer is computed at its place in the log, then
//! held, never computed again.
//!
//! A push waits for confirmation under everything that its record changed, not only
//! under what its addressee had been promised: an inode's attributes may be covered
//! by one thing before a change and by another after it.

use super::Machine;
use super::rows::Turn;
use super::sessions::To;
use bytes::Bytes;
use proto::message::{Outcome, Refusal};
use proto::planted::{Bug, planted};

impl Machine {
    /// Ends a request's turn: breaks others' promises, grants new ones, and answers
    /// now or when it may. What a repeat must hear again is remembered.
    pub(super) fn answer(
        &mut self,
        turn: &mut Turn,
        to: To,
        result: Result<Outcome, Refusal>,
        payload: Bytes,
        remember: bool,
    ) {
        let changes = self.clients.queue.break_changed(turn, &mut self.clients.sessions, to.session);
        let mut waits = self.clients.sessions.waits(&turn.results.reads, to.session);
        waits.extend(self.clients.sessions.waits(&changes, to.session));
        if planted(Bug::ViewBeforeConfirmed) && !remember {
            waits.clear();
        }
        let grants = std::mem::take(&mut turn.results.grants);
        let granted = self.clients.sessions.grant(turn, to.session, grants);
        let delegated = self.delegate(turn, to.session, &granted);
        let answer = self.clients.sessions.compose_answer(&turn.ctx, to, result, granted, delegated, remember);
        self.clients.sessions.hold_or_send(&mut turn.results, to, answer, payload, waits);
    }
}
