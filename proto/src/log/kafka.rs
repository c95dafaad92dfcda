//! The log on real Kafka, through `rdkafka`, whose types never leave this module.
//!
//! * Up to four [producers](producer) open on first use: durable or transient (their `acks` differ), and control or
//!   bulk (so that a large record never delays a small one).
//! * Each [consumer](reader) has a polling thread and explicit offsets. There are no consumer groups.
//! * One [policy](super::connection) decides when a producer or consumer is replaced.
//! * Every blocking call ends within the settings' timeout.
//! * The embedded broker is recognised by its cluster id. It does not wake a waiting fetch, so consumers poll it.

pub mod acl;
pub mod audit;
mod client;
pub mod doctor;
pub mod incidents;
mod inspect;
mod lane;
pub(crate) mod msk;
pub mod policy;
mod produce;
pub(crate) mod properties;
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
mod warm_up;

use crate::log::{Appended, Layout, LinkStatus, Log, LogError, MAX_RECORD_BYTES, Start, Tail, Topic, block_on};
use bytes::Bytes;
use client::{Trouble, refusal};
use lane::Lane;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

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
const SLICE_MIN: Duration = Duration::from_millis(250);
const SLICE_MAX: Duration = Duration::from_secs(8);

/// The limits of the pause between attempts. It grows, because all clients retry together during a leader election.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The state that a log's producers and consumers share.
pub(crate) struct Cluster {
    settings: KafkaSettings,
    names: BTreeMap<Topic, String>,
    /// Whether the cluster id is that of the embedded broker.
    embedded: bool,
    /// The attempt timeout that sufficed for the last query.
    slice_ms: AtomicU64,
    link: supervisor::Link,
    spares: reader::Spares,
}

impl Cluster {
    fn new(settings: KafkaSettings) -> Self {
        let names = Topic::ALL.iter().map(|&topic| (topic, settings.topic_name(topic))).collect();
        let slice_ms = AtomicU64::new(SLICE_MIN.as_millis() as u64);
        Cluster {
            settings,
            names,
            embedded: false,
            slice_ms,
            link: supervisor::Link::default(),
            spares: reader::Spares::default(),
        }
    }

    fn name(&self, topic: Topic) -> &str {
        &self.names[&topic]
    }

    fn unreachable(&self, trouble: &Trouble) -> LogError {
        // Without a token, librdkafka does not connect, and its last error is a timeout or a closed connection.
        if let Some(reason) = token::Source::of(&self.settings).as_ref().and_then(token::failure) {
            return incidents::refused(LogError::Unreachable { brokers: self.settings.brokers.clone(), reason });
        }
        LogError::Unreachable {
            brokers: self.settings.brokers.clone(),
            reason: trouble.reason().unwrap_or_else(|| format!("no reply within {:?}", self.settings.timeout)),
        }
    }

    fn no_topic(&self, topic: Topic) -> LogError {
        LogError::NoTopic { topic: self.name(topic).to_owned(), partitions: self.settings.layout().partitions(topic) }
    }
}

/// The Kafka log of one kfs cluster. After a drop it sends queued appends for up to one more second, so callers must
/// await those that matter.
pub struct KafkaLog {
    cluster: Arc<Cluster>,
    /// Indexed by [`lane_of`].
    lanes: [Lane; 4],
    /// Until it fails: what it was opened with, such as a certificate, may be another by then.
    admin: Mutex<Option<AdminClient<client::Watch>>>,
}

