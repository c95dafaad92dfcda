//! A request as the components pass it to each other, from its submission to its result.

use super::attempts::Attempts;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::message::{
    Acked, Attr, Extension, FeedRequest, Op, Outcome, Preflight, Promise, Relocate, Request, SessionOp, Then, Upload,
};
use proto::{Position, RequestNo, SessionId, Time};
use std::collections::BTreeSet;

/// Whoever waits for an answer.
pub(crate) trait Waiter {
    /// Nobody will look at the answer any more.
    fn is_gone(&self) -> bool;

    /// The request has been admitted under this number and waits; its answer comes later.
    fn queued(&mut self, session: SessionId, number: RequestNo);
}

/// A change's place in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Journaled {
    pub file: u32,
    pub entry: u64,
}

impl Journaled {
    /// The file of this process; the others are adopted.
    pub(crate) const OWN_FILE: u32 = 0;

    pub(crate) fn is_adopted(self) -> bool {
        self.file != Journaled::OWN_FILE
    }
}

/// One request on its way.
pub(crate) struct Entry<W> {
    /// `None` for what the core itself sends.
    pub waiter: Option<W>,
    pub op: Op,
    pub extension: Option<Box<Extension>>,
    pub payload: Bytes,
    pub time: Time,
    pub journaled: Option<Journaled>,
    /// For what is written under a lock: valid only in this session, or in one that has reclaimed the lock from it.
    pub only_in: Option<SessionId>,
    /// Whoever asked has been answered already, under a delegation.
    pub is_completed: bool,
    /// That was in the present session.
    pub local: bool,
    /// What was delegated then that it has to do with.
    pub delegations: Vec<Promise>,
    /// It has waited in the server and is entered once more, by another order.
    pub is_retry: bool,
    /// The highest position that had been heard of when it was done.
    pub seen: Option<Position>,
    /// That was in an earlier session.
    pub is_carried_over: bool,
    /// It may have been applied there: see [`Request::done_in`].
    pub done_in: Option<SessionId>,
    pub attempts: Attempts,
    /// A server had acknowledged it before.
    pub is_replay: bool,
    /// Its caller waits for the reply. Until that comes, the next mount must not send it.
    pub is_provisional: bool,
    /// Its caller got an error, so it is never sent again.
    pub is_withdrawn: bool,
    /// The order at its submission, by which its caller knows it. A retry changes `order`.
    pub first_order: u64,
    /// Chunks that this client cannot upload again, as in a restore. The server decides whether they still exist.
    pub uncopied: BTreeSet<ChunkName>,
    /// Rises with each request entered; the log has them in this order.
    pub order: u64,
    pub submitted_ms: u64,
    /// What was entered right behind it and leaves in the same request; they have none of their own.
    pub batched: Vec<Entry<W>>,
}

impl<W> Entry<W> {
    /// A request of the client's own, without a caller.
    pub fn internal(op: Op, now_ms: u64) -> Entry<W> {
        Entry {
            waiter: None,
            op,
            extension: None,
            payload: Bytes::new(),
            time: Time::default(),
            journaled: None,
            only_in: None,
            is_completed: false,
            local: false,
            delegations: Vec::new(),
            is_retry: false,
            seen: None,
            is_carried_over: false,
            done_in: None,
            attempts: Attempts::default(),
            is_replay: false,
            is_provisional: false,
            is_withdrawn: false,
            first_order: 0,
            uncopied: Default::default(),
            order: 0,
            submitted_ms: now_ms,
            batched: Vec::new(),
        }
    }

    /// The entry and those that share its request.
    pub fn all(&self) -> impl Iterator<Item = &Entry<W>> {
        std::iter::once(self).chain(&self.batched)
    }

    /// The same, each for itself.
    pub fn unbatch(mut self) -> impl DoubleEndedIterator<Item = Entry<W>> {
        let then = std::mem::take(&mut self.batched);
        std::iter::once(self).chain(then)
    }

    /// What is sent of it, and its payload. The operations are in there until [`Entry::restore`].
    pub(super) fn request(&mut self, acked: Acked) -> (Request, Bytes) {
        let take_op = |op: &mut Op| std::mem::replace(op, Op::Session(SessionOp::Renew));
        let payload = match self.batched.is_empty() {
            true => self.payload.clone(),
            false => self.all().map(|entry| &entry.payload[..]).collect::<Vec<_>>().concat().into(),
        };
        let then = self.batched.iter_mut().map(|entry| Then {
            time: entry.time,
            op: take_op(&mut entry.op),
            payload_bytes: entry.payload.len() as u32,
        });
        let then = then.collect();
        let seen = self.seen.filter(|_| self.needs_conflict_check());
        let (op, done_in) = (take_op(&mut self.op), self.done_in);
        (Request { acked, time: self.time, op, local: self.local, then, seen, done_in }, payload)
    }

