//! Tracks notification numbers: which have arrived, which are missing, and which await confirmation.
//!
//! A notification takes effect each time it arrives, because dropping a lease twice is harmless. It is confirmed once,
//! by a request that is resent until its reply. Its number serves only to detect loss.
//!
//! If a reply announces a notification that has not arrived, all leases are dropped, because the reply may already show
//! the change. The client soon asks the server to repeat. It skips the notifications that the server does not repeat,
//! which no request waits for any more.

use proto::NotificationNo;
use std::collections::BTreeSet;

/// How long a notification may lag behind the reply that announces it.
const REORDER_WAIT_MS: u64 = 50;

/// How long repeated notifications may lag behind the reply to `Repeat`.
const REPEAT_WAIT_MS: u64 = 200;

/// With more notifications than this after a gap, the gap is skipped.
const MAX_OUT_OF_ORDER: usize = 1024;

/// The limit on notifications that one request confirms.
const MAX_PER_CONFIRMATION: usize = 1024;

/// How many confirmed numbers are remembered. A duplicate of an older notification is confirmed again.
const MAX_CONFIRMED: usize = 4096;

#[derive(Default)]
pub(crate) struct Sequence {
    /// Every notification up to this number has arrived or was skipped.
    floor: NotificationNo,
    out_of_order: BTreeSet<NotificationNo>,
    /// The highest number that a reply or notification has carried.
    announced: NotificationNo,
    missing_since: Option<u64>,
    repeat: Repeat,
    confirm: Vec<NotificationNo>,
    /// See [`Confirm::AfterKernel`].
    confirm_after_kernel: Vec<NotificationNo>,
    /// See [`Confirm::BehindQueue`].
    confirm_behind: Vec<NotificationNo>,
    /// See [`Confirm::AfterJournals`].
    confirm_after_journals: Vec<NotificationNo>,
    /// See [`Confirm::Flush`].
    confirm_flush: Vec<NotificationNo>,
    /// The numbers whose confirmation is sent or scheduled. A restarted server sends duplicates.
    confirmed: BTreeSet<NotificationNo>,
}

/// When to confirm a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirm {
    AtOnce,
    /// Once the kernel has dropped the recalled entries.
    AfterKernel,
    /// After all submitted requests.
    BehindQueue,
    /// After all submitted requests and all changes from adopted journals.
    AfterJournals,
    /// After all submitted requests, once the next flush is due.
    Flush,
}

#[derive(Default, PartialEq)]
enum Repeat {
    #[default]
    No,
    Requested,
    /// The server has replied. Notifications up to this number may still arrive until this time.
    Grace(u64, NotificationNo),
}

impl Sequence {
    /// Whether no notification up to `last_sent` is missing.
    pub(crate) fn complete_up_to(&self, last_sent: NotificationNo) -> bool {
        last_sent <= self.floor
    }

    /// A reply announces the notifications up to `last_sent`. Returns whether that newly reveals a missing one, whose
    /// change the reply may already show.
    pub(crate) fn announced(&mut self, now_ms: u64, last_sent: NotificationNo) -> bool {
        let missed = last_sent > self.announced && last_sent > self.floor;
        self.announced = self.announced.max(last_sent);
        self.advance_floor(now_ms);
        missed
    }

    /// Whether this number or a higher one was already known.
    pub(crate) fn is_late(&self, number: NotificationNo) -> bool {
        number <= self.announced
    }

    /// Whether this notification's confirmation is sent or scheduled.
    pub(crate) fn is_confirmed(&self, number: NotificationNo) -> bool {
        self.confirmed.contains(&number)
    }

