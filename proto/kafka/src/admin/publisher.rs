//! Writes keyed records to a user's own topic, with the cluster's login and TLS settings.
//!
//! It never creates a topic. It has no thread: the client's events are served only during a call.

use super::inspect::{Inspector, TopicState, topic_state};
use crate::settings::KafkaSettings;
use crate::settings::acl::Operation;
use crate::sockets::client;
use crate::sockets::client::Callbacks;
use crate::sockets::native::ClientKind;
use crate::view::cluster::Cluster;
use crate::view::query::{MISSING_AFTER, retry_query};
use bytes::Bytes;
use proto::log::{LogError, Topic};
use rdkafka::client::Client;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

const MAX_NAME_BYTES: usize = 249;
const EVENT_POLL: Duration = Duration::from_millis(10);
const MISSING: &str = "the topic does not exist; check its name, or create it with `kafka-topics.sh --create`";
const FORBIDDEN: &str = "topic authorization failed; ask for an ACL that allows your Kafka principal Write on it";
const MISDATED: &str = "their time is too far from the broker's; correct this machine's clock, or set \
    message.timestamp.type=LogAppendTime on the topic";

const DEFAULTS: &[(&str, &str)] = &[
    // Java's producers choose the same partition for a key.
    ("partitioner", "murmur2_random"),
    // A request must fit its timeout on a slow link.
    ("batch.size", "16384"),
    ("topic.metadata.propagation.max.ms", "3000"),
];
const FIXED: &[(&str, &str)] = &[
    ("acks", "all"),
    ("allow.auto.create.topics", "false"),
    ("delivery.report.only.error", "false"),
    ("enable.idempotence", "false"),
    // Keeps the order of a key's records across retries.
    ("max.in.flight.requests.per.connection", "1"),
];

/// All calls block. Only [`LogError::Refused`] is permanent.
pub struct Publisher {
    cluster: Cluster,
    topic: String,
    producer: Option<Arc<BaseProducer<Callbacks>>>,
    /// Since when every send has found the topic missing.
    missing_since: Option<Instant>,
}

