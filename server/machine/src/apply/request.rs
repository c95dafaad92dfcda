//! Takes a client's request from its frame to its reply, and resumes the requests that had to wait.

use super::batch::BatchRequest;
use crate::Machine;
use crate::command::{ClientRequest, Command, DecodedChange, DecodedRequest, Modifier, respond};
use crate::effect::{Stop, Urgency};
use crate::features::Feature;
use crate::limits::limits;
use crate::queue::{DeferredView, QueuedRequest};
use crate::rows::Transaction;
use crate::sessions::ReplyTo;
use bytes::Bytes;
use proto::frame::Frame;
use proto::message::{BatchedChange, Envelope, Lease, Op, Outcome, Refusal, Request, Response, Upload};
use proto::planted::{Bug, planted};
use proto::seal::Key;
use proto::{Position, RequestNo, SessionId, Time};
use std::collections::BTreeSet;

/// How far a request's timestamp may be ahead of its record's append time.
const MAX_TIME_AHEAD_MS: i64 = 10_000;

struct Admitted {
    to: ReplyTo,
    request: ClientRequest,
    /// The session has sent this request before.
    repeat: bool,
    urgency: Urgency,
}

impl Machine {
    /// The path of a request: decode, authorise, wait, execute, reply.
    pub(super) fn apply_request(
        &mut self,
        txn: &mut Transaction,
        frame: &Frame,
        append_time_ms: i64,
    ) -> Result<(), Stop> {
        let Some(Admitted { to, request, repeat, urgency }) = self.decode(txn, frame, append_time_ms)? else {
            return Ok(());
        };
        self.prepare(txn, to.session, &request);
        if !self.clients.sessions.is_permitted(to.session, &request) {
            self.clients.refuse(txn, to, Refusal::NotPermitted);
            return Ok(());
        }
        txn.results.urgency = urgency;
        if self.serve_unqueued(txn, to, &request.command, repeat) {
            return Ok(());
        }
        if let Command::Batch(items) = request.command {
            let batch = BatchRequest { items, payload: request.payload, lender: request.lender, append_time_ms };
            self.serve_batch(txn, to, batch, repeat);
            return Ok(());
        }
        if let Some(earlier) = self.clients.queue.must_follow(to.session, &request) {
            self.clients.wait(txn, to, request, BTreeSet::new(), earlier);
            return Ok(());
        }
        match self.execute_or_wait(txn, to, &request, repeat) {
            Ok((result, payload)) => self.clients.reply(txn, to, result, payload, request.is_change()),
            Err(delegations) => self.clients.flush_or_wait(txn, to, request, repeat, delegations),
        }
        Ok(())
    }

    /// Authenticates, decodes and admits a request. `None` means that it needs no further reply.
    fn decode(&mut self, txn: &mut Transaction, frame: &Frame, append_time_ms: i64) -> Result<Option<Admitted>, Stop> {
        let id = SessionId(frame.header().sender);
        if let Some(mark) = self.clients.sessions.ended().get(&id) {
            let _: Result<Request, Refusal> = self.decrypt(&mark.key, frame)?;
            txn.results.effects.push(mark.ended_reply(id, frame, txn.ctx.at));
            return Ok(None);
        }
        let session = self.clients.sessions.live().get(&id).ok_or(Stop::Skip("unknown session"))?;
        if frame.header().namespace != session.namespace {
            return Err(Stop::Skip("the session belongs to another namespace"));
        }
        let request = self.decode_request(&session.key, frame)?;
        let to = ReplyTo { session: id, number: RequestNo(frame.header().number), request: frame.hash() };
        let may_be_early = request.as_ref().is_ok_and(|request| request.may_be_early);
        if may_be_early && self.clients.sessions.keep_early(id, frame) {
            return Ok(None);
        }
        // A request that cannot be decoded uses up its number too.
        let acked = request.as_ref().ok().map(|request| &request.acked);
        let Some(repeat) = self.clients.sessions.admit_number(txn, to, acked) else { return Ok(None) };
        if repeat && self.clients.flushes.contains(to) {
            return Ok(None);
        }
        // A repeated read would show its session's later changes, which the client would then apply twice.
        let is_overtaken =
            repeat && to.number < self.clients.sessions.live()[&id].admitted && !planted(Bug::RepeatedViewShowsLater);
        if is_overtaken && request.as_ref().is_ok_and(|request| request.command.is_read_or_call()) {
            self.clients.reply(txn, to, Err(Refusal::Again), Bytes::new(), false);
            return Ok(None);
        }
        let admitted = request.and_then(|request| {
            let is_ahead = request.acked.floor.0.saturating_add(1) < to.number.0;
            let request = self.attach_payload(request, frame.payload(), txn.ctx.at, append_time_ms)?;
            let is_write_back =
                request.local && !repeat && request.ops().all(|op| matches!(op, Op::Upload(Upload::Write { .. })));
            let urgency = match (is_write_back, is_ahead) {
                (true, true) => Urgency::Ahead,
                (true, false) => Urgency::InStep,
                (false, _) => Urgency::Awaited,
            };
            Ok(Admitted { to, request, repeat, urgency })
        });
        Ok(admitted.map_err(|refusal| self.clients.refuse(txn, to, refusal)).ok())
    }

