//! Owns the session's delegations and the highest log position seen, and makes all of the core's changes to the lease
//! table.
//!
//! * A lease runs from when its request was first sent, so it never outlasts the server's view of it.
//! * When leases are dropped, a late reply from an earlier position cannot restore them.
//! * When leases end without a recall, the session returns all its delegations.

mod delegations;
mod touch;

use super::alarm::Alarm;
use super::queue::Queue;
use super::{Action, Entry, Waiter};
use crate::leases::{Grant, Invalidation, Leases, RenewedGrant};
use delegations::Delegations;
use proto::Position;
use proto::message::{Lease, Outcome, Reply};
use proto::planted::{Bug, planted};
use std::sync::Arc;

pub(super) struct Grants {
    table: Arc<Leases>,
    delegations: Delegations,
    seen: Option<Position>,
    /// The sequence number of the last completed change from an earlier session. The mount applies that change over
    /// earlier replies although the server may still refuse it, so those replies grant no leases.
    last_carried: u64,
}

impl Grants {
    pub fn new(table: Arc<Leases>, delegable: bool) -> Grants {
        Grants { table, delegations: Delegations::new(delegable), seen: None, last_carried: 0 }
    }

    /// Drops all leases and delegations as a new session starts.
    pub fn begin_session<W: Waiter>(&mut self, queue: &Queue<W>) {
        self.delegations.begin_session(queue.last_order());
        self.table.delegations_returned();
        self.last_carried =
            queue.entries().filter(|entry| entry.is_completed).map(|entry| entry.order).max().unwrap_or(0);
        self.drop_leases();
    }

    pub fn note_position(&mut self, at: Position) {
        self.seen = self.seen.max(Some(at));
    }

    /// Records a reply's leases and delegations. Returns the `granted` and `continued` fields of a `Reply`.
    pub fn accept<W>(
        &mut self,
        now_ms: u64,
        entry: &Entry<W>,
        reply: &Reply,
    ) -> (Vec<(Lease, Grant)>, Vec<RenewedGrant>) {
        let (at, last) = (reply.at, entry.batched.last().map_or(entry.order, |last| last.order));
        let result = |index: usize| match &reply.result {
            Ok(Outcome::Each(results)) => results.get(index),
            shared => Some(shared),
        };
        let done =
            entry.all().enumerate().filter_map(|(index, entry)| Some((&entry.op, result(index)?.as_ref().ok()?)));
        let mut touched: Vec<Lease> = done.flat_map(|(op, outcome)| touch::touched(op, outcome)).collect();
        if !entry.batched.is_empty() {
            touched.sort_unstable();
            touched.dedup();
        }
        let offered: &[Lease] = if last < self.last_carried { &[] } else { &reply.granted };
        let (granted, continued) = if touched.is_empty() {
            (self.table.granted(at, offered), Vec::new())
        } else if entry.local {
            (self.table.local_change_applied(at, &touched, offered), Vec::new())
        } else {
            self.table.own_change_applied(now_ms, at, &touched, offered)
        };
        if self.delegations.accepts(last) {
            let mut delegated = reply.delegated.clone();
            delegated.retain(|lease| granted.iter().any(|(leased, _)| leased == lease));
            self.delegations.note_granted(!delegated.is_empty());
            self.table.add_delegations(&delegated);
        } else {
            self.delegations.note_ignored(last, &reply.delegated);
        }
        (granted, continued)
    }

    /// Renews the leases with the reply to a request that was first sent at `sent_ms`.
    pub fn renew<W>(&mut self, now_ms: u64, sent_ms: u64, at: Position, alarm: &mut Alarm, out: &mut Vec<Action<W>>) {
        let from_ms = if planted(Bug::LeaseFromAnswer) { now_ms } else { sent_ms };
        let had_expired = self.table.extend(now_ms, from_ms, at);
        if had_expired {
            self.invalidate_all(now_ms, alarm, out);
        }
    }

    /// Ends the leases that a notification names.
    pub fn invalidate<W>(&mut self, at: Position, leases: Vec<Lease>, is_late: bool, out: &mut Vec<Action<W>>) {
        if !planted(Bug::IgnorePush) {
            self.table.invalidate(at, &leases, is_late);
        }
        out.push(Action::Invalidate(Invalidation::Promises(leases)));
    }

    /// Ends all leases and delegations of a session that may have missed a change.
    pub fn drop_all<W>(&mut self, now_ms: u64, alarm: &mut Alarm, out: &mut Vec<Action<W>>) {
        self.drop_leases();
        self.invalidate_all(now_ms, alarm, out);
    }

    pub fn drop_leases(&mut self) {
        self.table.drop_all(self.seen);
    }

    /// Whether the request that returns all delegations has yet to be queued.
    pub fn must_return_all(&self) -> bool {
        self.delegations.is_return_due()
    }

    /// Notes that the request with sequence number `order` returns all delegations.
    pub fn begin_return(&mut self, order: u64) {
        self.delegations.begin_return(order);
        self.table.delegations_returned();
    }

    /// The server has replied to the request of [`Grants::begin_return`].
    pub fn finish_return(&mut self, order: u64) {
        self.delegations.finish_return(order);
    }

    pub fn is_returning(&self) -> bool {
        self.delegations.is_returning()
    }

    pub fn is_delegable(&self) -> bool {
        self.delegations.delegable
    }

    pub fn seen(&self) -> Option<Position> {
        self.seen
    }

    /// The lease table, which the caches read too.
    pub fn table(&self) -> &Leases {
        &self.table
    }

    fn invalidate_all<W>(&mut self, now_ms: u64, alarm: &mut Alarm, out: &mut Vec<Action<W>>) {
        out.push(Action::Invalidate(Invalidation::All));
        self.delegations.schedule_return();
        if self.must_return_all() {
            alarm.wake_at(now_ms);
        }
    }
}

#[cfg(test)]
impl Grants {
    pub fn allow_delegations(&mut self) {
        self.delegations.delegable = true;
    }

    pub fn assume_delegation(&mut self) {
        self.delegations.note_granted(true);
    }
}
