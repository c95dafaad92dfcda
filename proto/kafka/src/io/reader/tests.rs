//! Tests the consumer with transaction markers, truncation, corruption and outages.

use super::*;
use crate::connection::FetchSize;
use crate::contract_tests::without_children;
use crate::embedded::EmbeddedBroker;
use crate::tests::{TEST_TIMEOUT, assert_threads_end, connected, mocked, next, next_ignoring_outages};
use crate::{KafkaLog, KafkaSettings};
use proto::log::{Log, block_on};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use std::io::{Read, Write};

/// A transaction's commit marker, as a record batch of version 2 (KIP-98).
fn marker() -> Vec<u8> {
    marker_with_codec(0)
}

/// An uncompressed marker whose header names a compression codec; 0 means none.
fn marker_with_codec(codec: u8) -> Vec<u8> {
    let value = [&[0, 0][..], &[0; 4]].concat();
    let key = [0, 0, 0, 1];
    // Lengths are zigzag numbers.
    let mut record = vec![0, 0, 0, 2 * key.len() as u8];
    record.extend(key);
    record.push(2 * value.len() as u8);
    record.extend(value);
    record.push(0);
    record.insert(0, 2 * record.len() as u8);

    // Transactional and control; last offset; two times.
    let mut checksummed = [&[0, 0x30 | codec][..], &[0; 4], &[0; 16]].concat();
    // Producer, its epoch, sequence, count of records.
    checksummed.extend([&[0; 8][..], &[0; 2], &[0xff; 4], &[0, 0, 0, 1]].concat());
    checksummed.extend(record);
    // Leader epoch, version, checksum.
    let batch = [&[0; 4][..], &[2], &crc32c(&checksummed).to_be_bytes(), &checksummed].concat();
    [&[0; 8][..], &(batch.len() as u32).to_be_bytes(), &batch].concat()
}

/// A bitwise CRC-32C.
fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32, _| if crc & 1 == 0 { crc >> 1 } else { crc >> 1 ^ 0x82f6_3b78 };
    !bytes.iter().fold(!0, |crc: u32, byte| (0..8).fold(crc ^ u32::from(*byte), step))
}

/// Appends a raw batch, which no client library allows.
fn produce(broker: &EmbeddedBroker, topic: &str, partition: u32, batch: &[u8]) {
    let text = |text: &str| [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat();
    let request = [
        // The header: `Produce`, version 7, a correlation id and a client id.
        &[0, 0, 0, 7, 0, 0, 0, 1][..],
        &text("test"),
        // No transactional id, `acks=all`, a timeout.
        &[0xff, 0xff, 0xff, 0xff, 0, 0, 0x27, 0x10],
        &[0, 0, 0, 1],
        &text(topic),
        &[0, 0, 0, 1],
        &partition.to_be_bytes(),
        &(batch.len() as u32).to_be_bytes(),
        batch,
    ]
    .concat();
    let mut stream = std::net::TcpStream::connect(broker.bootstrap_servers()).expect("it listens");
    stream.write_all(&(request.len() as u32).to_be_bytes()).expect("it takes it");
    stream.write_all(&request).expect("it takes it");
    stream.read_exact(&mut [0; 8]).expect("it answers");
}

#[test]
fn a_transaction_marker_is_an_empty_record() {
    let broker = EmbeddedBroker::start("t").expect("a broker starts");
    let log = KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "t")).expect("the broker answers");
    let append = |value| block_on(log.append(Topic::Requests, 3, Bytes::from_static(value))).expect("appended");
    append(b"first");
    produce(&broker, "t.requests", 3, &marker());
    produce(&broker, "t.requests", 3, &marker());
    append(b"second");
    produce(&broker, "t.requests", 3, &marker());
    assert_eq!(log.bounds(Topic::Requests, 3).expect("it answers"), (0, 5));

    let expected: [&[u8]; 5] = [b"first", b"", b"", b"second", b""];
    // Starts at the beginning and at each marker, including the one that ends the partition.
    for from in [0, 1, 2, 4] {
        let mut records = log.read_from(&[(Topic::Requests, 3, Start::At(from))]).expect("readable");
        for (offset, value) in (0..).zip(expected).skip(from as usize) {
            let record = records.blocking_next().expect("it does not end").expect("no trouble");
            assert_eq!((record.offset, &record.value[..]), (offset, value));
        }
        assert_at_end(&mut records);
    }
}

