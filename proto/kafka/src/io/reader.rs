//! A Kafka consumer with its polling thread.
//!
//! * Offsets are always explicit, and nothing is committed.
//! * After an outage or a [stall](super::stalled), [`recovery`] continues at the same offsets.
//! * After a restart, the last record is fetched again and compared, because the log may have been truncated and have
//!   grown again. librdkafka checks that at each leader change (KIP-320), but reports only a missing offset.
//! * A transaction marker occupies an offset but is never delivered. It becomes an empty record, so offsets have no
//!   gaps.
//! * The thread ends within [`POLL_TIMEOUT`] after the stream is dropped, or within [`stall_check_timeout`] during an outage. It
//!   does not poll while the sink is busy, and librdkafka then stops fetching at its queue limit.
//! * Over a long round trip, a consumer of content may read through [`stripes`] instead.
//! * A stall check runs on a detached thread, one at a time, so that reading continues. That thread ends within
//!   [`stall_check_timeout`], and closes the client if it was replaced meanwhile.

mod fetcher;
mod leaderless;
mod pause;
mod profile;
mod recovery;
mod spares;
mod stripes;

pub use spares::Spares;

use super::stalled::StallDetector;
use super::supervisor::Supervisor;
use crate::connection::SETUP_TIMEOUT;
use crate::settings::acl;
use crate::sockets::client;
use crate::sockets::client::{Callbacks, LastError, refusal, serve_events};
use crate::sockets::{incidents, native};
use crate::view::cluster::Cluster;
use crate::view::query::{bounds, query_leaders};
use bytes::Bytes;
use fetcher::Fetcher;
use profile::Profile;
use proto::log::PauseCommand as Command;
use proto::log::{Consumer, LogError, PauseHandle, Record, Start, Topic};
use proto::log::{Poller, Sink};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message, Timestamp};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use stripes::Stripes;
use tokio::sync::watch;

/// The poll timeout, which bounds the time until an idle thread notices that its stream was dropped.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// The timeout of a leader query. It exceeds any usable round trip, but lets a dropped consumer end soon in an outage.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between stall checks. A stall takes two checks to detect.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Without a broker, a query for the leaders bypasses librdkafka's exponential backoff and reconnects after half of
/// this time. Producers would start more slowly with this value.
const RECONNECT_BACKOFF_MS: u32 = 500;

/// How often the consumer checks for transaction markers at the end of a partition.
const MARKER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Kafka's framing of a record that is alone in its batch.
const RECORD_OVERHEAD_BYTES: u64 = 70;

/// The offset that comes next in a partition, and the record before it, if that has been read.
#[derive(Clone, Copy)]
struct Position {
    offset: u64,
    last: Option<Fingerprint>,
    /// Whether the last record is being fetched again for comparison.
    is_verifying: bool,
}

impl Position {
    /// Schedules the comparison of the last record. A trimmed record cannot have been replaced, and needs none.
    fn compare(&mut self, first: u64) {
        self.is_verifying = self.last.is_some() && first < self.offset;
    }
}

/// Distinguishes a record from another at the same offset, by its timestamp and leader epoch.
#[derive(Clone, Copy, PartialEq)]
struct Fingerprint {
    time: Timestamp,
    epoch: Option<i32>,
}

pub(crate) fn start(
    cluster: &Arc<Cluster>,
    spares: &Spares,
    starts: &[(Topic, u32, Start)],
) -> Result<Consumer, LogError> {
    Ok(Consumer::polled(Box::new(reader(cluster, spares, starts)?)))
}

