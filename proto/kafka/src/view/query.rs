//! Repeats queries for offsets and metadata through leader changes and outages.

use super::cluster::{Cluster, MAX_ATTEMPT_TIMEOUT};
use crate::settings::acl;
use crate::sockets::client;
use crate::sockets::client::{LastError, refusal};
use proto::log::{LogError, Topic};
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The limits of the pause between attempts. It grows, because all clients retry together during a leader election.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(10);
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A broker that has just started may not know its topics for this long.
pub(crate) const MISSING_AFTER: Duration = Duration::from_secs(15);

/// First and next offset of a partition.
pub(crate) fn bounds<C: ClientContext>(
    cluster: &Cluster,
    client: &Client<C>,
    last_error: &LastError,
    topic: Topic,
    partition: u32,
    timeout: Duration,
) -> Result<(u64, u64), LogError> {
    let name = cluster.name(topic);
    let query = |attempt_timeout| client.fetch_watermarks(name, partition as i32, attempt_timeout);
    let (first, next) = query_leaders(cluster, client, last_error, &[(topic, partition)], timeout, query)?;
    Ok((first.max(0) as u64, next.max(0) as u64))
}

/// [`retry_query`] for a query to the leaders of these partitions. librdkafka caches leaders for 15 minutes, and reports a
/// leaderless partition as unknown. Each failure therefore refreshes the metadata, which alone decide that a topic is
/// missing.
pub(crate) fn query_leaders<C: ClientContext, T>(
    cluster: &Cluster,
    client: &Client<C>,
    last_error: &LastError,
    partitions: &[(Topic, u32)],
    timeout: Duration,
    mut query: impl FnMut(Duration) -> Result<T, KafkaError>,
) -> Result<T, LogError> {
    let deadline = Instant::now() + timeout;
    retry_query(cluster, last_error, timeout, |attempt_timeout| {
        let error = match query(attempt_timeout) {
            Ok(reply) => return Ok(Ok(reply)),
            Err(error) if client::is_no_topic(&error) => {
                KafkaError::MetadataFetch(RDKafkaErrorCode::LeaderNotAvailable)
            }
            Err(error) if error.rdkafka_error_code().is_some_and(client::is_transient) => error,
            Err(error) => return Err(error),
        };
        for of_topic in partitions.chunk_by(|one, other| one.0 == other.0) {
            let topic = of_topic[0].0;
            let within = attempt_timeout.min(deadline.saturating_duration_since(Instant::now()));

            let metadata = cluster.view.metadata(client, topic, within)?;
            let Some(found) = metadata.topics().first() else { continue };
            if let Some(RDKafkaErrorCode::TopicAuthorizationFailed) = found.error().map(Into::into) {
                return Ok(Err(acl::denied(acl::Operation::Read, cluster.name(topic))));
            }
            // A topic that is being created may not list its partitions yet.
            let is_transient = found.error().is_some_and(|code| client::is_transient(code.into()));
            if !is_transient && of_topic.iter().any(|&(_, partition)| partition as usize >= found.partitions().len()) {
                return Ok(Err(cluster.no_topic(topic)));
            }
        }
        Err(error)
    })
    .map_err(|error| match error {
        LogError::Unreachable { .. } => cluster.unavailable(partitions, last_error),
        error => error,
    })?
}

/// Repeats a query until it succeeds, the timeout passes or Kafka refuses it permanently.
///
/// Attempts are short at first, so that a refusal is noticed soon. Their timeout doubles, because librdkafka drops a
/// late reply and its connection (`socket.max.fails`). The next query starts with the timeout that sufficed.
pub(crate) fn retry_query<T>(
    cluster: &Cluster,
    last_error: &LastError,
    timeout: Duration,
    mut query: impl FnMut(Duration) -> Result<T, KafkaError>,
) -> Result<T, LogError> {
    let deadline = Instant::now() + timeout;
    let mut attempt_timeout = Duration::from_millis(cluster.attempt_timeout_ms.load(Ordering::Relaxed));
    let mut pause = MIN_RETRY_PAUSE;
    loop {
        let began = Instant::now();
        let left = deadline.saturating_duration_since(began);
        let error = match query(left.min(attempt_timeout)) {
            Ok(reply) => {
                cluster.attempt_timeout_ms.store(attempt_timeout.as_millis() as u64, Ordering::Relaxed);
                last_error.clear();
                return Ok(reply);
            }
            Err(error) => error,
        };
        if let Some(reason) = last_error.refused() {
            return Err(LogError::Refused {
                tried: format!("accept the login at {}", cluster.settings.brokers),
                reason,
            });
        }
        match error.rdkafka_error_code() {
            Some(code) if client::is_transient(code) => {}
            _ => return Err(refusal(format!("serve a request at {}", cluster.settings.brokers), &error)),
        }
        if Instant::now() >= deadline {
            return Err(cluster.unreachable(last_error));
        }
        // An immediate failure does not mean that the timeout was too short.
        if began.elapsed() >= attempt_timeout / 2 {
            attempt_timeout = (attempt_timeout * 2).min(MAX_ATTEMPT_TIMEOUT);
        }
        std::thread::sleep(pause.min(deadline.saturating_duration_since(Instant::now())));
        pause = (pause * 2).min(MAX_RETRY_PAUSE);
    }
}
