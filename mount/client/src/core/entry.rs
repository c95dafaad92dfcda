//! A request as the components pass it to each other, from its submission to its result.

use super::attempts::Attempts;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::message::{
    AccountRequest, Acked, Assumptions, Attr, BatchedChange, Extension, FeedRequest, HistoryRequest, Lease, Op,
    Outcome, Overwrite, Preflight, Relocate, Request, SessionOp, Upload, View,
};
use proto::{Position, RequestNo, SessionId, Time};
use std::collections::BTreeSet;

/// The caller that waits for a request's result.
pub(crate) trait Waiter {
    /// Whether the caller has given up.
    fn is_gone(&self) -> bool;

    /// The server has queued the request under this number, and sends its result later.
    fn queued(&mut self, session: SessionId, number: RequestNo);
}

/// A change's place in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Journaled {
    pub file: u32,
    pub entry: u64,
}

impl Journaled {
    /// The number of this process's journal file. Other numbers are orphaned journals that it replays.
    pub(crate) const OWN_FILE: u32 = 0;

    pub(crate) fn is_adopted(self) -> bool {
        self.file != Journaled::OWN_FILE
    }
}

/// A pending request.
pub(crate) struct Entry<W> {
    /// `None` for the client's internal requests.
    pub waiter: Option<W>,
    pub op: Op,
    pub extension: Option<Box<Extension>>,
    pub assumes: Option<Box<Assumptions>>,
    pub payload: Bytes,
    pub time: Time,
    pub journaled: Option<Journaled>,
    /// Binds a write under a lock to this session, or to a later one that has reclaimed the lock.
    pub only_in: Option<SessionId>,
    /// The caller was already told of success, usually under a delegation.
    pub is_completed: bool,
    /// The request was completed under a delegation of the current session.
    pub local: bool,
    /// The delegations under which the request was completed.
    pub delegations: Vec<Lease>,
    /// The server has declined to execute the request, which is queued again with a new sequence number.
    pub is_retry: bool,
    /// The highest log position that the client had seen when the change was made.
    pub seen: Option<Position>,
    /// The request was made in an earlier session.
    pub is_carried_over: bool,
    /// An earlier session that may have applied the change; see [`Request::done_in`].
    pub done_in: Option<SessionId>,
    /// See [`Request::lender`].
    pub lender: Option<SessionId>,
    pub attempts: Attempts,
    /// A server had acknowledged the change before.
    pub is_replay: bool,
    /// For a retained change to an open file, the size that the file had before.
    pub size_before: Option<u64>,
    /// The caller waits for the reply. Until that arrives, the next mount must not replay the change.
    pub is_provisional: bool,
    /// The caller got an error, so the change is never sent again.
    pub is_withdrawn: bool,
    /// The sequence number at submission, by which the caller identifies the request. A retry changes only `order`.
    pub first_order: u64,
    /// Chunks that this client cannot upload again, as in a restore. The server decides whether they still exist.
    pub uncopied: BTreeSet<ChunkName>,
    /// The sequence number within this client. The log has the requests in this order.
    pub order: u64,
    pub submitted_ms: u64,
    /// The largest [batch](super::joined) that the request may be part of. 0 unless a job has declared it independent.
    pub max_joined: usize,
    /// Later requests that share this one's frame and number.
    pub batched: Vec<Entry<W>>,
}

impl<W> Entry<W> {
    /// A request without a caller.
    pub fn internal(op: Op, now_ms: u64) -> Entry<W> {
        Entry {
            waiter: None,
            op,
            extension: None,
            assumes: None,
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
            lender: None,
            attempts: Attempts::default(),
            is_replay: false,
            size_before: None,
            is_provisional: false,
            is_withdrawn: false,
            first_order: 0,
            uncopied: Default::default(),
            order: 0,
            submitted_ms: now_ms,
            max_joined: 0,
            batched: Vec::new(),
        }
    }

    /// The entry and those that share its request.
    pub fn all(&self) -> impl Iterator<Item = &Entry<W>> {
        std::iter::once(self).chain(&self.batched)
    }

    /// Splits a batch into its entries.
    pub fn unbatch(mut self) -> impl DoubleEndedIterator<Item = Entry<W>> {
        let then = std::mem::take(&mut self.batched);
        std::iter::once(self).chain(then)
    }

