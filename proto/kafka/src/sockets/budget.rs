//! Divides a process's lanes among its pools. Busy pools share equally, and an idle one yields its lanes to them.

use super::Sockets;
use kfs_base::mutex::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

/// A pool counts as idle this long after it last had work.
const DEMAND_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolId(pub u64);

#[derive(Default)]
pub struct Budget {
    /// The lanes that each busy pool wants.
    demands: Mutex<BTreeMap<PoolId, (usize, Instant)>>,
    permits: Mutex<Vec<Weak<Sockets>>>,
}

/// The sockets of a new lane. They count against the budget until they are shut down, or dropped with its client.
pub struct Permit(pub Arc<Sockets>);

impl Budget {
    /// How many of `total` lanes a pool may keep. A busy pool passes its demand.
    pub fn allowed(&self, pool: PoolId, demand: Option<usize>, total: usize, now: Instant) -> usize {
        let mut demands = lock(&self.demands);
        demands.extend(demand.map(|lanes| (pool, (lanes, now))));
        demands.retain(|_, (_, at)| now < *at + DEMAND_LIFETIME);
        let others: usize = demands.iter().filter(|(id, _)| **id != pool).map(|(_, (lanes, _))| lanes).sum();
        let share = if demands.contains_key(&pool) { total / demands.len() } else { 0 };
        share.max(total.saturating_sub(others))
    }

    pub fn permit(&self, total: usize) -> Option<Permit> {
        let mut permits = self.permits();
        let permit = (permits.len() < total).then(|| Permit(Arc::default()))?;
        permits.push(Arc::downgrade(&permit.0));
        Some(permit)
    }

    /// The lanes of all pools to which a broker has replied, including those that are still logging in.
    pub fn connected(&self) -> usize {
        self.permits().iter().filter_map(Weak::upgrade).filter(|sockets| sockets.is_connected()).count()
    }

    fn permits(&self) -> MutexGuard<'_, Vec<Weak<Sockets>>> {
        let mut permits = lock(&self.permits);
        permits.retain(|sockets| sockets.upgrade().is_some_and(|sockets| !sockets.is_shut_down()));
        permits
    }
}

#[test]
fn busy_pools_share_the_lanes_and_an_idle_one_yields() {
    let (budget, now, up, down) = (Budget::default(), Instant::now(), PoolId(1), PoolId(2));
    assert_eq!(budget.allowed(up, Some(15), 11, now), 11);
    assert_eq!([budget.allowed(down, Some(3), 11, now), budget.allowed(up, Some(15), 11, now)], [5, 8]);
    assert_eq!([budget.allowed(down, Some(15), 11, now), budget.allowed(up, Some(15), 11, now)], [5, 5]);
    let later = now + DEMAND_LIFETIME;
    assert_eq!([budget.allowed(down, Some(15), 11, later), budget.allowed(up, None, 11, later)], [11, 0]);
    let permits = Vec::from_iter((0..20).filter_map(|_| budget.permit(11)));
    assert_eq!(permits.len(), 11);
    drop(permits);
    assert!(budget.permit(1).is_some() && budget.permit(0).is_none());
}
