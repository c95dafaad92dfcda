//! The extra connections, called lanes, of one producer or consumer of content.
//!
//! * Each lane is a librdkafka client of its own. [`Growth`] decides how many help, and the [budget](crate::sockets::budget) how many may open.
//! * A lane is expendable: it closes at its first problem, which is never reported. Its owner repeats its work.
//! * A broker that rejects a lane has reached its limit for this address, so the process gives lanes back.
//! * Opening and closing block, so they run on detached threads.

#[cfg(test)]
mod tests;

use crate::connection::growth::{Carriers, Flow, Growth};
use crate::sockets::budget::PoolId;
use crate::sockets::client::Callbacks;
use crate::sockets::{Direction, Sockets};
use crate::view::View;
use crate::view::cluster::Cluster;
use crate::view::link::{Channel, Link};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a lane may take to log in and to reach its leader.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(12);
/// A lane that waits this long for its broker is given up.
pub(crate) const SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// A quota reflects a lower rate only after some seconds, so throttling within this time closes no further lanes.
const THROTTLE_SETTLE_TIME: Duration = Duration::from_secs(4);
/// A pool for replies keeps measuring this long after it was last busy.
const WATCH_TIME: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(40);
/// Spreads the logins of one step, which cost the broker CPU time.
const OPEN_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) trait Lane: Send + 'static {
    fn callbacks(&self) -> &Callbacks;

    fn has_failed(&self) -> bool;
}

pub(crate) struct Pool<T> {
    id: PoolId,
    channel: Channel,
    direction: Direction,
    view: Arc<View>,
    link: Link,
    growth: Growth,
    lanes: Vec<T>,
    opening: Vec<Opening<T>>,
    /// The traffic since `sampled_at`.
    flow: Flow,
    sampled_at: Instant,
    checked_at: Instant,
    ignores_throttling_until: Instant,
    /// When a transfer was last announced or running.
    busy_at: Option<Instant>,
}

struct Opening<T> {
    thread: JoinHandle<Option<T>>,
    sockets: Arc<Sockets>,
}

impl<T: Lane> Pool<T> {
    pub fn new(cluster: &Cluster, channel: Channel) -> Pool<T> {
        let (seed, now) = (u64::from_le_bytes(proto::random::random()), Instant::now());
        Pool {
            id: PoolId(seed),
            channel,
            direction: channel.direction(),
            view: cluster.view.clone(),
            link: cluster.link.clone(),
            growth: Growth::new(seed),
            lanes: Vec::new(),
            opening: Vec::new(),
            flow: Flow::default(),
            sampled_at: now,
            checked_at: now,
            ignores_throttling_until: now,
            busy_at: None,
        }
    }

    pub fn lanes(&mut self) -> &mut [T] {
        &mut self.lanes
    }

    pub fn is_opening(&self) -> bool {
        !self.opening.is_empty()
    }

    /// Whether a job uses the pool, or has announced that it will.
    pub fn is_in_use(&self) -> bool {
        let was_busy = self.busy_at.is_some_and(|at| at.elapsed() < WATCH_TIME);
        was_busy || !self.lanes.is_empty() || self.is_opening() || self.link.is_expected(self.channel)
    }

    /// Notes that records wait for a lane. Sockets show that only for large records.
    pub fn note_backlog(&mut self) {
        self.flow.is_backlogged = true;
    }