    /// Builds the wire request and its payload. Moves the operations into it until [`Entry::restore`].
    pub(super) fn request(&mut self, acked: Acked) -> (Request, Bytes) {
        let take_op = |op: &mut Op| std::mem::replace(op, Op::Session(SessionOp::Renew));
        let payload = self.all_payloads();
        let then = self.batched.iter_mut().map(|entry| BatchedChange {
            time: entry.time,
            op: take_op(&mut entry.op),
            payload_bytes: entry.payload.len() as u32,
        });
        let then = then.collect();
        let seen = self.seen.filter(|_| self.needs_conflict_check());
        let (op, done_in) = (take_op(&mut self.op), self.done_in);
        let assumes = self.assumes.clone();
        let request = Request {
            acked,
            time: self.time,
            op,
            local: self.local,
            then,
            seen,
            done_in,
            lender: self.lender,
            assumes,
            may_be_early: false,
        };
        (request, payload)
    }

    pub(super) fn all_payloads(&self) -> Bytes {
        match self.batched.is_empty() {
            true => self.payload.clone(),
            false => self.all().map(|entry| &entry.payload[..]).collect::<Vec<_>>().concat().into(),
        }
    }

    /// Whether the server must check a carried-over change against other clients' later changes. A create or link whose
    /// caller still waits is exempt if it replaces nothing: the caller sees any error, and no later removal depends on it.
    fn needs_conflict_check(&self) -> bool {
        let was_completed = self.is_completed || self.journaled.is_some_and(Journaled::is_adopted);
        let adds_name = match self.extension.as_deref() {
            Some(Extension::Publish(publish)) if publish.overwrite != Overwrite::Never => false,
            _ => matches!(self.op, Op::Upload(Upload::Create { .. } | Upload::Link { .. })),
        };
        self.is_carried_over && self.op.outlives_session() && (was_completed || !adds_name)
    }

    /// Takes back the operations that [`Entry::request`] moved into `request`.
    pub(super) fn restore(&mut self, request: Request) {
        self.op = request.op;
        for (entry, then) in self.batched.iter_mut().zip(request.then) {
            entry.op = then.op;
        }
    }

    /// Whether this change may wait on the server for another session's delegation, and block later changes.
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
        if let (Op::Upload(Upload::Create { new, .. }), Outcome::Entry(attr) | Outcome::Renamed { moved: attr, .. }) =
            (&mut op, outcome)
        {
            // Later changes and open files use this number.
            new.ino = Some(attr.ino);
        }
        let mut assumes = self.assumes.clone();
        // The guards held when the server acknowledged the change. A second check keeps data only from a deletion.
        if let Some(assumes) = &mut assumes
            && !matches!(op, Op::Delete(_))
        {
            assumes.guards.clear();
        }
        // The copy is bound to no session: a write under a lock was valid when the server acknowledged it.
        Entry {
            payload: self.payload.clone(),
            extension: self.extension.clone(),
            assumes,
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

    /// Whether this request must reach the server before the invalidation of `leases` is confirmed.
    pub(super) fn replies_to(&self, leases: &[Lease]) -> bool {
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

    pub(super) fn is_size_query(&self) -> bool {
        self.waiter.is_none() && matches!(self.op, Op::View(View::Getattr { .. }))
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

    /// Whether this is a metadata read whose caller has given up.
    pub(super) fn is_abandoned_view(&self) -> bool {
        is_view(self) && self.waiter.as_ref().is_some_and(W::is_gone)
    }

    /// Whether the request must not be sent any more. A job that was cancelled leaves thousands of them.
    pub(super) fn is_dropped(&self) -> bool {
        let is_cancelled = self.max_joined > 0 && self.waiter.as_ref().is_some_and(W::is_gone);
        self.is_withdrawn || is_cancelled || self.is_abandoned_view()
    }
}

/// Whether this write comes from the write buffer, so that its program was already told of success.
pub(crate) fn is_buffered_write(op: &Op) -> bool {
    matches!(op, Op::Upload(Upload::Write { reserved: true, .. }))
}

/// Whether the request is a metadata read.
pub(super) fn is_view<W>(entry: &Entry<W>) -> bool {
    matches!(entry.op, Op::View(_))
}

/// Whether the request is a metadata read, or one of the calls with which commands begin. Other calls can be changes.
pub(super) fn is_plain_read<W>(entry: &Entry<W>) -> bool {
    is_view(entry)
        && entry.extension.as_deref().is_none_or(|extension| match extension {
            Extension::Account(call) => matches!(
                **call,
                AccountRequest::Shares { .. } | AccountRequest::SharesWithUsage { .. } | AccountRequest::HomeTickets
            ),
            Extension::History(call) => matches!(call, HistoryRequest::Resolve(_)),
            _ => matches!(extension, Extension::Path(_) | Extension::At { .. } | Extension::Barrier),
        })
}

/// Whether `op` only maintains one session. Such requests bypass the window, and a new session does not replay them.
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
