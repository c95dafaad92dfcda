//! Serves views of a directory that a burst is filling, without recalling its delegation.
//!
//! * Each view sends the holder a flush request and runs when that is confirmed, so it sees every change that was
//!   complete when it arrived. To the reader it is a slow reply that grants no lease on anything delegated.
//! * A reply must not reflect its session's later changes. If one comes first, the reader asks again.
//! * If that keeps happening, or the holder does not confirm in time, the view waits for an ordinary recall.

use super::Machine;
use super::command::{Asked, Command};
use super::rows::Turn;
use super::sessions::{To, Word};
use bytes::Bytes;
use proto::message::{Op, Promise, Refusal, Upload, View};
use proto::{LogTime, PushNo, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const FLUSH_TIMEOUT_MS: u64 = 1_500;
const MAX_RETRIES: u32 = 3;
/// Further or larger views recall instead.
const MAX_VIEWS: usize = 512;
const MAX_NAMES: usize = 512;

/// The views that wait for a flush.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Flushes {
    views: BTreeMap<(SessionId, RequestNo), DeferredView>,
    /// How often in a row each session's changes have overtaken its views.
    retries: BTreeMap<SessionId, u32>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct DeferredView {
    pub to: To,
    pub asked: Asked,
    pub repeat: bool,
    pub dir: Promise,
    pub holder: SessionId,
    pub flush: PushNo,
    pub deadline: LogTime,
    pub is_overtaken: bool,
}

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
        let busy = leases.iter().find_map(|lease| Some((*lease, self.busy_holder(lease)?)));
        if let Some((dir, holder)) = busy.filter(|_| may_defer(&asked) && self.can_defer()) {
            // The reader gets leases on idle directories and on the files that it opens, so those are recalled first.
            let opens = matches!(asked.op(), Some(Op::View(View::Extents { .. })));
            leases.retain(|lease| match lease {
                Promise::Dir(_) => self.busy_holder(lease) != Some(holder),
                _ => opens || !self.clients.sessions.keeps_delegation(holder, lease),
            });
            if leases.is_empty() {
                turn.results.touch_nothing();
                self.clients.sessions.revoke(turn, holder, Vec::new(), BTreeSet::new());
                asked.own_payloads();
                let flush = self.clients.sessions.live()[&holder].pushed;
                let deadline = self.cluster.now().plus_ms(FLUSH_TIMEOUT_MS);
                let view = DeferredView { to, asked, repeat, dir, holder, flush, deadline, is_overtaken: false };
                self.defer(view);
                return;
            }
        }
        self.wait(turn, to, asked, leases, BTreeSet::new());
    }

    /// Runs after each frame and before queued changes, because a reply carries the position of the frame's start.
    pub(super) fn serve_flushed(&mut self, turn: &mut Turn) {
        let now = turn.ctx.now;
        let due = self.take_due(now);
        for view in due {
            let (id, is_flushed) = (view.to.session, now < view.deadline && self.can_flush(view.holder));
            let may_retry = self.may_retry(id);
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
            self.resume_soon();
        }
        self.wait(turn, to, asked, leases, BTreeSet::new());
    }

    fn busy_holder(&self, lease: &Promise) -> Option<SessionId> {
        let Promise::Dir(dir) = lease else { return None };
        self.clients.sessions.delegated().holder(lease).filter(|holder| {
            self.clients.bursts.is_busy(*dir, *holder)
                && self.clients.sessions.keeps_delegation(*holder, lease)
                && self.can_flush(*holder)
        })
    }

    /// Whether the session's locally completed changes take effect as soon as they are in the log.
    fn can_flush(&self, id: SessionId) -> bool {
        self.clients.sessions.live().get(&id).is_some_and(|session| session.delegations.word == Word::All)
            && !self.has_waiting_again(id)
    }

    /// Removes the reads whose flush is confirmed or overdue, and returns those of live sessions.
    fn take_due(&mut self, now: LogTime) -> Vec<DeferredView> {
        let sessions = self.clients.sessions.live();
        let due = self.clients.flushes.views.extract_if(.., |_, view| {
            now >= view.deadline
                || sessions.get(&view.holder).is_none_or(|holder| !holder.pending.contains_key(&view.flush))
        });
        Vec::from_iter(due.map(|(_, view)| view).filter(|view| sessions.contains_key(&view.to.session)))
    }

    fn may_retry(&self, id: SessionId) -> bool {
        self.clients.flushes.retries.get(&id).is_none_or(|retries| *retries <= MAX_RETRIES)
    }

    fn can_defer(&self) -> bool {
        self.clients.flushes.views.len() < MAX_VIEWS
    }

    fn defer(&mut self, view: DeferredView) {
        self.clients.flushes.views.insert((view.to.session, view.to.number), view);
    }
}

impl Flushes {
    pub fn contains(&self, to: To) -> bool {
        self.views.contains_key(&(to.session, to.number))
    }

    /// Called after each executed request.
    pub fn track(&mut self, id: SessionId, op: &Op) {
        if op.outlives_session() && !matches!(op, Op::Upload(Upload::Accessed { .. })) {
            let mut is_first = false;
            for (_, view) in self.views.range_mut((id, RequestNo(0))..=(id, RequestNo(u64::MAX))) {
                is_first |= !std::mem::replace(&mut view.is_overtaken, true);
            }
            if is_first {
                *self.retries.entry(id).or_default() += 1;
            }
        }
    }

    pub fn reset_retries(&mut self, id: SessionId) {
        self.retries.remove(&id);
    }
}

fn may_defer(asked: &Asked) -> bool {
    let is_small_view = match &asked.command {
        Command::Op(Op::View(View::Lookups { names, .. }), None) => names.len() <= MAX_NAMES,
        command => matches!(command, Command::Op(Op::View(_), None)),
    };
    is_small_view && asked.payload.is_empty()
}
