//! Executes an authorised command, or returns the delegations that it has to wait for.
//!
//! New and resumed requests take the same path.

use super::batch::{BatchReply, BatchRequest};
use crate::accounts::Relocations;
use crate::clients::Clients;
use crate::command::{ClientRequest, Command, DecodedRequest, Modifier, OpResult, respond};
use crate::features::Feature;
use crate::limits::limits;
use crate::rows::{Transaction, reserved_amount};
use crate::sessions::{ReplyTo, Sessions};
use crate::transfers;
use crate::tree::{self, Others};
use crate::{Machine, history, locks};
use bytes::Bytes;
use proto::SessionId;
use proto::message::{
    Acked, Assumptions, FileKind, HistoryRequest, Lease, Op, Outcome, Refusal, Request, Response, Upload,
};
use proto::planted::{Bug, planted};
use std::collections::BTreeSet;

struct OtherSessions<'a> {
    sessions: &'a Sessions,
    requester: SessionId,
    lender: Option<SessionId>,
}

impl Machine {
    /// Executes a request on the tree or on locks. If it would read or change anything that is delegated to another
    /// session, it has no effect and `Err` lists those delegations.
    pub(super) fn execute_or_wait(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        request: &ClientRequest,
        repeat: bool,
    ) -> Result<OpResult, BTreeSet<Lease>> {
        loop {
            match self.execute(txn, to, request, repeat) {
                Err(leases) if self.clients.sessions.revoke_expired(txn.ctx.now, &leases) => {
                    self.prepare(txn, to.session, request)
                }
                done => return done,
            }
        }
    }

    fn execute(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        request: &ClientRequest,
        repeat: bool,
    ) -> Result<OpResult, BTreeSet<Lease>> {
        let Clients { sessions, queue, locks, bursts, .. } = &mut self.clients;
        let id = to.session;
        if sessions.is_fenced(id) || request.local && sessions.has_lost_delegations(id) {
            sessions.fence(id);
            return Ok((Err(Refusal::NotDelegated), Bytes::new()));
        }
        Ok(match &request.command {
            Command::Op(op, _) => self.execute_op(txn, to, request, op, repeat)?,
            Command::Barrier => {
                // A queued barrier ignores newer delegations, or a busy writer would starve it.
                let has_waited = txn.ctx.at != request.request_at;
                let mut held = if has_waited {
                    BTreeSet::new()
                } else {
                    sessions.delegated().of_others(txn.ctx.namespace, txn.ctx.by)
                };
                if let Some(lender) = request.lender {
                    held.retain(|lease| !sessions.keeps_delegation(lender, lease));
                }
                if !held.is_empty() {
                    return Err(held);
                }
                (Ok(Outcome::Done), Bytes::new())
            }
            Command::BeginRelocation { pass, linked } => {
                (self.relocations.begin(txn, sessions, *pass, linked), Bytes::new())
            }
            Command::Burst(step) => (bursts.burst_call(txn, sessions, queue, *step), Bytes::new()),
            Command::History(HistoryRequest::CreateSnapshot { .. }) if tree::is_exhausted(txn) => {
                (Err(Refusal::NoSpace), Bytes::new())
            }
            Command::History(request) => {
                respond(self.retention.guarded_history_request(txn, sessions, request).map(Response::History))
            }
            Command::Reclaim(files) => respond(locks.reclaim(txn, sessions, queue, files).map(Response::Reclaimed)),
            // These never wait, and have had their reply.
            Command::Account(_)
            | Command::Batch(_)
            | Command::Feed(_)
            | Command::Past { .. }
            | Command::Preflight(_) => (Err(Refusal::NotUnderstood), Bytes::new()),
        })
    }