fn reader(cluster: &Arc<Cluster>, spares: &Spares, starts: &[(Topic, u32, Start)]) -> Result<Reader, LogError> {
    let profile = Profile::of(cluster, starts);
    let supervisor = Supervisor::new(cluster, profile.is_bulk());
    let profile = profile.with_fetch_size(supervisor.policy.fetch_size());
    let spare = starts.first().and_then(|start| spares.take(start.0, profile, LEADER_QUERY_TIMEOUT));
    let (consumer, ends) = match spare.filter(|(spare, _)| !cluster.view.is_outdated(spare.context())) {
        Some(spare) => spare,
        None => (Arc::new(open(cluster, profile)?.0), BTreeMap::new()),
    };
    let last_error = consumer.context().last_error.clone();
    starts.iter().for_each(|start| consumer.context().add_topic(cluster.name(start.0)));
    let deferred = leaderless::find(cluster, &consumer, starts)?;
    let starts = Vec::from_iter(starts.iter().copied().filter(|start| !deferred.contains(&(start.0, start.1))));
    let next = match starts[..] {
        [(topic, partition, Start::End)] if let Some(&offset) = ends.get(&partition) => {
            BTreeMap::from([((topic, partition), Position { offset, last: None, is_verifying: false })])
        }
        _ => resolve(cluster, &consumer, &last_error, &starts)?,
    };
    let reader = Reader {
        cluster: Arc::clone(cluster),
        consumer,
        last_error,
        next,
        deferred,
        profile,
        commands: None,
        outage: false,
        lost_broker: None,
        stalled: StallDetector::default(),
        stall_checked_at: Instant::now(),
        stall_check_interval: STALL_CHECK_INTERVAL,
        stall_check: None,
        supervisor,
        has_succeeded: true,
        fetched_bytes: 0,
        markers_checked_at: Instant::now(),
        stripes: Stripes::new(cluster, profile.is_bulk()),
    };
    reader.assign()?;
    Ok(reader)
}

fn open(cluster: &Cluster, profile: Profile) -> Result<(Fetcher, LastError), LogError> {
    let consumer = Fetcher::open(&cluster.view, &config(cluster, profile), Callbacks::default(), None)?;
    let last_error = consumer.context().last_error.clone();
    Ok((consumer, last_error))
}

fn config(cluster: &Cluster, profile: Profile) -> rdkafka::ClientConfig {
    // Real brokers wake a waiting fetch when a record arrives, the embedded one does not.
    let wait_ms = if cluster.embedded { 1 } else { profile.fetch_wait().as_millis() }.to_string();
    let bulk = profile.is_bulk();
    // The size of librdkafka's prefetch queue, which one fetch may exceed.
    let queued_kib = if bulk { "16384" } else { "4096" };
    let fetch_bytes = profile.fetch_bytes();
    let min_fetch_bytes = profile.min_fetch_bytes().to_string();
    let backoff_ms = RECONNECT_BACKOFF_MS.to_string();
    let client_id = cluster.settings.client_id(bulk);
    let mut defaults = vec![
        ("client.id", client_id.as_str()),
        ("fetch.wait.max.ms", wait_ms.as_str()),
        ("fetch.min.bytes", min_fetch_bytes.as_str()),
        ("fetch.queue.backoff.ms", "1"),
        ("fetch.error.backoff.ms", "50"),
        ("fetch.max.bytes", fetch_bytes),
        // One partition may fill a fetch. The default would limit it to 1 MiB per round trip.
        ("fetch.message.max.bytes", fetch_bytes),
        ("queued.max.messages.kbytes", queued_kib),
    ];
    // librdkafka rejects a backoff above the maximum, which the user may have lowered.
    let max_backoff_ms = cluster.settings.properties.get("reconnect.backoff.max.ms").and_then(|ms| ms.parse().ok());
    if max_backoff_ms.is_none_or(|ms: u32| ms >= RECONNECT_BACKOFF_MS) {
        defaults.push(("reconnect.backoff.ms", &backoff_ms));
    }
    defaults.extend(profile.socket_timeout_ms().map(|ms| ("socket.timeout.ms", ms)));
    let fixed = [
        ("enable.auto.commit", "false"),
        ("enable.auto.offset.store", "false"),
        ("auto.offset.reset", "error"),
        ("enable.partition.eof", "false"),
        ("isolation.level", "read_uncommitted"),
        // Every consumer must see identical records. Downloads would gain about 4% without checksums, but nothing else
        // protects Kafka's batch headers.
        ("check.crcs", "true"),
    ];
    let mut config = native::supervised_config(&cluster.settings, &defaults, &fixed);
    config.remove("group.id");
    // librdkafka rejects a fetch size below this, although a consumer sends no records.
    config.set("message.max.bytes", "262144");
    config
}

/// Kafka replies to a stall check after the fetch in flight, and a timeout closes the connection. The check therefore
/// waits longer than that fetch may take.
fn stall_check_timeout(cluster: &Cluster, profile: Profile) -> Duration {
    // Not taken from `config`, which may read every CA file.
    let chosen = cluster.settings.property("socket.timeout.ms").or(profile.socket_timeout_ms());
    let fetch_ms = chosen.unwrap_or(client::SOCKET_TIMEOUT_MS).parse().ok();
    fetch_ms.map_or(SETUP_TIMEOUT, Duration::from_millis) + profile.extra_wait() + Duration::from_secs(1)
}

