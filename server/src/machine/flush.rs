//! Serves views of a directory that a burst is filling, without recalling its delegation.
//!
//! * Each view sends the holder a flush request and runs when that is confirmed, so it sees every change that was
//!   complete when it arrived. To the reader it is a slow reply that grants no lease on anything delegated.
//! * A reply must not reflect its session's later changes. If one comes first, the reader asks again.
//! * If that keeps happening, or the holder does not confirm in time, the view waits for an ordinary recall.

use super::Machine;
use super::command::{Asked, Command};
use super::queue::DeferredView;
use super::rows::Turn;
use super::sessions::To;
use bytes::Bytes;
use proto::message::{Op, Promise, Refusal, View};
use std::collections::BTreeSet;

const FLUSH_TIMEOUT_MS: u64 = 1_500;
const MAX_NAMES: usize = 512;

impl Machine {
    /// Handles a request that has met these delegations of other sessions.
    pub(super) fn flush_or_wait(
        &mut self,
        turn: &mut Turn,
        to: To,
        mut asked: Asked,
        repeat: bool,
        mut leases: BTreeSet<Promise>,
    ) {
        let busy = leases.iter().find_map(|lease| {
            Some((*lease, self.clients.bursts.busy_holder(&self.clients.sessions, &self.clients.queue, lease)?))
        });
        if let Some((dir, holder)) = busy.filter(|_| may_defer(&asked) && self.clients.flushes.can_defer()) {
            // The reader gets leases on idle directories and on the files that it opens, so those are recalled first.
            let opens = matches!(asked.op(), Some(Op::View(View::Extents { .. })));
            leases.retain(|lease| match lease {
                Promise::Dir(_) => {
                    self.clients.bursts.busy_holder(&self.clients.sessions, &self.clients.queue, lease) != Some(holder)
                }
                _ => opens || !self.clients.sessions.keeps_delegation(holder, lease),
            });
            if leases.is_empty() {
                turn.results.touch_nothing();
                self.clients.sessions.revoke(turn, holder, Vec::new(), BTreeSet::new());
                asked.own_payloads();
                let flush = self.clients.sessions.live()[&holder].pushed;
                let deadline = self.cluster.now().plus_ms(FLUSH_TIMEOUT_MS);
                let view = DeferredView { to, asked, repeat, dir, holder, flush, deadline, is_overtaken: false };
                self.clients.flushes.defer(view);
                return;
            }
        }
        self.wait(turn, to, asked, leases, BTreeSet::new());
    }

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
                self.answer(turn, view.to, Err(Refusal::Again), Bytes::new(), false);
            } else {
                self.recall_instead(turn, view);
            }
        }
    }

    fn serve_view(&mut self, turn: &mut Turn, DeferredView { to, mut asked, repeat, holder, .. }: DeferredView) {
        asked.flushed = Some(holder);
        turn.ctx.at.index += 1;
        self.prepare(turn, to.session, &asked);
        match self.execute_or_wait(turn, to, &asked, repeat) {
            Ok((result, payload)) => self.answer(turn, to, result, payload, false),
            Err(leases) => self.wait(turn, to, asked, leases, BTreeSet::new()),
        }
    }

    fn recall_instead(&mut self, turn: &mut Turn, DeferredView { to, asked, dir, .. }: DeferredView) {
        let mut leases = BTreeSet::from([dir]);
        self.clients.sessions.forfeit_lapsed(self.cluster.now(), &leases);
        leases.retain(|lease| self.clients.sessions.is_delegated_to_other(lease, to.session));
        self.clients.bursts.keep_shared(&leases, None, self.cluster.now());
        if leases.is_empty() {
            self.clients.queue.resume_soon();
        }
        self.wait(turn, to, asked, leases, BTreeSet::new());
    }
}

fn may_defer(asked: &Asked) -> bool {
    let is_small_view = match &asked.command {
        Command::Op(Op::View(View::Lookups { names, .. }), None) => names.len() <= MAX_NAMES,
        command => matches!(command, Command::Op(Op::View(_), None)),
    };
    is_small_view && asked.payload.is_empty()
}
