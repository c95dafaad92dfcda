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
const MISSING_MS: u64 = 50;

/// How long after the answer to `Repeat` the repeated pushes may take to come.
const REPEAT_MS: u64 = 200;

/// Pushes remembered beyond a missing one, at most; more are passed over with it.
const MAX_BEYOND: usize = 1024;

/// Pushes confirmed in one record, at most.
const MAX_CONFIRM: usize = 1024;

/// Confirmed pushes remembered, at most; older ones are confirmed again if they come again.
const MAX_CONFIRMED: usize = 4096;

#[derive(Default)]
pub(crate) struct Pushes {
    /// Every push up to here has come or was passed over.
    floor: PushNo,
    beyond: BTreeSet<PushNo>,
    /// The highest number heard of.
    told: PushNo,
    missing_since: Option<u64>,
    repeat: Repeat,
    confirm: Vec<PushNo>,
    /// To be confirmed when the kernel keeps nothing of it.
    confirm_forgotten: Vec<PushNo>,
    /// To be confirmed behind all that has been entered.
    confirm_behind: Vec<PushNo>,
    /// Likewise, when earlier mounts' journals have been entered.
    confirm_last: Vec<PushNo>,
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
    Forgotten,
    /// Behind all that has been entered.
    Behind,
    /// Behind that and all that earlier mounts' journals hold.
    Last,
    /// Like `Behind`, when the next flush is due.
    Flush,
}

#[derive(Default, PartialEq)]
enum Repeat {
    #[default]
    No,
    Asked,
    /// Answered: until this moment the pushes up to that one may still come.
    Grace(u64, PushNo),
}

impl Pushes {
    /// Nothing up to `pushed` is missing.
    pub(crate) fn complete_up_to(&self, pushed: PushNo) -> bool {
        pushed <= self.floor
    }

    /// An answer speaks of pushes up to `pushed`. Returns whether it is the first to speak of one
    /// that has not come: the answer may show what that one takes back.
    pub(crate) fn told(&mut self, now_ms: u64, pushed: PushNo) -> bool {
        let missed = pushed > self.told && pushed > self.floor;
        self.told = self.told.max(pushed);
        self.settle(now_ms);
        missed
    }

    /// Whether a push that comes now has been heard of before, or a later one has.
    pub(crate) fn is_late(&self, number: PushNo) -> bool {
        number <= self.told
    }

    /// Whether a push that comes now is not confirmed once more.
    pub(crate) fn is_confirmed(&self, number: PushNo) -> bool {
        self.confirmed.contains(&number)
    }

    /// A push has come. Returns whether it shows that an earlier one was lost.
    pub(crate) fn came(&mut self, now_ms: u64, number: PushNo, confirm: Confirm) -> bool {
        let lost = number > self.floor.next() && !self.beyond.contains(&number);
        self.told = self.told.max(number);
        if number > self.floor {
            self.beyond.insert(number);
        }
        if self.beyond.len() > MAX_BEYOND {
            self.floor = self.beyond.pop_first().unwrap_or(self.floor);
        }
        self.settle(now_ms);
        // Nobody knows any more whether its confirmation still waits behind something.
        let may_be_known = self.confirmed.len() >= MAX_CONFIRMED && self.confirmed.first() > Some(&number);
        if self.confirmed.insert(number) {
            let to_confirm = match confirm {
                Confirm::AtOnce | Confirm::Forgotten if may_be_known => &mut self.confirm_behind,
                Confirm::AtOnce => &mut self.confirm,
                Confirm::Forgotten => &mut self.confirm_forgotten,
                Confirm::Behind => &mut self.confirm_behind,
                Confirm::Last => &mut self.confirm_last,
                Confirm::Flush => &mut self.confirm_flush,
            };
            to_confirm.push(number);
        }
        if self.confirmed.len() > MAX_CONFIRMED {
            self.confirmed.pop_first();
        }
        // What was lost can be asked for at once: there is nothing to wait for.
        if lost && let Some(since) = &mut self.missing_since {
            *since = (*since).min(now_ms.saturating_sub(MISSING_MS));
        }
        lost
    }

    /// The pushes to confirm in one record, if there are any.
    pub(crate) fn take_confirmations(&mut self) -> Option<Vec<PushNo>> {
        take(&mut self.confirm)
    }

    /// Likewise, those that are to be confirmed when the kernel keeps nothing of them.
    pub(crate) fn take_confirmations_forgotten(&mut self) -> Option<Vec<PushNo>> {
        take(&mut self.confirm_forgotten)
    }

    /// Likewise, those that are to be confirmed behind all that has been entered.
    pub(crate) fn take_confirmations_behind(&mut self) -> Option<Vec<PushNo>> {
        take(&mut self.confirm_behind)
    }

    /// Whether confirmations wait for earlier mounts' journals.
    pub(crate) fn wait_for_journals(&self) -> bool {
        !self.confirm_last.is_empty()
    }

    /// Earlier mounts' journals have been entered, or have taken too long.
    pub(crate) fn adopted(&mut self) {
        self.confirm_behind.append(&mut self.confirm_last);
    }

    pub(crate) fn has_flush_requests(&self) -> bool {
        !self.confirm_flush.is_empty()
    }

