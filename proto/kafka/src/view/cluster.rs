//! What the clients of one log share, and the errors that explain their failures.

use super::View;
use super::diagnosis;
use super::link::Link;
use crate::logins::token;
use crate::settings::KafkaSettings;
use crate::sockets::client;
use crate::sockets::client::{Callbacks, LastError};
use crate::sockets::incidents;
use proto::log::{LogError, Topic};
use rdkafka::admin::AdminClient;
use rdkafka::error::RDKafkaErrorCode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The limits of the timeout for one attempt at a query.
pub(crate) const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
pub(crate) const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// The state that a log's producers and consumers share.
pub(crate) struct Cluster {
    pub(crate) settings: KafkaSettings,
    pub(crate) names: BTreeMap<Topic, String>,
    /// Whether the cluster id is that of the embedded broker.
    pub(crate) embedded: bool,
    /// Whether the log belongs to a client, which starts with a login.
    pub(crate) is_client: bool,
    /// The attempt timeout that sufficed for the last query.
    pub(crate) attempt_timeout_ms: AtomicU64,
    pub(crate) link: Link,
    pub(crate) view: Arc<View>,
}

impl Cluster {
    pub(crate) fn new(settings: KafkaSettings) -> Self {
        let names = Topic::ALL.iter().map(|&topic| (topic, settings.topic_name(topic))).collect();
        let attempt_timeout_ms = AtomicU64::new(MIN_ATTEMPT_TIMEOUT.as_millis() as u64);
        Cluster {
            view: View::of(&settings),
            settings,
            names,
            embedded: false,
            is_client: false,
            attempt_timeout_ms,
            link: Link::default(),
        }
    }

    pub(crate) fn name(&self, topic: Topic) -> &str {
        &self.names[&topic]
    }

    pub(crate) fn admin(&self) -> Result<Arc<AdminClient<Callbacks>>, LogError> {
        // Nobody polls an admin client's events, so statistics would pile up.
        let mut config = client::config(&self.settings, &[], &[]);
        config.remove("statistics.interval.ms");
        let admin: Arc<AdminClient<Callbacks>> = self.view.open(&config, Callbacks::default(), None)?;
        client::renew_token(&admin, &self.settings)?;
        Ok(admin)
    }

    /// The fault that blocks any of these partitions, if one is known.
    pub(crate) fn fault(&self, partitions: &[(Topic, u32)]) -> Option<LogError> {
        let mut faults = self.view.faults();
        faults.retain(|fault| partitions.contains(&(fault.topic, fault.partition)));
        diagnosis::outage(&self.settings.brokers, &faults)
    }

    /// The error for an operation on these partitions that has timed out.
    pub(crate) fn unavailable(&self, partitions: &[(Topic, u32)], last_error: &LastError) -> LogError {
        self.fault(partitions)
            .filter(|_| last_error.refused().is_none())
            .unwrap_or_else(|| self.unreachable(last_error))
    }

    /// [`Self::unavailable`] for an append, which also waits for the leader's followers.
    pub(crate) fn unacknowledged(&self, topic: Topic, partition: u32, last_error: &LastError) -> LogError {
        let is_unexplained =
            topic.is_durable() && last_error.refused().is_none() && self.fault(&[(topic, partition)]).is_none();
        match self.view.stalled_write(topic, partition).filter(|_| is_unexplained) {
            Some(reason) => LogError::Unreachable { brokers: self.settings.brokers.clone(), reason },
            None => self.unavailable(&[(topic, partition)], last_error),
        }
    }

    /// The index of the topic's producer.
    pub(crate) fn producer_index(&self, topic: Topic) -> usize {
        // Without downloads, the login would be the only use of its producer.
        let is_durable = topic.is_durable() || topic == Topic::Auth && self.settings.is_metadata_only();
        usize::from(is_durable) * 2 + usize::from(topic.is_bulk())
    }

    pub(crate) fn unreachable(&self, last_error: &LastError) -> LogError {
        // Without a token, librdkafka does not connect, and its last error is a timeout or a closed connection.
        if let Some(reason) = token::Source::of(&self.settings).as_ref().and_then(token::failure) {
            return incidents::refused(LogError::Unreachable { brokers: self.settings.brokers.clone(), reason });
        }
        let reason = last_error.refused().or_else(|| self.view.partial_outage()).or_else(|| last_error.reason());
        let mut reason = reason.unwrap_or_else(|| format!("no reply within {:?}", self.settings.timeout));
        // A secured listener closes plain connections, and librdkafka reports no cause for that.
        let is_unexplained = last_error.code() == Some(RDKafkaErrorCode::AllBrokersDown);
        if is_unexplained && !self.settings.is_secured() && !self.view.has_had_metadata() {
            reason += "; if Kafka needs TLS or a login, put its settings under [kafka] in a configuration file \
                that you can read";
        }
        if self.view.monitor.has_rejected_client() {
            reason += diagnosis::LIMIT_HINT;
        }
        LogError::Unreachable { brokers: self.settings.brokers.clone(), reason }
    }

    pub(crate) fn no_topic(&self, topic: Topic) -> LogError {
        LogError::NoTopic { topic: self.name(topic).to_owned(), partitions: self.settings.layout().partitions(topic) }
    }
}
