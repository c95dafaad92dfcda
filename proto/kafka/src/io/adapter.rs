//! Implements [`Log`] with the producers and consumers of one cluster.

use super::producer::{Order, Producer};
use super::reader::{self, Spares};
use crate::settings::KafkaSettings;
use crate::settings::acl;
use crate::sockets::Direction;
use crate::sockets::client;
use crate::sockets::client::refusal;
use crate::sockets::warm_up;
use crate::view::cluster::{Cluster, MAX_ATTEMPT_TIMEOUT, MIN_ATTEMPT_TIMEOUT};
use crate::view::link::Channel;
use crate::view::query::{bounds, retry_query};
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::log::{Appended, Consumer, LinkStatus, Log, LogError, MAX_RECORD_BYTES, Start, Topic, block_on};
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Even a new client gets outdated leaders from a broker that has just woken.
const TRIM_RETRY_TIME: Duration = Duration::from_secs(5);
const TRIM_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// TCP, TLS, Kafka's handshake and SASL.
const ROUND_TRIPS_TO_CONNECT: u32 = 8;
/// A smaller transfer would end about when extra connections are ready.
pub const MIN_PREPARED_BYTES: u64 = 4 << 20;

/// The Kafka log of one kfs cluster. After a drop it sends queued appends for up to one more second, so callers must
/// await those that matter.
pub struct KafkaLog {
    pub(crate) cluster: Arc<Cluster>,
    /// Indexed by [`Cluster::producer_index`].
    pub(crate) producers: [Arc<Producer>; 4],
    pub(crate) spares: Spares,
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
        Ok(KafkaLog { cluster, producers, spares: Spares::default(), admin: Mutex::default() })
    }

    /// [`KafkaLog::connect`] for a client that logs in next. Opens the producer and the consumer of `auth` together.
    ///
    /// # Errors
    /// The same, but only for the configured addresses. An advertised address fails when it is first used.
    pub fn connect_for_login(settings: KafkaSettings) -> Result<Self, LogError> {
        let (mut log, started) = (KafkaLog::unconnected(settings), Instant::now());
        let KafkaLog { cluster, producers, spares, .. } = &log;
        let id = log.producer(Topic::Auth).with_client(|client, last_error| {
            for topic in [Topic::Auth, Topic::Reads] {
                warm_up::expect_topic(client, cluster.name(topic));
            }
            if cluster.producer_index(Topic::Auth) == cluster.producer_index(Topic::Requests) {
                warm_up::expect_topic(client, cluster.name(Topic::Requests));
            }
            spares.open(cluster, Topic::Auth);
            // With TLS or SASL, a client takes longer to connect than the login does, so the session's start now too.
            if cluster.settings.is_secured() {
                spares.open(cluster, Topic::Replies);
                if !cluster.settings.is_metadata_only() {
                    spares.open(cluster, Topic::Bulk);
                    producers[cluster.producer_index(Topic::Requests)].warm_up(Topic::Requests, None);
                }
            }
            retry_query(cluster, last_error, cluster.settings.timeout, |attempt_timeout| {
                warm_up::cluster_id(client, attempt_timeout)
            })
        })?;
        log.start(id.is_some_and(|id| id.starts_with(client::EMBEDDED_ID_PREFIX)), started.elapsed());
        Ok(log)
    }

    /// A client's log that connects on first use. Only [`Log::prepare_read`] may precede [`KafkaLog::start_as_guest`].
    pub fn unconnected(settings: KafkaSettings) -> Self {
        let cluster = Cluster { is_client: true, ..Cluster::new(settings) };
        let producer = |durable, bulk| Producer::new(&cluster, durable, bulk);
        let producers = [producer(false, false), producer(false, true), producer(true, false), producer(true, true)];
        KafkaLog { cluster: Arc::new(cluster), producers, spares: Spares::default(), admin: Mutex::default() }
    }

    /// Tells an unconnected log the kind of broker, and the round trip that the lender of its login has measured.
    pub fn start_as_guest(&mut self, is_embedded: bool, round_trip: Duration) {
        self.cluster.view.lent_round_trip.get_or_init(|| round_trip);
        self.start(is_embedded, round_trip * ROUND_TRIPS_TO_CONNECT);
    }

    fn start(&mut self, is_embedded: bool, connect_time: Duration) {
        let cluster = Arc::get_mut(&mut self.cluster).expect("the log is not in use yet");
        cluster.embedded = is_embedded;
        if is_embedded {
            // The spares have the fetch settings for a real broker.
            self.spares.clear();
        }
        // A new client's first query needs two such connections, and should not time out on the way.
        let attempt_timeout = (3 * connect_time).clamp(MIN_ATTEMPT_TIMEOUT, MAX_ATTEMPT_TIMEOUT);
        cluster.attempt_timeout_ms.store(attempt_timeout.as_millis() as u64, Ordering::Relaxed);
        self.prepare_transfer(Topic::Chunks, self.cluster.settings.upload_bytes());
    }

    /// Whether this is the embedded broker of `kfs dev` and tests, which drops old records and lacks `LogAppendTime`.
    pub fn is_embedded(&self) -> bool {
        self.cluster.embedded
    }

    pub(crate) fn producer(&self, topic: Topic) -> &Arc<Producer> {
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
        let mut kept = lock(&self.admin);
        let deadline = Instant::now() + TRIM_RETRY_TIME.min(settings.timeout);
        loop {
            let reused = kept.take().filter(|admin| !view.is_outdated(admin.inner().context()));
            let is_new = reused.is_none();
            let admin = reused.map_or_else(|| self.cluster.admin(), Ok)?;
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
        let has_lanes = topic.is_bulk() || topic == Topic::Requests;
        self.append_in(if has_lanes { Order::Any } else { Order::Kept }, topic, partition, value)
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
        self.spares.open(&self.cluster, topic);
    }

    fn prepare_transfer(&self, topic: Topic, bytes: u64) {
        let direction = if matches!(topic, Topic::Bulk | Topic::Replies) { Direction::Down } else { Direction::Up };
        let is_known = || self.cluster.view.finding(direction).is_some_and(|known| known.extra > 0);
        // The consumer of replies measures its link only after an announcement.
        if bytes >= MIN_PREPARED_BYTES && (topic == Topic::Replies || is_known()) {
            self.cluster.link.expect_transfer(Channel::new(direction, topic.is_bulk()));
            if direction == Direction::Up {
                self.producer(topic).expect_transfer(topic);
            }
        }
    }

    fn expects_downloads(&self) -> bool {
        !self.cluster.settings.is_metadata_only()
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        self.cluster.view.with_current_credentials(|| reader::start(&self.cluster, &self.spares, starts))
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

    fn round_trip(&self) -> Option<Duration> {
        self.cluster.view.round_trip()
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
                        reason: format!(
                            "{} {name}/{partition} was not trimmed by its leader: {code}",
                            proto::log::FAULT_SUBJECT
                        ),
                    }))
                }
                _ => Err(refusal(tried(), &error)),
            },
        }
    }
}
