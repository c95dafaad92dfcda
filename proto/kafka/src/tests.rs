//! Tests the Kafka log's internals: thread shutdown, enforced settings, redacted secrets and broker faults.

use super::{KafkaLog, KafkaSettings, create_topics, missing_topics};
use crate::contract_tests::without_children;
use crate::embedded::EmbeddedBroker;
use crate::sockets::client;
use crate::sockets::client::LastError;
use bytes::Bytes;
use proto::log::{Consumer, Log, LogError, Start, Topic, block_on};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A generous timeout for events that take a second or two on an idle machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(45);

/// The next item. Panics after a timeout, so that a test cannot hang.
pub(crate) fn next(consumer: &mut Consumer) -> Result<proto::log::Record, LogError> {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(item) = consumer.try_next() {
            return item;
        }
        assert!(Instant::now() < deadline, "the tail says nothing");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The next item that is not an outage error.
pub(crate) fn next_ignoring_outages(consumer: &mut Consumer) -> Result<proto::log::Record, LogError> {
    loop {
        match next(consumer) {
            Err(LogError::Unreachable { .. }) => {}
            item => return item,
        }
    }
}

pub(crate) fn connected() -> (EmbeddedBroker, KafkaLog) {
    let broker = EmbeddedBroker::start("t").expect("a broker starts");
    let log = KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "t")).expect("the broker answers");
    (broker, log)
}

