//! Counts the session's reservation of one resource, and the part of it that is in use. It does no I/O.
//!
//! The ledger counts down as requests are submitted, and the server as it executes them in the same order, so the two
//! agree. Use is counted without a quota too, because the server must learn of it when a quota is set.

use proto::message::Resource;
use proto::planted::{Bug, planted};

/// The most that one request reserves beyond its need.
fn max_extra(of: Resource) -> u64 {
    match of {
        Resource::Bytes => 16 << 20,
        Resource::Inodes => 4096,
    }
}

fn refill_level(granted: u64) -> u64 {
    granted - granted / 4
}

pub(crate) struct Ledger {
    of: Resource,
    /// A quota has been seen. This is never reset, because the server grants every request after a quota is removed.
    limited: bool,
    /// Reserved on the server, and not taken by any change.
    free: u64,
    /// Taken by changes that are not submitted yet.
    taken: u64,
    /// How much to reserve beyond the need.
    extra: u64,
    /// How much to keep reserved without a need, so that changes can complete during an outage.
    pub allowance: u64,
    /// A refill is due once less than this is reserved.
    refill_below: u64,
    is_requesting: bool,
    /// What was reserved when the latest request began.
    kept: u64,
    /// A report to the server that waits for the reply to the current request.
    report: Option<Keep>,
    /// Whether anything was taken since the last idle check.
    used: bool,
}

/// How much of the reservation the server is to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Keep {
    /// The free and the taken part.
    All,
    /// Only the taken part; the free part is returned.
    Taken,
}

/// Tells the server to keep `keep` of the current reservation, and to add `need` and up to `extra`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReserveRequest {
    pub keep: u64,
    pub need: u64,
    pub extra: u64,
}

