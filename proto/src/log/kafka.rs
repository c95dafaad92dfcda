//! The log on real Kafka, through `rdkafka`, whose types never leave this module.
//!
//! * Up to four [producers](producer) open on first use: durable or transient (their `acks` differ), and control or
//!   bulk (so that a large record never delays a small one).
//! * Each [consumer](reader) has a polling thread and explicit offsets. There are no consumer groups.
//! * Content also travels on a [pool] of extra connections while that helps.
//! * All clients are opened from one [view] of the cluster, which knows its brokers, leaders and credentials.
//! * One [policy](super::connection) decides when a producer or consumer is replaced.
//! * Every blocking call ends within the settings' timeout.
//! * The embedded broker is recognised by its cluster id. It does not wake a waiting fetch, so consumers poll it.

pub mod acl;
pub mod audit;
mod client;
pub mod doctor;
pub mod faults;
pub mod incidents;
mod inspect;
pub(crate) mod msk;
mod native;
pub mod policy;
mod pool;
mod produce;
mod producer;
pub(crate) mod properties;
#[doc(hidden)]
pub mod publisher;
mod reader;
pub(crate) mod script;
mod sockets;
mod stalled;
mod supervisor;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod token;
pub mod topics;
mod view;
mod warm_up;

use crate::log::{Appended, Consumer, Layout, LinkStatus, Log, LogError, MAX_RECORD_BYTES, Start, Topic, block_on};
use bytes::Bytes;
use client::{LastError, refusal};
use producer::{Order, Producer};
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
pub(crate) use view::CONFIG_READER;
use view::View;

pub(super) use client::is_interruption;
pub use topics::{create_topics, mending_commands, missing_topics, topic_commands};

/// Properties that start with `kfs.` are settings of kfs itself and never reach librdkafka.
const LAYOUT_PROPERTY: &str = "kfs.layout";

/// The settings for connecting to a Kafka cluster.
#[derive(Clone)]
pub struct KafkaSettings {
    /// `HOST:PORT[,HOST:PORT...]`
    pub brokers: String,
    /// The topics are named `<prefix>.<suffix>`.
    pub prefix: String,
    /// The user's librdkafka properties. They override kfs's defaults, except those that its guarantees depend on.
    pub properties: BTreeMap<String, String>,
    /// Bounds every blocking call and the time within which an append succeeds or fails.
    pub timeout: Duration,
}

impl KafkaSettings {
    pub fn new(brokers: impl Into<String>, prefix: impl Into<String>) -> Self {
        KafkaSettings {
            brokers: brokers.into(),
            prefix: prefix.into(),
            properties: BTreeMap::new(),
            timeout: Duration::from_secs(30),
        }
    }

    /// Sets the layout with which topics are created and checked.
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.properties.insert(LAYOUT_PROPERTY.to_owned(), layout.to_string());
        self
    }

    /// The layout from [`KafkaSettings::with_layout`], by default the standard one.
    pub fn layout(&self) -> Layout {
        self.properties.get(LAYOUT_PROPERTY).and_then(|name| name.parse().ok()).unwrap_or_default()
    }

    /// The topic's full name.
    pub fn topic_name(&self, topic: Topic) -> String {
        format!("{}.{}", self.prefix, topic.suffix())
    }
}

/// Passwords, keys and tokens among the properties do not show.
impl fmt::Debug for KafkaSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let properties: BTreeMap<&str, &str> = self
            .properties
            .iter()
            .map(|(key, value)| (key.as_str(), if is_secret(key) { "***" } else { value.as_str() }))
            .collect();
        f.debug_struct("KafkaSettings")
            .field("brokers", &self.brokers)
            .field("prefix", &self.prefix)
            .field("properties", &properties)
            .field("timeout", &self.timeout)
            .finish()
    }
}

/// Whether a client property's value must never be shown.
pub(crate) fn is_secret(property: &str) -> bool {
    ["password", "passphrase", "secret", "key.pem", "oauthbearer.config", "jaas", "token"]
        .iter()
        .any(|word| property.contains(word))
}

/// The limits of the timeout for one attempt at a query.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// The limits of the pause between attempts. It grows, because all clients retry together during a leader election.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(10);
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A broker that has just started may not know its topics for this long.
const MISSING_AFTER: Duration = Duration::from_secs(15);

