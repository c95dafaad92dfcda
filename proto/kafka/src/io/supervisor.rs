//! Applies the [connection policy](crate::connection) to librdkafka clients.

use crate::connection::{Action, FetchSize, Policy, SAMPLE_INTERVAL, Sample};
use crate::sockets::client::Callbacks;
use crate::view::View;
use crate::view::cluster::Cluster;
use crate::view::link::Link;
use std::sync::Arc;
use std::time::Instant;

/// Samples one consumer or producer, and its successors.
pub(crate) struct Supervisor {
    pub policy: Policy,
    link: Link,
    view: Arc<View>,
    is_bulk: bool,
    sampled_at: Instant,
}

impl Supervisor {
    pub fn new(cluster: &Cluster, is_bulk: bool) -> Supervisor {
        let link = &cluster.link;
        let fetch_size = link.state().bulk_fetch_size.filter(|_| is_bulk).unwrap_or(FetchSize::Large);
        let policy = Policy::new(fetch_size, u64::from_le_bytes(proto::random::random()));
        Supervisor { policy, link: link.clone(), view: cluster.view.clone(), is_bulk, sampled_at: Instant::now() }
    }

    /// Call this for a new client, and after a pause.
    pub fn restart(&mut self) {
        self.sampled_at = Instant::now();
        self.policy.restart();
    }

    /// Calls `sample` if one is due, and adds the time, the traffic and any throttling to it.
    pub fn check(&mut self, client: &Callbacks, sample: impl FnOnce() -> Sample) -> Action {
        let elapsed = self.sampled_at.elapsed();
        if elapsed < SAMPLE_INTERVAL {
            return Action::Wait;
        }
        self.sampled_at += elapsed;
        let (traffic, throttle) = (client.sockets.take_traffic(), client.throttling.delay());
        let sample = Sample { elapsed, traffic, throttle, ..sample() };
        let action = self.policy.observe(sample);
        if action != Action::Wait {
            tracing::debug!(target: "kafka", ?action, ?sample, "the connection policy intervenes");
        }
        if self.policy.is_disrupted() && !self.policy.is_link_busy() {
            self.view.monitor.report_trouble();
        }
        let mut link = self.link.state();
        match self.is_bulk {
            true if action == Action::Resize => link.bulk_fetch_size = Some(self.policy.fetch_size()),
            true if self.policy.is_link_busy() && throttle.is_none() => {
                link.slow_download_bytes += sample.traffic.received_bytes
            }
            false if self.policy.is_disrupted() => link.disrupted_at = Some(self.sampled_at),
            _ => {}
        }
        action
    }
}
