//! Lives of promises, as the caches count them.
//!
//! The client gives a promise a new grant whenever it is broken, and also after
//! every change of our own (then it says what goes on: [`Continued`]). A cache
//! entry stores a [`Life`], which spans such continued grants, so that a change
//! of our own costs nothing but what it touched. A life that has ended never
//! comes back.

use foldhash::HashMap;
use kfs_client::{Continued, Grant, Promises};
use proto::message::Promise;

/// One unbroken stretch of a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseSpan(u64);

impl LeaseSpan {
    /// For an entry that only offline reads may use. No lease has this life.
    pub(super) const ENDED: LeaseSpan = LeaseSpan(0);
}

/// Promises whose lives are counted at once; beyond it those that are over are forgotten.
const MAX_SPANS: usize = 1 << 17;

#[derive(Default)]
pub struct LeaseSpans {
    spans: HashMap<Promise, (Grant, LeaseSpan)>,
    next: u64,
}

impl LeaseSpans {
    /// The promise's current life, if it counts right now.
    pub fn span(&self, leases: &Promises, lease: &Promise) -> Option<LeaseSpan> {
        let (grant, span) = self.spans.get(lease)?;
        (leases.grant(lease)? == *grant).then_some(*span)
    }

    /// An own change's answer says that what counted before goes on; whoever says
    /// so brings the caches up to that change in the same step. One that has
    /// overtaken another's answer changes nothing: the life ends, and with it
    /// what would miss the other's effect.
    pub fn continue_span(&mut self, continued: &Continued) {
        if let Some((grant, _)) = self.spans.get_mut(&continued.promise)
            && *grant == continued.before
        {
            *grant = continued.now;
        }
    }

    /// An answer has granted this. The life that its facts belong to, unless they
    /// are over already. That life may have gone on since, by a change of our own
    /// whose answer is not taken in yet: then its effect comes over these facts.
    pub fn granted(&mut self, leases: &Promises, lease: Promise, grant: Grant) -> Option<LeaseSpan> {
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

    const LEASE: Promise = Promise::Content(Ino(7));

    fn at(offset: u64) -> Position {
        Position { epoch: Epoch(1), partition: 0, offset, index: 0 }
    }

    #[test]
    fn own_changes_continue_a_span_although_the_client_is_ahead() {
        let (leases, now) = (Promises::default(), now_ms());
        leases.extend(now, now, at(0));
        let first = leases.granted(at(1), &[LEASE])[0].1;
        let mut lease_spans = LeaseSpans::default();
        let span = lease_spans.granted(&leases, LEASE, first).expect("it counts");
        // The client has both answers before the first is taken in here.
        let (one, continued_one) = leases.changed_here(now, at(2), &[LEASE], &[LEASE]);
        let (two, continued_two) = leases.changed_here(now, at(3), &[LEASE], &[LEASE]);
        assert_eq!(lease_spans.span(&leases, &LEASE), None, "what is not taken in yet may be missing");
        lease_spans.continue_span(&continued_one[0]);
        assert_eq!(lease_spans.granted(&leases, LEASE, one[0].1), Some(span), "its effect belongs to the same life");
        assert_eq!(lease_spans.span(&leases, &LEASE), None);
        lease_spans.continue_span(&continued_two[0]);
        assert_eq!(lease_spans.granted(&leases, LEASE, two[0].1), Some(span));
        assert_eq!(lease_spans.span(&leases, &LEASE), Some(span));
    }

    #[test]
    fn a_reply_processed_out_of_order_starts_a_new_span() {
        let (leases, now) = (Promises::default(), now_ms());
        leases.extend(now, now, at(0));
        let first = leases.granted(at(1), &[LEASE])[0].1;
        let mut lease_spans = LeaseSpans::default();
        let span = lease_spans.granted(&leases, LEASE, first).expect("it counts");
        let (one, continued_one) = leases.changed_here(now, at(2), &[LEASE], &[LEASE]);
        let (two, continued_two) = leases.changed_here(now, at(3), &[LEASE], &[LEASE]);
        lease_spans.continue_span(&continued_two[0]);
        let new_span = lease_spans.granted(&leases, LEASE, two[0].1).expect("it counts");
        assert_ne!(new_span, span);
        lease_spans.continue_span(&continued_one[0]);
        assert_eq!(lease_spans.granted(&leases, LEASE, one[0].1), None);
        assert_eq!(lease_spans.span(&leases, &LEASE), Some(new_span));
    }
}