    fn execute_op(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        request: &ClientRequest,
        op: &Op,
        repeat: bool,
    ) -> Result<OpResult, BTreeSet<Lease>> {
        let id = to.session;
        let skips_recalls = request.skips_recalls();
        if let Err(refusal) =
            self.relocations.check_relocation(txn, &self.clients.sessions, &self.clients.locks, request, op)?
        {
            return Ok((Err(refusal), Bytes::new()));
        }
        let names_blocked_inode = self.clients.sessions.names_blocked_inode(txn, id, request, op);
        let flushed = [request.flushed, request.lender];
        let check_delegations = |txn: &Transaction| {
            let mut leases =
                self.clients.sessions.blocking_delegations(&txn.results, id, request.bypasses_content_delegations());
            for holder in flushed.into_iter().flatten() {
                leases.retain(|lease| !self.clients.sessions.keeps_delegation(holder, lease));
            }
            if leases.is_empty() { Ok(()) } else { Err(leases) }
        };

        let may_conflict = !skips_recalls && self.clients.sessions.delegated().has_other_holder(txn.ctx.namespace, id);
        let others = OtherSessions { sessions: &self.clients.sessions, requester: id, lender: request.lender };
        let perform = |txn: &mut Transaction| perform_all(txn, request, op, &self.relocations, &others);
        let (mut results, payload) = match op {
            _ if names_blocked_inode => (vec![Err(Refusal::Stale)], Bytes::new()),
            Op::Lock(op) => {
                let leases = locks::blocking_delegations(&self.clients.sessions, id, op);
                if !leases.is_empty() {
                    return Err(leases);
                }
                (
                    vec![self.clients.locks.lock_op(txn, &mut self.clients.sessions, &mut self.clients.queue, to, op)],
                    Bytes::new(),
                )
            }
            // Neither needs a recall: access times are best effort, and a merge changes nothing visible.
            Op::Upload(Upload::Accessed { .. } | Upload::Merge { .. }) => perform(txn),
            _ if may_conflict => txn.attempt(perform, check_delegations)?,
            _ => perform(txn),
        };
        if skips_recalls {
            txn.results.grants.clear();
        } else if (request.bypasses_content_delegations() || flushed != [None, None]) && may_conflict {
            // The request has bypassed other sessions' delegations, and must not get leases that conflict with them.
            txn.results.grants.retain(|lease| !self.clients.sessions.is_delegated_to_other(lease, id));
        }
        if request.local {
            let created = request.ops().zip(&results).filter_map(|(op, result)| match (op, result) {
                (Op::Upload(Upload::Create { .. }), Ok(Outcome::Entry(attr))) => Lease::inside(attr.ino, attr.kind),
                _ => None,
            });
            txn.results.created_locally = created.collect();
        }
        self.propagate_results(txn, request, op, &results, repeat);
        #[cfg(feature = "simulation")]
        report_applied(request, txn, to, repeat, &results);
        // Later work in this transaction gets a position after all changes of the batch.
        txn.ctx.at.index += request.then.len() as u32;
        let result = match results.len() {
            1 if request.is_acquire() => results
                .remove(0)
                .and_then(|found| self.clients.bursts.acquire(txn, &self.clients.sessions, &self.clients.queue, found)),
            1 => results.remove(0),
            _ => Ok(Outcome::Each(results)),
        };
        Ok((result, payload))
    }

    /// Tells each component what an operation has done. The order is part of the state hash.
    fn propagate_results(
        &mut self,
        txn: &mut Transaction,
        request: &ClientRequest,
        op: &Op,
        results: &[Result<Outcome, Refusal>],
        repeat: bool,
    ) {
        let id = txn.ctx.by;
        self.relocations.track_relocations(txn, request, results);
        transfers::track(txn, &self.clients.sessions, request, op, &results[0]);
        self.unseen_files.track(txn, request, op, &results[0]);
        self.clients.bursts.track(txn, request, results);
        self.clients.flushes.track(id, op);
        self.clients.sessions.note_refused(&txn.ctx, id, request, &results[0]);
        let opens = request.modifier() == Some(&Modifier::Open);
        if opens
            && let Ok(Outcome::Entry(attr)) = &results[0]
            && attr.kind != FileKind::Dir
        {
            txn.results.opened.push(attr.ino);
        }
        // Record the open even for a resent lookup, which can find another inode.
        if !repeat || opens {
            self.clients.open_files.note_opened(&mut txn.results, &mut self.clients.sessions, id);
        }
        let first = txn.ctx.at;
        if txn.ctx.has(Feature::Marks) {
            // Freed rows must end after any mark between the request's changes.
            txn.ctx.at.index += request.then.len() as u32;
        }
        self.clients.open_files.note_unlinked(txn, &mut self.clients.sessions, id);
        self.clients.open_files.track_displaced(txn, request, results[0].is_ok());
        if let (Op::Upload(Upload::Link { ino, .. }), Ok(_)) = (op, &results[0])
            && request.modifier() == Some(&Modifier::Tmpfile)
        {
            // A linked `O_TMPFILE` file must survive its close.
            self.clients.open_files.forget_unlinked(*ino);
        }
        self.clients.sessions.notify_accessed(txn, id);
        tree::settle_usage(txn);
        txn.ctx.at = first;
        self.clients.quotas.spend(txn, &mut self.clients.sessions, id, request);
    }