fn lane_of(topic: Topic) -> usize {
    usize::from(topic.is_durable()) * 2 + usize::from(topic.is_bulk())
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
        let asking = Lane::new(&cluster, true, false);
        let timeout = cluster.settings.timeout;
        cluster.embedded = asking.with_client(|client, trouble| {
            let topic = Some(cluster.name(Topic::Requests));
            retried(&cluster, trouble, timeout, |slice| client.fetch_metadata(topic, slice))?;
            // librdkafka looks for its producer id when metadata comes, but the first may come
            // before it is ready to; without a second the first append would wait for 0.5 s.
            retried(&cluster, trouble, timeout, |slice| client.fetch_metadata(topic, slice))?;
            Ok(client::is_embedded(client, timeout))
        })?;
        let cluster = Arc::new(cluster);
        let lane = |durable, bulk| Lane::new(&cluster, durable, bulk);
        let lanes = [lane(false, false), lane(false, true), asking, lane(true, true)];
        Ok(KafkaLog { cluster, lanes, admin: Mutex::default() })
    }

    /// [`KafkaLog::connect`] for a client that logs in next. Opens the producer and the consumer of `auth` together.
    ///
    /// # Errors
    /// The same, but only for the configured addresses. An advertised address fails when it is first used.
    pub fn connect_for_login(settings: KafkaSettings) -> Result<Self, LogError> {
        let (mut cluster, started) = (Cluster::new(settings), Instant::now());
        let lane = |durable, bulk| Lane::new(&cluster, durable, bulk);
        let lanes = [lane(false, false), lane(false, true), lane(true, false), lane(true, true)];
        let id = lanes[lane_of(Topic::Auth)].with_client(|client, trouble| {
            for topic in [Topic::Auth, Topic::Reads] {
                warm_up::expect_topic(client, cluster.name(topic));
            }
            cluster.spares.open(&cluster, Topic::Auth);
            retried(&cluster, trouble, cluster.settings.timeout, |slice| warm_up::cluster_id(client, slice))
        })?;
        cluster.embedded = id.is_some_and(|id| id.starts_with(client::EMBEDDED_ID_PREFIX));
        if cluster.embedded {
            // The spare has the fetch settings for a real broker.
            cluster.spares.clear();
        }
        // A new client's first query needs two such connections, and should not time out on the way.
        let slice = (3 * started.elapsed()).clamp(SLICE_MIN, SLICE_MAX);
        cluster.slice_ms.store(slice.as_millis() as u64, Ordering::Relaxed);
        Ok(KafkaLog { cluster: Arc::new(cluster), lanes, admin: Mutex::default() })
    }

    /// Whether this is the embedded broker of `kfs dev` and tests, which drops old records and lacks `LogAppendTime`.
    pub fn is_embedded(&self) -> bool {
        self.cluster.embedded
    }
}

