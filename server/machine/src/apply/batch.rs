//! Executes the items of a batch like separate requests, and gives them one reply.

use crate::Machine;
use crate::command::{ClientRequest, Command, DecodedRequest, OpResult};
use crate::limits::limits;
use crate::rows::Transaction;
use crate::sessions::ReplyTo;
use bytes::{Bytes, BytesMut};
use proto::SessionId;
use proto::message::{Acked, Assumptions, BatchItem, Lease, Outcome, Refusal, Request, encoded_bytes};
use std::collections::BTreeSet;

/// A reply with more than one read stays below this size.
const MAX_REPLY_BYTES: usize = 512 << 10;
/// A batch ends once it has read about this many rows, so that other sessions get their turn.
const MAX_READS: usize = 8192;

pub(super) struct BatchRequest {
    pub items: Vec<BatchItem>,
    pub payload: Bytes,
    pub lender: Option<SessionId>,
    pub append_time_ms: i64,
}

/// The reply so far.
#[derive(Default)]
struct BatchReply {
    results: Vec<Result<Outcome, Refusal>>,
    payload: BytesMut,
    bytes: usize,
    reads: Vec<Lease>,
    changes: BTreeSet<Lease>,
    /// Rows that were read without a lease to show it.
    other_reads: usize,
}

impl Machine {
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

impl BatchReply {
    fn is_full(&self) -> bool {
        self.bytes >= MAX_REPLY_BYTES || self.reads.len() + self.other_reads >= MAX_READS
    }

    /// Adds a result, unless it is that of a read and does not fit.
    fn push(&mut self, (mut result, payload): OpResult, is_change: bool) -> bool {
        self.bytes += encoded_bytes(&result) + payload.len();
        if self.bytes > MAX_REPLY_BYTES && !is_change && !self.results.is_empty() {
            return false;
        }
        match &mut result {
            Ok(Outcome::Extents { extents, .. }) => {
                for (from, _) in extents.iter_mut().filter_map(|extent| extent.inline.as_mut()) {
                    *from += self.payload.len() as u32;
                }
            }
            // An empty page of history has used up a whole budget of rows.
            Err(Refusal::Again) => self.other_reads += MAX_READS / 8,
            _ => {}
        }
        self.payload.extend_from_slice(&payload);
        self.results.push(result);
        true
    }
}
