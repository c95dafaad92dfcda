//! A budget of bytes for which sessions take turns, so that a small read does not wait for another session's large one.
//!
//! A permit is granted while any of the budget is left, so usage exceeds the limit by less than one permit.

use kfs_base::fair_queue::FairQueue;
use kfs_base::mutex::lock;
use proto::SessionId;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

pub(super) struct Budget {
    limit_bytes: usize,
    /// Bounds the number of permits.
    min_permit_bytes: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    used_bytes: usize,
    /// The requests that wait for a permit, at most one per requested chunk. Empty while usage is below the limit.
    waiting: FairQueue<SessionId, (usize, oneshot::Sender<Permit>)>,
}

/// Returns its bytes when dropped.
pub(super) struct Permit {
    budget: Option<Arc<Budget>>,
    bytes: usize,
}

impl Budget {
    pub fn new(limit_bytes: usize, max_permits: usize) -> Arc<Budget> {
        Arc::new(Budget { limit_bytes, min_permit_bytes: limit_bytes / max_permits, state: Mutex::default() })
    }

    pub async fn take(self: &Arc<Budget>, session: SessionId, bytes: usize) -> Permit {
        let bytes = bytes.max(self.min_permit_bytes);
        let granted = {
            let mut state = lock(&self.state);
            if state.used_bytes < self.limit_bytes {
                state.used_bytes += bytes;
                return Permit { budget: Some(self.clone()), bytes };
            }
            let (grant, granted) = oneshot::channel();
            state.waiting.push(session, (bytes, grant));
            granted
        };
        granted.await.expect("a waiter stays queued until it gets a permit")
    }

    fn release(self: &Arc<Budget>, mut bytes: usize) {
        while bytes > 0 {
            // Send the permits outside the lock, because a waiter that gives up drops its permit, which takes the lock.
            for (granted, waiter) in self.admit(std::mem::take(&mut bytes)) {
                if let Err(mut unwanted) = waiter.send(Permit { budget: Some(self.clone()), bytes: granted }) {
                    unwanted.budget = None;
                    bytes += granted;
                }
            }
        }
    }

    fn admit(&self, released_bytes: usize) -> Vec<(usize, oneshot::Sender<Permit>)> {
        let (mut state, mut admitted) = (lock(&self.state), Vec::new());
        state.used_bytes -= released_bytes;
        while state.used_bytes < self.limit_bytes
            && let Some((bytes, waiter)) = state.waiting.pop()
        {
            state.used_bytes += bytes;
            admitted.push((bytes, waiter));
        }
        admitted
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(budget) = self.budget.take() {
            budget.release(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId([1; 16]);
    const OTHER: SessionId = SessionId([2; 16]);

    #[tokio::test]
    async fn sessions_take_turns_and_a_cancelled_wait_leaks_nothing() {
        let budget = Budget::new(100, 10);
        let held = budget.take(ONE, 100).await;
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = Vec::new();
        for (session, number) in [(ONE, 1), (ONE, 2), (ONE, 3), (OTHER, 10)] {
            let (budget, order) = (budget.clone(), order.clone());
            tasks.push(tokio::spawn(async move {
                let _permit = budget.take(session, 100).await;
                order.lock().unwrap().push(number);
            }));
            tokio::task::yield_now().await;
        }
        tasks.remove(1).abort();
        tokio::task::yield_now().await;
        drop(held);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(*order.lock().unwrap(), [1, 10, 3]);
        assert_eq!(lock(&budget.state).used_bytes, 0);
    }

    #[tokio::test]
    async fn concurrency_depends_on_size() {
        for (bytes, expected) in [(500, 1), (50, 2), (30, 4), (0, 10)] {
            let budget = Budget::new(100, 10);
            let held = budget.take(ONE, 100).await;
            let mut tasks = Vec::new();
            for _ in 0..20 {
                let budget = budget.clone();
                tasks.push(tokio::spawn(async move { budget.take(OTHER, bytes).await }));
                tokio::task::yield_now().await;
            }
            drop(held);
            assert_eq!(tasks.len() - lock(&budget.state).waiting.len(), expected, "{bytes} bytes each");
        }
    }
}
