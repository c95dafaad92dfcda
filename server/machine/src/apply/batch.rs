//! A batch of requests, and the one reply that its items share.

use crate::command::OpResult;
use bytes::{Bytes, BytesMut};
use proto::SessionId;
use proto::message::{BatchItem, Lease, Outcome, Refusal, encoded_bytes};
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
pub(super) struct BatchReply {
    pub results: Vec<Result<Outcome, Refusal>>,
    pub payload: BytesMut,
    bytes: usize,
    pub reads: Vec<Lease>,
    pub changes: BTreeSet<Lease>,
    /// Rows that were read without a lease to show it.
    pub other_reads: usize,
}

impl BatchReply {
    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_REPLY_BYTES || self.reads.len() + self.other_reads >= MAX_READS
    }

    /// Adds a result, unless it is that of a read and does not fit.
    pub fn push(&mut self, (mut result, payload): OpResult, is_change: bool) -> bool {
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