/// Waits for all consumer threads to end. Each holds a reference to the cluster.
pub(crate) fn assert_threads_end(log: &KafkaLog, within: Duration) {
    let deadline = Instant::now() + within;
    while Arc::strong_count(&log.cluster) > 1 {
        assert!(Instant::now() < deadline, "a thread goes on");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_dropped_consumer_ends_its_thread() {
    let (_broker, log) = connected();
    let idle = log.read_from(&[(Topic::Requests, 0, Start::End)]).expect("readable");
    assert!(Arc::strong_count(&log.cluster) > 1);
    drop(idle);
    assert_threads_end(&log, Duration::from_secs(5));
}

#[test]
fn a_dropped_consumer_with_a_full_queue_ends_its_thread() {
    let (_broker, log) = connected();
    let full = log.read_from(&[(Topic::Chunks, 0, Start::End)]).expect("readable");
    let appends: Vec<_> =
        (0..4 * Consumer::QUEUE_BULK_RECORDS).map(|_| log.append(Topic::Chunks, 0, Bytes::from_static(b"x"))).collect();
    for appended in appends {
        block_on(appended).expect("appended");
    }
    std::thread::sleep(Duration::from_millis(200));
    drop(full);
    assert_threads_end(&log, Duration::from_secs(5));
}

#[test]
fn a_broker_far_away_is_only_slow() {
    let broker = EmbeddedBroker::start("t").expect("a broker starts");
    broker.round_trip(Duration::from_millis(600)).expect("it can be slow");
    let settings = KafkaSettings::new(broker.bootstrap_servers(), "t");
    let log = KafkaLog::connect(settings).expect("the broker answers");
    let appended = block_on(log.append(Topic::Requests, 3, Bytes::from_static(b"x"))).expect("appended");
    assert_eq!((appended, log.bounds(Topic::Requests, 3).expect("it answers")), (0, (0, 1)));
    let starts: Vec<_> = (0..Topic::Requests.partitions()).map(|n| (Topic::Requests, n, Start::At(0))).collect();
    let mut consumer = log.read_from(&starts).expect("readable");
    let record = consumer.blocking_next().expect("it does not end").expect("no trouble");
    assert_eq!((record.partition, record.offset), (3, 0));
}

#[test]
fn appends_that_are_queued_outlive_the_log() {
    let (_broker, log) = connected();
    let appends: Vec<_> = (0..100).map(|_| log.append(Topic::Chunks, 0, Bytes::from_static(b"x"))).collect();
    drop(log);
    for appended in appends {
        block_on(appended).expect("appended");
    }
}

#[test]
fn clients_open_only_what_they_use() {
    let (_broker, log) = connected();
    let open = |log: &KafkaLog| log.producers.iter().filter(|producer| producer.is_open()).count();
    assert_eq!(open(&log), 1);
    block_on(log.append(Topic::Requests, 0, Bytes::new())).expect("appended");
    assert_eq!(open(&log), 1);
    for topic in Topic::ALL {
        block_on(log.append(topic, 0, Bytes::new())).expect("appended");
    }
    assert_eq!(open(&log), 4);
}

#[test]
fn an_embedded_broker_has_all_topics() {
    let (_broker, log) = connected();
    assert_eq!(missing_topics(&log.cluster.settings).expect("it answers"), []);
    let other = KafkaSettings { prefix: "other".to_owned(), ..log.cluster.settings.clone() };
    assert_eq!(missing_topics(&other).expect("it answers"), Topic::ALL);
    let created = create_topics(&log.cluster.settings).expect("nothing to create");
    assert_eq!((created.topics.len(), created.replication), (0, 1));
    assert!(created.warning.expect("one copy only").contains("one copy"));
}

#[test]
fn a_wrong_property_is_named_and_its_value_is_not() {
    let mut settings = KafkaSettings::new("127.0.0.1:9", "t");
    settings.properties.insert("sasl.pasword".to_owned(), "hunter2".to_owned());
    let error = KafkaLog::connect(settings).err().expect("there is no such property").to_string();
    assert!(error.contains("`sasl.pasword`") && !error.contains("hunter2"), "{error}");
}

#[test]
fn a_failed_connection_names_its_cause() {
    let settings = KafkaSettings { timeout: Duration::from_millis(600), ..KafkaSettings::new("127.0.0.1:9", "t") };
    let error = KafkaLog::connect(settings).err().expect("nobody listens there");
    assert!(matches!(error, LogError::Unreachable { .. }), "{error}");
    assert!(error.to_string().contains("Connection refused"), "{error}");
    assert!(!error.to_string().contains("max.connections"), "{error}");
    let settings = KafkaSettings::new("no-such-host.invalid:9092", "t");
    let error = KafkaLog::connect(KafkaSettings { timeout: Duration::from_secs(2), ..settings });
    let error = error.err().expect("there is no such host").to_string();
    assert!(error.contains("no-such-host.invalid"), "{error}");
}

#[test]
fn a_listener_that_closes_plain_connections_gets_hints_about_tls_and_limits() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = KafkaSettings::new(listener.local_addr().unwrap().to_string(), "t");
    std::thread::spawn(move || listener.incoming().flatten().for_each(|mut stream| drop(stream.read(&mut [0; 4096]))));
    let error = KafkaLog::connect(KafkaSettings { timeout: Duration::from_secs(2), ..settings });
    let error = error.err().expect("this is no broker").to_string();
    assert!(error.contains("if Kafka needs TLS") && error.contains("max.connections.per.ip"), "{error}");
}

#[test]
fn an_outage_after_a_connection_gets_no_hint_about_tls() {
    let (_broker, log) = connected();
    let last_error = LastError::default();
    last_error.note(RDKafkaErrorCode::AllBrokersDown, "1/1 brokers are down");
    let error = log.cluster.unreachable(&last_error).to_string();
    assert!(error.ends_with("1/1 brokers are down"), "{error}");
}

#[test]
fn secrets_do_not_show() {
    let mut settings = KafkaSettings::new("b:1", "t");
    for key in ["sasl.password", "ssl.key.password", "ssl.key.pem", "sasl.oauthbearer.client.secret"] {
        settings.properties.insert(key.to_owned(), "hunter2".to_owned());
    }
    settings.properties.insert("sasl.username".to_owned(), "anna".to_owned());
    let shown = format!("{settings:?}");
    assert!(shown.contains("anna") && shown.contains("ssl.key.pem") && !shown.contains("hunter2"), "{shown}");
}

#[test]
fn a_full_queue_is_an_error_at_once() {
    let broker = EmbeddedBroker::start("t").expect("a broker starts");
    let mut settings = KafkaSettings::new(broker.bootstrap_servers(), "t");
    settings.properties.insert("queue.buffering.max.messages".to_owned(), "10".to_owned());
    let log = KafkaLog::connect(settings).expect("the broker answers");
    block_on(log.append(Topic::Chunks, 0, Bytes::new())).expect("appended");
    without_children(|| broker.down()).expect("down");
    let mut appends: Vec<_> = (0..20).map(|_| log.append(Topic::Chunks, 0, Bytes::from_static(b"x"))).collect();
    let refused = block_on(appends.pop().expect("the twentieth")).expect_err("ten are waiting");
    assert!(matches!(refused, LogError::NotAppended { .. }), "{refused}");
    broker.up().expect("up");
    // The first append may still have occupied a queue slot.
    let appended = appends.into_iter().map(block_on).filter(Result::is_ok).count();
    assert!((9..=10).contains(&appended), "{appended}");
}

#[test]
fn the_user_overrides_defaults_but_not_fixed_properties() {
    let config = client::config(&KafkaSettings::new("b:1", "t"), &[], &[("acks", "all")]);
    assert_eq!((config.get("bootstrap.servers"), config.get("acks")), (Some("b:1"), Some("all")));
    let mut settings = KafkaSettings::new("b:1", "t");
    settings.properties.insert("acks".to_owned(), "0".to_owned());
    settings.properties.insert("client.id".to_owned(), "mine".to_owned());
    let config = client::config(&settings, &[], &[("acks", "all")]);
    assert_eq!((config.get("client.id"), config.get("acks")), (Some("mine"), Some("all")));
}

pub(crate) type Broker = MockCluster<'static, DefaultProducerContext>;

/// A mock broker with fault injection, whose only topic is `t.requests`.
pub(crate) fn mocked() -> (Broker, KafkaLog) {
    let broker = MockCluster::new(1).expect("a broker starts");
    broker.create_topic("t.requests", Topic::Requests.partitions() as i32, 1).expect("a new topic");
    let log = KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "t")).expect("it answers");
    (broker, log)
}

