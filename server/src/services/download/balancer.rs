//! Chooses the server that sends a batch of chunks. It reads no clock.
//!
//! A lightly loaded active server sends everything, because forwarding adds a trip through Kafka. Otherwise each
//! partition of `reads` belongs to one available server, whose caches stay warm for it. Load above that server's share
//! goes to the least loaded one, so a single busy partition also uses all servers.

use kfs_base::mutex::lock;
use proto::ServerId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Chunks are forwarded in batches of this size, and the servers' loads may differ by this much.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// A standby's window bounds its load, and so the downloads that its failure delays.
const MIN_WINDOW_BYTES: usize = BATCH_BYTES;
const MAX_WINDOW_BYTES: usize = 32 << 20;

const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// A standby counts as slow, or as timed out, if a batch takes twice the active server's latency plus this margin.
const SLOW_MARGIN: Duration = Duration::from_millis(250);
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
const MAX_LATENCY_SAMPLE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Balancer(Mutex<State>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Local,
    Standby(ServerId),
}

/// A load is the estimated size of the chunks that are assigned and not yet sent.
#[derive(Default)]
struct State {
    local_load_bytes: usize,
    /// A moving average of the time that this server takes to send a batch.
    local_latency: Duration,
    standbys: BTreeMap<ServerId, Standby>,
}

struct Standby {
    load_bytes: usize,
    window_bytes: usize,
    ready_until: Instant,
    suspended_until: Instant,
    backoff: Duration,
}

impl Balancer {
    /// Records another server's heartbeat. `is_ready` says that it is an up-to-date standby that understands forwarding.
    pub fn heartbeat(&self, server: ServerId, is_ready: bool, now: Instant) {
        let standbys = &mut lock(&self.0).standbys;
        standbys.retain(|_, standby| standby.load_bytes > 0 || now < standby.ready_until + MAX_BACKOFF);
        let standby = standbys.entry(server).or_insert(Standby {
            load_bytes: 0,
            window_bytes: MIN_WINDOW_BYTES,
            ready_until: now,
            suspended_until: now,
            backoff: MIN_BACKOFF,
        });
        standby.ready_until = if is_ready { now + HEARTBEAT_TIMEOUT } else { now };
    }

    pub(super) fn has_standby(&self, now: Instant) -> bool {
        lock(&self.0).standbys.values().any(|standby| now < standby.ready_until)
    }

    /// Chooses the server for a batch, and adds `bytes` to its load until [`Balancer::release`]. This server takes
    /// every batch while its own load is below `busy_bytes`.
    pub(super) fn assign(&self, partition: u32, bytes: usize, busy_bytes: usize, now: Instant) -> Target {
        let mut state = lock(&self.0);
        let target = if state.local_load_bytes < busy_bytes { Target::Local } else { state.choose(partition, now) };
        if let Some(load) = state.load_mut(target) {
            *load += bytes;
        }
        target
    }

    pub(super) fn release(&self, target: Target, bytes: usize) {
        if let Some(load) = lock(&self.0).load_mut(target) {
            *load -= bytes;
        }
    }

    /// Records that a server has sent a whole batch.
    pub(super) fn succeeded(&self, target: Target, bytes: usize, latency: Duration, now: Instant) {
        let mut state = lock(&self.0);
        let Target::Standby(server) = target else {
            state.local_latency = (3 * state.local_latency + latency.min(MAX_LATENCY_SAMPLE)) / 4;
            return;
        };
        let is_slow = latency > 2 * state.local_latency + SLOW_MARGIN;
        let Some(standby) = state.unsuspended(server, now) else { return };
        if !is_slow {
            standby.window_bytes = (standby.window_bytes + bytes).min(MAX_WINDOW_BYTES);
            standby.backoff = (standby.backoff / 2).max(MIN_BACKOFF);
        } else if standby.window_bytes > MIN_WINDOW_BYTES {
            standby.window_bytes = (standby.window_bytes / 2).max(MIN_WINDOW_BYTES);
        } else {
            standby.suspend(server, "is much slower than this server", now);
        }
    }

    /// Passes a standby's partitions to the other servers for a while.
    pub(super) fn failed(&self, server: ServerId, reason: &str, now: Instant) {
        if let Some(standby) = lock(&self.0).unsuspended(server, now) {
            standby.suspend(server, reason, now);
        }
    }

    /// How long a standby may take. It grows with this server's latency, which shows the load on all of them.
    pub(super) fn timeout(&self) -> Duration {
        2 * lock(&self.0).local_latency + TIMEOUT_MARGIN
    }
}