/// Even a new client gets outdated leaders from a broker that has just woken.
const TRIM_RETRY_TIME: Duration = Duration::from_secs(5);
const TRIM_RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The state that a log's producers and consumers share.
pub(crate) struct Cluster {
    settings: KafkaSettings,
    names: BTreeMap<Topic, String>,
    /// Whether the cluster id is that of the embedded broker.
    embedded: bool,
    /// The attempt timeout that sufficed for the last query.
    attempt_timeout_ms: AtomicU64,
    link: supervisor::Link,
    view: Arc<View>,
    spares: reader::Spares,
}

impl Cluster {
    fn new(settings: KafkaSettings) -> Self {
        let names = Topic::ALL.iter().map(|&topic| (topic, settings.topic_name(topic))).collect();
        let attempt_timeout_ms = AtomicU64::new(MIN_ATTEMPT_TIMEOUT.as_millis() as u64);
        Cluster {
            view: View::of(&settings),
            settings,
            names,
            embedded: false,
            attempt_timeout_ms,
            link: supervisor::Link::default(),
            spares: reader::Spares::default(),
        }
    }

    fn name(&self, topic: Topic) -> &str {
        &self.names[&topic]
    }

    /// The fault that blocks any of these partitions, if one is known.
    fn fault(&self, partitions: &[(Topic, u32)]) -> Option<LogError> {
        let mut faults = self.view.faults();
        faults.retain(|fault| partitions.contains(&(fault.topic, fault.partition)));
        faults::outage(&self.settings.brokers, &faults)
    }

    /// The error for an operation on these partitions that has timed out.
    fn unavailable(&self, partitions: &[(Topic, u32)], last_error: &LastError) -> LogError {
        self.fault(partitions)
            .filter(|_| last_error.refused().is_none())
            .unwrap_or_else(|| self.unreachable(last_error))
    }

    /// [`Self::unavailable`] for an append, which also waits for the leader's followers.
    fn unacknowledged(&self, topic: Topic, partition: u32, last_error: &LastError) -> LogError {
        let is_unexplained =
            topic.is_durable() && last_error.refused().is_none() && self.fault(&[(topic, partition)]).is_none();
        match self.view.stalled_write(topic, partition).filter(|_| is_unexplained) {
            Some(reason) => LogError::Unreachable { brokers: self.settings.brokers.clone(), reason },
            None => self.unavailable(&[(topic, partition)], last_error),
        }
    }

    /// The index of the topic's producer.
    fn producer_index(&self, topic: Topic) -> usize {
        // Without downloads, the login would be the only use of its producer.
        let is_durable = topic.is_durable() || topic == Topic::Auth && self.settings.is_metadata_only();
        usize::from(is_durable) * 2 + usize::from(topic.is_bulk())
    }

    fn unreachable(&self, last_error: &LastError) -> LogError {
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
        LogError::Unreachable { brokers: self.settings.brokers.clone(), reason }
    }

    fn no_topic(&self, topic: Topic) -> LogError {
        LogError::NoTopic { topic: self.name(topic).to_owned(), partitions: self.settings.layout().partitions(topic) }
    }
}

/// The Kafka log of one kfs cluster. After a drop it sends queued appends for up to one more second, so callers must
/// await those that matter.
pub struct KafkaLog {
    cluster: Arc<Cluster>,
    /// Indexed by [`Cluster::producer_index`].
    producers: [Arc<Producer>; 4],
    /// Kept only until its first error, because it caches leaders for 15 minutes.
    admin: Mutex<Option<Arc<AdminClient<client::Callbacks>>>>,
}

impl KafkaLog {
    /// Reaches the cluster. Blocks for at most `settings.timeout`.
    ///
    /// # Errors
    /// [`LogError::Unreachable`] with librdkafka's own reason, or [`LogError::Refused`]
    /// at once for a TLS or SASL failure or an invalid property.
    pub fn connect(settings: KafkaSettings) -> Result<Self, LogError> {
        let mut cluster = Cluster::new(settings);
        // Every user of the log writes requests, so querying through this producer needs no extra connection.
        let querying = Producer::new(&cluster, true, false);
        let timeout = cluster.settings.timeout;
        cluster.embedded = querying.with_client(|client, last_error| {
            // The bootstrap connection may serve the first query. The second opens one that stays.
            for _ in 0..2 {
                retry_query(&cluster, last_error, timeout, |within| {
                    cluster.view.metadata(client, Topic::Requests, within)
                })?;
            }
            Ok(client::is_embedded(client, timeout))
        })?;
        let cluster = Arc::new(cluster);
        let producer = |durable, bulk| Producer::new(&cluster, durable, bulk);
        let producers = [producer(false, false), producer(false, true), querying, producer(true, true)];
        Ok(KafkaLog { cluster, producers, admin: Mutex::default() })
    }

