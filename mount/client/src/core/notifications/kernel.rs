//! What the kernel still keeps of places that were recalled.
//!
//! A recall is confirmed, and delegations are given up, when the kernel has forgotten what it was told it may keep there
//! ([`crate::KernelEntries`]), or may not keep it any more. The session says what it is to forget in the step that
//! takes a push in, so before the next one, which may confirm it.

use proto::PushNo;
use std::collections::{BTreeMap, VecDeque};

#[derive(Default)]
pub(super) struct KernelInvalidations {
    next: u64,
    /// What is being forgotten, and until when at most. As many as recalls come within [`crate::KEEP_MS`].
    in_progress: BTreeMap<u64, u64>,
    /// Each waits for all up to that one.
    held: VecDeque<(u64, Confirmation)>,
}

/// Pushes that are to be confirmed.
#[derive(Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// Before what waits to be sent.
    AheadOfQueue(Vec<PushNo>),
    /// Behind all that has been entered.
    BehindQueue(Vec<PushNo>),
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

    /// These are to be confirmed when what is being forgotten now is.
    pub fn hold(&mut self, numbers: Confirmation) {
        self.held.push_back((self.next, numbers));
    }

    /// What may be confirmed by now.
    pub fn release(&mut self, now_ms: u64) -> Option<Confirmation> {
        self.in_progress.retain(|_, until_ms| *until_ms > now_ms);
        let (up_to, _) = self.held.front()?;
        let is_done = self.in_progress.first_key_value().is_none_or(|(first, _)| first > up_to);
        is_done.then(|| self.held.pop_front())?.map(|(_, numbers)| numbers)
    }

    /// Nothing is being forgotten.
    pub fn is_clear(&mut self, now_ms: u64) -> bool {
        self.in_progress.retain(|_, until_ms| *until_ms > now_ms);
        self.in_progress.is_empty()
    }

    /// When time alone lets something go on.
    pub fn deadline_ms(&self) -> Option<u64> {
        self.in_progress.values().min().copied()
    }

    /// Pushes of a session that is over need no confirmation.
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
        kernel.hold(Confirmation::BehindQueue(vec![PushNo(1)]));
        let second = kernel.begin(1000);
        kernel.hold(Confirmation::BehindQueue(vec![PushNo(2)]));
        assert_eq!(kernel.release(0), None);
        kernel.done(first);
        assert_eq!(kernel.release(0), Some(Confirmation::BehindQueue(vec![PushNo(1)])));
        assert_eq!((kernel.release(0), kernel.is_clear(0)), (None, false));
        kernel.done(second);
        assert_eq!((kernel.release(0), kernel.is_clear(0)), (Some(Confirmation::BehindQueue(vec![PushNo(2)])), true));
    }

    #[test]
    fn the_wait_for_the_kernel_ends_when_its_entries_expire() {
        let mut kernel = KernelInvalidations::default();
        kernel.begin(1000);
        kernel.hold(Confirmation::BehindQueue(vec![PushNo(1)]));
        assert_eq!((kernel.release(999), kernel.deadline_ms()), (None, Some(1000)));
        assert_eq!(kernel.release(1000), Some(Confirmation::BehindQueue(vec![PushNo(1)])));
    }
}