    /// Executes the items like separate requests.
    pub(super) fn serve_batch(&mut self, txn: &mut Transaction, to: ReplyTo, batch: BatchRequest, repeat: bool) {
        let BatchRequest { items, mut payload, lender, append_time_ms } = batch;
        if items.iter().map(|item| item.payload_bytes as usize).sum::<usize>() != payload.len() {
            return self.clients.refuse(txn, to, Refusal::Invalid);
        }
        let is_change = items[0].op.is_change();
        let frame_at = txn.ctx.at;
        let mut assumes: Option<Box<Assumptions>> = None;
        let mut reply = BatchReply::default();
        for (number, item) in (0..).zip(items) {
            if number > 0 {
                if reply.is_full() || txn.ledger.rows_removed >= limits().cut_at_once / 2 {
                    break;
                }
                txn.ctx.at.index += 1;
                // The item must not reference a chunk that an earlier one has freed.
                self.clients.uploads.mark_freed(txn, &self.clients.sessions);
            }
            if let Some(own) = item.assumes {
                assumes = (*own != Assumptions::default()).then_some(own);
            }
            let guards = assumes.iter().flat_map(|assumes| &assumes.guards);
            reply.other_reads += guards.map(|guard| guard.names.len()).sum::<usize>();
            let own_payload = payload.split_to(item.payload_bytes as usize);
            let bare = Request::bare(Acked::default(), item.time, item.op);
            let request = Request { lender, assumes: assumes.clone(), ..bare };
            let request = DecodedRequest::new(request, item.extension, txn.ctx.version).and_then(|request| {
                self.attach_payload(request, own_payload, frame_at.of_change(number), append_time_ms)
            });
            txn.results.reset_request();
            let result = match request {
                Ok(request) => self.execute_item(txn, to, &request, repeat),
                Err(refusal) => (Err(refusal), Bytes::new()),
            };
            reply.reads.append(&mut txn.results.reads);
            reply.changes.extend(txn.results.changes.drain(..));
            if !reply.push(result, is_change) {
                break;
            }
        }
        txn.results.reset_request();
        reply.reads.sort_unstable();
        reply.reads.dedup();
        txn.results.reads = reply.reads;
        txn.results.changes.extend(reply.changes);
        self.clients.reply(txn, to, Ok(Outcome::Each(reply.results)), reply.payload.freeze(), is_change);
    }

    fn execute_item(&mut self, txn: &mut Transaction, to: ReplyTo, request: &ClientRequest, repeat: bool) -> OpResult {
        let refused = |refusal| (Err(refusal), Bytes::new());
        self.prepare(txn, to.session, request);
        if !self.clients.sessions.is_permitted(to.session, request) {
            return refused(Refusal::NotPermitted);
        }
        if let Command::Past { view, mark, .. } = &request.command {
            let read = self.retention.read_at(txn, view, mark, &mut Vec::new());
            return read.map_or_else(refused, |(outcome, payload)| (Ok(outcome), payload));
        }
        if self.clients.queue.must_follow(to.session, request).is_some() {
            return refused(Refusal::Again);
        }
        match self.execute_or_wait(txn, to, request, repeat) {
            Ok(result) => result,
            Err(leases) => {
                self.clients.recall_early(txn, to.session, request, leases);
                refused(Refusal::Again)
            }
        }
    }
}

impl Others for OtherSessions<'_> {
    fn has_delegation(&self, lease: &Lease) -> bool {
        self.sessions.is_delegated_to_other(lease, self.requester)
            && !self.lender.is_some_and(|lender| self.sessions.keeps_delegation(lender, lease))
    }

    fn would_block(&self, leases: &[Lease]) -> bool {
        !self.sessions.blocking_notifications(leases, self.requester).is_empty()
            || leases.iter().any(|lease| self.has_delegation(lease))
    }
}

