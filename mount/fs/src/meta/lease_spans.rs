//! Tracks how long each lease has been held without a change by another client.
//!
//! The client gives a lease a new grant after each invalidation, and also after each change by this mount, which it
//! reports as [`RenewedGrant`]. A cache entry stores a [`LeaseSpan`], which spans renewed grants. So this mount's
//! change affects only the entries that it touches. An ended span never resumes.

use foldhash::HashMap;
use kfs_client::{Grant, Leases, RenewedGrant};
use proto::message::Lease;

/// Identifies one uninterrupted period of holding a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseSpan(u64);

impl LeaseSpan {
    /// Marks a cache entry that only offline reads may use. No lease has this span.
    pub(super) const ENDED: LeaseSpan = LeaseSpan(0);
}

/// At this many tracked leases, ended spans are removed.
const MAX_SPANS: usize = 1 << 17;

#[derive(Default)]
pub struct LeaseSpans {
    spans: HashMap<Lease, (Grant, LeaseSpan)>,
    next: u64,
}

impl LeaseSpans {
    /// The lease's current span, if the lease is valid.
    pub fn span(&self, leases: &Leases, lease: &Lease) -> Option<LeaseSpan> {
        let (grant, span) = self.spans.get(lease)?;
        (leases.grant(lease)? == *grant).then_some(*span)
    }

    /// Continues a span across this mount's own change. The caller must apply that change to the cache in the same
    /// step. If the reply has overtaken an earlier reply, the span ends instead, because its entries lack the earlier
    /// change.
    pub fn continue_span(&mut self, continued: &RenewedGrant) {
        if let Some((grant, _)) = self.spans.get_mut(&continued.promise)
            && *grant == continued.before
        {
            *grant = continued.now;
        }
    }

    /// Records a reply's grant. Returns the span to cache the reply under, or `None` if the grant has ended. The span
    /// may already continue through a later change by this mount, whose reply is then applied on top.
    pub fn granted(&mut self, leases: &Leases, lease: Lease, grant: Grant) -> Option<LeaseSpan> {
        if let Some((known, span)) = self.spans.get(&lease)
            && *known == grant
        {
            return Some(*span);
        }
        if leases.grant(&lease) != Some(grant) {
            return None;
        }
        if self.spans.len() >= MAX_SPANS {
            self.spans.retain(|lease, (grant, _)| leases.grant(lease) == Some(*grant));
        }
        self.next += 1;
        let span = LeaseSpan(self.next);
        self.spans.insert(lease, (grant, span));
        Some(span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::clock::monotonic_ms as now_ms;
    use proto::{Epoch, Ino, Position};

    const LEASE: Lease = Lease::Content(Ino(7));

    fn at(offset: u64) -> Position {
        Position { epoch: Epoch(1), partition: 0, offset, index: 0 }
    }

    #[test]
    fn own_changes_continue_a_span_although_the_client_is_ahead() {
        let (leases, now) = (Leases::default(), now_ms());
        leases.extend(now, now, at(0));
        let first = leases.granted(at(1), &[LEASE])[0].1;
        let mut lease_spans = LeaseSpans::default();
        let span = lease_spans.granted(&leases, LEASE, first).expect("the lease is valid");
        // The client receives both replies before the cache processes the first.
        let (one, continued_one) = leases.own_change_applied(now, at(2), &[LEASE], &[LEASE]);
        let (two, continued_two) = leases.own_change_applied(now, at(3), &[LEASE], &[LEASE]);
        assert_eq!(lease_spans.span(&leases, &LEASE), None, "an unprocessed reply may be missing");
        lease_spans.continue_span(&continued_one[0]);
        assert_eq!(lease_spans.granted(&leases, LEASE, one[0].1), Some(span), "its effect belongs to the same span");
        assert_eq!(lease_spans.span(&leases, &LEASE), None);
        lease_spans.continue_span(&continued_two[0]);
        assert_eq!(lease_spans.granted(&leases, LEASE, two[0].1), Some(span));
        assert_eq!(lease_spans.span(&leases, &LEASE), Some(span));
    }

    #[test]
    fn a_reply_processed_out_of_order_starts_a_new_span() {
        let (leases, now) = (Leases::default(), now_ms());
        leases.extend(now, now, at(0));
        let first = leases.granted(at(1), &[LEASE])[0].1;
        let mut lease_spans = LeaseSpans::default();
        let span = lease_spans.granted(&leases, LEASE, first).expect("the lease is valid");
        let (one, continued_one) = leases.own_change_applied(now, at(2), &[LEASE], &[LEASE]);
        let (two, continued_two) = leases.own_change_applied(now, at(3), &[LEASE], &[LEASE]);
        lease_spans.continue_span(&continued_two[0]);
        let new_span = lease_spans.granted(&leases, LEASE, two[0].1).expect("the lease is valid");
        assert_ne!(new_span, span);
        lease_spans.continue_span(&continued_one[0]);
        assert_eq!(lease_spans.granted(&leases, LEASE, one[0].1), None);
        assert_eq!(lease_spans.span(&leases, &LEASE), Some(new_span));
    }
}
