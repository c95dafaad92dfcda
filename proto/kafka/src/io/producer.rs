//! One producer with its polling thread. It opens on demand, and closes when it is idle or the policy gives it up.
//!
//! A broker that wakes up can list no broker at all, not even itself. librdkafka 2.12.1 then has no address left, until
//! the policy makes it bootstrap again.
//!
//! When the view outdates a client, its unacknowledged records move to the next one, which can double their timeout.
//!
//! A record is in librdkafka's queue when `append` returns; the delivery report
//! completes the future. Nothing here waits: a full queue is an error at once.

mod lanes;

use super::produce::{Queued, produce};
use super::supervisor::Supervisor;
use crate::connection::{Action, PRODUCER_IDLE_LIMIT, Sample};
use crate::settings::acl;
use crate::settings::acl::Operation;
use crate::settings::policy::MIN_MESSAGE_BYTES;
use crate::sockets::client;
use crate::sockets::client::{Callbacks, LastError};
use crate::sockets::native;
use crate::sockets::native::{ClientKind, Native};
use crate::sockets::{incidents, warm_up};
use crate::view::View;
use crate::view::cluster::Cluster;
use bytes::Bytes;
use kfs_base::mutex::{lock, read_lock, write_lock};
use lanes::Lanes;
use proto::clock::monotonic_ms;
use proto::inline;
use proto::log::{LogError, MAX_RECORD_BYTES, Topic};
use rdkafka::ClientConfig;
use rdkafka::client::{Client, ClientContext, OAuthToken};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, DeliveryResult, Producer as _, ProducerContext, PurgeConfig};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, Weak};
use std::thread::Thread;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long librdkafka's threads may take to carry out a purge, which does not block.
const PURGE_DELAY_MS: u64 = 1000;
/// The size limit of a producer's queued and in-flight records. Beyond it, appends fail at once.
const QUEUE_KIB: &str = "131072";
/// The corresponding limit on the number of records.
const QUEUE_RECORDS: &str = "100000";
/// Downloads and replies are fetched one batch per connection, so a large record must have its batch to itself.
const DOWNLOAD_BATCH_BYTES: usize = 64 << 10;
/// How long a busy producer batches delivery reports.
const REPORT_BATCH_TIME: Duration = Duration::from_millis(15);
/// The poll timeout while records are in flight, which bounds the time to stop. With exactly 100 ms, `rdkafka` would
/// sleep for 99 ms and spin for the last one.
const POLL_TIMEOUT: Duration = Duration::from_micros(100_050);
/// How often an idle producer polls for events, such as a refused login.
const FIRST_IDLE_POLL: Duration = Duration::from_millis(100);
/// The idle poll interval after the first delivery report, when no caller waits for the login's result any more.
const IDLE_POLL: Duration = Duration::from_secs(1);
/// How long a closing producer continues to send its queue.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Producer {
    config: ClientConfig,
    name: &'static str,
    is_bulk: bool,
    supervisor: Mutex<Supervisor>,
    view: Arc<View>,
    running: RwLock<Option<Arc<Running>>>,
    /// The number of [purges](Self::purge). Lock order: this, then `running`.
    purges: RwLock<u64>,
    /// Until then, the last purge can still catch records that were appended after it.
    purge_ends_ms: AtomicU64,
    lanes: Lanes,
}

/// Whether a record must follow the producer's earlier ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Kept,
    Any,
}

/// A record's place in the log.
pub(crate) struct Stored {
    pub offset: u64,
    /// The leader's clock, if the topic has `LogAppendTime`.
    pub append_time_ms: Option<i64>,
}

/// Stops its thread, which then flushes and closes the producer, when dropped.
struct Running {
    producer: Arc<BaseProducer<Delivery>>,
    stop: Arc<AtomicBool>,
    signals: Arc<Signals>,
    thread: Thread,
}

/// The flags that callers share with the polling thread.
#[derive(Default)]
struct Signals {
    /// A caller waits for the next delivery report.
    hurry: AtomicBool,
    /// The thread is parked, so the next append must wake it.
    idle: AtomicBool,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.unpark();
    }
}