    /// [`KafkaLog::connect`] for a client that logs in next. Opens the producer and the consumer of `auth` together.
    ///
    /// # Errors
    /// The same, but only for the configured addresses. An advertised address fails when it is first used.
    pub fn connect_for_login(settings: KafkaSettings) -> Result<Self, LogError> {
        let (mut cluster, started) = (Cluster::new(settings), Instant::now());
        let producer = |durable, bulk| Producer::new(&cluster, durable, bulk);
        let producers = [producer(false, false), producer(false, true), producer(true, false), producer(true, true)];
        let id = producers[cluster.producer_index(Topic::Auth)].with_client(|client, last_error| {
            for topic in [Topic::Auth, Topic::Reads] {
                warm_up::expect_topic(client, cluster.name(topic));
            }
            cluster.spares.open(&cluster, Topic::Auth);
            // With TLS or SASL, a client takes longer to connect than the login does, so the session's start now too.
            if cluster.settings.is_secured() {
                cluster.spares.open(&cluster, Topic::Replies);
                if !cluster.settings.is_metadata_only() {
                    cluster.spares.open(&cluster, Topic::Bulk);
                    producers[cluster.producer_index(Topic::Requests)].warm_up(Topic::Requests, None);
                }
            }
            retry_query(&cluster, last_error, cluster.settings.timeout, |attempt_timeout| {
                warm_up::cluster_id(client, attempt_timeout)
            })
        })?;
        cluster.embedded = id.is_some_and(|id| id.starts_with(client::EMBEDDED_ID_PREFIX));
        if cluster.embedded {
            // The spare has the fetch settings for a real broker.
            cluster.spares.clear();
        }
        // A new client's first query needs two such connections, and should not time out on the way.
        let attempt_timeout = (3 * started.elapsed()).clamp(MIN_ATTEMPT_TIMEOUT, MAX_ATTEMPT_TIMEOUT);
        cluster.attempt_timeout_ms.store(attempt_timeout.as_millis() as u64, Ordering::Relaxed);
        Ok(KafkaLog { cluster: Arc::new(cluster), producers, admin: Mutex::default() })
    }

    /// Whether this is the embedded broker of `kfs dev` and tests, which drops old records and lacks `LogAppendTime`.
    pub fn is_embedded(&self) -> bool {
        self.cluster.embedded
    }

    fn producer(&self, topic: Topic) -> &Arc<Producer> {
        &self.producers[self.cluster.producer_index(topic)]
    }

    fn append_in(&self, order: Order, topic: Topic, partition: u32, value: Bytes) -> Appended {
        if value.len() > MAX_RECORD_BYTES {
            return Box::pin(std::future::ready(Err(LogError::TooLarge { bytes: value.len() })));
        }
        let stored = self.producer(topic).append_in(order, &self.cluster, topic, partition, value);
        Box::pin(async move { Ok(stored.await?.offset) })
    }

    /// Sends DeleteRecords for one partition. After a transient error, a new client tries with the current leaders.
    fn delete_records(&self, offsets: &TopicPartitionList) -> Result<Result<(), KafkaError>, LogError> {
        let Cluster { settings, view, .. } = &*self.cluster;
        let options =
            AdminOptions::new().request_timeout(Some(settings.timeout)).operation_timeout(Some(settings.timeout));
        let mut kept = self.admin.lock().unwrap_or_else(PoisonError::into_inner);
        let deadline = Instant::now() + TRIM_RETRY_TIME.min(settings.timeout);
        loop {
            let reused = kept.take().filter(|admin| !view.is_outdated(admin.inner().context()));
            let is_new = reused.is_none();
            let admin = reused.map_or_else(|| client::admin(&self.cluster), Ok)?;
            client::renew_token(&admin, settings)?;
            let result = block_on(admin.delete_records(offsets, &options))
                // `rdkafka_error_code` hides the code of this variant.
                .map_err(|error| if let KafkaError::AdminOp(code) = error { KafkaError::Global(code) } else { error })
                .and_then(|list| list.elements().iter().try_for_each(|element| element.error()));
            *kept = result.is_ok().then_some(admin);
            let code = result.as_ref().err().and_then(KafkaError::rdkafka_error_code);
            if !code.is_some_and(client::is_transient) || Instant::now() >= deadline {
                return Ok(result);
            }
            if is_new {
                std::thread::sleep(TRIM_RETRY_PAUSE);
            }
        }
    }
}