/// A corrupt batch must not be skipped: Kafka's copy may be intact, and other consumers may have read it.
fn assert_not_read_past(damaged: &[u8]) {
    let (broker, log) = connected();
    let append = |value| block_on(log.append(Topic::Requests, 3, Bytes::from_static(value))).expect("appended");
    append(b"first");
    produce(&broker, "t.requests", 3, damaged);
    append(b"second");
    let mut records = log.read_from(&[(Topic::Requests, 3, Start::At(0))]).expect("readable");
    let record = next(&mut records).expect("no trouble");
    assert_eq!((record.offset, &record.value[..]), (0, &b"first"[..]));
    for _ in 0..2 {
        let error = next(&mut records).expect_err("the next one is damaged");
        assert!(matches!(error, LogError::Damaged { .. }), "{error}");
    }
}

#[test]
fn a_corrupt_record_is_not_skipped() {
    let mut damaged = marker();
    *damaged.last_mut().expect("not empty") ^= 1;
    assert_not_read_past(&damaged);
}

#[test]
fn a_batch_with_a_corrupt_version_is_not_skipped() {
    let (broker, log) = connected();
    let mut damaged = marker();
    // The batch's base offset and version.
    (damaged[7], damaged[16]) = (1, 3);
    // The mock broker counts only the first batch of a request, so the next request gets the damaged batch's offset.
    produce(&broker, "t.requests", 3, &[marker(), damaged].concat());
    produce(&broker, "t.requests", 3, &marker());
    block_on(log.append(Topic::Requests, 3, Bytes::from_static(b"behind"))).expect("appended");
    let mut records = log.read_from(&[(Topic::Requests, 3, Start::At(0))]).expect("readable");
    let error = loop {
        match next(&mut records) {
            Ok(record) => assert_eq!(record.offset, 0),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, LogError::Damaged { .. }), "{error}");
}

#[test]
fn a_batch_that_fails_to_decompress_is_not_skipped() {
    const SNAPPY: u8 = 2;
    assert_not_read_past(&marker_with_codec(SNAPPY));
}

fn assert_at_end(records: &mut Consumer) {
    std::thread::sleep(3 * POLL_TIMEOUT);
    assert!(records.try_next().is_none());
}

/// A reader of partitions 0 to 2 whose partition 1 has stalled. It checks for stalls every second.
fn stalled_reader(log: &KafkaLog) -> Reader {
    let starts = [0, 1, 2].map(|partition| (Topic::Requests, partition, Start::At(0)));
    let mut reader = reader(&log.cluster, &log.spares, &starts).expect("readable");
    reader.stall_check_interval = Duration::from_secs(1);
    // A paused partition is as silent as one that librdkafka has stopped by itself.
    let mut forgotten = TopicPartitionList::new();
    forgotten.add_partition(log.cluster.name(Topic::Requests), 1);
    reader.consumer.pause(&forgotten).expect("it can pause");
    reader
}

#[test]
fn a_stalled_partition_resumes() {
    let (_broker, log) = connected();
    let mut records = Consumer::polled(Box::new(stalled_reader(&log)));
    for (partition, value) in [(1, "first"), (1, "second"), (0, "other")] {
        block_on(log.append(Topic::Requests, partition, Bytes::from(value))).expect("appended");
    }
    let mut read = Vec::new();
    while read.len() < 3 {
        let record = records.blocking_next().expect("it does not end").expect("no trouble");
        read.push((record.partition, String::from_utf8(record.value.to_vec()).expect("text")));
    }
    // Partitions have no order among them.
    read.sort_by_key(|(partition, _)| *partition);
    assert_eq!(read, [(0, "other".into()), (1, "first".into()), (1, "second".into())]);
}

#[test]
fn steady_records_of_one_partition_hide_nothing_of_the_others() {
    let (broker, log) = connected();
    let mut records = Consumer::polled(Box::new(stalled_reader(&log)));
    let append = |partition| block_on(log.append(Topic::Requests, partition, Bytes::new())).expect("appended");
    append(1);
    produce(&broker, "t.requests", 2, &marker());
    let deadline = Instant::now() + TEST_TIMEOUT;
    let mut awaited = vec![1, 2];
    while !awaited.is_empty() {
        assert!(Instant::now() < deadline, "nothing has come of {awaited:?}");
        // Awaiting the acknowledgement could take long enough for the consumer to become idle.
        drop(log.append(Topic::Requests, 0, Bytes::new()));
        std::thread::sleep(Duration::from_millis(10));
        while let Some(item) = records.try_next() {
            let record = item.expect("no trouble");
            awaited.retain(|partition| *partition != record.partition);
        }
    }
}

/// Simulates a recreated topic, for which librdkafka delivers neither records nor errors.
#[test]
fn truncation_of_a_stalled_partition_is_reported() {
    let (_broker, log) = connected();
    let mut reader = stalled_reader(&log);
    reader.next.insert((Topic::Requests, 1), Position { offset: 5, last: None, is_verifying: false });
    let cut = next(&mut Consumer::polled(Box::new(reader))).expect_err("there is no offset 5");
    assert!(matches!(cut, LogError::OutOfRange { partition: 1, offset: 5, next: 0, .. }), "{cut}");
}