impl Producer {
    pub(crate) fn new(cluster: &Cluster, durable: bool, bulk: bool) -> Arc<Self> {
        let timeout = cluster.settings.timeout.as_millis().clamp(1, i32::MAX as u128).to_string();
        let request_timeout_ms = if bulk { client::BULK_TIMEOUT_MS } else { "10000" };
        let batch_bytes = if durable { MAX_RECORD_BYTES } else { DOWNLOAD_BATCH_BYTES };
        let (client_id, batch_bytes) = (cluster.settings.client_id(bulk), batch_bytes.to_string());
        let defaults = [
            ("client.id", client_id.as_str()),
            // A topic that takes the largest record then takes every batch.
            ("batch.size", &batch_bytes),
            ("linger.ms", "0"),
            ("queue.buffering.max.kbytes", QUEUE_KIB),
            ("queue.buffering.max.messages", QUEUE_RECORDS),
            ("request.timeout.ms", request_timeout_ms),
            ("socket.timeout.ms", request_timeout_ms),
            // How long records wait for a missing topic to appear.
            ("topic.metadata.propagation.max.ms", "3000"),
            ("message.timeout.ms", &timeout),
        ];
        // kfs needs no idempotent producer: its messages have sequence numbers, and chunks are addressed by offset.
        // With idempotence, librdkafka spins while requests are in flight. On Kafka 4.1 and 4.4 that left half the
        // throughput for chunks, and a third for requests with 64 getattrs in flight.
        let mut fixed = vec![
            ("enable.idempotence", "false"),
            ("acks", if durable { "all" } else { "1" }),
            // This also applies to a producer's offset queries. Otherwise a foreign open transaction would hide the end
            // of the log, which would look like lost records.
            ("isolation.level", "read_uncommitted"),
        ];
        if !bulk {
            // With few requests in flight, small records form batches, which cost the broker little more than one
            // record. On Kafka 4.4, 64 concurrent getattrs rose from 13,400/s to 19,000/s, with no added latency.
            fixed.push(("max.in.flight.requests.per.connection", "4"));
        }
        let name = match (durable, bulk) {
            (false, false) => "kfs-append-control",
            (false, true) => "kfs-append-bulk",
            (true, false) => "kfs-append-log",
            (true, true) => "kfs-append-chunk",
        };
        let config = native::supervised_config(&cluster.settings, &defaults, &fixed);
        let (supervisor, view) = (Mutex::new(Supervisor::new(cluster, bulk)), cluster.view.clone());
        Arc::new(Producer {
            config,
            name,
            is_bulk: bulk,
            supervisor,
            view,
            running: RwLock::default(),
            purges: RwLock::default(),
            purge_ends_ms: AtomicU64::new(0),
            lanes: Lanes::new(cluster, bulk),
        })
    }

    pub(crate) fn append(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        topic: Topic,
        partition: u32,
        value: Bytes,
    ) -> impl Future<Output = Result<Stored, LogError>> + use<> {
        self.append_in(Order::Kept, cluster, topic, partition, value)
    }

    pub(crate) fn append_in(
        self: &Arc<Self>,
        order: Order,
        cluster: &Arc<Cluster>,
        topic: Topic,
        partition: u32,
        value: Bytes,
    ) -> impl Future<Output = Result<Stored, LogError>> + use<> {
        let (done, outcome) = oneshot::channel();
        let purges = *read_lock(&self.purges);
        let appended_ms = monotonic_ms();
        let receipt = Receipt { cluster: Arc::clone(cluster), topic, partition, order, purges, appended_ms, done };
        self.send(cluster, receipt, value);
        let closed = LogError::NotAppended {
            topic: cluster.name(topic).to_owned(),
            partition,
            reason: "the log was closed".to_owned(),
        };
        async move { outcome.await.unwrap_or(Err(closed)) }
    }