#[test]
fn a_topic_that_is_forbidden_is_not_said_to_be_missing() {
    let (broker, log) = mocked();
    broker.topic_error("t.chunks", RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED).expect("a topic");
    let reading = log.read_from(&[(Topic::Chunks, 0, Start::End)]).map(drop);
    for refused in [log.bounds(Topic::Chunks, 0).map(drop), reading] {
        let said = refused.expect_err("it is forbidden").to_string();
        assert!(said.contains("t.chunks") && said.contains("authorization failed"), "{said}");
    }
}

/// Runs a query while partition 0 has no leader. It gets one a second later.
fn query_without_a_leader<T: Send>(query: impl FnOnce(&KafkaLog) -> T + Send) -> T {
    let (broker, log) = mocked();
    broker.partition_leader("t.requests", 0, None).expect("it is a partition");
    std::thread::scope(|scope| {
        let querying = scope.spawn(|| query(&log));
        std::thread::sleep(Duration::from_secs(1));
        broker.partition_leader("t.requests", 0, Some(1)).expect("it is a broker");
        querying.join().expect("no panic")
    })
}

#[test]
fn a_partition_without_a_leader_is_not_a_missing_topic() {
    assert_eq!(query_without_a_leader(|log| log.bounds(Topic::Requests, 0)).expect("it has got one"), (0, 0));
    query_without_a_leader(|log| log.read_from(&[(Topic::Requests, 0, Start::End)]).map(drop)).expect("it has got one");
}

#[test]
fn reading_waits_for_a_leader_election() {
    let starts: Vec<_> = (0..Topic::Requests.partitions()).map(|n| (Topic::Requests, n, Start::At(0))).collect();
    query_without_a_leader(|log| log.read_from(&starts).map(drop)).expect("all have one");
}