#[test]
fn a_consumer_survives_an_outage_during_its_bounds_check() {
    let (broker, log) = mocked();
    let mut reader = reader(&log.cluster, &log.spares, &[(Topic::Requests, 0, Start::At(0))]).expect("readable");
    let with_short_timeout = KafkaSettings { timeout: Duration::from_secs(2), ..log.cluster.settings.clone() };
    reader.cluster = Arc::new(Cluster { embedded: true, ..Cluster::new(with_short_timeout) });
    let not_leader = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION;
    broker.request_errors(RDKafkaApiKey::ListOffsets, &[not_leader; 1000]);
    reader.next.insert((Topic::Requests, 0), Position { offset: 5, last: None, is_verifying: false });
    reader.assign().expect("it can be assigned");
    let mut records = Consumer::polled(Box::new(reader));
    let outage = next(&mut records).expect_err("nobody tells the offsets");
    assert!(matches!(outage, LogError::Unreachable { .. }), "{outage}");
    broker.clear_request_errors(RDKafkaApiKey::ListOffsets);
    let cut = next_ignoring_outages(&mut records).expect_err("there is no offset 5");
    assert!(matches!(cut, LogError::OutOfRange { offset: 5, next: 0, .. }), "{cut}");
}

/// A client queues an error for each failed connection, and records wait behind those errors.
#[test]
fn queued_errors_of_a_past_outage_delay_no_record() {
    let (broker, log) = mocked();
    let mut reader = reader(&log.cluster, &log.spares, &[(Topic::Requests, 0, Start::At(0))]).expect("readable");
    // Frequent attempts queue as many errors as a long outage does.
    let mut eager = log.cluster.settings.clone();
    eager.properties.insert("reconnect.backoff.ms".to_owned(), "50".to_owned());
    reader.cluster = Arc::new(Cluster { embedded: true, ..Cluster::new(eager) });
    reader.stall_check_interval = TEST_TIMEOUT;
    without_children(|| broker.broker_down(1)).expect("it is a broker");
    assert!(reader.open_another(&mut Unused).is_continue());
    // The client is not polled, as happens while a sink is busy or a leader query runs.
    std::thread::sleep(Duration::from_secs(8));
    broker.broker_up(1).expect("it is a broker");
    block_on(log.append(Topic::Requests, 0, Bytes::from_static(b"after"))).expect("appended");
    assert!(reader.has_leaders(TEST_TIMEOUT));
    reader.assign().expect("it can be assigned");
    // A real broker delays a query behind the waiting fetch.
    broker.broker_round_trip_time(1, Duration::from_millis(300)).expect("it is a broker");
    let record = next_ignoring_outages(&mut Consumer::polled(Box::new(reader))).expect("no trouble");
    assert_eq!(record.value, "after");
}

fn profile(topic: Topic) -> Profile {
    Profile::of(&Cluster::new(KafkaSettings::new("127.0.0.1:1", "t")), &[(topic, 0, Start::End)])
}

#[test]
fn a_consumer_with_small_fetches_reads_the_largest_record_on_one_connection() {
    let (_broker, log) = connected();
    block_on(log.append(Topic::Bulk, 0, vec![7; proto::log::MAX_RECORD_BYTES].into())).expect("appended");
    let (consumer, _) = open(&log.cluster, profile(Topic::Bulk).with_fetch_size(FetchSize::Small)).expect("opens");
    consumer.start("t.bulk", 0, 0).expect("starts");
    assert_eq!(
        consumer.poll(TEST_TIMEOUT).expect("in time").expect("a record").payload_len(),
        proto::log::MAX_RECORD_BYTES
    );
    assert!(consumer.sockets().take_traffic().received_bytes > proto::log::MAX_RECORD_BYTES as u64);
    // The bootstrap connection closes in the background.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(consumer.sockets().take_traffic().ready, 1);
}

struct Unused;

impl Sink for Unused {
    fn take(&mut self, item: Result<Record, LogError>) -> ControlFlow<()> {
        panic!("nothing is read, but there is {item:?}");
    }

