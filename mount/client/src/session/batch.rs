//! Collects the requests of concurrent transfers, so that they share a record and so do their replies.
//!
//! On an idle connection, a request waits only for the callers that are ready to run.

use super::waiter::{Caller, Submitted};
use super::{Request, Session};
use crate::core::{Entry, Waiter};
use kfs_base::mutex::lock;
use proto::clock::monotonic_ms;
use proto::message;
use std::sync::Mutex;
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
pub(super) struct Batcher(Mutex<Batch>);

#[derive(Default)]
struct Batch {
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

impl Batcher {
    /// Adds a request to the batch, and returns once it is submitted. Each caller can send the batch, so cancelling one
    /// caller delays no other.
    pub async fn submit(&self, session: &Session, request: Request) -> Submitted {
        let (caller, mut submitted) = session.begin(&request);
        let Request { op, payload, extension, assumes, is_joinable, .. } = request;
        let is_item = is_joinable && message::Batch::accepts(&op, extension.as_deref());
        let max_joined = if is_item { message::Batch::MAX_ITEMS } else { 0 };
        let (order_sender, order) = oneshot::channel();
        let (waiter, time) = (Some(caller), session.context.now());
        let (number, is_full) = {
            let mut batch = lock(&self.0);
            batch.entries.push((
                Entry { waiter, extension, assumes, payload, time, max_joined, ..Entry::internal(op, monotonic_ms()) },
                order_sender,
            ));
            (batch.number, batch.entries.len() >= MAX_REQUESTS)
        };
        if !is_full {
            tokio::task::yield_now().await;
            let is_unsent = lock(&self.0).number == number;
            if is_unsent && session.inspect(|core| core.status().pending().nth(BUSY_REQUESTS).is_some()) {
                tokio::time::sleep(LINGER).await;
            }
        }
        self.send(session, number);
        // Another thread may still be sending the batch.
        submitted.order = order.await.unwrap_or_default();
        submitted
    }

    fn send(&self, session: &Session, number: u64) {
        let Some(mut entries) = lock(&self.0).take(number) else { return };
        entries.retain(|(entry, _)| !entry.waiter.as_ref().is_some_and(Waiter::is_gone));
        session.run_step(|state, now_ms, actions| {
            let seen = state.core.status().position().seen;
            state.inodes.release_early(&mut state.core, now_ms, actions);
            for (entry, order_sender) in entries {
                let _ = order_sender.send(state.core.enqueue(now_ms, Entry { seen, ..entry }, actions));
            }
            state.core.send_ready(now_ms, actions);
        });
    }
}