/// The offset at which each partition's reading begins, for all of them in one or two round trips.
fn resolve(
    cluster: &Cluster,
    consumer: &BaseConsumer<Callbacks>,
    last_error: &LastError,
    starts: &[(Topic, u32, Start)],
) -> Result<BTreeMap<(Topic, u32), Position>, LogError> {
    let partitions: Vec<(Topic, u32)> = starts.iter().map(|&(topic, partition, _)| (topic, partition)).collect();
    let ends = boundary_offsets(cluster, consumer, last_error, &partitions, Offset::End)?;
    let explicit = starts.iter().filter(|(.., start)| matches!(start, Start::At(_)));
    let explicit: Vec<(Topic, u32)> = explicit.map(|&(topic, partition, _)| (topic, partition)).collect();
    let firsts = boundary_offsets(cluster, consumer, last_error, &explicit, Offset::Beginning)?;
    let mut next = BTreeMap::new();
    for &(topic, partition, start) in starts {
        let end = ends[&(topic, partition)];
        let offset = match start {
            Start::End => end,
            Start::At(offset) => {
                let first = firsts[&(topic, partition)];
                if offset < first || offset > end {
                    let topic = cluster.name(topic).to_owned();
                    return Err(LogError::OutOfRange { topic, partition, offset, first, next: end });
                }
                offset
            }
        };
        next.insert((topic, partition), Position { offset, last: None, is_verifying: false });
    }
    Ok(next)
}

/// First offsets (`Offset::Beginning`) or next ones (`Offset::End`).
fn boundary_offsets(
    cluster: &Cluster,
    consumer: &BaseConsumer<Callbacks>,
    last_error: &LastError,
    partitions: &[(Topic, u32)],
    boundary: Offset,
) -> Result<BTreeMap<(Topic, u32), u64>, LogError> {
    if partitions.is_empty() {
        return Ok(BTreeMap::new());
    }
    let timeout = cluster.settings.timeout;
    let started = Instant::now();
    let list = query_leaders(cluster, consumer.client(), last_error, partitions, timeout, |attempt_timeout| {
        serve_events(consumer);
        // When a query times out, librdkafka also closes a connection that still waits in the broker's queue.
        let is_queued = started.elapsed() >= LEADER_QUERY_TIMEOUT && consumer.context().sockets.is_queued();
        let within =
            if is_queued { SETUP_TIMEOUT.min(timeout.saturating_sub(started.elapsed())) } else { attempt_timeout };
        let list = list_offsets(cluster, consumer, partitions, boundary, within)?;
        list.elements().iter().try_for_each(|element| element.error())?;
        Ok(list)
    })?;
    let mut boundary_offsets = offsets_in(cluster, &list, partitions);
    for &(topic, partition) in partitions {
        // Some brokers return no offset for an empty partition, but do return its watermarks.
        if let Entry::Vacant(entry) = boundary_offsets.entry((topic, partition)) {
            let (first, next) = bounds(cluster, consumer.client(), last_error, topic, partition, timeout)?;
            entry.insert(if boundary == Offset::End { next } else { first });
        }
    }
    Ok(boundary_offsets)
}

/// The offsets in a reply. Partitions with an error or without an offset are omitted.
fn offsets_in(
    cluster: &Cluster,
    list: &TopicPartitionList,
    partitions: &[(Topic, u32)],
) -> BTreeMap<(Topic, u32), u64> {
    let offset = |&(topic, partition): &(Topic, u32)| {
        let found = list.find_partition(cluster.name(topic), partition as i32)?;
        match (found.error(), found.offset()) {
            (Ok(()), Offset::Offset(offset)) => Some(((topic, partition), u64::try_from(offset).ok()?)),
            _ => None,
        }
    };
    partitions.iter().filter_map(offset).collect()
}

/// Sends one offset query. The caller must check each partition's error.
fn list_offsets(
    cluster: &Cluster,
    consumer: &BaseConsumer<Callbacks>,
    partitions: &[(Topic, u32)],
    boundary: Offset,
    within: Duration,
) -> Result<TopicPartitionList, KafkaError> {
    let mut list = TopicPartitionList::new();
    for &(topic, partition) in partitions {
        // ListOffsets takes the timestamps -1 and -2 for "latest" and "earliest".
        list.add_partition_offset(cluster.name(topic), partition as i32, boundary)?;
    }
    consumer.offsets_for_times(list, within)
}