    /// Runs a query on the producer's client, which is opened if necessary.
    pub(crate) fn with_client<T>(
        self: &Arc<Self>,
        query: impl Fn(&Client<Delivery>, &LastError) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        self.view.with_current_credentials(|| {
            let running = self.running()?;
            let context = running.producer.context();
            context.queries.fetch_add(1, Ordering::Relaxed);
            let result = query(running.producer.client(), &context.callbacks.last_error);
            context.last_query.set(!matches!(result, Err(LogError::Unreachable { .. })));
            context.used_ms.store(monotonic_ms(), Ordering::Relaxed);
            context.queries.fetch_sub(1, Ordering::Relaxed);
            result
        })
    }

    /// Opens the producer and connects it in the background, unless it has sent records already.
    pub(crate) fn warm_up(self: &Arc<Self>, topic: Topic, partition: Option<u32>) {
        if let Ok(running) = self.running()
            && running.producer.context().reports.load(Ordering::Relaxed) == 0
        {
            running.producer.callbacks().add_topic(&self.view.settings.topic_name(topic));
            let (view, producer) = (self.view.clone(), running.producer.clone());
            warm_up::spawn(move || view.connect(producer.client(), topic, partition));
        }
    }

    /// Opens the producer and has its thread look at the lanes now.
    pub(crate) fn expect_transfer(self: &Arc<Self>, topic: Topic) {
        self.lanes.expect(topic);
        match self.current() {
            Some(running) => running.thread.unpark(),
            None => self.warm_up(topic, None),
        }
    }

    /// Makes the polling thread handle the next delivery report immediately.
    pub(crate) fn hurry(&self) {
        if let Some(running) = self.current()
            && !running.signals.hurry.swap(true, Ordering::Relaxed)
        {
            running.thread.unpark();
        }
    }

    /// Fails all unacknowledged records.
    pub(crate) fn purge(&self) {
        let mut purges = write_lock(&self.purges);
        *purges += 1;
        self.purge_ends_ms.store(monotonic_ms() + PURGE_DELAY_MS, Ordering::Relaxed);
        if let Some(running) = &*read_lock(&self.running) {
            purge(&running.producer);
        }
        self.lanes.purge();
    }

    #[cfg(test)]
    pub(crate) fn is_open(&self) -> bool {
        self.current().is_some()
    }

    fn send(self: &Arc<Self>, cluster: &Cluster, receipt: Receipt, value: Bytes) {
        let running = match self.running() {
            Ok(running) if receipt.order == Order::Any => self.lanes.choose(running, receipt.topic, receipt.partition),
            Ok(running) => running,
            Err(error) => return receipt.complete(Err(error)),
        };
        let producer = &running.producer;
        let (topic, partition) = (cluster.name(receipt.topic), receipt.partition as i32);
        producer.callbacks().add_topic(topic);
        if let Err((error, receipt)) = produce::<Receipt, Delivery>(producer, topic, partition, value, receipt) {
            let error = receipt.failure(&error, &producer.context().callbacks.last_error);
            receipt.complete(Err(error));
        }
        // The thread sets `idle` before it checks the queue, so this order cannot lose a wake-up.
        if running.signals.idle.swap(false, Ordering::SeqCst) {
            running.thread.unpark();
        }
    }

    /// Sends a record again that was purged, or has failed on a lane. Returns it instead if it is aborted or overdue.
    fn resend(self: &Arc<Self>, receipt: Receipt, value: Bytes) -> Option<Receipt> {
        let purges = read_lock(&self.purges);
        let age = Duration::from_millis(monotonic_ms().saturating_sub(receipt.appended_ms));
        if *purges != receipt.purges || age >= receipt.cluster.settings.timeout {
            return Some(receipt);
        }
        self.send(&receipt.cluster.clone(), receipt, value);
        None
    }

    /// Whether a purged record may be one that no caller has aborted.
    fn resends_purged(&self, receipt: &Receipt, callbacks: &Callbacks) -> bool {
        self.is_bulk
            || self.view.is_outdated(callbacks)
            || receipt.appended_ms < self.purge_ends_ms.load(Ordering::Relaxed)
    }

    /// The open client, unless it is outdated or has been idle for too long.
    fn current(&self) -> Option<Arc<Running>> {
        self.usable(&read_lock(&self.running))
    }