impl Ledger {
    pub(crate) fn new(of: Resource) -> Ledger {
        Ledger {
            of,
            limited: false,
            free: 0,
            taken: 0,
            extra: 0,
            allowance: 0,
            refill_below: 0,
            is_requesting: false,
            kept: 0,
            report: None,
            used: false,
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limited
    }

    /// Takes `amount` from the free part, if that suffices.
    pub(crate) fn take(&mut self, amount: u64) -> bool {
        if self.limited {
            let bug = match self.of {
                Resource::Bytes => Bug::WriteUnreserved,
                Resource::Inodes => Bug::MakeUnreserved,
            };
            let Some(free) = self.free.checked_sub(amount).or_else(|| planted(bug).then_some(0)) else {
                return false;
            };
            self.free = free;
        }
        self.taken += amount;
        self.used = true;
        true
    }

    /// Whether `amount` is free. Asking counts as a use, so the amount outlasts the next idle check.
    pub(crate) fn has_free(&mut self, amount: u64) -> bool {
        self.used = true;
        !self.limited || self.free >= amount
    }

    /// Frees an amount whose change was dropped before submission, or needs no additional space.
    pub(crate) fn put_back(&mut self, amount: u64) {
        self.taken -= amount;
        if self.limited {
            self.free += amount;
        }
    }

    /// Accounts for the submission of a change that has taken `amount`.
    pub(crate) fn spend(&mut self, amount: u64) {
        self.taken -= amount;
    }

    /// The request that makes `amount` free. Only one may be in flight.
    pub(crate) fn begin_request(&mut self, amount: u64) -> ReserveRequest {
        self.is_requesting = true;
        self.kept = self.reserved();
        let need = amount.saturating_sub(self.free);
        // Repeated requests indicate a bulk writer.
        self.extra = (self.extra * 2).clamp(need, max_extra(self.of).max(need));
        ReserveRequest { keep: self.reserved(), need, extra: self.extra.max(self.shortfall()) }
    }

    /// The request that restores the allowance.
    pub(crate) fn begin_refill(&mut self) -> ReserveRequest {
        self.is_requesting = true;
        self.kept = self.reserved();
        ReserveRequest { keep: self.reserved(), need: 0, extra: self.shortfall() }
    }

    /// Whether a quarter of the last grant is spent, or [`Ledger::expect_refill`] was called.
    pub(crate) fn is_refill_due(&self) -> bool {
        self.limited && self.allowance > 0 && self.reserved() < self.refill_below
    }

    pub(crate) fn expect_refill(&mut self) {
        self.refill_below = u64::MAX;
    }

    /// Whether the server has granted less than the allowance, or has recalled it.
    pub(crate) fn is_short(&self) -> bool {
        self.limited && self.refill_below < refill_level(self.allowance)
    }

    fn reserved(&self) -> u64 {
        self.free + self.taken
    }

    fn shortfall(&self) -> u64 {
        self.allowance.saturating_sub(self.reserved())
    }

    /// Adds the `granted` amount and takes `amount`, or with `accepts_less` as much as is free. Returns the amount
    /// taken, and the amount for the server to keep if a report is due.
    pub(crate) fn finish_request(&mut self, amount: u64, granted: u64, accepts_less: bool) -> (u64, Option<u64>) {
        self.is_requesting = false;
        self.free += granted;
        self.refill_below = refill_level(self.allowance.min(self.kept + granted));
        let available = amount.min(self.free);
        let takes = if available == amount || accepts_less { available } else { 0 };
        self.free -= takes;
        self.taken += takes;
        self.used = true;
        let report = self.report.take();
        (takes, report.and_then(|report| self.amount_to_keep(report)))
    }

    /// A quota has been set. Returns the amount for the server to keep.
    pub(crate) fn limit(&mut self) -> Option<u64> {
        self.limited = true;
        self.amount_to_keep(Keep::All)
    }

    /// Gives up the free part, if any. Returns the amount for the server to keep.
    pub(crate) fn return_unused(&mut self) -> Option<u64> {
        if self.free > 0 || self.is_requesting { self.amount_to_keep(Keep::Taken) } else { None }
    }

    /// [`Ledger::return_unused`], but keeps the allowance.
    pub(crate) fn return_surplus(&mut self) -> Option<u64> {
        if self.allowance == 0 {
            return self.return_unused();
        }
        (self.free > self.allowance && !self.is_requesting).then(|| {
            self.free = self.allowance;
            self.allowance + self.taken
        })
    }

    /// [`Ledger::return_surplus`], unless anything was taken since the last check. Also returns whether to check again.
    pub(crate) fn return_if_idle(&mut self) -> (Option<u64>, bool) {
        if std::mem::take(&mut self.used) || self.is_requesting {
            return (None, true);
        }
        self.extra = 0;
        (self.return_surplus(), false)
    }

    fn amount_to_keep(&mut self, report: Keep) -> Option<u64> {
        if self.is_requesting {
            // The amount depends on the reply in flight.
            self.report = self.report.max(Some(report));
            return None;
        }
        let keep = if report == Keep::Taken { self.taken } else { self.free + self.taken };
        if report == Keep::Taken && !planted(Bug::GiveBackKeeps) {
            self.free = 0;
            self.refill_below = 0;
        }
        Some(if planted(Bug::QuotaForgetsWritten) { self.free } else { keep })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_without_a_quota_is_counted_and_reported_when_one_is_set() {
        let mut l = Ledger::new(Resource::Bytes);
        assert!(l.take(100) && l.take(50));
        l.spend(100);
        assert_eq!(l.limit(), Some(50));
        assert!(!l.take(1));
        l.put_back(20);
        assert!(l.take(20) && !l.take(1));
    }

    #[test]
    fn a_request_reserves_the_shortfall_and_a_growing_extra() {
        let mut l = Ledger::new(Resource::Bytes);
        l.limit();
        assert_eq!(l.begin_request(100), ReserveRequest { keep: 0, need: 100, extra: 100 });
        assert_eq!(l.finish_request(100, 200, true), (100, None));
        assert!(l.take(60) && !l.take(60));
        assert_eq!(l.begin_request(60), ReserveRequest { keep: 200, need: 20, extra: 200 });
        // The grant is too small and more may follow, so it stays free.
        assert_eq!(l.finish_request(60, 5, false), (0, None));
        l.begin_request(60);
        assert_eq!(l.finish_request(60, 0, true), (45, None));
        l.spend(205);
        assert_eq!(l.begin_request(10).keep, 0);
    }

    #[test]
    fn an_idle_or_recalled_reservation_is_returned() {
        let mut l = Ledger::new(Resource::Bytes);
        l.limit();
        l.begin_request(10);
        l.finish_request(10, 50, true);
        assert_eq!(l.return_if_idle(), (None, true));
        assert_eq!(l.return_if_idle(), (Some(10), false));
        assert_eq!(l.return_unused(), None);
        l.begin_request(10);
        assert_eq!(l.return_unused(), None, "a request is in flight");
        assert_eq!(l.finish_request(10, 50, true), (10, Some(20)));
        assert!(!l.take(1));
    }

    #[test]
    fn the_allowance_outlasts_idleness_and_is_refilled_after_a_quarter() {
        let mut l = Ledger::new(Resource::Bytes);
        l.allowance = 100;
        l.expect_refill();
        assert!(!l.is_refill_due() && !l.is_short(), "there is no quota");
        l.limit();
        assert!(l.is_refill_due());
        assert_eq!(l.begin_refill(), ReserveRequest { keep: 0, need: 0, extra: 100 });
        l.finish_request(0, 100, true);
        assert_eq!([(); 2].map(|()| l.return_if_idle().0), [None, None]);
        assert!(l.take(90));
        l.spend(25);
        assert!(!l.is_refill_due());
        l.spend(1);
        assert!(l.is_refill_due());
        assert_eq!(l.begin_refill(), ReserveRequest { keep: 74, need: 0, extra: 26 });
        l.spend(64);
        l.finish_request(0, 26, true);
        assert!(l.is_refill_due() && !l.is_short(), "more was spent during the request");
    }

    #[test]
    fn a_reduced_or_recalled_allowance_is_not_requested_again_at_once() {
        let mut l = Ledger::new(Resource::Bytes);
        l.allowance = 100;
        l.limit();
        l.begin_refill();
        l.finish_request(0, 40, true);
        assert!(l.is_short() && !l.is_refill_due());
        l.begin_refill();
        l.finish_request(0, 60, true);
        assert!(!l.is_short());
        assert_eq!(l.return_unused(), Some(0));
        assert!(l.is_short() && !l.is_refill_due());
    }

    /// The server granted the request before the quota was set, and did not count it then.
    #[test]
    fn a_quota_set_during_a_request_counts_the_whole_reservation() {
        let mut l = Ledger::new(Resource::Bytes);
        l.limit();
        l.begin_request(10);
        assert_eq!(l.limit(), None);
        assert_eq!(l.finish_request(10, 50, true), (10, Some(50)));
        assert!(l.take(40));
    }
}
