//! Tests the log on Apache Kafka: topics use `LogAppendTime`, records keep their order, trimming is detected, and
//! clients recover from an outage.

use harness::broker::Broker;
use harness::kafka::Kafka;
use kfs_kafka::{KafkaLog, KafkaSettings, create_topics, missing_topics};
use proto::log::{Consumer, Log, LogError, MAX_RECORD_BYTES, Record, Start, Topic};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, ResourceSpecifier};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const BOUND: Duration = Duration::from_secs(60);

async fn next(consumer: &mut Consumer) -> Record {
    next_in_time(consumer).await.expect("a record in time")
}

async fn next_in_time(consumer: &mut Consumer) -> Option<Record> {
    loop {
        match tokio::time::timeout(BOUND, consumer.next()).await.ok()?.expect("the log goes on") {
            Ok(record) => return Some(record),
            // The consumer reports an outage once and then resumes automatically.
            Err(LogError::Unreachable { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

async fn assert_pause_skips_records(log: &KafkaLog) {
    let mut consumer = log.read_from(&[(Topic::Bulk, 41, Start::End)]).unwrap();
    let handle = consumer.pause_handle().unwrap();
    let append = async || log.append(Topic::Bulk, 41, vec![1u8].into()).await.unwrap();
    assert_eq!(append().await, next(&mut consumer).await.offset);
    handle.pause();
    tokio::time::sleep(Duration::from_secs(3)).await;
    append().await;
    assert!(handle.resume().await);
    assert_eq!(append().await, next(&mut consumer).await.offset);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn the_log_keeps_its_guarantees_on_real_kafka() {
    let mut kafka = Kafka::start(1).unwrap();
    let mut settings = KafkaSettings::new(kafka.bootstrap(), "shop");
    // A broker that recovers after a kill on a busy machine takes longer than users would wait.
    settings.timeout = 2 * BOUND;
    assert_eq!(missing_topics(&settings).expect("Kafka answers").len(), Topic::ALL.len());
    assert!(matches!(
        KafkaLog::connect(settings.clone()).map(|log| log.bounds(Topic::Requests, 0)),
        Ok(Err(LogError::NoTopic { .. })) | Err(LogError::NoTopic { .. })
    ));
    let created = create_topics(&settings).expect("topics can be created");
    assert_eq!((created.topics.len(), created.replication), (Topic::ALL.len(), 1));
    assert!(created.warning.is_some(), "one copy is worth a warning");
    assert!(create_topics(&settings).expect("a second time is fine").topics.is_empty());

    let log = KafkaLog::connect(settings).expect("Kafka answers");
    tokio::runtime::Runtime::new().unwrap().block_on(assert_pause_skips_records(&log));
    assert!(!log.is_embedded());
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    runtime.block_on(async {
        let mut live = log.read_from(&[(Topic::Requests, 3, Start::End), (Topic::Chunks, 3, Start::End)]).unwrap();
        for i in 0..100u64 {
            assert_eq!(log.append(Topic::Requests, 3, i.to_string().into()).await.unwrap(), i);
        }
        for i in 0..100 {
            let record = next(&mut live).await;
            assert_eq!((record.topic, record.partition, record.offset), (Topic::Requests, 3, i));
            assert_eq!(record.value, i.to_string());
            assert!(record.append_time_ms > 1_700_000_000_000, "LogAppendTime, not {}", record.append_time_ms);
        }

        // A broker with default limits accepts the largest record. The client rejects a larger one.
        let big = vec![7u8; MAX_RECORD_BYTES];
        assert_eq!(log.append(Topic::Chunks, 3, big.clone().into()).await.unwrap(), 0);
        assert_eq!(next(&mut live).await.value.len(), big.len());
        let too_big = log.append(Topic::Chunks, 3, vec![7u8; MAX_RECORD_BYTES + 1].into()).await;
        assert!(matches!(too_big, Err(LogError::TooLarge { .. })));

        log.trim(Topic::Requests, 3, 40).expect("records can be deleted");
        assert_eq!(log.bounds(Topic::Requests, 3).unwrap(), (40, 100));
        let gone = match log.read_from(&[(Topic::Requests, 3, Start::At(10))]) {
            Err(error) => error,
            Ok(mut consumer) => match tokio::time::timeout(BOUND, consumer.next()).await.expect("an answer in time") {
                Some(Err(error)) => error,
                other => panic!("a trimmed record was read: {other:?}"),
            },
        };
        assert!(matches!(gone, LogError::OutOfRange { offset: 10, first: 40, .. }), "{gone}");
        let mut rest = log.read_from(&[(Topic::Requests, 3, Start::At(40))]).unwrap();
        assert_eq!(next(&mut rest).await.value, "40");
    });

    // The existing producer and consumer resume after the broker is killed and restarted.
    runtime.block_on(async {
        let mut live = log.read_from(&[(Topic::Requests, 5, Start::End)]).unwrap();
        log.append(Topic::Requests, 5, "before".into()).await.unwrap();
        assert_eq!(next(&mut live).await.value, "before");
        kafka.kill(0);
        let during = log.append(Topic::Requests, 5, "during".into());
        tokio::task::block_in_place(|| kafka.restart(0)).expect("Kafka starts again");
        during.await.expect("what was queued in the outage is stored after it");
        log.append(Topic::Requests, 5, "after".into()).await.unwrap();
        assert_eq!(next(&mut live).await.value, "during");
        // After a slow restart, the record "during" may have been sent twice.
        while next(&mut live).await.value != "after" {}
    });
}

/// librdkafka keeps refetching a batch that decompresses beyond its limit, so one small batch from any writer could
/// stall all readers.
#[test]
#[ignore = "needs Apache Kafka"]
fn a_decompression_bomb_does_not_stop_readers() {
    let kafka = Broker::shared_kafka().unwrap();
    let settings =
        KafkaSettings { timeout: 2 * BOUND, ..KafkaSettings::new(kafka.bootstrap(), harness::run::unique_prefix()) };
    create_topics(&settings).expect("topics can be created");
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", kafka.bootstrap())
        .set("compression.codec", "lz4")
        .set("message.max.bytes", "200000000")
        .create()
        .expect("the settings are right");
    let bomb = vec![0u8; 150_000_000];
    let topic = settings.topic_name(Topic::Requests);
    producer.send(BaseRecord::<(), [u8]>::to(&topic).partition(0).payload(&bomb)).expect("the queue has room");
    let _ = producer.flush(BOUND);

    let log = KafkaLog::connect(settings).expect("Kafka answers");
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    runtime.block_on(async {
        log.append(Topic::Requests, 0, "after".into()).await.expect("appended");
        let mut consumer = log.read_from(&[(Topic::Requests, 0, Start::At(0))]).expect("readable");
        assert_eq!(next(&mut consumer).await.value, "after");
    });
}

#[test]
#[ignore = "needs Apache Kafka"]
fn changed_topic_settings_are_detected() {
    let kafka = Broker::shared_kafka().unwrap();
    let settings =
        KafkaSettings { timeout: 2 * BOUND, ..KafkaSettings::new(kafka.bootstrap(), harness::run::unique_prefix()) };
    create_topics(&settings).expect("topics can be created");
    let commands = || {
        let issues = kfs_kafka::admin::audit::check(&settings).expect("Kafka answers");
        Vec::from_iter(issues.into_iter().map(|issue| issue.fix).filter(|fix| fix.contains("--alter")))
    };
    assert_eq!(commands(), Vec::<String>::new());
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", kafka.bootstrap()).create().expect("the settings are right");
    let name = settings.topic_name(Topic::Requests);
    let changed = AlterConfig::new(ResourceSpecifier::Topic(&name))
        .set("compression.type", "producer")
        .set("retention.ms", "20000")
        .set("max.message.bytes", "100000");
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    let outcome = runtime.block_on(admin.alter_configs(&[changed], &AdminOptions::new())).expect("Kafka answers");
    assert!(outcome.iter().all(Result::is_ok), "{outcome:?}");
    let commands = commands();
    // `alter_configs` reset the unlisted settings to Kafka's defaults.
    assert!(commands.iter().all(|command| command.contains(&name)), "{commands:?}");
    for corrected in ["compression.type=uncompressed", "retention.ms=15552000000", "max.message.bytes=1048588"] {
        assert!(commands.iter().any(|command| command.contains(corrected)), "{corrected}: {commands:?}");
    }
}

/// The server logs each reported error, and the topic may stay missing for days.
#[test]
#[ignore = "needs Apache Kafka"]
fn a_deleted_topic_is_reported_once() {
    let kafka = Broker::shared_kafka().unwrap();
    let settings =
        KafkaSettings { timeout: 2 * BOUND, ..KafkaSettings::new(kafka.bootstrap(), harness::run::unique_prefix()) };
    create_topics(&settings).expect("topics can be created");
    let log = KafkaLog::connect(settings.clone()).expect("Kafka answers");
    let mut consumer = log.read_from(&[(Topic::Auth, 0, Start::End)]).expect("readable");
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", kafka.bootstrap()).create().expect("the settings are right");
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    runtime.block_on(async {
        let name = settings.topic_name(Topic::Auth);
        admin.delete_topics(&[&name], &AdminOptions::new()).await.expect("Kafka answers");
        let first = tokio::time::timeout(BOUND, consumer.next()).await.expect("in time").expect("the log goes on");
        assert!(matches!(first, Err(LogError::NoTopic { .. })), "{first:?}");
        let again = tokio::time::timeout(Duration::from_secs(3), consumer.next()).await;
        assert!(again.is_err(), "{again:?}");
    });
}

#[test]
#[ignore = "needs Apache Kafka"]
fn three_brokers_keep_three_copies_and_lose_nothing_with_one_of_them() {
    let mut kafka = Kafka::start(3).unwrap();
    let mut settings = KafkaSettings::new(kafka.bootstrap(), "kfs");
    // The brokers wait about 9 s before they drop a killed replica. A shorter request timeout makes appends retry, so
    // this test sees duplicate records.
    settings.properties.insert("request.timeout.ms".to_owned(), "2000".to_owned());
    settings.timeout = 2 * BOUND;
    let created = create_topics(&settings).expect("topics can be created");
    assert_eq!((created.replication, created.warning), (3, None));
    let log = KafkaLog::connect(settings).expect("Kafka answers");
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    runtime.block_on(async {
        let mut live = log.read_from(&[(Topic::Requests, 0, Start::End), (Topic::Requests, 1, Start::End)]).unwrap();
        let mut acknowledged = BTreeMap::new();
        for value in ["first", "second"] {
            if value == "second" {
                tokio::task::block_in_place(|| kafka.kill(2));
            }
            for partition in 0..2 {
                let offset = log.append(Topic::Requests, partition, value.into()).await.expect("two of three suffice");
                acknowledged.insert((partition, offset), value);
            }
        }
        assert_eq!(acknowledged.len(), 4, "two appends were told the same offset: {acknowledged:?}");
        while !acknowledged.is_empty() {
            let record = next(&mut live).await;
            if let Some(value) = acknowledged.remove(&(record.partition, record.offset)) {
                assert_eq!(record.value, value);
            }
        }
    });
}

/// Uses many clients, because only some query the broker just after it resumes and get an empty broker list.
#[test]
#[ignore = "needs Apache Kafka"]
fn clients_recover_after_a_broker_was_suspended() {
    const LOGS: usize = 40;
    const SLEEPS: u64 = 3;
    let mut kafka = Kafka::start(1).unwrap();
    let mut settings = KafkaSettings::new(kafka.bootstrap(), "shop");
    settings.timeout = Duration::from_secs(10);
    create_topics(&settings).expect("topics can be created");
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    let start_client = |number: usize| {
        let log = KafkaLog::connect(settings.clone()).expect("Kafka answers");
        let partition = number as u32 % Topic::Requests.partitions();
        let mut consumer = log.read_from(&[(Topic::Requests, partition, Start::End)]).expect("readable");
        let done: Arc<[AtomicU64; 2]> = Arc::default();
        let (appended, read) = (Arc::clone(&done), Arc::clone(&done));
        runtime.spawn(async move {
            loop {
                let is_appended = log.append(Topic::Requests, partition, "record".into()).await.is_ok();
                appended[0].fetch_add(u64::from(is_appended), Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
        runtime.spawn(async move {
            while next_in_time(&mut consumer).await.is_some() {
                read[1].fetch_add(1, Ordering::Relaxed);
            }
        });
        done
    };
    let all: Vec<_> = (0..LOGS).map(start_client).collect();
    let done = || all.iter().flat_map(|done| done.iter().map(|count| count.load(Ordering::Relaxed)));
    for sleep in 0..=SLEEPS {
        if sleep > 0 {
            kafka.sleep(0, Duration::from_secs(12));
        }
        let before: Vec<u64> = done().collect();
        let all_progress = || done().zip(&before).all(|(now, before)| now > before + 5).then_some(());
        harness::run::wait_for("everybody to append and to read", BOUND, all_progress).expect("all go on");
    }
}

/// Uses many readers, because few reach the restarted broker before it knows the partition leaders.
#[test]
#[ignore = "needs Apache Kafka"]
fn readers_of_many_partitions_resume_after_a_broker_restart() {
    const CONSUMERS: usize = 60;
    const RESTARTS: u64 = 3;
    let mut kafka = Kafka::start(1).unwrap();
    let mut settings = KafkaSettings::new(kafka.bootstrap(), "shop");
    settings.timeout = 2 * BOUND;
    create_topics(&settings).expect("topics can be created");
    let log = KafkaLog::connect(settings).expect("Kafka answers");
    let partitions = 0..Topic::Chunks.partitions();
    let starts: Vec<_> = partitions.clone().map(|partition| (Topic::Chunks, partition, Start::End)).collect();
    let mut consumers: Vec<Consumer> = (0..CONSUMERS).map(|_| log.read_from(&starts).expect("readable")).collect();
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    for restart in 0..=RESTARTS {
        // Round 0 has no restart, so that every reader is already connected.
        if restart > 0 {
            kafka.kill(0);
            kafka.restart(0).expect("Kafka starts again");
        }
        runtime.block_on(async {
            for partition in partitions.clone() {
                log.append(Topic::Chunks, partition, restart.to_string().into()).await.expect("appended");
            }
            for (number, consumer) in consumers.iter_mut().enumerate() {
                let mut missing: BTreeSet<u32> = partitions.clone().collect();
                while !missing.is_empty() {
                    let Some(record) = next_in_time(consumer).await else {
                        panic!("after restart {restart} tail {number} reads nothing more of {missing:?}");
                    };
                    if record.value == restart.to_string() {
                        missing.remove(&record.partition);
                    }
                }
            }
        });
    }
}