#[test]
fn a_missing_topic_is_named_and_not_created_by_asking() {
    let (_broker, log) = mocked();
    let starts = [Topic::Requests, Topic::Auth].map(|topic| (topic, 0, Start::End));
    for absent in [log.bounds(Topic::Auth, 0).err(), log.read_from(&starts).err()] {
        assert!(matches!(&absent, Some(LogError::NoTopic { topic, .. }) if topic == "t.auth"), "{absent:?}");
    }
    assert!(missing_topics(&log.cluster.settings).expect("it answers").contains(&Topic::Auth));
}

#[test]
fn a_storage_error_is_retried() {
    let (broker, log) = mocked();
    broker.request_errors(RDKafkaApiKey::ListOffsets, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_KAFKA_STORAGE_ERROR; 2]);
    assert_eq!(log.bounds(Topic::Requests, 0).expect("it has passed"), (0, 0));
}

#[test]
fn an_append_that_violates_a_policy_may_be_repeated() {
    let (broker, log) = mocked();
    broker.request_errors(RDKafkaApiKey::Produce, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_POLICY_VIOLATION]);
    let append = || block_on(log.append(Topic::Requests, 0, "record".into()));
    assert!(matches!(append(), Err(LogError::NotAppended { .. })));
    assert_eq!(append().unwrap(), 0);
}

/// A proxy that presents different mock brokers at one address.
pub(crate) struct Proxy {
    pub port: u16,
    /// The current broker's port, and the open connections.
    routes: Arc<Mutex<(Option<u16>, Connections)>>,
    max_connections: Arc<AtomicUsize>,
    rejections: Arc<AtomicUsize>,
}

type Connections = BTreeMap<SocketAddr, [TcpStream; 2]>;

impl Proxy {
    pub fn new() -> Proxy {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let port = listener.local_addr().expect("it has one").port();
        let routes = Arc::new(Mutex::new((None, BTreeMap::new())));
        let max_connections = Arc::new(AtomicUsize::new(usize::MAX));
        let rejections = Arc::new(AtomicUsize::new(0));
        let proxy = Proxy {
            port,
            routes: Arc::clone(&routes),
            max_connections: Arc::clone(&max_connections),
            rejections: Arc::clone(&rejections),
        };
        let all = Arc::clone(&routes);
        std::thread::spawn(move || {
            for near in listener.incoming() {
                let mut routes = routes.lock().expect("no panic");
                let (Ok(near), Some(broker)) = (near, routes.0) else { continue };
                if routes.1.len() >= max_connections.load(Ordering::Relaxed) {
                    rejections.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                let there = TcpStream::connect(("127.0.0.1", broker)).expect("a broker");
                let copies = || [&near, &there].map(|stream| stream.try_clone().expect("a copy"));
                let (id, [mut from_client, mut asked]) = (there.local_addr().expect("connected"), copies());
                routes.1.insert(id, copies());
                let all = Arc::clone(&all);
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from_client, &mut asked);
                    all.lock().expect("no panic").1.remove(&id).map(close)
                });
                std::thread::spawn(move || forward_replies(there, near, broker, port));
            }
        });
        proxy
    }

    /// Closes the open connections, and routes new ones to the given broker.
    pub fn route_to(&self, to: Option<&Broker>) {
        let port = |broker: &Broker| broker.bootstrap_servers().rsplit(':').next()?.parse().ok();
        let mut routes = self.routes.lock().expect("no panic");
        routes.0 = to.map(|broker| port(broker).expect("a port"));
        std::mem::take(&mut routes.1).into_values().for_each(close);
    }

    pub fn refuse_new(&self) {
        self.routes.lock().expect("no panic").0 = None;
    }

    /// Closes further connections at once, as Kafka does at `max.connections.per.ip`.
    pub fn limit_to(&self, connections: usize) {
        self.max_connections.store(connections, Ordering::Relaxed);
    }

    pub fn rejections(&self) -> usize {
        self.rejections.load(Ordering::Relaxed)
    }

    pub fn connections(&self) -> usize {
        self.routes.lock().expect("no panic").1.len()
    }

    /// Closes the open connection that `number` selects.
    pub fn drop_one(&self, number: usize) {
        let open = &mut self.routes.lock().expect("no panic").1;
        let chosen = open.keys().nth(number % open.len().max(1)).copied();
        chosen.and_then(|id| open.remove(&id)).into_iter().for_each(close);
    }
}

