//! Which pushes have come, which are missing, which are to be confirmed.
//!
//! A push is acted on whenever it comes: dropping a promise too often is harmless. It is
//! confirmed once, by a record that is sent until it is answered. Its number only shows
//! whether one has been lost. One that is spoken of before it has come costs all promises of
//! the partition at once, since the answer that speaks of it may show what it takes back. A
//! little later the server is asked to repeat, and what it does not repeat (nobody waits for
//! it any more) is passed over.

use proto::PushNo;
use std::collections::BTreeSet;

/// How long a push that an answer spoke of may take to come, in milliseconds.
const REORDER_WAIT_MS: u64 = 50;

/// How long after the answer to `Repeat` the repeated pushes may take to come.
const REPEAT_WAIT_MS: u64 = 200;

/// Pushes remembered beyond a missing one, at most; more are passed over with it.
const MAX_OUT_OF_ORDER: usize = 1024;

/// Pushes confirmed in one record, at most.
const MAX_PER_CONFIRMATION: usize = 1024;

/// Confirmed pushes remembered, at most; older ones are confirmed again if they come again.
const MAX_CONFIRMED: usize = 4096;

#[derive(Default)]
pub(crate) struct Sequence {
    /// Every push up to here has come or was passed over.
    floor: PushNo,
    out_of_order: BTreeSet<PushNo>,
    /// The highest number heard of.
    announced: PushNo,
    missing_since: Option<u64>,
    repeat: Repeat,
    confirm: Vec<PushNo>,
    /// To be confirmed when the kernel keeps nothing of it.
    confirm_after_kernel: Vec<PushNo>,
    /// To be confirmed behind all that has been entered.
    confirm_behind: Vec<PushNo>,
    /// Likewise, when earlier mounts' journals have been entered.
    confirm_after_journals: Vec<PushNo>,
    /// Likewise, when the next flush is due.
    confirm_flush: Vec<PushNo>,
    /// Confirmed, or to be confirmed. Servers that restart say again what they said before.
    confirmed: BTreeSet<PushNo>,
}

/// When a push is to be confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirm {
    AtOnce,
    /// When the kernel keeps nothing of it.
    AfterKernel,
    /// Behind all that has been entered.
    BehindQueue,
    /// Behind that and all that earlier mounts' journals hold.
    AfterJournals,
    /// Like `BehindQueue`, when the next flush is due.
    Flush,
}

#[derive(Default, PartialEq)]
enum Repeat {
    #[default]
    No,
    Requested,
    /// Answered: until this moment the pushes up to that one may still come.
    Grace(u64, PushNo),
}

impl Sequence {
    /// Nothing up to `last_sent` is missing.
    pub(crate) fn complete_up_to(&self, last_sent: PushNo) -> bool {
        last_sent <= self.floor
    }

    /// An answer speaks of pushes up to `last_sent`. Returns whether it is the first to speak of one
    /// that has not come: the answer may show what that one takes back.
    pub(crate) fn announced(&mut self, now_ms: u64, last_sent: PushNo) -> bool {
        let missed = last_sent > self.announced && last_sent > self.floor;
        self.announced = self.announced.max(last_sent);
        self.advance_floor(now_ms);
        missed
    }

    /// Whether a push that comes now has been heard of before, or a later one has.
    pub(crate) fn is_late(&self, number: PushNo) -> bool {
        number <= self.announced
    }

    /// Whether a push that comes now is not confirmed once more.
    pub(crate) fn is_confirmed(&self, number: PushNo) -> bool {
        self.confirmed.contains(&number)
    }

    /// A push has come. Returns whether it shows that an earlier one was lost.
    pub(crate) fn receive(&mut self, now_ms: u64, number: PushNo, confirm: Confirm) -> bool {
        let lost = number > self.floor.next() && !self.out_of_order.contains(&number);
        self.announced = self.announced.max(number);
        if number > self.floor {
            self.out_of_order.insert(number);
        }
        if self.out_of_order.len() > MAX_OUT_OF_ORDER {
            self.floor = self.out_of_order.pop_first().unwrap_or(self.floor);
        }
        self.advance_floor(now_ms);
        // Nobody knows any more whether its confirmation still waits behind something.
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
        // What was lost can be asked for at once: there is nothing to wait for.
        if lost && let Some(since) = &mut self.missing_since {
            *since = (*since).min(now_ms.saturating_sub(REORDER_WAIT_MS));
        }
        lost
    }

    /// The pushes to confirm in one record, if there are any.
    pub(crate) fn take_confirmations(&mut self) -> Option<Vec<PushNo>> {
        take(&mut self.confirm)
    }