    fn running(self: &Arc<Self>) -> Result<Arc<Running>, LogError> {
        if let Some(running) = self.current() {
            return Ok(running);
        }
        let mut running = write_lock(&self.running);
        if let Some(running) = self.usable(&running) {
            return Ok(running);
        }
        let opened = Arc::new(Running::open(self, Callbacks::default(), None)?);
        lock(&self.supervisor).restart();
        if let Some(previous) = running.replace(Arc::clone(&opened)) {
            purge(&previous.producer);
        }
        Ok(opened)
    }

    fn usable(&self, running: &Option<Arc<Running>>) -> Option<Arc<Running>> {
        running
            .clone()
            .filter(|running| !is_expired(&running.producer) && !self.view.is_outdated(running.producer.callbacks()))
    }

    /// Carries out the connection policy, on the client's polling thread.
    fn maintain(self: &Arc<Self>, producer: &BaseProducer<Delivery>) {
        self.lanes.maintain(self);
        if producer.callbacks().is_lane() {
            return;
        }
        let is_outdated = self.view.is_outdated(producer.callbacks());
        let action = if is_outdated {
            purge(producer);
            Action::Replace
        } else {
            let sample = || producer.context().sample(producer.in_flight_count() > 0);
            lock(&self.supervisor).check(producer.callbacks(), sample)
        };
        if action == Action::Bootstrap {
            producer.add_brokers(&self.view.addresses());
        } else if action == Action::Replace || is_expired(producer) {
            // Records that are still queued fail, and the next append opens another client.
            let mut running = write_lock(&self.running);
            running.take_if(|running| std::ptr::eq(&*running.producer, producer));
        }
    }
}

impl ClientKind for BaseProducer<Delivery> {
    type Context = Delivery;

    fn base(&self) -> &Client<Delivery> {
        self.client()
    }
}

/// Includes the records in flight, because librdkafka would send them again on its next connection.
fn purge(producer: &BaseProducer<Delivery>) {
    producer.purge(PurgeConfig::default().queue().inflight().non_blocking());
}

fn is_expired(producer: &BaseProducer<Delivery>) -> bool {
    let context = producer.context();
    let unused = Duration::from_millis(monotonic_ms().saturating_sub(context.used_ms.load(Ordering::Relaxed)));
    unused >= PRODUCER_IDLE_LIMIT && producer.in_flight_count() == 0 && context.queries.load(Ordering::Relaxed) == 0
}

impl Running {
    fn open(owner: &Arc<Producer>, callbacks: Callbacks, topic: Option<&str>) -> Result<Self, LogError> {
        let used_ms = AtomicU64::new(monotonic_ms());
        let context = Delivery { owner: Arc::downgrade(owner), callbacks, used_ms, ..Delivery::default() };
        let producer: Arc<BaseProducer<Delivery>> = owner.view.open(&owner.config, context, topic)?;

        // Callers of control records wait for the server's reply, with which a report should not compete for a CPU.
        let batches_reports = !owner.is_bulk && !producer.callbacks().is_lane();
        let (stop, signals) = (Arc::new(AtomicBool::new(false)), Arc::new(Signals::default()));
        let (thread_producer, thread_stop, thread_signals) =
            (Arc::clone(&producer), Arc::clone(&stop), Arc::clone(&signals));
        let polls = std::thread::Builder::new()
            .name(owner.name.to_owned())
            .spawn(move || poll_reports(&thread_producer, batches_reports, &thread_stop, &thread_signals))
            .map_err(|error| LogError::Refused { tried: "start a client".to_owned(), reason: error.to_string() })?;
        Ok(Running { producer, stop, signals, thread: polls.thread().clone() })
    }
}

