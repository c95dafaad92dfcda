//! Lets a consumer of a transient topic start although some partitions have no leader.
//!
//! Such a partition joins at its end once it has a leader. The records before that are skipped, and clients repeat them.

use super::{Fetcher, Offsets, Position, Reader, serve_events};
use crate::view::cluster::Cluster;
use crate::view::query::retry_query;
use proto::log::{LogError, Sink, Start, Topic};
use rdkafka::consumer::Consumer;
use rdkafka::metadata::Metadata;
use std::ops::ControlFlow;

/// The partitions to start without. Empty unless all of `starts` are ends of one transient topic, and some have a leader.
pub(super) fn find(
    cluster: &Cluster,
    consumer: &Fetcher,
    starts: &[(Topic, u32, Start)],
) -> Result<Vec<(Topic, u32)>, LogError> {
    let &[(topic, ..), _, ..] = starts else { return Ok(Vec::new()) };
    if topic.is_durable() || starts.iter().any(|start| start.0 != topic || start.2 != Start::End) {
        return Ok(Vec::new());
    }
    let metadata = retry_query(cluster, &consumer.context().last_error, cluster.settings.timeout, |within| {
        serve_events(consumer);
        cluster.view.metadata(consumer.client(), topic, within)
    })?;
    let leaderless = starts.iter().filter(|start| has_leader(&metadata, start.1) == Some(false));
    let leaderless = Vec::from_iter(leaderless.map(|start| (topic, start.1)));
    if leaderless.len() == starts.len() {
        return Ok(Vec::new());
    }
    if let Some(fault) = cluster.fault(&leaderless) {
        tracing::warn!("{fault}; reading the other partitions meanwhile");
    }
    Ok(leaderless)
}

/// `None` if the partition does not exist.
pub(super) fn has_leader(metadata: &Metadata, partition: u32) -> Option<bool> {
    Some(metadata.topics().first()?.partitions().iter().find(|found| found.id() == partition as i32)?.leader() >= 0)
}

impl Reader {
    /// Adds the deferred partitions whose end is now known.
    pub(super) fn start_deferred(&mut self, ends: &Offsets, sink: &mut dyn Sink) -> ControlFlow<()> {
        let assigned = self.next.len();
        for partition in self.deferred.extract_if(.., |partition| ends.contains_key(partition)) {
            self.next.insert(partition, Position { offset: ends[&partition], last: None, is_verifying: false });
        }
        if self.next.len() == assigned { ControlFlow::Continue(()) } else { self.assign_or_end(sink) }
    }
}