    /// Likewise, those that are to be confirmed when the kernel keeps nothing of them.
    pub(crate) fn take_confirmations_after_kernel(&mut self) -> Option<Vec<PushNo>> {
        take(&mut self.confirm_after_kernel)
    }

    /// Likewise, those that are to be confirmed behind all that has been entered.
    pub(crate) fn take_confirmations_behind(&mut self) -> Option<Vec<PushNo>> {
        take(&mut self.confirm_behind)
    }

    /// Whether confirmations wait for earlier mounts' journals.
    pub(crate) fn wait_for_journals(&self) -> bool {
        !self.confirm_after_journals.is_empty()
    }

    /// Earlier mounts' journals have been entered, or have taken too long.
    pub(crate) fn adopted(&mut self) {
        self.confirm_behind.append(&mut self.confirm_after_journals);
    }

    pub(crate) fn has_flush_requests(&self) -> bool {
        !self.confirm_flush.is_empty()
    }

    pub(crate) fn release_flush_requests(&mut self) {
        self.confirm_behind.append(&mut self.confirm_flush);
    }

    /// Where to ask for repetition from, once that is due; it is then taken as asked.
    pub(crate) fn request_repeat(&mut self, now_ms: u64) -> Option<PushNo> {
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

    /// The answer to `Repeat` has come, with the highest push number as of then.
    pub(crate) fn repeated(&mut self, now_ms: u64, last_sent: PushNo) {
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

fn take(numbers: &mut Vec<PushNo>) -> Option<Vec<PushNo>> {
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
            !p.receive(0, PushNo(1), Confirm::AtOnce)
                && !p.receive(0, PushNo(2), Confirm::AtOnce)
                && !p.receive(1, PushNo(1), Confirm::AtOnce)
        );
        assert!(p.complete_up_to(PushNo(2)));
        assert_eq!(p.take_confirmations(), Some(vec![PushNo(1), PushNo(2)]));
        assert_eq!((p.take_confirmations(), p.deadline_ms()), (None, None));
    }

    /// One that was passed over has never been confirmed; whatever else comes again has.
    #[test]
    fn a_notification_is_confirmed_once() {
        let mut p = Sequence::default();
        p.receive(0, PushNo(2), Confirm::AtOnce);
        p.request_repeat(100);
        p.repeated(100, PushNo(2));
        p.request_repeat(400);
        assert_eq!(p.take_confirmations(), Some(vec![PushNo(2)]));
        p.receive(500, PushNo(2), Confirm::AtOnce);
        p.receive(500, PushNo(1), Confirm::AtOnce);
        p.receive(501, PushNo(1), Confirm::AtOnce);
        assert_eq!(p.take_confirmations(), Some(vec![PushNo(1)]));
    }

    #[test]
    fn a_duplicate_of_a_very_old_recall_is_not_confirmed_early() {
        let mut p = Sequence::default();
        p.receive(0, PushNo(1), Confirm::BehindQueue);
        for number in 2..=1 + MAX_CONFIRMED as u64 {
            p.receive(0, PushNo(number), Confirm::AtOnce);
        }
        while p.take_confirmations().is_some() {}
        p.receive(1000, PushNo(1), Confirm::AtOnce);
        assert_eq!(p.take_confirmations(), None);
    }

    #[test]
    fn a_lost_notification_is_requested_once_and_then_skipped() {
        let mut p = Sequence::default();
        assert!(p.receive(100, PushNo(3), Confirm::AtOnce));
        assert_eq!(p.request_repeat(100), Some(PushNo(1)));
        assert_eq!(p.request_repeat(1000), None);
        p.repeated(1000, PushNo(3));
        p.receive(1010, PushNo(2), Confirm::AtOnce);
        assert!(!p.complete_up_to(PushNo(1)));
        assert_eq!(p.request_repeat(1200), None);
        assert!(p.complete_up_to(PushNo(3)));
    }

    #[test]
    fn a_notification_may_arrive_shortly_after_the_reply_that_announces_it() {
        let mut p = Sequence::default();
        assert!(p.announced(0, PushNo(1)));
        assert_eq!((p.request_repeat(49), p.deadline_ms()), (None, Some(50)));
        assert!(!p.receive(49, PushNo(1), Confirm::AtOnce));
        assert_eq!(p.request_repeat(50), None);
        assert!(p.announced(60, PushNo(2)));
        assert!(!p.announced(60, PushNo(2)) && !p.announced(60, PushNo(1)));
        assert_eq!(p.request_repeat(110), Some(PushNo(2)));
    }
}