struct Reader {
    cluster: Arc<Cluster>,
    /// Shared with a stall check in flight.
    consumer: Arc<Fetcher>,
    last_error: LastError,
    /// The position in each assigned partition.
    next: BTreeMap<(Topic, u32), Position>,
    /// The partitions that have had no leader since the start.
    deferred: Vec<(Topic, u32)>,
    profile: Profile,
    commands: Option<mpsc::Receiver<Command>>,
    /// Whether an outage has been reported and not ended.
    outage: bool,
    /// Set after a lost connection: the timeout of the leader query that is due.
    lost_broker: Option<Duration>,
    stalled: StallDetector,
    /// The time of the last stall check.
    stall_checked_at: Instant,
    stall_check_interval: Duration,
    stall_check: Option<StallCheck>,
    supervisor: Supervisor,
    /// For the supervisor's next sample.
    has_succeeded: bool,
    fetched_bytes: u64,
    /// When [`Reader::fill_trailing_markers`] was last done.
    markers_checked_at: Instant,
    stripes: Stripes,
}

/// An offset of each partition.
type Offsets = BTreeMap<(Topic, u32), u64>;

/// A stall check's query for the end offsets.
struct StallCheck {
    /// The positions when the query was sent. An intact log cannot end before them, but later positions may pass its
    /// reply.
    position: Offsets,
    ends: JoinHandle<Result<Offsets, KafkaError>>,
}

impl Poller for Reader {
    fn queue(&self) -> usize {
        if self.profile.is_bulk() { Consumer::QUEUE_BULK_RECORDS } else { Consumer::QUEUE_RECORDS }
    }

    fn pause_handle(&mut self) -> PauseHandle {
        let (handle, commands) = PauseHandle::new();
        self.commands = Some(commands);
        handle
    }

    fn run(self: Box<Self>, sink: &mut dyn Sink, stop: &watch::Receiver<()>) {
        // The sink has already received any error.
        let _: ControlFlow<()> = Reader::run(*self, sink, stop);
    }
}

impl Reader {
    fn assign(&self) -> Result<(), LogError> {
        self.consumer.stop();
        self.next.iter().try_for_each(|(&(topic, partition), next)| {
            let name = self.cluster.name(topic);
            let started = self.consumer.start(name, partition, next.offset - u64::from(next.is_verifying));
            started.map_err(|error| refusal(format!("read {name}/{partition}"), &error))
        })
    }

    fn run(mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let mut taken = 0;
        while stop.has_changed().is_ok() {
            self.pause_if_requested(sink, stop)?;
            if self.stripes.is_active() {
                self.read_lanes(sink, stop)?;
                continue;
            }
            // Drains the fetched records and flushes the sink before it blocks.
            let wait = if taken > 0 || self.lost_broker.is_some() { Duration::ZERO } else { POLL_TIMEOUT };
            match self.consumer.poll(wait) {
                None if taken > 0 => {
                    taken = 0;
                    self.stalled.drained();
                    self.rest(sink, stop)?;
                }
                None => {
                    self.stalled.drained();
                    self.check_for_recovery();
                    self.rest(sink, stop)?;
                }
                Some(Ok(message)) => {
                    let record = record_of(&self.cluster, &message);
                    self.fetched_bytes += message.payload_len() as u64 + RECORD_OVERHEAD_BYTES;
                    drop(message);
                    self.has_succeeded = true;
                    self.outage = false;
                    if let Some((record, fingerprint)) = record {
                        self.fill_marker_gap((record.topic, record.partition), record.offset, sink)?;
                        if self.is_next(&record, fingerprint, sink)? {
                            sink.take(Ok(record))?;
                            taken += 1;
                        }
                    }
                    if taken >= Consumer::BATCH {
                        taken = 0;
                        self.rest(sink, stop)?;
                    }
                }
                Some(Err(error)) => self.handle_error(&error, sink, stop)?,
            }
        }
        ControlFlow::Continue(())
    }