    /// Records a notification. Returns whether an earlier one is missing.
    pub(crate) fn receive(&mut self, now_ms: u64, number: NotificationNo, confirm: Confirm) -> bool {
        let lost = number > self.floor.next() && !self.out_of_order.contains(&number);
        self.announced = self.announced.max(number);
        if number > self.floor {
            self.out_of_order.insert(number);
        }
        if self.out_of_order.len() > MAX_OUT_OF_ORDER {
            self.floor = self.out_of_order.pop_first().unwrap_or(self.floor);
        }
        self.advance_floor(now_ms);
        // This may be a duplicate that is too old to be remembered, whose first confirmation is still queued.
        let may_be_known = self.confirmed.len() >= MAX_CONFIRMED && self.confirmed.first() > Some(&number);
        if self.confirmed.insert(number) {
            let to_confirm = match confirm {
                Confirm::AtOnce | Confirm::AfterKernel if may_be_known => &mut self.confirm_behind,
                Confirm::AtOnce => &mut self.confirm,
                Confirm::AfterKernel => &mut self.confirm_after_kernel,
                Confirm::BehindQueue => &mut self.confirm_behind,
                Confirm::AfterJournals => &mut self.confirm_after_journals,
                Confirm::Flush => &mut self.confirm_flush,
            };
            to_confirm.push(number);
        }
        if self.confirmed.len() > MAX_CONFIRMED {
            self.confirmed.pop_first();
        }
        // A gap proves a loss, so the repeat can be requested at once.
        if lost && let Some(since) = &mut self.missing_since {
            *since = (*since).min(now_ms.saturating_sub(REORDER_WAIT_MS));
        }
        lost
    }

    /// One request's worth of the notifications that are confirmed at once.
    pub(crate) fn take_confirmations(&mut self) -> Option<Vec<NotificationNo>> {
        take(&mut self.confirm)
    }

    /// One request's worth of the notifications with [`Confirm::AfterKernel`].
    pub(crate) fn take_confirmations_after_kernel(&mut self) -> Option<Vec<NotificationNo>> {
        take(&mut self.confirm_after_kernel)
    }

    /// One request's worth of the notifications with [`Confirm::BehindQueue`].
    pub(crate) fn take_confirmations_behind(&mut self) -> Option<Vec<NotificationNo>> {
        take(&mut self.confirm_behind)
    }

    /// Whether confirmations wait for earlier mounts' journals.
    pub(crate) fn wait_for_journals(&self) -> bool {
        !self.confirm_after_journals.is_empty()
    }

    /// Ends the confirmations' wait for orphaned journals, whose changes are queued or have taken too long.
    pub(crate) fn adopted(&mut self) {
        self.confirm_behind.append(&mut self.confirm_after_journals);
    }

    pub(crate) fn has_flush_requests(&self) -> bool {
        !self.confirm_flush.is_empty()
    }

    pub(crate) fn release_flush_requests(&mut self) {
        self.confirm_behind.append(&mut self.confirm_flush);
    }

    /// The first notification to repeat, once that is due. The caller must then send the request.
    pub(crate) fn request_repeat(&mut self, now_ms: u64) -> Option<NotificationNo> {
        if let Repeat::Grace(until, up_to) = self.repeat
            && now_ms >= until
        {
            self.repeat = Repeat::No;
            self.floor = self.floor.max(up_to);
            self.missing_since = None;
            self.advance_floor(now_ms);
        }
        let due = self.missing_since.is_some_and(|since| now_ms >= since + REORDER_WAIT_MS);
        if !due || self.repeat != Repeat::No {
            return None;
        }
        self.repeat = Repeat::Requested;
        Some(self.floor.next())
    }

    /// The reply to `Repeat` has arrived, with the server's highest notification number.
    pub(crate) fn repeated(&mut self, now_ms: u64, last_sent: NotificationNo) {
        self.announced(now_ms, last_sent);
        self.repeat = Repeat::Grace(now_ms + REPEAT_WAIT_MS, last_sent);
    }

