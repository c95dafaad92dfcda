//! Counts the session's reservation of one resource, and the part of it that is in use. It does no I/O.
//!
//! The ledger counts down as requests are submitted, and the server as it executes them in the same order, so the two
//! agree. Use is counted without a quota too, because the server must learn of it when a quota is set.

use proto::message::Resource;
use proto::planted::{Bug, planted};

/// What one asking reserves beyond what is needed, at most.
fn max_extra(of: Resource) -> u64 {
    match of {
        Resource::Bytes => 16 << 20,
        Resource::Inodes => 4096,
    }
}

pub(crate) struct Ledger {
    of: Resource,
    /// A quota is known of. Once it is, room is asked for to the end: it is granted where there is none.
    limited: bool,
    /// Reserved and not spoken for.
    free: u64,
    /// For what is in no request yet.
    taken: u64,
    /// What the next asking reserves beyond what is needed.
    extra: u64,
    is_requesting: bool,
    /// What is to be told once the asking has been answered.
    report: Option<Keep>,
    /// Since the last look.
    used: bool,
}

/// What the server is to hear of this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Keep {
    /// What there is.
    All,
    /// What is spoken for: the rest is given back.
    Taken,
}

/// What to ask the server for; of what there is it keeps `keep`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReserveRequest {
    pub keep: u64,
    pub need: u64,
    pub extra: u64,
}

impl Ledger {
    pub(crate) fn new(of: Resource) -> Ledger {
        Ledger { of, limited: false, free: 0, taken: 0, extra: 0, is_requesting: false, report: None, used: false }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limited
    }

    /// Takes room, if it is there.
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

    /// What had room has gone without having been in a request, or takes no more room than before.
    pub(crate) fn put_back(&mut self, amount: u64) {
        self.taken -= amount;
        if self.limited {
            self.free += amount;
        }
    }

    /// What has room goes into a request.
    pub(crate) fn spend(&mut self, amount: u64) {
        self.taken -= amount;
    }

    /// What is to be asked for, so that there is room for that much; only one at a time.
    pub(crate) fn begin_request(&mut self, amount: u64) -> ReserveRequest {
        self.is_requesting = true;
        let need = amount.saturating_sub(self.free);
        // Whoever asks again and again adds much.
        self.extra = (self.extra * 2).clamp(need, max_extra(self.of).max(need));
        ReserveRequest { keep: self.free + self.taken, need, extra: self.extra }
    }

    /// The asking was answered with so much. Takes `amount`, or less if there is less and `accepts_less`. Gives
    /// what was taken, and what the server is to keep if it must be told.
    pub(crate) fn finish_request(&mut self, amount: u64, granted: u64, accepts_less: bool) -> (u64, Option<u64>) {
        self.is_requesting = false;
        self.free += granted;
        let available = amount.min(self.free);
        let takes = if available == amount || accepts_less { available } else { 0 };
        self.free -= takes;
        self.taken += takes;
        self.used = true;
        let report = self.report.take();
        (takes, report.and_then(|report| self.amount_to_keep(report)))
    }

    /// A quota has been set: what the server is to keep.
    pub(crate) fn limit(&mut self) -> Option<u64> {
        self.limited = true;
        self.amount_to_keep(Keep::All)
    }

    /// Gives back what is not spoken for: what the server is to keep, if there is something to give.
    pub(crate) fn return_unused(&mut self) -> Option<u64> {
        if self.free > 0 || self.is_requesting { self.amount_to_keep(Keep::Taken) } else { None }
    }

    /// The same, unless something was taken since the last look. Says whether to look again.
    pub(crate) fn return_if_idle(&mut self) -> (Option<u64>, bool) {
        if std::mem::take(&mut self.used) || self.is_requesting {
            return (None, true);
        }
        self.extra = 0;
        (self.return_unused(), false)
    }

    fn amount_to_keep(&mut self, report: Keep) -> Option<u64> {
        if self.is_requesting {
            // What is granted then is not known yet.
            self.report = self.report.max(Some(report));
            return None;
        }
        let keep = if report == Keep::Taken { self.taken } else { self.free + self.taken };
        if report == Keep::Taken && !planted(Bug::GiveBackKeeps) {
            self.free = 0;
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
        // Too little, and more may come: nothing is taken, and what there is stays free.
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
        assert_eq!(l.return_unused(), None, "not while it is not known what there will be");
        assert_eq!(l.finish_request(10, 50, true), (10, Some(20)));
        assert!(!l.take(1));
    }

    /// Granted before the quota was set, and not counted then.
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