    /// Flushes the sink and runs the periodic checks. They run at every flush, because a steady trickle of records
    /// neither fills a batch nor leaves the consumer idle.
    fn rest(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        if self.markers_checked_at.elapsed() >= MARKER_CHECK_INTERVAL {
            self.markers_checked_at = Instant::now();
            self.fill_trailing_markers(sink)?;
        }
        sink.rest()?;
        // The connection may be back, or other brokers may work. On a busy link a query's reply would come too late.
        let lost_broker = self.lost_broker.take();
        let is_receiving = || self.supervisor.policy.is_link_busy() && self.consumer.sockets().is_connected();
        if lost_broker.is_some_and(|within| !is_receiving() && !self.has_leaders(within)) {
            self.report(sink, self.outage_error())?;
            return self.resume_with_leaders(sink, stop);
        }
        if self.needs_replacement(true) {
            if !self.consumer.sockets().is_connected() {
                self.report(sink, self.outage_error())?;
            }
            return self.replace(sink, stop);
        }
        self.check_for_stall(sink, stop)?;
        if self.profile.is_bulk() || self.reads_replies_of_job() {
            self.consider_lanes();
        }
        ControlFlow::Continue(())
    }

    /// Delivers an empty record for each skipped offset before `upto`. Such offsets hold transaction markers.
    fn fill_marker_gap(&mut self, (topic, partition): (Topic, u32), upto: u64, sink: &mut dyn Sink) -> ControlFlow<()> {
        let Some(next) = self.next.get_mut(&(topic, partition)) else { return ControlFlow::Continue(()) };
        while next.offset < upto {
            let offset = next.offset;
            // The marker's leader epoch is unknown, and may be later than the last record's.
            *next = Position { offset: offset + 1, last: None, is_verifying: false };
            sink.take(Ok(Record { topic, partition, offset, append_time_ms: 0, value: Bytes::new() }))?;
        }
        ControlFlow::Continue(())
    }

    /// Delivers empty records for markers at the end of a partition. librdkafka hides them, but advances its position.
    fn fill_trailing_markers(&mut self, sink: &mut dyn Sink) -> ControlFlow<()> {
        let mut list = TopicPartitionList::new();
        let partitions: Vec<(Topic, u32)> = self.next.keys().copied().collect();
        for &(topic, partition) in &partitions {
            list.add_partition(self.cluster.name(topic), partition as i32);
        }
        // SAFETY: the client and the list live, and are only read and filled in here.
        // The crate's `position` queries the assignment each time, which wakes another thread.
        unsafe { rdkafka::bindings::rd_kafka_position(self.consumer.client().native_ptr(), list.ptr()) };
        for (of, read) in offsets_in(&self.cluster, &list, &partitions) {
            self.fill_marker_gap(of, read, sink)?;
        }
        ControlFlow::Continue(())
    }

