//! Owns the notifications that have arrived or are missing, and decides when each is confirmed.
//!
//! * A recall is confirmed only after the kernel has dropped its entries, and behind the changes that were completed
//!   under the delegation.
//! * During a replay, invalidations are confirmed behind the replayed changes, so that others do not see only a part.
//! * Other confirmations overtake the queue, because on a slow link other sessions would wait for all of it.

mod kernel;
mod replay;
mod sequence;

pub(super) use kernel::Confirmation;

use super::alarm::Alarm;
use super::grants::Grants;
use super::queue::Queue;
use super::{Entry, Waiter};
use kernel::KernelInvalidations;
use proto::NotificationNo;
use proto::message::{Extension, Notification, Op, PerResource, Resource, SessionOp};
use replay::Replay;
use sequence::{Confirm, Sequence};
use std::collections::BTreeMap;

/// The shortest interval between flushes for other clients' reads. Without a pause, a reader that calls in a loop would
/// break every batch into single files.
const FLUSH_INTERVAL_MS: u64 = 15;

#[derive(Default)]
pub(super) struct Notifications {
    sequence: Sequence,
    kernel: KernelInvalidations,
    replay: Replay,
    /// Possible recalls whose confirmation has no reply yet, each with the end of the lease when it arrived. The server
    /// may revoke the delegation from then on, whatever renewals follow.
    recalls: BTreeMap<NotificationNo, u64>,
    flushes: u64,
    next_flush_ms: u64,
}

/// Where a notification stands in the sequence.
pub(super) struct Arrival {
    /// This notification or a later one was already known.
    pub is_late: bool,
    /// An earlier notification is missing.
    pub follows_gap: bool,
}

impl Notifications {
    /// With `is_adopting`, the journals of earlier mounts have yet to be replayed.
    pub fn new(is_adopting: bool) -> Notifications {
        Notifications { replay: Replay::new(is_adopting), ..Notifications::default() }
    }

    /// Forgets the old session's notifications. Requests with sequence numbers up to `last_order` are replayed.
    pub fn begin_session(&mut self, now_ms: u64, last_order: u64) {
        self.replay.begin(now_ms, last_order);
        self.kernel.begin_session();
        self.sequence = Sequence::default();
        self.recalls.clear();
    }

    /// Records a notification and schedules its confirmation. `grants` must not reflect the notification yet.
    pub fn receive<W: Waiter>(
        &mut self,
        now_ms: u64,
        number: NotificationNo,
        notification: &Notification,
        grants: &Grants,
        queue: &Queue<W>,
        alarm: &mut Alarm,
    ) -> Arrival {
        let confirm = self.when_to_confirm(now_ms, notification, grants, queue, alarm);
        // Any invalidation may be a recall, because the server also counts the delegations that this client has ignored.
        if matches!(notification, Notification::Invalidate(leases) if !leases.is_empty())
            && !self.sequence.is_confirmed(number)
        {
            self.recalls.entry(number).or_insert(grants.table().lease_end_ms());
        }
        let is_late = self.sequence.is_late(number);
        Arrival { is_late, follows_gap: self.sequence.receive(now_ms, number, confirm) }
    }

    /// A reply says that notifications up to `last_sent` were sent. Returns whether that reveals a missing one.
    pub fn announced(&mut self, now_ms: u64, last_sent: NotificationNo) -> bool {
        self.sequence.announced(now_ms, last_sent)
    }

    pub fn is_complete_up_to(&self, last_sent: NotificationNo) -> bool {
        self.sequence.complete_up_to(last_sent)
    }

    pub fn repeat_due_ms(&self) -> u64 {
        self.sequence.deadline_ms().unwrap_or(u64::MAX)
    }

    /// The first notification that the server must repeat, once it is time to ask.
    pub fn request_repeat(&mut self, now_ms: u64) -> Option<NotificationNo> {
        if now_ms < self.repeat_due_ms() { None } else { self.sequence.request_repeat(now_ms) }
    }

    /// The server has replied to the request to repeat notifications.
    pub fn repeated(&mut self, now_ms: u64, last_sent: NotificationNo) {
        self.sequence.repeated(now_ms, last_sent);
    }

    /// One request's worth of confirmations that wait for nothing.
    pub fn take_immediate(&mut self) -> Option<Vec<NotificationNo>> {
        self.sequence.take_confirmations()
    }