    /// When [`Sequence::request_repeat`] has something to do.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        match self.repeat {
            Repeat::Grace(until, _) => Some(until),
            Repeat::Requested => None,
            Repeat::No => self.missing_since.map(|since| since + REORDER_WAIT_MS),
        }
    }

    fn advance_floor(&mut self, now_ms: u64) {
        self.out_of_order = self.out_of_order.split_off(&self.floor.next());
        while self.out_of_order.remove(&self.floor.next()) {
            self.floor = self.floor.next();
        }
        if self.announced <= self.floor {
            self.missing_since = None;
        } else {
            self.missing_since.get_or_insert(now_ms);
        }
    }
}

fn take(numbers: &mut Vec<NotificationNo>) -> Option<Vec<NotificationNo>> {
    if numbers.is_empty() {
        return None;
    }
    let rest = numbers.split_off(numbers.len().min(MAX_PER_CONFIRMATION));
    Some(std::mem::replace(numbers, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_in_order_leave_no_gap() {
        let mut p = Sequence::default();
        assert!(
            !p.receive(0, NotificationNo(1), Confirm::AtOnce)
                && !p.receive(0, NotificationNo(2), Confirm::AtOnce)
                && !p.receive(1, NotificationNo(1), Confirm::AtOnce)
        );
        assert!(p.complete_up_to(NotificationNo(2)));
        assert_eq!(p.take_confirmations(), Some(vec![NotificationNo(1), NotificationNo(2)]));
        assert_eq!((p.take_confirmations(), p.deadline_ms()), (None, None));
    }

    /// A skipped notification is confirmed when it finally arrives. Duplicates are not.
    #[test]
    fn a_notification_is_confirmed_once() {
        let mut p = Sequence::default();
        p.receive(0, NotificationNo(2), Confirm::AtOnce);
        p.request_repeat(100);
        p.repeated(100, NotificationNo(2));
        p.request_repeat(400);
        assert_eq!(p.take_confirmations(), Some(vec![NotificationNo(2)]));
        p.receive(500, NotificationNo(2), Confirm::AtOnce);
        p.receive(500, NotificationNo(1), Confirm::AtOnce);
        p.receive(501, NotificationNo(1), Confirm::AtOnce);
        assert_eq!(p.take_confirmations(), Some(vec![NotificationNo(1)]));
    }

    #[test]
    fn a_duplicate_of_a_very_old_recall_is_not_confirmed_early() {
        let mut p = Sequence::default();
        p.receive(0, NotificationNo(1), Confirm::BehindQueue);
        for number in 2..=1 + MAX_CONFIRMED as u64 {
            p.receive(0, NotificationNo(number), Confirm::AtOnce);
        }
        while p.take_confirmations().is_some() {}
        p.receive(1000, NotificationNo(1), Confirm::AtOnce);
        assert_eq!(p.take_confirmations(), None);
    }

    #[test]
    fn a_lost_notification_is_requested_once_and_then_skipped() {
        let mut p = Sequence::default();
        assert!(p.receive(100, NotificationNo(3), Confirm::AtOnce));
        assert_eq!(p.request_repeat(100), Some(NotificationNo(1)));
        assert_eq!(p.request_repeat(1000), None);
        p.repeated(1000, NotificationNo(3));
        p.receive(1010, NotificationNo(2), Confirm::AtOnce);
        assert!(!p.complete_up_to(NotificationNo(1)));
        assert_eq!(p.request_repeat(1200), None);
        assert!(p.complete_up_to(NotificationNo(3)));
    }

    #[test]
    fn a_notification_may_arrive_shortly_after_the_reply_that_announces_it() {
        let mut p = Sequence::default();
        assert!(p.announced(0, NotificationNo(1)));
        assert_eq!((p.request_repeat(49), p.deadline_ms()), (None, Some(50)));
        assert!(!p.receive(49, NotificationNo(1), Confirm::AtOnce));
        assert_eq!(p.request_repeat(50), None);
        assert!(p.announced(60, NotificationNo(2)));
        assert!(!p.announced(60, NotificationNo(2)) && !p.announced(60, NotificationNo(1)));
        assert_eq!(p.request_repeat(110), Some(NotificationNo(2)));
    }
}