    /// Whether the record is new, rather than the last one fetched again. If that one has changed, the log was
    /// truncated and has grown again, so reading ends.
    fn is_next(&mut self, record: &Record, fingerprint: Fingerprint, sink: &mut dyn Sink) -> ControlFlow<(), bool> {
        let (topic, partition) = (record.topic, record.partition);
        let next = Position { offset: record.offset + 1, last: Some(fingerprint), is_verifying: false };
        match self.next.insert((topic, partition), next) {
            Some(Position { offset, last, is_verifying: true }) if record.offset < offset => {
                if last == Some(fingerprint) {
                    return ControlFlow::Continue(false);
                }
                let timeout = self.cluster.settings.timeout;
                let found = bounds(&self.cluster, self.consumer.client(), &self.last_error, topic, partition, timeout);
                // The bounds only complete the error message.
                let (first, next) = found.unwrap_or((record.offset, next.offset));
                let topic = self.cluster.name(topic).to_owned();
                sink.take(Err(LogError::OutOfRange { topic, partition, offset, first, next }))?;
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(true),
        }
    }

    fn handle_error(&mut self, error: &KafkaError, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        use RDKafkaErrorCode::*;
        let Some(code) = error.rdkafka_error_code() else {
            return ControlFlow::Continue(());
        };
        match code {
            AutoOffsetReset | OffsetOutOfRange | LogTruncation => self.out_of_range(sink, stop),
            // Hundreds of these errors may be queued, and a query waits behind a fetch. One query at the next flush
            // covers them all.
            AllBrokersDown | BrokerTransportFailure | Authentication | SSL => {
                // Without a broker there is no fetch to wait behind.
                let behind_fetch = LEADER_QUERY_TIMEOUT + self.profile.extra_wait();
                self.lost_broker = Some(if code == AllBrokersDown {
                    LEADER_QUERY_TIMEOUT
                } else {
                    self.lost_broker.unwrap_or(behind_fetch)
                });
                ControlFlow::Continue(())
            }
            TopicAuthorizationFailed | ClusterAuthorizationFailed => {
                self.report(sink, incidents::refused(acl::denied(acl::Operation::Read, &self.topics())))
            }
            // librdkafka would skip the batch. The checksum omits the batch's version, so damage there is "not
            // implemented".
            BadMessage | NotImplemented | BadCompression => {
                self.report(sink, LogError::Damaged { topics: self.topics(), reason: error.to_string() })?;
                self.replace_broken(sink, stop)
            }
            UnknownTopicOrPartition | UnknownTopic | UnknownPartition => match self.next.keys().next() {
                Some(&(topic, _)) => {
                    self.report(sink, self.cluster.no_topic(topic))?;
                    // This client would ignore the leader epochs of a recreated topic as outdated, and deliver nothing.
                    self.replace_broken(sink, stop)
                }
                None => ControlFlow::Continue(()),
            },
            // librdkafka retries after other errors.
            _ => ControlFlow::Continue(()),
        }
    }

    fn outage_error(&self) -> LogError {
        self.cluster.unavailable(&Vec::from_iter(self.next.keys().copied()), &self.last_error)
    }

    fn topics(&self) -> String {
        let mut names: Vec<&str> = self.next.keys().map(|&(topic, _)| self.cluster.name(topic)).collect();
        names.dedup();
        names.join(", ")
    }

    /// Reports only the first error of an outage.
    fn report(&mut self, sink: &mut dyn Sink, error: LogError) -> ControlFlow<()> {
        if std::mem::replace(&mut self.outage, true) {
            return ControlFlow::Continue(());
        }
        sink.take(Err(error))
    }

    /// Queries Kafka to detect the end of an outage, because an idle partition delivers no record that shows it.
    fn check_for_recovery(&mut self) {
        if self.outage && self.has_leaders(LEADER_QUERY_TIMEOUT + self.profile.extra_wait()) {
            (self.outage, self.has_succeeded) = (false, true);
            self.last_error.clear();
        }
    }

    fn read_topics(&self) -> Vec<Topic> {
        let mut topics: Vec<Topic> = self.next.keys().map(|&(topic, _)| topic).collect();
        topics.dedup();
        topics
    }

    /// Whether a broker replies and names a leader for each durable partition, and for any of a transient topic.
    fn has_leaders(&self, within: Duration) -> bool {
        self.read_topics().into_iter().all(|topic| {
            let Ok(metadata) = self.cluster.view.metadata(self.consumer.client(), topic, within) else { return false };
            let mut partitions = self.next.range((topic, 0)..=(topic, u32::MAX)).map(|(&(_, partition), _)| partition);
            let is_led = |partition: u32| leaderless::has_leader(&metadata, partition) == Some(true);
            if topic.is_durable() { partitions.all(is_led) } else { partitions.any(is_led) }
        })
    }

    /// Returns a blocking query for the first or end offsets, which any thread can run. It makes one attempt.
    fn offset_query(&self, boundary: Offset, within: Duration) -> impl Fn() -> Result<Offsets, KafkaError> + use<> {
        let (cluster, consumer) = (Arc::clone(&self.cluster), Arc::clone(&self.consumer));
        let partitions: Vec<(Topic, u32)> = self.next.keys().chain(&self.deferred).copied().collect();
        let deferred_topic = self.deferred.first().map(|(topic, _)| *topic);
        move || {
            if let Some(topic) = deferred_topic {
                cluster.view.metadata(consumer.client(), topic, within)?;
            }
            Ok(offsets_in(&cluster, &list_offsets(&cluster, &consumer, &partitions, boundary, within)?, &partitions))
        }
    }

    /// Queries the end offsets on another thread, because the reply waits behind a fetch and must not delay records.
    fn start_stall_check(&mut self) {
        self.stall_checked_at = Instant::now();
        // The query's timeout would close a connection that still waits in the broker's queue.
        if !self.consumer.sockets().is_connected() {
            return;
        }
        let position = self.next.iter().map(|(partition, next)| (*partition, next.offset)).collect();
        let offset_query = self.offset_query(Offset::End, stall_check_timeout(&self.cluster, self.profile));
        match std::thread::Builder::new().name("kfs-tail-look".to_owned()).spawn(offset_query) {
            Ok(ends) => self.stall_check = Some(StallCheck { position, ends }),
            Err(error) => {
                tracing::debug!(target: "kafka", "cannot start a thread to check for a stalled consumer: {error}")
            }
        }
    }

    /// Starts a stall check if one is due, and replaces the consumer if a finished check shows a stalled partition.
    fn check_for_stall(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        if self.outage {
            return ControlFlow::Continue(());
        }
        if self.stall_check.is_none() && self.stall_checked_at.elapsed() >= self.stall_check_interval {
            self.start_stall_check();
        }
        let Some(stall_check) = self.stall_check.take_if(|stall_check| stall_check.ends.is_finished()) else {
            return ControlFlow::Continue(());
        };
        let ends = stall_check.ends.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        self.stall_checked_at = Instant::now();
        let Ok(ends) = ends else { return ControlFlow::Continue(()) };
        self.has_succeeded = true;
        self.start_deferred(&ends, sink)?;
        // The log has shrunk, perhaps because the topic was recreated. A new consumer confirms and reports that.
        if stall_check
            .position
            .iter()
            .any(|(partition, position)| ends.get(partition).is_some_and(|end| end < position))
        {
            return self.replace_broken(sink, stop);
        }
        let next = self.next.iter().map(|(partition, next)| (*partition, next.offset));
        let Some(((topic, partition), offset, end)) = self.stalled.check(next, &ends) else {
            return ControlFlow::Continue(());
        };
        // On a busy link, a partition can wait long for its turn.
        if self.supervisor.policy.is_link_busy() || !self.supervisor.policy.try_replace() {
            return ControlFlow::Continue(());
        }
        tracing::warn!(
            "the Kafka consumer stalled on {}/{partition} at offset {offset} of {end}; replacing it",
            self.cluster.name(topic)
        );
        self.replace(sink, stop)
    }

    /// Checks the bounds of all partitions, because librdkafka does not say which one is out of range.
    fn out_of_range(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let timeout = self.cluster.settings.timeout;
        for (&(topic, partition), expected) in &mut self.next {
            let offset = expected.offset;
            let found = bounds(&self.cluster, self.consumer.client(), &self.last_error, topic, partition, timeout);
            match found {
                Ok((first, next)) if offset < first || offset > next => {
                    let topic = self.cluster.name(topic).to_owned();
                    sink.take(Err(LogError::OutOfRange { topic, partition, offset, first, next }))?;
                    return ControlFlow::Break(());
                }
                Ok((first, _)) => expected.compare(first),
                // The next consumer will meet the same out-of-range offset.
                Err(error @ LogError::Unreachable { .. }) => {
                    self.report(sink, error)?;
                    return self.replace_broken(sink, stop);
                }
                Err(error) => {
                    sink.take(Err(error))?;
                    return ControlFlow::Break(());
                }
            }
        }
        // All positions are in range. Either a new leader was briefly behind, or the log was truncated and has grown
        // again. Comparing the last record decides which.
        self.assign_or_end(sink)
    }

    fn assign_or_end(&self, sink: &mut dyn Sink) -> ControlFlow<()> {
        match self.assign() {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                sink.take(Err(error))?;
                ControlFlow::Break(())
            }
        }
    }
}

fn record_of(cluster: &Cluster, message: &BorrowedMessage<'_>) -> Option<(Record, Fingerprint)> {
    let record = Record {
        topic: *cluster.names.iter().find(|(_, name)| *name == message.topic())?.0,
        partition: u32::try_from(message.partition()).ok()?,
        offset: u64::try_from(message.offset()).ok()?,
        append_time_ms: client::append_time_ms(message.timestamp()).unwrap_or(0),
        value: Bytes::copy_from_slice(message.payload().unwrap_or_default()),
    };
    Some((record, Fingerprint { time: message.timestamp(), epoch: epoch_of(message) }))
}

/// The leader epoch in which a record was written, if the broker sends it.
fn epoch_of(message: &BorrowedMessage<'_>) -> Option<i32> {
    // SAFETY: the borrow keeps the native message alive, and the call only reads it. The crate has no wrapper.
    let epoch = unsafe { rdkafka::bindings::rd_kafka_message_leader_epoch(message.ptr()) };
    (epoch >= 0).then_some(epoch)
}

#[cfg(test)]
mod tests;
