//! Collects the requests of concurrent transfers, so that they share a record and so do their replies.
//!
//! On an idle connection, a request waits only for the callers that are ready to run.

use super::Session;
use super::waiter::{Caller, Submitted};
use crate::core::{Entry, Waiter};
use bytes::Bytes;
use proto::clock::monotonic_ms;
use proto::message::{Extension, Op};
use proto::mutex::lock;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// The largest batch: a quarter of the request window, so that the client and the server work at the same time.
const MAX_REQUESTS: usize = 64;
/// With more requests in flight, their callers will soon bring others, and a batch waits [`LINGER`] for those.
const BUSY_REQUESTS: usize = 32;
const LINGER: Duration = Duration::from_millis(5);

/// A request, and the channel that gives its caller the sequence number needed to withdraw it.
type Batched = (Entry<Caller>, oneshot::Sender<u64>);

#[derive(Default)]
pub(super) struct Batch {
    number: u64,
    entries: Vec<Batched>,
}

impl Batch {
    /// Takes the requests of batch `number`; `None` if that batch has been sent.
    fn take(&mut self, number: u64) -> Option<Vec<Batched>> {
        (self.number == number).then(|| {
            self.number += 1;
            std::mem::take(&mut self.entries)
        })
    }
}

impl Session {
    /// Adds a request to the batch, and returns once it is submitted. Each caller can send the batch, so cancelling one
    /// caller delays no other.
    pub async fn submit_batched(&self, op: Op, extension: Option<Extension>, payload: Bytes) -> Submitted {
        self.context.counters.requests.fetch_add(1, Ordering::Relaxed);
        let (caller, mut submitted) = Submitted::new(&op);
        let (order_sender, order) = oneshot::channel();
        let (waiter, extension, time) = (Some(caller), extension.map(Box::new), self.context.now());
        let (number, is_full) = {
            let mut batch = lock(&self.batch);
            batch.entries.push((
                Entry { waiter, extension, payload, time, ..Entry::internal(op, monotonic_ms()) },
                order_sender,
            ));
            (batch.number, batch.entries.len() >= MAX_REQUESTS)
        };
        if !is_full {
            tokio::task::yield_now().await;
            let is_unsent = lock(&self.batch).number == number;
            if is_unsent && self.inspect(|core| core.pending().nth(BUSY_REQUESTS).is_some()) {
                tokio::time::sleep(LINGER).await;
            }
        }
        self.send_batch(number);
        // Another thread may still be sending the batch.
        submitted.order = order.await.unwrap_or_default();
        submitted
    }

    /// Submits one caller's requests as a batch of their own.
    pub fn submit_all_extended(&self, requests: Vec<(Op, Extension)>) -> Vec<Submitted> {
        self.context.counters.requests.fetch_add(requests.len() as u64, Ordering::Relaxed);
        let time = self.context.now();
        self.run_step(|state, now_ms, actions| {
            let seen = state.core.position().seen;
            let submit = |(op, extension)| {
                let (caller, mut submitted) = Submitted::new(&op);
                let (waiter, extension) = (Some(caller), Some(Box::new(extension)));
                let entry = Entry { waiter, extension, time, seen, ..Entry::internal(op, now_ms) };
                submitted.order = state.core.submit(now_ms, entry, actions);
                submitted
            };
            requests.into_iter().map(submit).collect()
        })
    }

    fn send_batch(&self, number: u64) {
        let Some(mut entries) = lock(&self.batch).take(number) else { return };
        entries.retain(|(entry, _)| !entry.waiter.as_ref().is_some_and(Waiter::is_gone));
        self.run_step(|state, now_ms, actions| {
            let seen = state.core.position().seen;
            for (entry, order_sender) in entries {
                let _ = order_sender.send(state.core.submit(now_ms, Entry { seen, ..entry }, actions));
            }
        });
    }
}