    /// Whether what others have done since may stand in its way: what is entered again. What only adds a name has its program's
    /// attention as long as that waits, and no removal behind it depends on it then.
    fn needs_conflict_check(&self) -> bool {
        let was_completed = self.is_completed || self.journaled.is_some_and(Journaled::is_adopted);
        let adds_name = matches!(self.op, Op::Upload(Upload::Create { .. } | Upload::Link { .. }));
        self.is_carried_over && self.op.outlives_session() && (was_completed || !adds_name)
    }

    pub(super) fn restore(&mut self, request: Request) {
        self.op = request.op;
        for (entry, then) in self.batched.iter_mut().zip(request.then) {
            entry.op = then.op;
        }
    }

    /// Whether it is a change that may meet what others are delegated, and keep later ones behind it.
    pub(super) fn may_queue_on_server(&self) -> bool {
        !self.local && self.op.named().next().is_some()
    }

    /// Whether the caches already show this change, and apply it over the replies that precede it.
    pub(super) fn is_overlaid(&self) -> bool {
        self.local || self.is_completed && !self.is_carried_over
    }

    /// Whether the core retains this request once it is acknowledged with `outcome`.
    pub fn is_retained(&self, outcome: &Outcome) -> bool {
        let is_atime = matches!(self.op, Op::Upload(Upload::Accessed { .. }));
        self.op.outlives_session() && !is_atime && !self.wrote_to_removed_file(outcome)
    }

    /// The copy to retain of a change that was acknowledged with `outcome`.
    pub(super) fn replay_copy(&self, now_ms: u64, outcome: &Outcome) -> Entry<W> {
        let mut op = self.op.clone();
        if let (Op::Upload(Upload::Create { new, .. }), Outcome::Entry(attr)) = (&mut op, outcome) {
            // Later changes and open files use this number.
            new.ino = Some(attr.ino);
        }
        // The copy is bound to no session: a write under a lock was valid when the server acknowledged it.
        Entry {
            payload: self.payload.clone(),
            extension: self.extension.clone(),
            time: self.time,
            journaled: self.journaled,
            seen: self.seen,
            order: self.order,
            attempts: self.attempts.clone(),
            is_completed: true,
            is_replay: true,
            ..Entry::internal(op, now_ms)
        }
    }

    /// Whether the file was removed before this write, which its program considers complete, reached it.
    pub fn wrote_to_removed_file(&self, outcome: &Outcome) -> bool {
        matches!(outcome, Outcome::Entry(Attr { nlink: 0, .. }))
            && is_buffered_write(&self.op)
            && self.journaled.is_some_and(|journaled: Journaled| self.is_completed || journaled.is_adopted())
    }

    /// Whether it must reach the server before the invalidation of `leases` is confirmed.
    pub(super) fn replies_to(&self, leases: &[Promise]) -> bool {
        let Some(Extension::Relocate(Relocate::Preflight(Preflight::Writing(files)))) = self.extension.as_deref()
        else {
            return false;
        };
        files.first().is_some_and(|ino| leases == [Preflight::question(ino.namespace())])
    }

    /// Whether this is a lock or unlock that was completed under a delegation of the present session.
    pub(super) fn is_local_lock(&self) -> bool {
        self.local && matches!(self.op, Op::Lock(_))
    }

    pub(super) fn is_close_report(&self) -> bool {
        matches!(self.extension.as_deref(), Some(Extension::Feed(FeedRequest::Writing { .. })))
    }

    pub(super) fn is_reclaim(&self) -> bool {
        self.waiter.is_none() && matches!(self.extension.as_deref(), Some(Extension::Reclaim(_)))
    }
}

impl<W: Waiter> Entry<W> {
    /// Whether a caller depends on this request.
    pub(super) fn is_wanted(&self) -> bool {
        !is_control(&self.op) && !self.is_close_report() && !self.is_abandoned_view() && !self.op.is_merge()
    }

    /// It is a view that nobody waits for any more.
    pub(super) fn is_abandoned_view(&self) -> bool {
        is_view(self) && self.waiter.as_ref().is_some_and(W::is_gone)
    }
}

/// Whether it is content that was in the buffer: its program was told that it is written.
pub(crate) fn is_buffered_write(op: &Op) -> bool {
    matches!(op, Op::Upload(Upload::Write { reserved: true, .. }))
}

pub(super) fn is_view<W>(entry: &Entry<W>) -> bool {
    matches!(entry.op, Op::View(_))
}

/// Records of the session's own, outside the window; a new session does not need them again.
pub(super) fn is_control(op: &Op) -> bool {
    matches!(
        op,
        Op::Session(
            SessionOp::Renew
                | SessionOp::Confirm { .. }
                | SessionOp::Repeat { .. }
                | SessionOp::Cancel { .. }
                | SessionOp::Undelegated
        )
    )
}