/// Applies all operations of a request to the rows, each with its own position and time.
fn perform_all(
    txn: &mut Transaction,
    request: &ClientRequest,
    op: &Op,
    relocations: &Relocations,
    others: &dyn Others,
) -> (Vec<Result<Outcome, Refusal>>, Bytes) {
    let perform = |txn: &mut Transaction, op: &Op, modifier: Option<&Modifier>| {
        relocations.guard(txn, op, |txn| apply(txn, op, modifier, others))
    };
    let (at, time, request_at, allowance) = (txn.ctx.at, txn.ctx.time, txn.ctx.request_at, txn.ctx.allowance);
    let (result, payload) = match check(txn, request) {
        Ok(()) => perform(txn, op, request.modifier()),
        Err(refusal) => (Err(refusal), Bytes::new()),
    };
    let mut results = Vec::with_capacity(1 + request.then.len());
    results.push(result);
    for (number, (before, later)) in (1..).zip(request.ops().zip(&request.then)) {
        // Each change must see the usage and chunk references that the previous change left.
        if !planted(Bug::ChangesUnsettled) {
            tree::settle_usage(txn);
        }
        txn.ctx.allowance.spend(reserved_amount(before));
        txn.ctx.at.index += 1;
        (txn.ctx.time, txn.ctx.request_at) = (later.time, request_at.of_change(number));
        txn.ctx.payload = later.payload.clone();
        results.push(perform(txn, &later.op, None).0);
    }
    (txn.ctx.at, txn.ctx.time, txn.ctx.request_at, txn.ctx.allowance) = (at, time, request_at, allowance);
    (results, payload)
}

/// The checks that precede a request's first operation.
fn check(txn: &mut Transaction, request: &ClientRequest) -> Result<(), Refusal> {
    tree::check_guards(txn, request)?;
    tree::check_precondition(txn, request)?;
    tree::check_metadata_space(txn, request)
}

/// Applies one operation to the rows.
fn apply(txn: &mut Transaction, op: &Op, modifier: Option<&Modifier>, others: &dyn Others) -> OpResult {
    let rename = tree::as_rename(txn, op, modifier);
    let recorded = rename.as_ref().unwrap_or(op);
    if let Err(refusal) = tree::check_replay(txn, recorded) {
        return (Err(refusal), Bytes::new());
    }
    let write = history::writers::classify(txn, op);
    let done = match op {
        Op::View(view) => {
            let read = match modifier {
                Some(Modifier::Path(path)) => tree::lookup_path(txn, path, others),
                _ => tree::view(txn, view, others),
            };
            read.map_or_else(|refusal| (Err(refusal), Bytes::new()), |(outcome, payload)| (Ok(outcome), payload))
        }
        Op::Upload(upload) => {
            (history::with_mark(txn, recorded, |txn| tree::upload_with(txn, upload, modifier)), Bytes::new())
        }
        Op::Delete(delete) => (history::with_mark(txn, op, |txn| tree::delete_name(txn, delete)), Bytes::new()),
        Op::Lock(_) | Op::Session(_) => unreachable!("locks and sessions are no rows"),
    };
    if let Ok(outcome) = &done.0 {
        history::writers::note_write(txn, write, outcome);
        history::record_change(txn, recorded, outcome);
    }
    done
}

/// Reports the results to a simulation.
#[cfg(feature = "simulation")]
fn report_applied(
    request: &ClientRequest,
    txn: &Transaction,
    to: ReplyTo,
    again: bool,
    results: &[Result<Outcome, Refusal>],
) {
    for (index, ((op, sent, time, payload), result)) in (0..).zip(request.each().zip(results)) {
        proto::simulation::seen(&proto::simulation::Observation::Applied {
            at: proto::Position { index: txn.ctx.at.index + index, ..txn.ctx.at },
            session: to.session,
            number: to.number,
            again,
            local: request.local,
            seen: request.seen,
            sent,
            time,
            op,
            payload,
            result,
        });
    }
}
