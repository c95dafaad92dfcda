//! Carries out the connection policy for a consumer, and resumes reading after an outage.
//!
//! A durable topic is not fetched until Kafka names every leader. If librdkafka 2.12.1 fetches from a broker that has
//! just started, it can take uninitialised memory for a leader epoch, and then ignores all later leaders. A transient
//! topic resumes with any leader, and relies on the stall check.

use super::{LEADER_QUERY_TIMEOUT, POLL_TIMEOUT, Reader, StallDetector, open, serve_events, stall_check_timeout};
use crate::connection::{Action, Sample};
use crate::view::query::MISSING_AFTER;
use proto::log::{Sink, Topic};
use rdkafka::consumer::Consumer;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::topic_partition_list::Offset;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A late reply is lost, so each query for the leaders waits twice as long as the last, up to this.
const MAX_LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(4);

impl Reader {
    /// Whether the policy wants a new consumer. Unlike a producer, a consumer loses nothing if it bootstraps that way.
    pub(super) fn needs_replacement(&mut self, is_fetching: bool) -> bool {
        let sample = || Sample {
            has_succeeded: std::mem::take(&mut self.has_succeeded),
            fetched_bytes: is_fetching.then_some(std::mem::take(&mut self.fetched_bytes)),
            ..Sample::default()
        };
        self.supervisor.check(self.consumer.context(), sample) != Action::Wait || self.is_outdated()
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.cluster.view.is_outdated(self.consumer.context())
    }

    /// Replaces a consumer that must not continue, as soon as the backoff allows.
    pub(super) fn replace_broken(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        self.consumer.stop();
        while !self.needs_replacement(false) && !self.supervisor.policy.try_replace() {
            self.idle(sink, stop)?;
        }
        self.replace(sink, stop)
    }

    pub(super) fn replace(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        self.open_another(sink)?;
        self.resume_with_leaders(sink, stop)
    }

    /// Stops fetching, and continues with the last record once [`Self::has_leaders`] holds.
    pub(super) fn resume_with_leaders(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        self.consumer.stop();
        serve_events(&self.consumer);
        let (started, mut within) = (Instant::now(), LEADER_QUERY_TIMEOUT);
        while !self.has_leaders(within) {
            within = (within * 2).min(MAX_LEADER_QUERY_TIMEOUT);
            self.idle(sink, stop)?;
            // The previous consumer may have been replaced before it reported a deleted topic.
            if !self.outage
                && started.elapsed() >= MISSING_AFTER
                && let Some(topic) = self.missing_topic(within)
            {
                self.report(sink, self.cluster.no_topic(topic))?;
            }
            if self.needs_replacement(false) {
                self.open_another(sink)?;
                serve_events(&self.consumer);
            }
        }
        serve_events(&self.consumer);
        self.outage = false;
        self.last_error.clear();
        let firsts = self.offset_query(Offset::Beginning, stall_check_timeout(&self.cluster, self.profile))()
            .unwrap_or_default();
        for (partition, next) in &mut self.next {
            // Without a first offset, the fetch shows whether the record is gone.
            next.compare(firsts.get(partition).copied().unwrap_or(0));
        }
        self.restart_checks();
        self.assign_or_end(sink)
    }

    pub(super) fn open_another(&mut self, sink: &mut dyn Sink) -> ControlFlow<()> {
        self.disconnect_if_shared();
        self.profile = self.profile.with_fetch_size(self.supervisor.policy.fetch_size());
        let (consumer, last_error) = match open(&self.cluster, self.profile) {
            Ok(opened) => opened,
            Err(error) => {
                sink.take(Err(error))?;
                return ControlFlow::Break(());
            }
        };
        let given_up = std::mem::replace(&mut self.consumer, Arc::new(consumer));
        self.last_error = last_error;
        // Closing waits for librdkafka's threads, which may be stuck.
        if let Err(error) = std::thread::Builder::new().name("kfs-tail-end".to_owned()).spawn(|| drop(given_up)) {
            tracing::debug!(target: "kafka", "cannot start a thread; closing the consumer synchronously: {error}");
        }
        self.restart_checks();
        ControlFlow::Continue(())
    }

    pub(super) fn restart_checks(&mut self) {
        (self.stalled, self.stall_check, self.lost_broker, self.stall_checked_at) =
            (StallDetector::default(), None, None, Instant::now());
        self.supervisor.restart();
    }

    /// A stall check in progress keeps an abandoned consumer alive, which would compete with its successor.
    fn disconnect_if_shared(&self) {
        if Arc::strong_count(&self.consumer) > 1 {
            self.consumer.sockets().shut_down();
        }
    }

    fn idle(&self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        serve_events(&self.consumer);
        drop(self.consumer.poll(POLL_TIMEOUT));
        if stop.has_changed().is_ok() { sink.rest() } else { ControlFlow::Break(()) }
    }

    fn missing_topic(&self, within: Duration) -> Option<Topic> {
        self.read_topics().into_iter().find(|topic| {
            let metadata = self.cluster.view.metadata(self.consumer.client(), *topic, within);
            let error = metadata.ok().and_then(|metadata| metadata.topics().first()?.error());
            error.map(RDKafkaErrorCode::from) == Some(RDKafkaErrorCode::UnknownTopicOrPartition)
        })
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.disconnect_if_shared();
    }
}
