//! Queues a request that other sessions' delegations block, and asks their holders to return them or to flush.

use super::Clients;
use crate::command::{ClientRequest, Command, Modifier};
use crate::queue::{DeferredView, QueuedRequest, is_stored_while_queued};
use crate::rows::Transaction;
use crate::sessions::ReplyTo;
use bytes::Bytes;
use proto::SessionId;
use proto::message::{Lease, Op, Outcome, Refusal, View};
use std::collections::BTreeSet;

const FLUSH_TIMEOUT_MS: u64 = 1_500;
/// The most names in a batched lookup that may wait for a flush.
const MAX_NAMES: usize = 512;

impl Clients {
    /// Queues a request until the delegations in `leases` are returned and the requests in `behind` have completed.
    pub fn wait(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        request: ClientRequest,
        leases: BTreeSet<Lease>,
        behind: BTreeSet<u64>,
    ) {
        txn.results.reset_request();
        // A barrier only waits for the holders' changes, so they may get their delegations back at once.
        if !request.is_barrier() {
            self.sessions.note_contended(txn.ctx.now, &leases);
        }
        self.bursts.recall_for(txn, &mut self.sessions, to.session, &request, &leases);
        let is_change = request.is_change();
        let copied = |mut request: ClientRequest| {
            request.detach();
            request
        };
        let change = (request.is_barrier() || request.is_acquire() || request.op().is_some_and(is_stored_while_queued))
            .then(|| copied(request));
        let bytes = change.as_ref().map_or(0, ClientRequest::bytes);
        if !self.queue.can_queue(&self.sessions, to.session) || !self.queue.has_capacity(to.session, bytes) {
            let refusal = match change.as_ref().and_then(ClientRequest::op) {
                // Later changes may depend on this change. Refuse them all, until a successor replays them in order.
                Some(Op::Upload(_) | Op::Delete(_)) => {
                    self.sessions.fence(to.session);
                    Refusal::NotDelegated
                }
                // The client retries without failing the system call, and the recall is already in flight.
                _ => Refusal::Again,
            };
            return self.reply(txn, to, Err(refusal), Bytes::new(), is_change);
        }
        #[cfg(feature = "simulation")]
        if let Some(request) = &change {
            request.report_queued();
        }
        self.queue.enqueue(QueuedRequest { to, change, leases, behind, bytes });
        // Cache the reply for reads too: a resend must not restart a request that has completed in the meantime.
        self.reply(txn, to, Ok(Outcome::Waiting), Bytes::new(), true);
    }

    /// Delays a request that is blocked by `leases`, which are delegated to other sessions. If possible, a small read
    /// of a directory that is being filled waits only until the holder has sent its changes. Other requests wait for
    /// recalls.
    pub fn flush_or_wait(
        &mut self,
        txn: &mut Transaction,
        to: ReplyTo,
        mut request: ClientRequest,
        repeat: bool,
        mut leases: BTreeSet<Lease>,
    ) {
        let busy = leases
            .iter()
            .find_map(|lease| Some((*lease, self.bursts.busy_holder(&self.sessions, &self.queue, lease)?)));
        if let Some((dir, holder)) = busy.filter(|_| may_defer(&request) && self.flushes.can_defer()) {
            // The reader gets leases on idle directories and on the files that it opens, so those are recalled first.
            let opens = matches!(request.op(), Some(Op::View(View::Extents { .. } | View::Layout { .. })));
            leases.retain(|lease| match lease {
                Lease::Dir(_) => self.bursts.busy_holder(&self.sessions, &self.queue, lease) != Some(holder),
                _ => opens || !self.sessions.keeps_delegation(holder, lease),
            });
            if leases.is_empty() {
                txn.results.reset_request();
                self.sessions.invalidate(txn, holder, Vec::new(), BTreeSet::new());
                request.detach();
                let flush = self.sessions.live()[&holder].last_notification;
                let deadline = txn.ctx.now.plus_ms(FLUSH_TIMEOUT_MS);
                let view = DeferredView { to, request, repeat, dir, holder, flush, deadline, is_overtaken: false };
                self.flushes.defer(view);
                return;
            }
        }
        self.wait(txn, to, request, leases, BTreeSet::new());
    }

    /// Starts the recalls for an item of a batch, which comes again as a request of its own and waits then.
    pub fn recall_early(
        &mut self,
        txn: &mut Transaction,
        id: SessionId,
        request: &ClientRequest,
        leases: BTreeSet<Lease>,
    ) {
        txn.results.reset_request();
        // A read of a directory that is being filled needs only a flush.
        if leases.iter().any(|lease| self.bursts.busy_holder(&self.sessions, &self.queue, lease).is_some()) {
            return;
        }
        self.sessions.note_contended(txn.ctx.now, &leases);
        self.bursts.recall_for(txn, &mut self.sessions, id, request, &leases);
    }

    /// Stops a read's wait for a flush, and recalls the delegation that blocks it.
    pub fn recall_instead(&mut self, txn: &mut Transaction, DeferredView { to, request, dir, .. }: DeferredView) {
        let mut leases = BTreeSet::from([dir]);
        self.sessions.revoke_expired(txn.ctx.now, &leases);
        leases.retain(|lease| self.sessions.is_delegated_to_other(lease, to.session));
        self.bursts.keep_shared(&leases, None, txn.ctx.now);
        if leases.is_empty() {
            self.queue.resume_soon();
        }
        self.wait(txn, to, request, leases, BTreeSet::new());
    }
}

/// Whether the request is a read that is small enough to wait for a flush instead of a recall.
fn may_defer(request: &ClientRequest) -> bool {
    let is_small_view = match &request.command {
        Command::Op(Op::View(View::Lookups { names, .. }), None) => names.len() <= MAX_NAMES,
        command => matches!(command, Command::Op(Op::View(_), None | Some(Modifier::Open | Modifier::Path(_)))),
    };
    is_small_view && request.payload.is_empty()
}
