//! Appends requests to the log, several to a record, and collects the log's acknowledgements.
//!
//! The server orders requests by number and ignores their grouping. Acknowledgements are polled, because a wake-up for
//! each would cost more than the request. Only a caller that waits for the log is woken.

use super::waiter::Caller;
use crate::auth::Link;
use crate::context::ClientContext;
use crate::core::{Action, Core};
use bytes::Bytes;
use proto::frame::{GROUP_BYTES, GROUP_FRAMES, join};
use proto::log::{Appended, LogError, Topic};
use proto::{RequestNo, SessionId};
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tokio::task::coop::unconstrained;

/// The delay before a record's acknowledgement is polled.
const POLL_AFTER_MS: u64 = 50;
/// The delay while the window is full. It doubles after each empty poll.
const FAST_POLL_MS: u64 = 2;

/// Unacknowledged records in send order, with their request numbers. The core's window bounds them.
pub(super) struct Appends {
    records: VecDeque<(SessionId, Vec<RequestNo>, Appended)>,
    due_ms: u64,
    /// The interval between polls.
    wait_ms: u64,
    /// Whether any record may have used an extra connection.
    has_spread: bool,
}

impl Default for Appends {
    fn default() -> Self {
        Appends { records: VecDeque::new(), due_ms: u64::MAX, wait_ms: POLL_AFTER_MS, has_spread: false }
    }
}

impl Appends {
    /// Takes the requests out of `actions`, and appends them in order in as few records as possible.
    pub fn send(
        &mut self,
        client: &ClientContext,
        core: &Core<Caller>,
        link: &Link,
        now_ms: u64,
        actions: &mut Vec<Action<Caller>>,
    ) {
        let mut group = Group::default();
        actions.retain(|action| {
            let Action::Send { number, frame, is_resend, is_unordered, .. } = action else { return true };
            if !group.has_capacity(frame) || group.is_unordered != *is_unordered {
                self.append_group(client, core, link, now_ms, std::mem::take(&mut group));
            }
            group.is_unordered = *is_unordered;
            group.add(*number, frame.clone(), *is_resend);
            false
        });
        self.append_group(client, core, link, now_ms, group);
    }

    /// Passes the available results to the core, in send order.
    pub fn poll(&mut self, client: &ClientContext, core: &mut Core<Caller>, now_ms: u64, context: &mut Context<'_>) {
        let before = self.records.len();
        if self.has_spread {
            core.set_request_connections(client.config.log.link_status().extra_request_connections);
        }
        while let Some((session, numbers, result)) = self.next(context) {
            if let Err(error) = &result {
                client.log_error(error);
            }
            for number in numbers {
                let order = core.appended(now_ms, session, number, result.as_ref().ok().copied());
                client.counters.appended.fetch_max(order.unwrap_or(0), Ordering::Relaxed);
            }
        }
        self.back_off(now_ms);
        if self.records.len() < before {
            self.hurry_if_full(client, core, now_ms);
        }
    }

    pub fn postpone(&mut self, now_ms: u64) {
        self.due_ms = now_ms + POLL_AFTER_MS;
    }

    /// Whether the log has yet to acknowledge a record.
    pub fn is_waiting(&self) -> bool {
        !self.records.is_empty()
    }

    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }

    fn append_group(&mut self, client: &ClientContext, core: &Core<Caller>, link: &Link, now_ms: u64, group: Group) {
        let Group { numbers, frames, is_new, is_unordered, .. } = group;
        if frames.is_empty() {
            return;
        }
        let count = if is_new { &client.counters.sent } else { &client.counters.resent };
        count.fetch_add(1, Ordering::Relaxed);
        client.traffic.up.add(now_ms, frames.iter().map(Bytes::len).sum());
        self.has_spread |= is_unordered;
        let appended = if is_unordered {
            client.config.log.append_unordered(Topic::Requests, link.partition, join(&frames))
        } else {
            client.config.log.append(Topic::Requests, link.partition, join(&frames))
        };
        self.add(now_ms, link.session, numbers, appended);
        self.hurry_if_full(client, core, now_ms);
    }

    /// Polls sooner while sending waits for an acknowledgement.
    fn hurry_if_full(&mut self, client: &ClientContext, core: &Core<Caller>, now_ms: u64) {
        if !core.status().has_capacity() && !self.records.is_empty() {
            client.config.log.hurry(Topic::Requests);
            self.hurry(now_ms);
        }
    }

    fn add(&mut self, now_ms: u64, session: SessionId, numbers: Vec<RequestNo>, appended: Appended) {
        self.due_ms = self.due_ms.min(now_ms + POLL_AFTER_MS);
        self.records.push_back((session, numbers, appended));
    }

    /// Takes the oldest record if its result has arrived. Otherwise the result wakes `context`.
    fn next(&mut self, context: &mut Context<'_>) -> Option<(SessionId, Vec<RequestNo>, Result<u64, LogError>)> {
        let (_, _, appended) = self.records.front_mut()?;
        // Tokio's budget would stop after 128 results, and leave the rest here.
        let polled = pin!(unconstrained(appended.as_mut())).poll(context);
        let Poll::Ready(result) = polled else { return None };
        let (session, numbers, _) = self.records.pop_front()?;
        Some((session, numbers, result))
    }

    fn hurry(&mut self, now_ms: u64) {
        self.wait_ms = FAST_POLL_MS;
        self.due_ms = self.due_ms.min(now_ms + FAST_POLL_MS);
    }

    fn back_off(&mut self, now_ms: u64) {
        self.wait_ms = (self.wait_ms * 2).min(POLL_AFTER_MS);
        self.due_ms = if self.records.is_empty() { u64::MAX } else { now_ms + self.wait_ms };
    }
}

/// Requests of one session that go in one record.
#[derive(Default)]
struct Group {
    numbers: Vec<RequestNo>,
    frames: Vec<Bytes>,
    bytes: usize,
    /// At least one request is not a resend.
    is_new: bool,
    is_unordered: bool,
}

impl Group {
    fn add(&mut self, number: RequestNo, frame: Bytes, is_resend: bool) {
        self.bytes += frame.len();
        self.is_new |= !is_resend;
        self.numbers.push(number);
        self.frames.push(frame);
    }

    fn has_capacity(&self, frame: &Bytes) -> bool {
        self.frames.is_empty() || self.frames.len() < GROUP_FRAMES && self.bytes + frame.len() <= GROUP_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn polling_a_silent_log_backs_off() {
        let mut appends = Appends::default();
        appends.add(0, SessionId::default(), Vec::new(), Box::pin(std::future::pending()));
        assert_eq!(appends.due_ms(), 50);
        appends.hurry(10);
        let polls: Vec<u64> = std::iter::repeat_with(|| {
            let due = appends.due_ms();
            appends.back_off(due);
            due
        })
        .take(7)
        .collect();
        assert_eq!(polls, [12, 16, 24, 40, 72, 122, 172]);
    }

    #[tokio::test]
    async fn one_poll_takes_all_acknowledgements() {
        let mut appends = Appends::default();
        for number in 0..1000 {
            let (sender, appended) = tokio::sync::oneshot::channel();
            sender.send(Ok(number)).unwrap();
            let appended = Box::pin(async move { appended.await.unwrap() });
            appends.add(0, SessionId::default(), vec![RequestNo(number)], appended);
        }
        // Tokio's budget applies only inside a task.
        let taken = tokio::spawn(async move {
            let mut context = Context::from_waker(Waker::noop());
            std::iter::from_fn(|| appends.next(&mut context)).count()
        });
        assert_eq!(taken.await.unwrap(), 1000);
    }
}
