//! Holds confirmations back while the kernel still caches entries of a recalled delegation.
//!
//! A recall is confirmed, and delegations are returned, once those [entries](crate::KernelEntries) are invalidated or
//! have expired. The session starts the invalidation in the step that receives the notification, so before any step
//! that could confirm it.

use proto::NotificationNo;
use std::collections::{BTreeMap, VecDeque};

#[derive(Default)]
pub(super) struct KernelInvalidations {
    next: u64,
    /// Each running invalidation's number, and when its entries expire. Bounded by the recalls within
    /// [`crate::KEEP_MS`].
    in_progress: BTreeMap<u64, u64>,
    /// Each confirmation waits for all invalidations up to its number.
    held: VecDeque<(u64, Confirmation)>,
}

/// Notifications to confirm in one request.
#[derive(Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// Overtakes the queued requests.
    AheadOfQueue(Vec<NotificationNo>),
    /// Follows all submitted requests.
    BehindQueue(Vec<NotificationNo>),
}

impl KernelInvalidations {
    pub fn begin(&mut self, until_ms: u64) -> u64 {
        self.next += 1;
        self.in_progress.insert(self.next, until_ms);
        self.next
    }

    pub fn done(&mut self, number: u64) {
        self.in_progress.remove(&number);
    }

    /// Holds a confirmation until the invalidations that are running now have finished.
    pub fn hold(&mut self, confirmation: Confirmation) {
        self.held.push_back((self.next, confirmation));
    }

    /// The next confirmation that no invalidation holds back.
    pub fn release(&mut self, now_ms: u64) -> Option<Confirmation> {
        self.in_progress.retain(|_, until_ms| *until_ms > now_ms);
        let (up_to, _) = self.held.front()?;
        let is_done = self.in_progress.first_key_value().is_none_or(|(first, _)| first > up_to);
        is_done.then(|| self.held.pop_front())?.map(|(_, confirmation)| confirmation)
    }

    /// Whether no invalidation is running.
    pub fn is_clear(&mut self, now_ms: u64) -> bool {
        self.in_progress.retain(|_, until_ms| *until_ms > now_ms);
        self.in_progress.is_empty()
    }

    /// The earliest time at which an invalidation's entries expire.
    pub fn deadline_ms(&self) -> Option<u64> {
        self.in_progress.values().min().copied()
    }

    /// Drops the waiting confirmations, because the notifications of an ended session need none.
    pub fn begin_session(&mut self) {
        self.held.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recall_waits_only_for_earlier_kernel_invalidations() {
        let mut kernel = KernelInvalidations::default();
        let first = kernel.begin(1000);
        kernel.hold(Confirmation::BehindQueue(vec![NotificationNo(1)]));
        let second = kernel.begin(1000);
        kernel.hold(Confirmation::BehindQueue(vec![NotificationNo(2)]));
        assert_eq!(kernel.release(0), None);
        kernel.done(first);
        assert_eq!(kernel.release(0), Some(Confirmation::BehindQueue(vec![NotificationNo(1)])));
        assert_eq!((kernel.release(0), kernel.is_clear(0)), (None, false));
        kernel.done(second);
        assert_eq!(
            (kernel.release(0), kernel.is_clear(0)),
            (Some(Confirmation::BehindQueue(vec![NotificationNo(2)])), true)
        );
    }

    #[test]
    fn the_wait_for_the_kernel_ends_when_its_entries_expire() {
        let mut kernel = KernelInvalidations::default();
        kernel.begin(1000);
        kernel.hold(Confirmation::BehindQueue(vec![NotificationNo(1)]));
        assert_eq!((kernel.release(999), kernel.deadline_ms()), (None, Some(1000)));
        assert_eq!(kernel.release(1000), Some(Confirmation::BehindQueue(vec![NotificationNo(1)])));
    }
}