    /// Measures the traffic, and opens and closes lanes. `first` is the owner's own client. `opener` returns a blocking
    /// function that connects one lane.
    pub fn maintain<F>(&mut self, first: &Callbacks, opener: impl Fn() -> F)
    where
        F: FnOnce(Callbacks) -> Option<T> + Send + 'static,
    {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return;
        }
        self.checked_at = Instant::now();
        let before = self.lanes.len();
        let is_expected = self.link.take_expected(self.channel);
        let is_busy = self.measure(first) || is_expected;
        if is_busy {
            self.busy_at = Some(self.checked_at);
        }
        if (is_expected || self.growth.has_large_transfer())
            && let Some(known) = self.view.finding(self.direction)
        {
            self.growth.resume(known);
        }
        // If the owner has lost its connection too, the broker is restarting behind a proxy.
        if self.opening.iter().any(|opening| opening.sockets.is_rejected()) && first.sockets.is_connected() {
            self.view.note_connection_limit();
        }
        self.remove_failed(first);
        if let Some(finding) = self.growth.take_finding() {
            // The server or the disk can limit small files, which says nothing about the link.
            let is_higher = || finding.extra > self.view.finding(self.direction).map_or(0, |known| known.extra);
            if self.channel.is_bulk() || is_higher() {
                self.view.note_finding(self.direction, finding);
            }
        }
        let demand = self.growth.extra();
        #[cfg(test)]
        let (demand, is_busy) = tests::fixed_lanes(&self.view).map_or((demand, is_busy), |lanes| (lanes, true));
        let allowed = if demand == 0 { 0 } else { self.view.lanes_allowed(self.id, is_busy.then_some(demand)) };
        // A consumer stops fetching beside its lanes, so a single one would gain nothing.
        let wanted = Some(demand.min(allowed)).filter(|wanted| *wanted > 1 || self.direction == Direction::Up);
        let wanted = wanted.unwrap_or(0);
        if self.lanes.len() > wanted {
            close(self.lanes.split_off(wanted));
        }
        self.abandon_rejected((self.lanes.len() + self.opening.len()).saturating_sub(wanted));
        for step in 0..if is_busy { wanted.saturating_sub(self.lanes.len() + self.opening.len()) } else { 0 } {
            let Some(permit) = self.view.lane_permit() else { break };
            let open = opener();
            let sockets = permit.0.clone();
            let thread = crate::sockets::warm_up::spawn(move || {
                std::thread::sleep(OPEN_INTERVAL * step as u32);
                open(Callbacks::for_lane(permit))
            });
            self.opening.extend(thread.map(|thread| Opening { thread, sockets }));
        }
        if self.lanes.len() != before {
            tracing::debug!(target: "kafka", channel = ?self.channel, lanes = self.lanes.len(), "extra connections");
            self.note_change();
        }
    }

    /// Closes all lanes. After a failure, new ones wait for a backoff.
    pub fn close_all(&mut self, has_failed: bool) {
        if has_failed {
            self.growth.retreat(0)
        } else {
            self.growth.stop()
        }
        self.abandon_rejected(self.opening.len());
        self.opening.clear();
        if !self.lanes.is_empty() {
            close(std::mem::take(&mut self.lanes));
            self.note_change();
        }
    }

    /// Stops up to `count` rejected lanes. They would retry, and take the connections that were given back for others.
    fn abandon_rejected(&mut self, count: usize) {
        let rejected = self.opening.extract_if(.., |opening| opening.sockets.is_rejected());
        rejected.take(count).for_each(|opening| opening.sockets.shut_down());
    }

    fn note_change(&mut self) {
        self.link.set_lanes(self.channel, self.lanes.len());
        // The lanes' bytes must not count as those of a single connection.
        if self.lanes.is_empty() {
            (self.flow, self.sampled_at) = (Flow::default(), Instant::now());
        }
    }

    /// Returns whether a transfer is running.
    fn measure(&mut self, first: &Callbacks) -> bool {
        let is_first_used = self.direction == Direction::Up || self.lanes.is_empty();
        let first_flow = is_first_used.then_some(first.sockets.take_flow(self.direction));
        let flows = self.lanes.iter().map(|lane| lane.callbacks().sockets.take_flow(self.direction));
        let flows = Vec::from_iter(flows.chain(first_flow));
        let is_busy = flows.iter().any(|flow| flow.is_backlogged);
        self.flow = Flow {
            bytes: self.flow.bytes + flows.iter().map(|flow| flow.bytes).sum::<u64>(),
            round_trip: flows.iter().map(|flow| flow.round_trip).max().unwrap_or_default(),
            is_backlogged: self.flow.is_backlogged || is_busy,
            is_queueing: flows.iter().all(|flow| flow.is_queueing),
            has_loss: flows.iter().any(|flow| flow.has_loss),
        };
        let elapsed = self.sampled_at.elapsed();
        if elapsed < Growth::sample_time(self.flow.round_trip) {
            return self.flow.is_backlogged;
        }
        self.sampled_at += elapsed;
        let flow = std::mem::take(&mut self.flow);
        if flow.is_backlogged {
            tracing::trace!(target: "kafka", ?elapsed, ?flow, connections = flows.len(), "measured a transfer");
        }
        let carriers = if self.is_opening() { Carriers::Changing } else { Carriers::Steady(flows.len()) };
        self.growth.observe(elapsed, flow, carriers);
        flow.is_backlogged
    }

    /// Also admits the lanes that have connected.
    fn remove_failed(&mut self, first: &Callbacks) {
        let expected = self.lanes.len() + self.opening.len();
        let opened = self.opening.extract_if(.., |opening| opening.thread.is_finished());
        self.lanes.extend(opened.filter_map(|opening| opening.thread.join().ok().flatten()));
        let is_throttled = |client: &Callbacks| client.throttling.has_occurred_after(self.ignores_throttling_until);
        if is_throttled(first) || self.lanes.iter().map(T::callbacks).any(is_throttled) {
            self.ignores_throttling_until = Instant::now() + THROTTLE_SETTLE_TIME;
            self.growth.retreat(self.lanes.len() * 2 / 3);
        }
        let failed = self.lanes.extract_if(.., |lane| {
            lane.has_failed() || !lane.callbacks().sockets.is_connected() || self.view.is_outdated(lane.callbacks())
        });
        close(Vec::from_iter(failed.inspect(|lane| lane.callbacks().sockets.shut_down())));
        let remaining = self.lanes.len() + self.opening.len();
        if remaining < expected {
            self.growth.retreat(remaining);
        }
    }
}

impl<T> Drop for Pool<T> {
    fn drop(&mut self) {
        if !self.lanes.is_empty() {
            self.link.set_lanes(self.channel, 0);
        }
    }
}

/// If no thread can start, the lanes are dropped here.
fn close<T: Lane>(lanes: Vec<T>) {
    if !lanes.is_empty() {
        drop(std::thread::Builder::new().name("kfs-lanes-end".to_owned()).spawn(move || drop(lanes)));
    }
}
