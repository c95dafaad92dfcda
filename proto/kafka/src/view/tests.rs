//! Broker failures on a mock cluster of three.

use super::*;
use crate::KafkaLog;
use crate::contract_tests::without_children;
use crate::tests::{TEST_TIMEOUT, next_ignoring_outages};
use proto::log::{Log, Start, block_on};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::RDKafkaApiKey;
use std::io::Write;
use std::net::TcpListener;

type Brokers = MockCluster<'static, DefaultProducerContext>;

/// Broker 1 leads both partitions of every topic, and is the only configured one.
fn start() -> (Brokers, KafkaSettings) {
    let brokers = MockCluster::new(3).unwrap();
    // Later versions name the new leader in an error, and the mock cluster crashes if there is none.
    for (request, version) in [(RDKafkaApiKey::Fetch, 11), (RDKafkaApiKey::Produce, 9)] {
        brokers.apiversion(request, Some(0), Some(version)).unwrap();
    }
    let settings = KafkaSettings::new(brokers.bootstrap_servers().split(',').next().unwrap(), "t");
    for topic in Topic::ALL {
        brokers.create_topic(&settings.topic_name(topic), 2, 3).unwrap();
    }
    elect(&brokers, 1);
    (brokers, settings)
}

fn elect(brokers: &Brokers, leader: i32) {
    for (topic, partition) in Topic::ALL.into_iter().flat_map(|topic| [(topic, 0), (topic, 1)]) {
        // The mock cluster can notice a command a second late if it directly follows another.
        std::thread::sleep(Duration::from_millis(1));
        brokers.partition_leader(&format!("t.{}", topic.suffix()), partition, Some(leader)).unwrap();
    }
}

fn stop_first(brokers: &Brokers) {
    without_children(|| brokers.broker_down(1)).unwrap();
    elect(brokers, 2);
}

fn append(log: &KafkaLog, topic: Topic, value: &'static str) -> Result<u64, LogError> {
    block_on(log.append(topic, 0, value.into()))
}

#[test]
fn new_clients_work_while_the_configured_broker_is_down() {
    let (brokers, settings) = start();
    let log = KafkaLog::connect(settings.clone()).unwrap();
    stop_first(&brokers);
    assert_eq!(append(&log, Topic::Chunks, "first").unwrap(), 0);
    drop(log);
    let log = KafkaLog::connect_for_login(settings).unwrap();
    let mut records = log.read_from(&[(Topic::Chunks, 0, Start::At(0))]).unwrap();
    assert_eq!(next_ignoring_outages(&mut records).unwrap().value, "first");
}

#[test]
fn a_new_client_leaves_a_proxy_that_greets_but_has_no_broker() {
    let ((_brokers, mut settings), proxy) = (start(), TcpListener::bind("127.0.0.1:0").unwrap());
    settings.brokers = format!("{},{}", proxy.local_addr().unwrap(), settings.brokers);
    // librdkafka would give up the connection only later.
    settings.timeout = Duration::from_secs(20);
    std::thread::spawn(move || {
        let mut held = Vec::new();
        for mut stream in proxy.incoming().flatten() {
            let _ = stream.write_all(&[0; 2]);
            held.push(stream);
        }
    });
    let view = View::of(&settings);
    *view.topology() = Topology::new(&settings.brokers, 0);
    assert_eq!(append(&KafkaLog::connect_for_login(settings).unwrap(), Topic::Auth, "login").unwrap(), 0);
}

#[test]
fn clients_leave_a_hung_broker_without_waiting_for_their_timeouts() {
    let (brokers, mut settings) = start();
    settings.properties.insert("socket.timeout.ms".into(), "300000".into());
    let log = KafkaLog::connect(settings).unwrap();
    let mut records = log.read_from(&[(Topic::Chunks, 0, Start::End)]).unwrap();
    append(&log, Topic::Chunks, "before").unwrap();
    assert_eq!(next_ignoring_outages(&mut records).unwrap().value, "before");
    brokers.broker_round_trip_time(1, Duration::from_secs(600)).unwrap();
    elect(&brokers, 2);
    append(&log, Topic::Chunks, "after").unwrap();
    assert_eq!(next_ignoring_outages(&mut records).unwrap().value, "after");
}

#[test]
fn a_later_process_uses_saved_brokers_only_of_the_same_cluster() {
    let ((brokers, settings), dir) = (start(), tempfile::tempdir().unwrap());
    // Each file gives another view, as in a new process.
    let [first, later, foreign] =
        ["first", "later", "foreign"].map(|name| settings.clone().with_broker_cache(&dir.path().join(name)));
    drop(KafkaLog::connect(first.clone()).unwrap());
    std::fs::copy(dir.path().join("first"), dir.path().join("later")).unwrap();
    saved::store(&foreign, "another cluster".into(), saved::load(&first).unwrap().listed());
    stop_first(&brokers);
    append(&KafkaLog::connect_for_login(later).unwrap(), Topic::Auth, "login").unwrap();
    assert!(KafkaLog::connect_for_login(KafkaSettings { timeout: Duration::from_secs(4), ..foreign }).is_err());
}