impl Log for KafkaLog {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        self.append_in(Order::Kept, topic, partition, value)
    }

    fn append_unordered(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        self.append_in(if topic.is_bulk() { Order::Any } else { Order::Kept }, topic, partition, value)
    }

    fn hurry(&self, topic: Topic) {
        self.producer(topic).hurry();
    }

    fn abort_appends(&self, topic: Topic) {
        self.producer(topic).purge();
    }

    fn prepare_append(&self, topic: Topic, partition: Option<u32>) {
        // The login connects the shared producer.
        if partition.is_some() || !self.cluster.settings.is_metadata_only() {
            self.producer(topic).warm_up(topic, partition);
        }
    }

    fn prepare_read(&self, topic: Topic) {
        self.cluster.spares.open(&self.cluster, topic);
    }

    fn expects_downloads(&self) -> bool {
        !self.cluster.settings.is_metadata_only()
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        self.cluster.view.with_current_credentials(|| reader::start(&self.cluster, starts))
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        let cluster = &self.cluster;
        self.producer(Topic::Requests).with_client(|client, last_error| {
            bounds(cluster, client, last_error, topic, partition, cluster.settings.timeout)
        })
    }

    fn partition_count(&self, topic: Topic) -> Result<Option<u32>, LogError> {
        let cluster = &self.cluster;
        if cluster.embedded {
            return Ok(None);
        }
        // The topic's own producer asks, because it rejects partitions beyond its cached count.
        self.producer(topic).with_client(|client, last_error| {
            let metadata = cluster.view.metadata(client, topic, cluster.settings.timeout);
            match metadata.map_err(|_| cluster.unreachable(last_error))?.topics() {
                [found] if found.error().is_none() => Ok(Some(found.partitions().len() as u32)),
                _ => Err(cluster.no_topic(topic)),
            }
        })
    }

    fn link_status(&self) -> LinkStatus {
        self.cluster.link.status()
    }

    /// Does nothing on the embedded broker, which lacks DeleteRecords and drops old records itself.
    fn trim(&self, topic: Topic, partition: u32, before: u64) -> Result<(), LogError> {
        if self.cluster.embedded {
            return Ok(());
        }
        let name = self.cluster.name(topic);
        let tried = || format!("delete the records of {name}/{partition} before {before}");
        let mut offsets = TopicPartitionList::new();
        offsets
            .add_partition_offset(name, partition as i32, Offset::Offset(before as i64))
            .map_err(|error| refusal(tried(), &error))?;
        match self.delete_records(&offsets)? {
            Ok(()) => Ok(()),
            Err(error) => match error.rdkafka_error_code() {
                Some(RDKafkaErrorCode::OffsetOutOfRange) => {
                    let (first, next) = self.bounds(topic, partition)?;
                    Err(LogError::OutOfRange { topic: name.to_owned(), partition, offset: before, first, next })
                }
                Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Err(acl::denied(acl::Operation::Delete, name)),
                Some(RDKafkaErrorCode::UnknownTopicOrPartition) => Err(self.cluster.no_topic(topic)),
                Some(code) if client::is_transient(code) => {
                    Err(self.cluster.fault(&[(topic, partition)]).unwrap_or_else(|| LogError::Unreachable {
                        brokers: self.cluster.settings.brokers.clone(),
                        reason: format!("{} {name}/{partition} was not trimmed by its leader: {code}", faults::SUBJECT),
                    }))
                }
                _ => Err(refusal(tried(), &error)),
            },
        }
    }
}

/// First and next offset of a partition.
fn bounds<C: ClientContext>(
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
fn query_leaders<C: ClientContext, T>(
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
fn retry_query<T>(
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

/// Validates a property with librdkafka. The error omits the value, which may be secret.
pub(crate) fn check_property(property: &str, value: &str) -> Result<(), String> {
    let mut config = rdkafka::ClientConfig::new();
    config.set(property, value);
    match config.create_native_config() {
        Ok(_) => Ok(()),
        Err(KafkaError::ClientConfig(_, description, ..)) => Err(client::with_feature_hint(description)),
        Err(error) => Err(error.to_string()),
    }
}