    /// The confirmations whose wait for journals, the flush interval and the kernel is over.
    pub fn take_released(&mut self, now_ms: u64, has_queued: bool, alarm: &mut Alarm) -> Vec<Confirmation> {
        if self.replay.adopting_until_ms().is_none_or(|until_ms| now_ms >= until_ms) {
            self.sequence.adopted();
        }
        match self.flush_due_ms() {
            Some(due_ms) if now_ms < due_ms && has_queued => alarm.wake_at(due_ms),
            Some(_) => {
                self.sequence.release_flush_requests();
                self.flushes += 1;
                self.next_flush_ms = now_ms + FLUSH_INTERVAL_MS;
            }
            None => {}
        }
        while let Some(numbers) = self.sequence.take_confirmations_after_kernel() {
            self.kernel.hold(Confirmation::AheadOfQueue(numbers));
        }
        while let Some(numbers) = self.sequence.take_confirmations_behind() {
            self.kernel.hold(Confirmation::BehindQueue(numbers));
        }
        let released = std::iter::from_fn(|| self.kernel.release(now_ms)).collect();
        if let Some(deadline_ms) = self.kernel.deadline_ms() {
            alarm.wake_at(deadline_ms);
        }
        released
    }

    /// The server has acknowledged a confirmation. Returns whether that may have missed a recall's deadline; the server
    /// then refuses locally completed changes until the session returns its delegations.
    pub fn confirmed(&mut self, now_ms: u64, numbers: &[NotificationNo]) -> bool {
        let first_ms = numbers.iter().filter_map(|number| self.recalls.remove(number)).min();
        first_ms.is_some_and(|until_ms| now_ms >= until_ms)
    }

    pub fn has_overdue_recall(&self, now_ms: u64) -> bool {
        self.recalls.values().any(|until_ms| now_ms >= *until_ms)
    }

    /// Whether the notice of a new quota must wait for [`Notifications::adopted`].
    pub fn defers_quota(&mut self, of: Resource) -> bool {
        self.replay.defers_quota(of)
    }

    /// Notes that all changes from orphaned journals are queued, with sequence numbers up to `last_order`. Returns the
    /// resources whose `Limited` notification was deferred meanwhile.
    pub fn adopted(&mut self, last_order: u64) -> PerResource<bool> {
        self.replay.adopted(last_order)
    }

    /// Delays the confirmation of recalls until `until_ms`, or until [`Notifications::end_kernel_invalidation`] gets
    /// the returned number.
    pub fn begin_kernel_invalidation(&mut self, until_ms: u64) -> u64 {
        self.kernel.begin(until_ms)
    }

    pub fn end_kernel_invalidation(&mut self, number: u64) {
        self.kernel.done(number);
    }

    pub fn is_kernel_clear(&mut self, now_ms: u64) -> bool {
        self.kernel.is_clear(now_ms)
    }

    pub fn flushes(&self) -> u64 {
        self.flushes
    }

    /// Whether this request only manages a write burst, in which readers get flushes instead of recalls. Its reply has
    /// no metadata, so it may overtake the reply to a change.
    pub fn is_burst_control<W>(&self, entry: &Entry<W>) -> bool {
        match entry.extension.as_deref() {
            Some(Extension::Burst(_)) => entry.op == Extension::CARRIER,
            _ => matches!(entry.op, Op::Session(SessionOp::Confirm { .. })) && self.flushes > 0,
        }
    }

    pub fn deadline_ms(&self) -> u64 {
        let journals_ms = self.replay.adopting_until_ms().filter(|_| self.sequence.wait_for_journals());
        let deadlines = [self.sequence.deadline_ms(), self.kernel.deadline_ms(), self.flush_due_ms(), journals_ms];
        deadlines.into_iter().flatten().min().unwrap_or(u64::MAX)
    }

    fn flush_due_ms(&self) -> Option<u64> {
        self.sequence.has_flush_requests().then_some(self.next_flush_ms)
    }

    fn when_to_confirm<W: Waiter>(
        &self,
        now_ms: u64,
        notification: &Notification,
        grants: &Grants,
        queue: &Queue<W>,
        alarm: &mut Alarm,
    ) -> Confirm {
        let Notification::Invalidate(leases) = notification else { return Confirm::AtOnce };
        if let Some(until_ms) = self.replay.adopting_until_ms().filter(|until_ms| now_ms < *until_ms) {
            alarm.wake_at(until_ms);
            return Confirm::AfterJournals;
        }
        if leases.is_empty() {
            return Confirm::Flush;
        }
        let is_recall = grants.table().may_be_delegated(leases);
        // A change whose delegations are unknown may depend on the recalled one.
        let depends_on_recalled = |entry: &Entry<W>| {
            entry.is_completed
                && (entry.delegations.is_empty() || entry.delegations.iter().any(|lease| leases.contains(lease)))
        };
        let is_behind = grants.is_returning()
            || queue.entries().any(|entry| {
                self.replay.contains(entry.order) || entry.replies_to(leases) || is_recall && depends_on_recalled(entry)
            });
        match is_recall {
            _ if is_behind => Confirm::BehindQueue,
            true => Confirm::AfterKernel,
            false => Confirm::AtOnce,
        }
    }
}

#[cfg(test)]
impl Notifications {
    pub fn await_journals(&mut self) {
        self.replay = Replay::new(true);
    }
}