    /// Serves the commands that never wait for a delegation. Returns whether it has replied.
    fn serve_unqueued(&mut self, txn: &mut Transaction, to: ReplyTo, command: &Command, repeat: bool) -> bool {
        match command {
            Command::Account(request) => self.account_request(txn, to, request),
            Command::Op(Op::Session(op), _) => self.clients.session_op(txn, &self.cluster, to, op, repeat),
            Command::Past { view, mark, cache } => {
                self.retention.serve_at_mark(txn, &self.clients.sessions, to, view, mark, *cache)
            }
            _ if self.clients.sessions.is_fenced(to.session) => self.clients.refuse(txn, to, Refusal::NotDelegated),
            Command::Feed(request) => self.clients.serve_feed(txn, to, request),
            Command::Preflight(call) => {
                let response = self.preflights.serve(txn, &mut self.clients.sessions, call);
                let (result, payload) = respond(response.map(Response::Preflight));
                self.clients.reply(txn, to, result, payload, false);
            }
            _ => return false,
        }
        true
    }

    pub(super) fn attach_payload(
        &self,
        request: DecodedRequest,
        payload: Bytes,
        request_at: Position,
        append_time_ms: i64,
    ) -> Result<ClientRequest, Refusal> {
        let DecodedRequest { command, time: sent, local, then, seen, done_in, lender, assumes, .. } = request;
        let may_share = local && command.op().is_some_and(Op::may_share) && then.iter().all(|then| then.op.may_share());
        let parts = self.split_payload(then, payload, append_time_ms);
        let (payload, then) = parts.filter(|(_, then)| then.is_empty() || may_share).ok_or(Refusal::Invalid)?;
        let time = self.request_time(sent, append_time_ms);
        Ok(ClientRequest {
            command,
            payload,
            sent,
            time,
            request_at,
            local,
            then,
            seen,
            done_in,
            assumes,
            flushed: None,
            lender,
        })
    }

    /// Splits a payload between the first change and the rest of its batch. Returns `None` if the batch is too long or
    /// the payload too short.
    fn split_payload(
        &self,
        then: Vec<BatchedChange>,
        payload: Bytes,
        append_time_ms: i64,
    ) -> Option<(Bytes, Vec<DecodedChange>)> {
        if then.len() > Request::MAX_THEN {
            return None;
        }
        let later: usize = then.iter().map(|then| then.payload_bytes as usize).sum();
        let mut from = payload.len().checked_sub(later)?;
        let first = payload.slice(..from);
        let then = then.into_iter().map(|BatchedChange { time, op, payload_bytes }| {
            let own = payload.slice(from..from + payload_bytes as usize);
            from += own.len();
            DecodedChange { op, sent: time, time: self.request_time(time, append_time_ms), payload: own }
        });
        Some((first, then.collect()))
    }

    /// The client's timestamp, or the append time if the client's clock is too far ahead.
    fn request_time(&self, time: Time, append_time_ms: i64) -> Time {
        let time = Time { secs: time.secs, nanos: time.nanos.min(999_999_999) };
        let append = Time::from_millis(append_time_ms);
        let ahead = Time::from_millis(append_time_ms.saturating_add(MAX_TIME_AHEAD_MS));
        let is_ahead = (time.secs, time.nanos) > (ahead.secs, ahead.nanos);
        if self.cluster.append_time() && is_ahead { append } else { time }
    }

    /// Sets the transaction's context for this request.
    pub(super) fn prepare(&self, txn: &mut Transaction, id: SessionId, request: &ClientRequest) {
        let session = &self.clients.sessions.live()[&id];
        txn.results.reset_request();
        txn.ctx.by = id;
        txn.ctx.namespace = session.namespace;
        txn.ctx.author = self.clients.sessions.author_of(txn, id, request);
        txn.ctx.member_home = self.clients.sessions.member_home(id);
        txn.ctx.is_restoring = self.retention.has_hold(session.namespace, id);
        txn.ctx.may_have_completed = request.local || request.seen.is_some();
        txn.ctx.may_overdraw = request.modifier() == Some(&Modifier::Overdraft);
        txn.ctx.replaces = request.assumes.as_ref().and_then(|assumes| assumes.replaces.clone());
        txn.ctx.lineage = self.clients.uploads.referenceable_sessions(txn.ctx.now, id, &session.lineage);
        txn.ctx.payload = request.payload.clone();
        txn.ctx.request_at = request.request_at;
        txn.ctx.time = request.time;
        txn.ctx.allowance = self.clients.quotas.allowance(&mut txn.rows, &self.clients.sessions, id);
        txn.ctx.replay = self.clients.sessions.replay_context(txn, id, request);
    }