fn close(streams: [TcpStream; 2]) {
    for stream in streams {
        let _ = stream.shutdown(Shutdown::Both);
    }
}

/// Forwards replies, and replaces the broker's advertised port with the proxy's.
fn forward_replies(mut from: TcpStream, mut to: TcpStream, own: u16, other: u16) -> std::io::Result<()> {
    let address = |port: u16| [b"127.0.0.1", &u32::from(port).to_be_bytes()[..]].concat();
    let (own, other) = (address(own), address(other));
    loop {
        let mut size = [0; 4];
        from.read_exact(&mut size)?;
        let mut reply = vec![0; u32::from_be_bytes(size) as usize];
        from.read_exact(&mut reply)?;
        while let Some(at) = reply.windows(own.len()).position(|bytes| bytes == own) {
            reply[at..at + own.len()].copy_from_slice(&other);
        }
        to.write_all(&[&size[..], &reply].concat())?;
    }
}

/// A broker with these records in partition 0, written after `leaders` leader changes.
fn broker_with(values: &[&'static str], leaders: u32) -> Broker {
    let (broker, log) = mocked();
    for _ in 0..leaders {
        broker.partition_leader("t.requests", 0, Some(1)).expect("it is a broker");
    }
    for value in values {
        block_on(log.append(Topic::Requests, 0, Bytes::from(*value))).expect("appended");
    }
    broker
}

/// Reads a log to its end, then replaces its last record and appends another. That happens either during an outage with
/// unchanged leader epochs, or with an immediate leader change.
fn assert_truncation_is_detected(is_outage: bool) {
    let before = broker_with(&["kept", "lost"], 0);
    let after = broker_with(&["kept", "other", "new"], u32::from(!is_outage));
    let proxy = Proxy::new();
    proxy.route_to(Some(&before));
    let log = KafkaLog::connect(KafkaSettings::new(format!("127.0.0.1:{}", proxy.port), "t")).expect("it is led there");
    let mut consumer = log.read_from(&[(Topic::Requests, 0, Start::At(0))]).expect("readable");
    for value in ["kept", "lost"] {
        assert_eq!(consumer.blocking_next().expect("it does not end").expect("no trouble").value, value);
    }
    if is_outage {
        proxy.route_to(None);
        let outage = consumer.blocking_next().expect("it does not end").expect_err("there is no broker");
        assert!(matches!(outage, LogError::Unreachable { .. }), "{outage}");
    }
    proxy.route_to(Some(&after));
    let cut = loop {
        match consumer.blocking_next().expect("it says why it ends") {
            Err(LogError::Unreachable { .. }) => {}
            offsets_in => break offsets_in.expect_err("what comes next is of another log"),
        }
    };
    assert!(matches!(cut, LogError::OutOfRange { offset: 2, first: 0, next: 3, .. }), "{cut}");
    assert!(consumer.blocking_next().is_none(), "that was its last word");
}

#[test]
fn truncation_during_an_outage_is_detected_after_regrowth() {
    assert_truncation_is_detected(true);
}

#[test]
fn truncation_by_a_new_leader_is_detected_after_regrowth() {
    assert_truncation_is_detected(false);
}

/// A recreated topic restarts its leader epochs, which an existing client ignores as outdated.
#[test]
fn a_recreated_topic_is_detected() {
    let before = broker_with(&["old", "older"], 3);
    let after = broker_with(&["new", "newer", "newest"], 0);
    let proxy = Proxy::new();
    proxy.route_to(Some(&before));
    let mut settings = KafkaSettings::new(format!("127.0.0.1:{}", proxy.port), "t");
    // The mock broker still serves fetches of a deleted topic, so only a periodic refresh shows the deletion.
    settings.properties.insert("topic.metadata.refresh.interval.ms".to_owned(), "200".to_owned());
    settings.properties.insert("metadata.max.age.ms".to_owned(), "900000".to_owned());
    settings.properties.insert("topic.metadata.propagation.max.ms".to_owned(), "0".to_owned());
    let log = KafkaLog::connect(settings).expect("it is led there");
    let mut consumer = log.read_from(&[(Topic::Requests, 0, Start::At(0))]).expect("readable");
    for value in ["old", "older"] {
        assert_eq!(next(&mut consumer).expect("no trouble").value, value);
    }
    before.topic_error("t.requests", RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART).expect("it is a topic");
    let gone = next(&mut consumer).expect_err("the topic is gone");
    assert!(matches!(gone, LogError::NoTopic { .. }), "{gone}");
    std::thread::sleep(Duration::from_secs(1));
    assert!(consumer.try_next().is_none(), "it is told once");
    proxy.route_to(Some(&after));
    let other = next_ignoring_outages(&mut consumer).expect_err("what comes next is of another log");
    assert!(matches!(other, LogError::OutOfRange { offset: 2, first: 0, next: 3, .. }), "{other}");
}

#[test]
fn a_login_that_a_broker_failure_interrupts_is_not_a_refusal() {
    for (cause, is_refusal) in [("invalid credentials", true), ("Local: Timed out in queue", false)] {
        let (last_error, reason) = (LastError::default(), format!("SASL authentication error: {cause}"));
        last_error.note(RDKafkaErrorCode::Authentication, &reason);
        assert_eq!(last_error.refused().is_some(), is_refusal);
        assert_eq!(
            LogError::Unreachable { brokers: "b:1".into(), reason }.to_string().starts_with("cannot log in"),
            is_refusal
        );
    }
}

#[test]
fn a_connection_limit_or_an_unreachable_token_endpoint_is_not_a_refusal() {
    let token = |error: &str| format!("Failed to acquire SASL OAUTHBEARER token: {error}");
    for (reason, is_refusal) in [
        ("SASL authentication error: [1f]: Too many connects (after 9ms in state AUTH_REQ)".to_owned(), false),
        ("SASL authentication error: [1f]: Access denied".to_owned(), true),
        (token("Could not resolve host: login.example"), false),
        (token("Failed to connect to login.example port 443 after 2 ms"), false),
        (token(r#"{"error":"invalid_client"}"#), true),
        (token("SSL certificate problem: self-signed certificate"), true),
    ] {
        let last_error = LastError::default();
        last_error.note(RDKafkaErrorCode::Authentication, &reason);
        assert_eq!(last_error.refused().is_some(), is_refusal, "{reason}");
    }
}

#[test]
fn openssl_is_not_freed_while_the_process_exits() {
    // SAFETY: this is the declaration in openssl/crypto.h.
    unsafe extern "C" {
        safe fn OPENSSL_atexit(handler: extern "C" fn()) -> libc::c_int;
    }
    extern "C" fn abort() {
        std::process::abort();
    }
    // The first use of OpenSSL decides, so the test needs its own process.
    if std::env::var_os("KFS_TEST_EXITS").is_some() {
        std::mem::forget(connected());
        assert_eq!(OPENSSL_atexit(abort), 1);
        return;
    }
    let mut child = std::process::Command::new(std::env::current_exe().expect("is known"));
    child.args(["--exact", std::thread::current().name().expect("is the test's")]).env("KFS_TEST_EXITS", "1");
    let output = child.output().expect("runs");
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}