impl State {
    fn choose(&self, partition: u32, now: Instant) -> Target {
        let local = (Target::Local, self.local_load_bytes);
        // A standby with a full window is `None`, so that the others keep their partitions.
        let mut servers = vec![Some(local)];
        for (server, standby) in &self.standbys {
            if standby.suspended_until <= now && now < standby.ready_until {
                let has_capacity = standby.load_bytes < standby.window_bytes;
                servers.push(has_capacity.then_some((Target::Standby(*server), standby.load_bytes)));
            }
        }
        let (idlest, least_load) = servers.iter().flatten().copied().min_by_key(|(_, load)| *load).unwrap_or(local);
        match servers[partition as usize % servers.len()] {
            Some((owner, load)) if load <= least_load + BATCH_BYTES => owner,
            _ => idlest,
        }
    }

    fn load_mut(&mut self, target: Target) -> Option<&mut usize> {
        match target {
            Target::Local => Some(&mut self.local_load_bytes),
            Target::Standby(server) => self.standbys.get_mut(&server).map(|standby| &mut standby.load_bytes),
        }
    }

    /// The standby, unless it is suspended. This ignores the results of batches that were in flight at the suspension.
    fn unsuspended(&mut self, server: ServerId, now: Instant) -> Option<&mut Standby> {
        self.standbys.get_mut(&server).filter(|standby| standby.suspended_until <= now)
    }
}

impl Standby {
    fn suspend(&mut self, server: ServerId, reason: &str, now: Instant) {
        tracing::info!("the standby {server} {reason}; it gets no downloads for {} s", self.backoff.as_secs());
        self.suspended_until = now + self.backoff;
        self.backoff = (2 * self.backoff).min(MAX_BACKOFF);
        self.window_bytes = MIN_WINDOW_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::Target::{Local, Standby};
    use super::*;

    const A: ServerId = ServerId([1; 16]);
    const B: ServerId = ServerId([2; 16]);

    fn with_standbys(servers: &[ServerId]) -> (Balancer, Instant) {
        let (balancer, now) = (Balancer::default(), Instant::now());
        servers.iter().for_each(|server| balancer.heartbeat(*server, true, now));
        (balancer, now)
    }

    fn owners(balancer: &Balancer, now: Instant) -> [Target; 3] {
        [0, 1, 2].map(|partition| balancer.assign(partition, 0, 0, now))
    }

    #[test]
    fn partitions_are_shared_among_the_ready_servers() {
        let (balancer, now) = with_standbys(&[A, B]);
        assert_eq!(owners(&balancer, now), [Local, Standby(A), Standby(B)]);
        balancer.heartbeat(A, false, now);
        assert_eq!(owners(&balancer, now), [Local, Standby(B), Local]);
        assert_eq!(owners(&balancer, now + HEARTBEAT_TIMEOUT), [Local; 3]);
        assert!(balancer.has_standby(now) && !balancer.has_standby(now + HEARTBEAT_TIMEOUT));
    }

    #[test]
    fn only_a_busy_server_forwards_and_only_within_the_window() {
        let (balancer, now) = with_standbys(&[A]);
        let assign = |()| balancer.assign(0, BATCH_BYTES, 3 * BATCH_BYTES, now);
        assert_eq!([(); 5].map(assign), [Local, Local, Local, Standby(A), Local]);
        balancer.release(Standby(A), BATCH_BYTES);
        balancer.succeeded(Standby(A), BATCH_BYTES, Duration::ZERO, now);
        assert_eq!([(); 3].map(assign), [Standby(A), Standby(A), Local]);
    }

    #[test]
    fn repeated_failures_double_the_suspension() {
        let (balancer, mut now) = with_standbys(&[A]);
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            balancer.failed(A, "fails", now);
            balancer.failed(A, "fails another batch", now);
            for _ in 0..seconds {
                assert_eq!(owners(&balancer, now)[1], Local);
                now += Duration::from_secs(1);
                balancer.heartbeat(A, true, now);
            }
            assert_eq!(owners(&balancer, now)[1], Standby(A), "after {seconds} s");
        }
    }

    #[test]
    fn a_standby_is_slow_only_relative_to_the_active_server() {
        let second = Duration::from_secs(1);
        for (local_latency, owner) in [(Duration::ZERO, Local), (second, Standby(A))] {
            let (balancer, now) = with_standbys(&[A]);
            (0..10).for_each(|_| balancer.succeeded(Local, BATCH_BYTES, local_latency, now));
            balancer.succeeded(Standby(A), BATCH_BYTES, second, now);
            assert_eq!(owners(&balancer, now)[1], owner);
        }
    }
}