impl Log for KafkaLog {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        if value.len() > MAX_RECORD_BYTES {
            return Box::pin(std::future::ready(Err(LogError::TooLarge { bytes: value.len() })));
        }
        self.lanes[lane_of(topic)].append(&self.cluster, topic, partition, value)
    }

    fn hurry(&self, topic: Topic) {
        self.lanes[lane_of(topic)].hurry();
    }

    fn abort_appends(&self, topic: Topic) {
        self.lanes[lane_of(topic)].purge();
    }

    fn prepare_append(&self, topic: Topic, partition: Option<u32>) {
        self.lanes[lane_of(topic)].warm_up(self.cluster.name(topic).to_owned(), partition);
    }

    fn prepare_read(&self, topic: Topic) {
        self.cluster.spares.open(&self.cluster, topic);
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Tail, LogError> {
        reader::start(&self.cluster, starts)
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        let cluster = &self.cluster;
        self.lanes[lane_of(Topic::Requests)]
            .with_client(|client, trouble| bounds(cluster, client, trouble, topic, partition, cluster.settings.timeout))
    }

    fn partition_count(&self, topic: Topic) -> Result<Option<u32>, LogError> {
        let cluster = &self.cluster;
        if cluster.embedded {
            return Ok(None);
        }
        // The topic's own producer asks, because it rejects partitions beyond its cached count.
        self.lanes[lane_of(topic)].with_client(|client, trouble| {
            let metadata = client.fetch_metadata(Some(cluster.name(topic)), cluster.settings.timeout);
            match metadata.map_err(|_| cluster.unreachable(trouble))?.topics() {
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
        let timeout = Some(self.cluster.settings.timeout);
        let options = AdminOptions::new().request_timeout(timeout).operation_timeout(timeout);
        let done = {
            let mut place = self.admin.lock().unwrap_or_else(PoisonError::into_inner);
            let admin = place.take().map_or_else(|| client::admin(&self.cluster.settings), Ok)?;
            client::renew_token(&admin, &self.cluster.settings)?;
            let done = block_on(admin.delete_records(&offsets, &options));
            *place = done.is_ok().then_some(admin);
            done
        };
        let outcome = done.and_then(|list| match list.elements().first() {
            Some(element) => element.error(),
            None => Ok(()),
        });
        match outcome {
            Ok(()) => Ok(()),
            Err(error) => match error.rdkafka_error_code() {
                Some(RDKafkaErrorCode::OffsetOutOfRange) => {
                    let (first, next) = self.bounds(topic, partition)?;
                    Err(LogError::OutOfRange { topic: name.to_owned(), partition, offset: before, first, next })
                }
                Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Err(acl::denied(acl::Operation::Delete, name)),
                Some(RDKafkaErrorCode::UnknownTopicOrPartition) => Err(self.cluster.no_topic(topic)),
                Some(code) if client::is_passing(code) => Err(LogError::Unreachable {
                    brokers: self.cluster.settings.brokers.clone(),
                    reason: format!("could not {}: {code}", tried()),
                }),
                _ => Err(refusal(tried(), &error)),
            },
        }
    }
}

/// First and next offset of a partition.
fn bounds<C: ClientContext>(
    cluster: &Cluster,
    client: &Client<C>,
    trouble: &Trouble,
    topic: Topic,
    partition: u32,
    timeout: Duration,
) -> Result<(u64, u64), LogError> {
    let name = cluster.name(topic);
    let ask = |slice| client.fetch_watermarks(name, partition as i32, slice);
    let (first, next) = asked_of_leaders(cluster, client, trouble, &[(topic, partition)], timeout, ask)?;
    Ok((first.max(0) as u64, next.max(0) as u64))
}

/// [`retried`] for a query to the leaders of these partitions. librdkafka caches leaders for 15 minutes, and reports a
/// leaderless partition as unknown. Each failure therefore refreshes the metadata, which alone decide that a topic is
/// missing.
fn asked_of_leaders<C: ClientContext, T>(
    cluster: &Cluster,
    client: &Client<C>,
    trouble: &Trouble,
    partitions: &[(Topic, u32)],
    timeout: Duration,
    mut ask: impl FnMut(Duration) -> Result<T, KafkaError>,
) -> Result<T, LogError> {
    let deadline = Instant::now() + timeout;
    retried(cluster, trouble, timeout, |slice| {
        let error = match ask(slice) {
            Ok(answer) => return Ok(Ok(answer)),
            Err(error) if client::is_no_topic(&error) => {
                KafkaError::MetadataFetch(RDKafkaErrorCode::LeaderNotAvailable)
            }
            Err(error) if error.rdkafka_error_code().is_some_and(client::is_passing) => error,
            Err(error) => return Err(error),
        };
        for of_topic in partitions.chunk_by(|one, other| one.0 == other.0) {
            let topic = of_topic[0].0;
            let within = slice.min(deadline.saturating_duration_since(Instant::now()));
            // This creates no topic: `allow.auto.create.topics` is off.
            let metadata = client.fetch_metadata(Some(cluster.name(topic)), within)?;
            let Some(found) = metadata.topics().first() else { continue };
            if let Some(RDKafkaErrorCode::TopicAuthorizationFailed) = found.error().map(Into::into) {
                return Ok(Err(acl::denied(acl::Operation::Read, cluster.name(topic))));
            }
            // A topic that is being created may not list its partitions yet.
            let may_pass = found.error().is_some_and(|code| client::is_passing(code.into()));
            if !may_pass && of_topic.iter().any(|&(_, partition)| partition as usize >= found.partitions().len()) {
                return Ok(Err(cluster.no_topic(topic)));
            }
        }
        Err(error)
    })?
}

/// Repeats a query until it succeeds, the timeout passes or Kafka refuses it permanently.
///
/// Attempts are short at first, so that a refusal is noticed soon. Their timeout doubles, because librdkafka drops a
/// late reply and its connection (`socket.max.fails`). The next query starts with the timeout that sufficed.
fn retried<T>(
    cluster: &Cluster,
    trouble: &Trouble,
    timeout: Duration,
    mut ask: impl FnMut(Duration) -> Result<T, KafkaError>,
) -> Result<T, LogError> {
    let deadline = Instant::now() + timeout;
    let mut slice = Duration::from_millis(cluster.slice_ms.load(Ordering::Relaxed));
    let mut pause = PAUSE_MIN;
    loop {
        let began = Instant::now();
        let left = deadline.saturating_duration_since(began);
        let error = match ask(left.min(slice)) {
            Ok(answer) => {
                cluster.slice_ms.store(slice.as_millis() as u64, Ordering::Relaxed);
                trouble.clear();
                return Ok(answer);
            }
            Err(error) => error,
        };
        if let Some(reason) = trouble.refused() {
            return Err(LogError::Refused {
                tried: format!("accept the login at {}", cluster.settings.brokers),
                reason,
            });
        }
        match error.rdkafka_error_code() {
            Some(code) if client::is_passing(code) => {}
            _ => return Err(refusal(format!("serve a request at {}", cluster.settings.brokers), &error)),
        }
        if Instant::now() >= deadline {
            return Err(cluster.unreachable(trouble));
        }
        // An immediate failure does not mean that the timeout was too short.
        if began.elapsed() >= slice / 2 {
            slice = (slice * 2).min(SLICE_MAX);
        }
        std::thread::sleep(pause.min(deadline.saturating_duration_since(Instant::now())));
        pause = (pause * 2).min(PAUSE_MAX);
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