/// Handles delivery reports until `stop` is set. A blocking poll spins for up to a millisecond, because `rdkafka`
/// rounds its remaining time down. The thread therefore parks instead while it is idle or batches reports.
fn poll_reports(producer: &BaseProducer<Delivery>, batches_reports: bool, stop: &AtomicBool, signals: &Signals) {
    let reports = &producer.context().reports;
    let mut is_busy = false;
    while !stop.load(Ordering::Relaxed) {
        if let Some(owner) = producer.context().owner.upgrade() {
            owner.maintain(producer);
        }
        let before = reports.load(Ordering::Relaxed);
        // Cleared before the poll, so that a caller who starts to wait during the poll is served in the next iteration.
        let is_hurried = signals.hurry.swap(false, Ordering::Relaxed);
        if batches_reports && is_busy && !is_hurried {
            std::thread::park_timeout(REPORT_BATCH_TIME);
            drain_reports(producer, reports);
        } else if producer.in_flight_count() == 0 {
            signals.idle.store(true, Ordering::SeqCst);
            // Catches an append that was queued before `idle` was set.
            if producer.in_flight_count() == 0 {
                std::thread::park_timeout(if before == 0 { FIRST_IDLE_POLL } else { IDLE_POLL });
            }
            signals.idle.store(false, Ordering::SeqCst);
            producer.poll(Duration::ZERO);
            // A first append often starts a burst.
            is_busy = producer.in_flight_count() > 0;
            continue;
        } else {
            // The poll handles reports as they arrive. Its timeout only bounds the time to stop.
            producer.poll(POLL_TIMEOUT);
        }
        is_busy = reports.load(Ordering::Relaxed) != before;
    }
    if let Err(error) = producer.flush(FLUSH_TIMEOUT) {
        tracing::debug!(target: "kafka", "the producer closed with unsent records: {error}");
    }
}

/// Handles the delivery reports that have arrived, without blocking.
fn drain_reports(producer: &BaseProducer<Delivery>, reports: &AtomicU64) {
    loop {
        let before = reports.load(Ordering::Relaxed);
        producer.poll(Duration::ZERO);
        if reports.load(Ordering::Relaxed) == before {
            return;
        }
    }
}

/// Where a record's delivery report goes.
pub(crate) struct Receipt {
    cluster: Arc<Cluster>,
    topic: Topic,
    partition: u32,
    order: Order,
    /// The producer's number of purges when the record was appended.
    purges: u64,
    appended_ms: u64,
    done: oneshot::Sender<Result<Stored, LogError>>,
}

impl Receipt {
    fn complete(self, outcome: Result<Stored, LogError>) {
        // The caller may have dropped the future.
        let _ = self.done.send(outcome);
    }

    fn not_appended(&self, reason: String) -> LogError {
        LogError::NotAppended { topic: self.cluster.name(self.topic).to_owned(), partition: self.partition, reason }
    }

    fn refused(&self, reason: String) -> LogError {
        incidents::refused(LogError::Refused { tried: format!("append to {}", self.cluster.name(self.topic)), reason })
    }

    fn failure(&self, error: &KafkaError, last_error: &LastError) -> LogError {
        use RDKafkaErrorCode::*;
        let cluster = &self.cluster;
        match error.rdkafka_error_code() {
            Some(UnknownTopicOrPartition | UnknownTopic | UnknownPartition) => cluster.no_topic(self.topic),
            Some(TopicAuthorizationFailed) => {
                incidents::refused(acl::denied(Operation::Write, cluster.name(self.topic)))
            }
            Some(code @ MessageSizeTooLarge) => {
                self.refused(format!("{code}; raise the topic's max.message.bytes to at least {MIN_MESSAGE_BYTES}"))
            }
            Some(code @ InvalidRecord) => {
                self.refused(format!("{code}; check that the topic has cleanup.policy=delete"))
            }
            Some(code @ ClusterAuthorizationFailed) => self.refused(code.to_string()),
            // Event Hubs replies so when its throttling outlasts the request's timeout.
            Some(code @ PolicyViolation) => self.not_appended(format!("{code}; the service may be throttling")),
            Some(PurgeQueue | PurgeInflight) => match cluster.fault(&[(self.topic, self.partition)]) {
                Some(fault) => self.not_appended(fault.to_string()),
                None => {
                    self.not_appended("a caller stopped waiting for it; the broker is slow or unreachable".to_owned())
                }
            },
            Some(QueueFull) => {
                self.not_appended("the send queue is full; the broker is slow or unreachable".to_owned())
            }
            // The error is transient, but the broker has replied, so it is not unreachable.
            Some(code @ KafkaStorageError) => self.not_appended(code.to_string()),
            Some(code) if client::is_transient(code) => cluster.unacknowledged(self.topic, self.partition, last_error),
            Some(code) => self.not_appended(code.to_string()),
            None => self.not_appended(error.to_string()),
        }
    }
}

