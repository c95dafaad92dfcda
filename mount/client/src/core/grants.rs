//! Owns the session's delegations and the highest log position seen, and makes all of the core's changes to the lease table.
//!
//! * A lease runs from when its request was first sent, so it never outlasts the server's view of it.
//! * When leases are dropped, a late reply from an earlier position cannot restore them.
//! * When leases end without a recall, the session gives up all its delegations.

mod delegated;
mod touch;

use super::alarm::Alarm;
use super::queue::Queue;
use super::{Action, Entry, Waiter};
use crate::leases::{Continued, Grant, Invalidation, Promises};
use delegated::Delegated;
use proto::Position;
use proto::message::{Answer, Outcome, Promise};
use proto::planted::{Bug, planted};
use std::sync::Arc;

pub(super) struct Grants {
    promises: Arc<Promises>,
    delegated: Delegated,
    seen: Option<Position>,
    /// The order of the last completed change that was carried over from an earlier session. The mount shows it over
    /// earlier replies although the server may still refuse it, so those replies grant no leases.
    last_carried: u64,
}

impl Grants {
    pub fn new(promises: Arc<Promises>, delegable: bool) -> Grants {
        Grants { promises, delegated: Delegated::new(delegable), seen: None, last_carried: 0 }
    }

    /// A session starts without leases or delegations.
    pub fn begin_session<W: Waiter>(&mut self, queue: &Queue<W>) {
        self.delegated.anew(queue.entered());
        self.promises.gave_up();
        self.last_carried = queue.entries().filter(|entry| entry.answered).map(|entry| entry.order).max().unwrap_or(0);
        self.drop_leases();
    }

    pub fn note_position(&mut self, at: Position) {
        self.seen = self.seen.max(Some(at));
    }

    /// Enters a reply's leases and delegations. Returns the values for the `granted` and `continued` fields of a `Reply`.
    pub fn accept<W>(
        &mut self,
        now_ms: u64,
        entry: &Entry<W>,
        answer: &Answer,
    ) -> (Vec<(Promise, Grant)>, Vec<Continued>) {
        let (at, last) = (answer.at, entry.then.last().map_or(entry.order, |last| last.order));
        let result = |index: usize| match &answer.result {
            Ok(Outcome::Each(results)) => results.get(index),
            shared => Some(shared),
        };
        let done =
            entry.all().enumerate().filter_map(|(index, entry)| Some((&entry.op, result(index)?.as_ref().ok()?)));
        let mut touched: Vec<Promise> = done.flat_map(|(op, outcome)| touch::touched(op, outcome)).collect();
        if !entry.then.is_empty() {
            touched.sort_unstable();
            touched.dedup();
        }
        let promised: &[Promise] = if last < self.last_carried { &[] } else { &answer.granted };
        let (granted, continued) = if touched.is_empty() {
            (self.promises.granted(at, promised), Vec::new())
        } else if entry.local {
            (self.promises.settled(at, &touched, promised), Vec::new())
        } else {
            self.promises.changed_here(now_ms, at, &touched, promised)
        };
        if self.delegated.takes(last) {
            let mut delegated = answer.delegated.clone();
            delegated.retain(|thing| granted.iter().any(|(promise, _)| promise == thing));
            self.delegated.have(!delegated.is_empty());
            self.promises.delegated(&delegated);
        } else {
            self.delegated.pass_over(last, &answer.delegated);
        }
        (granted, continued)
    }

    /// Renews the leases with the reply to a request that was first sent at `sent_ms`.
    pub fn renew<W>(&mut self, now_ms: u64, sent_ms: u64, at: Position, alarm: &mut Alarm, out: &mut Vec<Action<W>>) {
        let from_ms = if planted(Bug::LeaseFromAnswer) { now_ms } else { sent_ms };
        let had_expired = self.promises.extend(now_ms, from_ms, at);
        if had_expired {
            self.invalidate_all(now_ms, alarm, out);
        }
    }

    /// Ends the leases that a notification names.
    pub fn invalidate<W>(&mut self, at: Position, leases: Vec<Promise>, is_late: bool, out: &mut Vec<Action<W>>) {
        if !planted(Bug::IgnorePush) {
            self.promises.broken(at, &leases, is_late);
        }
        out.push(Action::Invalidate(Invalidation::Promises(leases)));
    }

    /// Ends all leases and delegations of a session that may have missed a change.
    pub fn lose_all<W>(&mut self, now_ms: u64, alarm: &mut Alarm, out: &mut Vec<Action<W>>) {
        self.drop_leases();
        self.invalidate_all(now_ms, alarm, out);
    }

    pub fn drop_leases(&mut self) {
        self.promises.drop_all(self.seen);
    }

    /// Whether the server has yet to be told that the session gives up its delegations.
    pub fn must_give_up(&self) -> bool {
        self.delegated.is_to_be_given_up()
    }

    /// The request with this order gives up the delegations.
    pub fn giving_up(&mut self, order: u64) {
        self.delegated.giving_up(order);
        self.promises.gave_up();
    }

    /// The server has answered the request of [`Grants::giving_up`].
    pub fn given_up(&mut self, order: u64) {
        self.delegated.given_up(order);
    }

    pub fn is_giving_up(&self) -> bool {
        self.delegated.is_giving_up()
    }

    pub fn is_delegable(&self) -> bool {
        self.delegated.delegable
    }

    pub fn seen(&self) -> Option<Position> {
        self.seen
    }

    /// The lease table, which the caches read too.
    pub fn table(&self) -> &Promises {
        &self.promises
    }

    fn invalidate_all<W>(&mut self, now_ms: u64, alarm: &mut Alarm, out: &mut Vec<Action<W>>) {
        out.push(Action::Invalidate(Invalidation::All));
        self.delegated.give_up();
        if self.must_give_up() {
            alarm.wake_at(now_ms);
        }
    }
}

#[cfg(test)]
impl Grants {
    pub fn allow_delegations(&mut self) {
        self.delegated.delegable = true;
    }

    pub fn assume_delegation(&mut self) {
        self.delegated.have(true);
    }
}