#[test]
fn a_saved_id_saves_the_second_connection_and_a_wrong_one_fails_nothing() {
    let ((_brokers, settings), dir) = (start(), tempfile::tempdir().unwrap());
    // The configured broker is 1. Broker 2 has another address, and 9 does not exist.
    for (id, connects_twice) in [(None, true), (Some(1), false), (Some(2), true), (Some(9), true)] {
        let settings = settings.clone().with_broker_cache(&dir.path().join(format!("{id:?}")));
        saved::store(&settings, "any".into(), id.map(|id| (id, settings.brokers.clone())).into_iter().collect());
        let log = KafkaLog::connect_for_login(settings).unwrap();
        let mut records = log.read_from(&[(Topic::Auth, 0, Start::End)]).unwrap();
        append(&log, Topic::Auth, "login").unwrap();
        assert_eq!(next_ignoring_outages(&mut records).unwrap().value, "login");
        let has_reconnected = log
            .producer(Topic::Auth)
            .with_client(|client, _| Ok(client.context().as_ref().as_ref().sockets.has_left_bootstrap()));
        assert_eq!(has_reconnected.unwrap(), connects_twice, "{id:?}");
    }
}

#[test]
fn a_client_with_a_saved_id_survives_the_restart_of_its_only_broker() {
    for strategy in [None, Some("rebootstrap")] {
        let brokers = MockCluster::new(1).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut settings =
            KafkaSettings::new(brokers.bootstrap_servers(), "t").with_broker_cache(&dir.path().join("ids"));
        settings.properties.extend(strategy.map(|it| ("metadata.recovery.strategy".into(), it.into())));
        saved::store(&settings, "any".into(), [(1, settings.brokers.clone())].into());
        let admin = cluster::Cluster::new(settings).admin().unwrap();
        let fetch = |timeout| admin.inner().fetch_metadata(None, timeout).map(drop);
        fetch(TEST_TIMEOUT).unwrap();
        without_children(|| brokers.broker_down(1)).unwrap();
        fetch(Duration::from_secs(1)).unwrap_err();
        brokers.broker_up(1).unwrap();
        fetch(TEST_TIMEOUT).unwrap();
    }
}

#[test]
fn a_redirection_keeps_queued_records_except_aborted_ones() {
    let (brokers, settings) = start();
    let log = KafkaLog::connect(settings).unwrap();
    let mut records = log.read_from(&[(Topic::Chunks, 0, Start::End)]).unwrap();
    for topic in ["t.chunks", "t.bulk"] {
        brokers.partition_leader(topic, 0, None).unwrap();
    }
    let [kept, aborted] = [Topic::Chunks, Topic::Bulk].map(|topic| log.append(topic, 0, "queued".into()));
    log.cluster.view.follow_redirection(&KafkaError::MetadataFetch(RDKafkaErrorCode::RebootstrapRequired));
    assert_eq!(log.cluster.view.generation(), 1);
    log.abort_appends(Topic::Bulk);
    assert!(block_on(aborted).is_err());
    let later = log.append(Topic::Chunks, 1, "later".into());
    elect(&brokers, 3);
    assert_eq!([block_on(kept).unwrap(), block_on(later).unwrap()], [0, 0]);
    assert_eq!(next_ignoring_outages(&mut records).unwrap().value, "queued");
    assert_eq!(append(&log, Topic::Bulk, "next").unwrap(), 0);
}

#[test]
fn a_leaderless_partition_is_named_and_joins_its_consumer_later() {
    let (brokers, settings) = start();
    brokers.partition_leader("t.reads", 1, None).unwrap();
    let log = KafkaLog::connect(settings).unwrap();
    let mut records = log.read_from(&[0, 1].map(|partition| (Topic::Reads, partition, Start::End))).unwrap();
    let error = log.cluster.unavailable(&[(Topic::Reads, 1)], &Default::default()).to_string();
    assert!(error.contains("partition t.reads/1 has no leader (broker 1 at 127.0.0.1:"), "{error}");
    append(&log, Topic::Reads, "led").unwrap();
    assert_eq!(next_ignoring_outages(&mut records).unwrap().value, "led");
    brokers.partition_leader("t.reads", 1, Some(2)).unwrap();
    let started = Instant::now();
    while !records.try_next().is_some_and(|item| item.is_ok_and(|record| record.partition == 1)) {
        assert!(started.elapsed() < TEST_TIMEOUT, "the partition has not joined");
        block_on(log.append(Topic::Reads, 1, "late".into())).unwrap();
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_connection_to_a_former_leader_is_closed() {
    let (brokers, settings) = start();
    let log = KafkaLog::connect(settings).unwrap();
    append(&log, Topic::Chunks, "first").unwrap();
    elect(&brokers, 2);
    let count = || {
        log.producer(Topic::Chunks)
            .with_client(|client, _| Ok(client.context().as_ref().as_ref().sockets.take_traffic().ready))
    };
    let started = Instant::now();
    while append(&log, Topic::Chunks, "next").and_then(|_| count()).unwrap() > 1 {
        assert!(started.elapsed() < TEST_TIMEOUT, "the connection stays open");
        std::thread::sleep(Duration::from_millis(200));
    }
}