    pub(crate) fn release_flush_requests(&mut self) {
        self.confirm_behind.append(&mut self.confirm_flush);
    }

    /// Where to ask for repetition from, once that is due; it is then taken as asked.
    pub(crate) fn ask_to_repeat(&mut self, now_ms: u64) -> Option<PushNo> {
        if let Repeat::Grace(until, up_to) = self.repeat
            && now_ms >= until
        {
            self.repeat = Repeat::No;
            self.floor = self.floor.max(up_to);
            self.missing_since = None;
            self.settle(now_ms);
        }
        let due = self.missing_since.is_some_and(|since| now_ms >= since + MISSING_MS);
        if !due || self.repeat != Repeat::No {
            return None;
        }
        self.repeat = Repeat::Asked;
        Some(self.floor.next())
    }

    /// The answer to `Repeat` has come, with the highest push number as of then.
    pub(crate) fn repeated(&mut self, now_ms: u64, pushed: PushNo) {
        self.told(now_ms, pushed);
        self.repeat = Repeat::Grace(now_ms + REPEAT_MS, pushed);
    }

    /// When [`Pushes::ask_to_repeat`] has something to do.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        match self.repeat {
            Repeat::Grace(until, _) => Some(until),
            Repeat::Asked => None,
            Repeat::No => self.missing_since.map(|since| since + MISSING_MS),
        }
    }

    fn settle(&mut self, now_ms: u64) {
        self.beyond = self.beyond.split_off(&self.floor.next());
        while self.beyond.remove(&self.floor.next()) {
            self.floor = self.floor.next();
        }
        if self.told <= self.floor {
            self.missing_since = None;
        } else {
            self.missing_since.get_or_insert(now_ms);
        }
    }
}

fn take(pushes: &mut Vec<PushNo>) -> Option<Vec<PushNo>> {
    if pushes.is_empty() {
        return None;
    }
    let rest = pushes.split_off(pushes.len().min(MAX_CONFIRM));
    Some(std::mem::replace(pushes, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushes_in_order_miss_nothing() {
        let mut p = Pushes::default();
        assert!(
            !p.came(0, PushNo(1), Confirm::AtOnce)
                && !p.came(0, PushNo(2), Confirm::AtOnce)
                && !p.came(1, PushNo(1), Confirm::AtOnce)
        );
        assert!(p.complete_up_to(PushNo(2)));
        assert_eq!(p.take_confirmations(), Some(vec![PushNo(1), PushNo(2)]));
        assert_eq!((p.take_confirmations(), p.deadline_ms()), (None, None));
    }

    /// One that was passed over has never been confirmed; whatever else comes again has.
    #[test]
    fn a_push_is_confirmed_once() {
        let mut p = Pushes::default();
        p.came(0, PushNo(2), Confirm::AtOnce);
        p.ask_to_repeat(100);
        p.repeated(100, PushNo(2));
        p.ask_to_repeat(400);
        assert_eq!(p.take_confirmations(), Some(vec![PushNo(2)]));
        p.came(500, PushNo(2), Confirm::AtOnce);
        p.came(500, PushNo(1), Confirm::AtOnce);
        p.came(501, PushNo(1), Confirm::AtOnce);
        assert_eq!(p.take_confirmations(), Some(vec![PushNo(1)]));
    }

    #[test]
    fn a_recall_that_comes_again_behind_very_many_does_not_overtake_its_confirmation() {
        let mut p = Pushes::default();
        p.came(0, PushNo(1), Confirm::Behind);
        for number in 2..=1 + MAX_CONFIRMED as u64 {
            p.came(0, PushNo(number), Confirm::AtOnce);
        }
        while p.take_confirmations().is_some() {}
        p.came(1000, PushNo(1), Confirm::AtOnce);
        assert_eq!(p.take_confirmations(), None);
    }

    #[test]
    fn a_lost_push_is_asked_for_once_and_then_passed_over() {
        let mut p = Pushes::default();
        assert!(p.came(100, PushNo(3), Confirm::AtOnce));
        assert_eq!(p.ask_to_repeat(100), Some(PushNo(1)));
        assert_eq!(p.ask_to_repeat(1000), None);
        p.repeated(1000, PushNo(3));
        p.came(1010, PushNo(2), Confirm::AtOnce);
        assert!(!p.complete_up_to(PushNo(1)));
        assert_eq!(p.ask_to_repeat(1200), None);
        assert!(p.complete_up_to(PushNo(3)));
    }

    #[test]
    fn a_push_that_an_answer_spoke_of_may_be_a_little_late() {
        let mut p = Pushes::default();
        assert!(p.told(0, PushNo(1)));
        assert_eq!((p.ask_to_repeat(49), p.deadline_ms()), (None, Some(50)));
        assert!(!p.came(49, PushNo(1), Confirm::AtOnce));
        assert_eq!(p.ask_to_repeat(50), None);
        assert!(p.told(60, PushNo(2)));
        assert!(!p.told(60, PushNo(2)) && !p.told(60, PushNo(1)));
        assert_eq!(p.ask_to_repeat(110), Some(PushNo(2)));
    }
}