    /// Decodes a request with its extension. Before the upgrade to version 2, an extension is refused exactly as a
    /// version-1 server refuses it, so that replicas agree.
    fn decode_request(&self, key: &Key, frame: &Frame) -> Result<Result<DecodedRequest, Refusal>, Stop> {
        let version = self.cluster.version();
        match self.decrypt::<Request>(key, frame)? {
            Err(_) if Feature::Extensions.is_in(version) => {
                Ok(self.decrypt(key, frame)?.and_then(|Envelope { request, extension, .. }| {
                    DecodedRequest::new(request, Some(extension), version)
                }))
            }
            plain => Ok(plain.and_then(|request| DecodedRequest::new(request, None, version))),
        }
    }

    /// Runs at the end of a transaction, and resumes the queued requests that are no longer blocked.
    pub(super) fn resume_queued(&mut self, txn: &mut Transaction) {
        if !self.clients.queue.begin_resuming(&mut self.clients.sessions) {
            return;
        }
        self.clients.end_recalled_sessions(txn);
        let (mut from, mut left) = (0, limits().waited_at_once);
        while left > 0
            && let Some(order) = self.clients.queue.next_ready(&self.clients.sessions, from)
        {
            let waiting = &self.clients.queue.waiting()[&order];
            let id = waiting.to.session;
            left = left.saturating_sub(waiting.change.as_ref().map_or(1, |change| change.ops().count()));
            // The request must not reference a chunk that an earlier request has freed.
            self.clients.uploads.mark_freed(txn, &self.clients.sessions);
            self.resume_request(txn, order);
            // Rescan from the start only if delegations were returned. Otherwise only later requests of the same
            // session can have become ready.
            from = if self.clients.queue.confirm_deferred(txn, &mut self.clients.sessions, id) { 0 } else { order + 1 };
        }
        self.clients.queue.end_resuming(&mut self.clients.sessions, left == 0);
    }

    fn resume_request(&mut self, txn: &mut Transaction, order: u64) {
        let Some(waiting) = self.clients.queue.waiting().get(&order).cloned() else { return };
        let QueuedRequest { to, change, leases, .. } = &*waiting;
        let Some(request) = change else {
            self.clients.sessions.note_retry_expected(txn.ctx.now, leases);
            self.clients.queue.stop_waiting(order);
            return self.clients.queue.complete(
                txn,
                &mut self.clients.sessions,
                to.session,
                to.number,
                Err(Refusal::Again),
                &[],
            );
        };
        if !request.is_barrier() {
            self.clients.sessions.note_contended(txn.ctx.now, leases);
        }
        // The index's low 24 bits count effects, and cannot overflow into the frame number: a transaction resumes only
        // about `waited_at_once` changes.
        txn.ctx.at.index += 1;
        self.prepare(txn, to.session, request);
        match self.execute_or_wait(txn, *to, request, false) {
            // The request now waits for a lock instead.
            Ok((Ok(Outcome::Waiting), _)) => self.clients.queue.stop_waiting(order),
            Ok((result, _)) => {
                self.clients.queue.stop_waiting(order);
                let changes = self.clients.queue.invalidate_changed(txn, &mut self.clients.sessions, to.session);
                if !txn.results.created_locally.is_empty() {
                    let created = txn.results.created_locally.clone();
                    let granted = self.clients.sessions.grant(txn, to.session, created);
                    self.clients.delegate(txn, to.session, &granted, &[]);
                }
                let shown: Vec<Lease> = txn.results.reads.iter().copied().chain(changes).collect();
                self.clients.queue.complete(txn, &mut self.clients.sessions, to.session, to.number, result, &shown);
            }
            Err(leases) => {
                self.clients.sessions.note_contended(txn.ctx.now, &leases);
                self.clients.bursts.recall_for(txn, &mut self.clients.sessions, to.session, request, &leases);
                self.clients.queue.wait_again(order, leases);
            }
        }
    }

    /// Serves the reads whose flush is confirmed or overdue. It runs before queued changes resume, because a reply
    /// carries the position of the frame's start.
    pub(super) fn serve_flushed(&mut self, txn: &mut Transaction) {
        let now = txn.ctx.now;
        let due = self.clients.flushes.take_due(&self.clients.sessions, now);
        for view in due {
            let (id, is_flushed) = (
                view.to.session,
                now < view.deadline && self.clients.queue.can_flush(&self.clients.sessions, view.holder),
            );
            let may_retry = self.clients.flushes.may_retry(id);
            if is_flushed && !view.is_overtaken {
                self.clients.flushes.reset_retries(id);
                self.serve_view(txn, view);
            } else if is_flushed && may_retry {
                txn.results.reset_request();
                self.clients.reply(txn, view.to, Err(Refusal::Again), Bytes::new(), false);
            } else {
                self.clients.recall_instead(txn, view);
            }
        }
    }

    fn serve_view(
        &mut self,
        txn: &mut Transaction,
        DeferredView { to, mut request, repeat, holder, .. }: DeferredView,
    ) {
        request.flushed = Some(holder);
        txn.ctx.at.index += 1;
        self.prepare(txn, to.session, &request);
        match self.execute_or_wait(txn, to, &request, repeat) {
            Ok((result, payload)) => self.clients.reply(txn, to, result, payload, false),
            Err(leases) => self.clients.wait(txn, to, request, leases, BTreeSet::new()),
        }
    }
}