    fn rest(&mut self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

#[test]
fn a_stall_check_without_a_reply_neither_blocks_nor_leaks() {
    let (broker, log) = connected();
    let mut reader = reader(&log.cluster, &log.spares, &[(Topic::Requests, 0, Start::End)]).expect("readable");
    reader.stall_check_interval = Duration::ZERO;
    broker.round_trip(10 * TEST_TIMEOUT).expect("it can be slow");
    // A blocking check would time out and replace the consumer, which returns `Break` for a dropped stream.
    let (_, dropped) = watch::channel(());
    for _ in 0..3 {
        assert!(reader.check_for_stall(&mut Unused, &dropped).is_continue());
    }
    drop(reader);
    assert_threads_end(&log, TEST_TIMEOUT);
}

#[test]
fn a_stalled_bulk_consumer_is_replaced_with_the_default_settings() {
    let (_broker, log) = connected();
    let reader = reader(&log.cluster, &log.spares, &[(Topic::Chunks, 0, Start::At(0))]).expect("readable");
    let mut forgotten = TopicPartitionList::new();
    forgotten.add_partition(log.cluster.name(Topic::Chunks), 0);
    reader.consumer.pause(&forgotten).expect("it can pause");
    block_on(log.append(Topic::Chunks, 0, Bytes::from_static(b"stalled"))).expect("appended");
    assert_eq!(next(&mut Consumer::polled(Box::new(reader))).expect("no trouble").value, "stalled");
}

/// Load can only slow the attempts down, so it cannot fail this test.
#[test]
fn a_consumer_without_a_broker_spaces_its_connections() {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
    let mut settings = KafkaSettings::new(listener.local_addr().expect("bound").to_string(), "t");
    let began = Instant::now();
    let (consumer, _) = open(&Cluster::new(settings.clone()), profile(Topic::Requests)).expect("opens");
    let refusing = std::thread::spawn(move || listener.incoming().take(10).for_each(drop));
    while !refusing.is_finished() {
        assert!(consumer.fetch_metadata(None, POLL_TIMEOUT).is_err());
    }
    assert!(began.elapsed() >= Duration::from_millis(1500), "10 connections in {:?}", began.elapsed());

    settings.properties.insert("reconnect.backoff.max.ms".to_owned(), "100".to_owned());
    assert!(open(&Cluster::new(settings), profile(Topic::Requests)).is_ok(), "a lower maximum stays valid");
}

#[test]
fn a_long_poll_times_out_as_soon_as_any_other_fetch() {
    let mut cluster = Cluster::new(KafkaSettings::new("127.0.0.1:1", "t"));
    let waits = |cluster: &Cluster, topic: Topic| {
        let config = config(cluster, Profile::of(cluster, &[(topic, 0, Start::End)]));
        let ms = |key: &str| config.get(key).unwrap().parse::<u32>().unwrap();
        (ms("fetch.wait.max.ms"), ms("fetch.wait.max.ms") + ms("socket.timeout.ms"))
    };
    assert_eq!([waits(&cluster, Topic::Replies), waits(&cluster, Topic::Requests)], [(2500, 10_500), (500, 10_500)]);
    cluster.settings.properties.insert("socket.timeout.ms".into(), "2000".into());
    assert_eq!(waits(&cluster, Topic::Replies), (500, 2500));
}

#[test]
fn a_stall_check_outwaits_the_fetch_in_flight() {
    for given in [None, Some("60000")] {
        let mut settings = KafkaSettings::new("127.0.0.1:1", "t");
        settings.properties.extend(given.map(|ms| ("socket.timeout.ms".to_owned(), ms.to_owned())));
        let cluster = Cluster::new(settings);
        let large = [Topic::Requests, Topic::Bulk, Topic::Replies].map(profile);
        for profile in large.into_iter().chain(large.map(|large| large.with_fetch_size(FetchSize::Small))) {
            let socket_ms = config(&cluster, profile).get("socket.timeout.ms").unwrap().parse().unwrap();
            assert!(stall_check_timeout(&cluster, profile) > Duration::from_millis(socket_ms) + profile.fetch_wait());
        }
    }
}

#[test]
fn a_resumed_consumer_skips_the_records_of_a_long_pause() {
    let (_broker, log) = connected();
    let append = |value| block_on(log.append(Topic::Bulk, 1, Bytes::from_static(value))).expect("appended");
    let mut records = log.read_from(&[(Topic::Bulk, 1, Start::End)]).expect("readable");
    let handle = records.pause_handle().expect("a Kafka tail can pause");
    handle.pause();
    assert!(records.try_next().is_none());
    append(b"foreign");
    std::thread::sleep(Duration::from_secs(3));
    // The later pauses are short.
    for _ in 0..3 {
        assert!(block_on(handle.resume()));
        let offset = append(b"own");
        assert_eq!(next(&mut records).expect("no trouble").offset, offset);
        handle.pause();
    }
    drop(records);
    assert_threads_end(&log, TEST_TIMEOUT);
    assert!(!block_on(handle.resume()));
}