#[derive(Default)]
pub(crate) struct Delivery {
    owner: Weak<Producer>,
    callbacks: Callbacks,
    /// The number of delivery reports so far.
    reports: AtomicU64,
    /// When the producer was opened, or last finished a record or query, by [`monotonic_ms`].
    used_ms: AtomicU64,
    /// Queries in progress.
    queries: AtomicU64,
    last_record: LastResult,
    last_query: LastResult,
}

impl Delivery {
    fn sample(&self, has_queue: bool) -> Sample {
        let ((has_stored, record_failed), (has_reply, query_failed)) =
            (self.last_record.take(), self.last_query.take());
        let needs_to_store = has_queue || record_failed;
        if has_stored {
            self.last_query.has_failed.store(false, Ordering::Relaxed);
        }
        Sample {
            is_idle: !needs_to_store && !query_failed && self.queries.load(Ordering::Relaxed) == 0,
            // A producer can get metadata and still be unable to store records.
            has_succeeded: has_stored || has_reply && !needs_to_store,
            holds_records: has_queue && !record_failed,
            ..Sample::default()
        }
    }
}

#[derive(Default)]
struct LastResult {
    has_succeeded: AtomicBool,
    has_failed: AtomicBool,
}

impl LastResult {
    fn set(&self, is_ok: bool) {
        self.has_succeeded.fetch_or(is_ok, Ordering::Relaxed);
        self.has_failed.store(!is_ok, Ordering::Relaxed);
    }

    /// Whether any attempt has succeeded since the previous call, and whether the latest attempt failed.
    fn take(&self) -> (bool, bool) {
        (self.has_succeeded.swap(false, Ordering::Relaxed), self.has_failed.load(Ordering::Relaxed))
    }
}

impl AsRef<Callbacks> for Delivery {
    fn as_ref(&self) -> &Callbacks {
        &self.callbacks
    }
}

impl ClientContext for Delivery {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, config: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        self.callbacks.generate_oauth_token(config)
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.callbacks.stats_raw(statistics);
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        self.callbacks.log(level, facility, line);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.callbacks.error(error, reason);
    }
}

impl ProducerContext for Delivery {
    type DeliveryOpaque = Box<Queued<Receipt>>;

    fn delivery(&self, report: &DeliveryResult<'_>, queued: Box<Queued<Receipt>>) {
        let Queued { mut receipt, value } = *queued;
        self.reports.fetch_add(1, Ordering::Relaxed);
        let code = report.as_ref().err().map(|(error, _)| error.rdkafka_error_code());
        let is_purged = matches!(code, Some(Some(RDKafkaErrorCode::PurgeQueue | RDKafkaErrorCode::PurgeInflight)));
        if code.is_some()
            && let Some(owner) = self.owner.upgrade()
            && (self.callbacks.is_lane() || is_purged && owner.resends_purged(&receipt, &self.callbacks))
        {
            if !is_purged {
                receipt.order = Order::Kept;
            }
            let Some(aborted) = owner.resend(receipt, value) else { return };
            receipt = aborted;
        }
        let outcome = match report {
            Ok(message) => match u64::try_from(message.offset()) {
                Ok(offset) => Ok(Stored { offset, append_time_ms: client::append_time_ms(message.timestamp()) }),
                Err(_) => Err(receipt.not_appended("the broker returned no offset for a retried record".to_owned())),
            },
            Err((error, _)) => Err(receipt.failure(error, &self.callbacks.last_error)),
        };
        if outcome.is_ok() {
            self.callbacks.last_error.clear();
        }
        self.last_record.set(outcome.is_ok());
        self.used_ms.store(monotonic_ms(), Ordering::Relaxed);
        // Runs the waiting task on this thread, which saves an fsync one thread wake-up.
        inline::run_woken(|| receipt.complete(outcome));
    }
}