impl Publisher {
    /// Does not connect. The error says why the topic's name is unsuitable.
    pub fn new(settings: KafkaSettings, topic: &str) -> Result<Publisher, &'static str> {
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if matches!(topic, "" | "." | "..") || topic.len() > MAX_NAME_BYTES || !topic.bytes().all(is_legal) {
            return Err("a topic's name has up to 249 letters, digits, dots, dashes and underscores");
        }
        if topic.starts_with("__") || Topic::ALL.iter().any(|own| settings.topic_name(*own) == topic) {
            return Err("the topic is reserved for kfs or Kafka; create a separate one");
        }
        Ok(Publisher { cluster: Cluster::new(settings), topic: topic.to_owned(), producer: None, missing_since: None })
    }

    /// Fails if the topic is missing or forbidden. Writes nothing.
    pub fn check(&mut self) -> Result<(), LogError> {
        let producer = self.take_producer()?;
        let state =
            retry_query(&self.cluster, &producer.context().last_error, self.cluster.settings.timeout, |within| {
                producer.poll(EVENT_POLL);
                topic_state(&producer.client().fetch_metadata(Some(&self.topic), within)?)
            })?;
        self.producer = Some(producer);
        match state {
            TopicState::Missing => Err(self.refused(MISSING)),
            TopicState::Present { .. } if !self.lacks_write_acl()? => Ok(()),
            _ => Err(self.refused(FORBIDDEN)),
        }
    }

    /// Sends pairs of key and value, and waits until all in-sync replicas have them. After an error, any of them may be
    /// stored, and the next call starts with a new client.
    pub fn send(&mut self, records: &[(Bytes, String)]) -> Result<(), LogError> {
        let sent = self.send_once(records);
        self.wait_for_topic(sent, Instant::now())
    }

    /// Closes the client until the next call. An idle one would queue events, and its token would expire.
    pub fn disconnect(&mut self) {
        self.producer = None;
    }

    fn send_once(&mut self, records: &[(Bytes, String)]) -> Result<(), LogError> {
        let (producer, (report, reports)) = (self.take_producer()?, channel());
        for (key, value) in records {
            let record = BaseRecord::with_opaque_to(&self.topic, Box::new(report.clone())).key(&key[..]).payload(value);
            producer.send(record).map_err(|(error, _)| self.failure(&error))?;
        }
        // A timeout shows as a missing report.
        let _ = producer.flush(self.cluster.settings.timeout);
        for _ in records {
            let outcome = reports.try_recv().map_err(|_| self.unconfirmed(producer.context().last_error.reason()))?;
            outcome.map_err(|error| self.failure(&error))?;
        }
        producer.context().last_error.clear();
        self.producer = Some(producer);
        Ok(())
    }

    /// Treats a missing topic as an outage at first. librdkafka's own grace covers only a topic that is new to it.
    fn wait_for_topic(&mut self, sent: Result<(), LogError>, now: Instant) -> Result<(), LogError> {
        let is_missing = matches!(&sent, Err(LogError::Refused { reason, .. }) if reason == MISSING);
        self.missing_since = self.missing_since.or(Some(now)).filter(|_| is_missing);
        if self.missing_since.is_some_and(|since| now < since + MISSING_AFTER) {
            return Err(self.unconfirmed(Some(format!("broker metadata lack the topic {}", self.topic))));
        }
        sent
    }

    fn take_producer(&mut self) -> Result<Arc<BaseProducer<Callbacks>>, LogError> {
        let Cluster { view, settings, .. } = &self.cluster;
        if let Some(open) = self.producer.take().filter(|open| !view.is_outdated(open.context())) {
            return Ok(open);
        }
        let callbacks = Callbacks::default();
        callbacks.add_topic(&self.topic);
        view.open(&client::config(settings, DEFAULTS, FIXED), callbacks, None)
    }

    /// Not every broker reports rights. Its answer counts only if it lists the one that every client has.
    fn lacks_write_acl(&self) -> Result<bool, LogError> {
        let inspector = Inspector::new(&self.cluster.settings)?;
        // Only a query serves the request for a login token.
        inspector.survey()?;
        if inspector.is_embedded() {
            return Ok(false);
        }
        let may_write = |topic: &str| inspector.rights_on(topic).map(|rights| rights.contains(&Operation::Write));
        Ok(may_write(&self.topic) == Ok(false) && may_write(self.cluster.name(Topic::Requests)) == Ok(true))
    }

    fn failure(&self, error: &KafkaError) -> LogError {
        use RDKafkaErrorCode::{NotEnoughReplicas, NotEnoughReplicasAfterAppend, TopicAuthorizationFailed};
        match error.rdkafka_error_code() {
            _ if client::is_no_topic(error) => self.refused(MISSING),
            Some(TopicAuthorizationFailed) => self.refused(FORBIDDEN),
            Some(RDKafkaErrorCode::InvalidTimestamp) => self.refused(MISDATED),
            Some(code)
                if client::is_transient(code) || matches!(code, NotEnoughReplicas | NotEnoughReplicasAfterAppend) =>
            {
                self.unconfirmed(Some(code.to_string()))
            }
            _ => self.refused(&error.to_string()),
        }
    }

    fn refused(&self, reason: &str) -> LogError {
        LogError::Refused { tried: format!("accept records for {}", self.topic), reason: reason.to_owned() }
    }

    fn unconfirmed(&self, reason: Option<String>) -> LogError {
        let KafkaSettings { brokers, timeout, .. } = &self.cluster.settings;
        let reason = reason.unwrap_or_else(|| format!("no acknowledgement within {timeout:?}"));
        LogError::Unreachable { brokers: brokers.clone(), reason }
    }
}

impl ClientKind for BaseProducer<Callbacks> {
    type Context = Callbacks;

    fn base(&self) -> &Client<Callbacks> {
        self.client()
    }
}

impl ProducerContext for Callbacks {
    type DeliveryOpaque = Box<Sender<KafkaResult<()>>>;

    fn delivery(&self, result: &DeliveryResult<'_>, report: Self::DeliveryOpaque) {
        // The caller may have given up.
        let _ = report.send(result.as_ref().map(|_| ()).map_err(|(error, _)| error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::mocked;
    use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

    #[test]
    fn a_topic_counts_as_missing_only_after_a_broker_has_had_time_to_start() {
        use RDKafkaErrorCode::{AllBrokersDown, UnknownTopicOrPartition as Unknown};
        let (mut publisher, start) = (Publisher::new(KafkaSettings::new("b:1", "t"), "files").unwrap(), Instant::now());
        for (secs, code, is_permanent) in [
            (0, Unknown, false),
            (14, Unknown, false),
            (20, AllBrokersDown, false),
            (60, Unknown, false),
            (75, Unknown, true),
        ] {
            let sent = Err(publisher.failure(&KafkaError::MessageProduction(code)));
            let error = publisher.wait_for_topic(sent, start + Duration::from_secs(secs)).unwrap_err();
            assert_eq!(matches!(error, LogError::Refused { .. }), is_permanent, "after {secs} s: {error}");
        }
    }

    #[test]
    fn a_refused_timestamp_points_to_the_clock() {
        let (broker, _log) = mocked();
        broker.create_topic("files", 1, 1).unwrap();
        broker.request_errors(RDKafkaApiKey::Produce, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_TIMESTAMP]);
        let mut publisher = Publisher::new(KafkaSettings::new(broker.bootstrap_servers(), "t"), "files").unwrap();
        let error = publisher.send(&[("key".into(), "value".into())]).unwrap_err();
        assert!(matches!(&error, LogError::Refused { reason, .. } if reason == MISDATED), "{error}");
    }
}
