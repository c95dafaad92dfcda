//! Divides a process's lanes among its pools. Busy pools share equally, and an idle one yields its lanes to them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A pool counts as idle this long after it last had work.
const DEMAND_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolId(pub u64);

#[derive(Default)]
pub struct Budget {
    /// The lanes that each busy pool wants.
    demands: Mutex<BTreeMap<PoolId, (usize, Instant)>>,
    /// Each permit holds a reference.
    permits: Arc<()>,
}

/// Counts as a lane until it is dropped with its client.
pub struct Permit(#[expect(dead_code, reason = "the reference is counted")] Arc<()>);

impl Budget {
    /// How many of `total` lanes a pool may keep. A busy pool passes its demand.
    pub fn allowed(&self, pool: PoolId, demand: Option<usize>, total: usize, now: Instant) -> usize {
        let mut demands = self.demands.lock().unwrap_or_else(PoisonError::into_inner);
        demands.extend(demand.map(|lanes| (pool, (lanes, now))));
        demands.retain(|_, (_, at)| now < *at + DEMAND_LIFETIME);
        let others: usize = demands.iter().filter(|(id, _)| **id != pool).map(|(_, (lanes, _))| lanes).sum();
        let share = if demands.contains_key(&pool) { total / demands.len() } else { 0 };
        share.max(total.saturating_sub(others))
    }

    pub fn permit(&self, total: usize) -> Option<Permit> {
        let permit = self.permits.clone();
        (Arc::strong_count(&permit) - 1 <= total).then_some(Permit(permit))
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
