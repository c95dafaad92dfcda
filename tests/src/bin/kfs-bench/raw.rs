//! The raw Kafka baseline: round trips through two topics and an echo thread, and throughput with 512 KiB records. The
//! settings minimise round-trip time, so that the baseline does not flatter kfs. librdkafka does the work, and is
//! optimised in debug builds too.

use anyhow::{Context, Result, bail, ensure};
use harness::tree::Random;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const PING: &str = "raw.ping";
const PONG: &str = "raw.pong";
const BULK: &str = "raw.bulk";
/// About the size of a sealed getattr request or reply.
const SMALL_BYTES: usize = 200;
const BULK_BYTES: usize = 512 << 10;
/// An idempotent producer's limit. With more records queued, librdkafka's thread spins and takes a core from the broker.
const BULK_IN_FLIGHT: i32 = 5;
/// The longest that a record may take before the measurement is given up.
const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Raw {
    bootstrap: String,
    stop: Arc<AtomicBool>,
    echo: Option<std::thread::JoinHandle<Result<()>>>,
}

fn config(bootstrap: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap).set("socket.nagle.disable", "true");
    config
}

fn producer(bootstrap: &str, acks: &str) -> Result<BaseProducer> {
    let mut config = config(bootstrap);
    config
        .set("linger.ms", "0")
        .set("acks", acks)
        .set("enable.idempotence", if acks == "all" { "true" } else { "false" });
    config.set("queue.buffering.max.kbytes", "131072").set("queue.buffering.max.messages", "100000");
    config.create().context("start a raw producer")
}

fn consumer(bootstrap: &str, topic: &str, from: Offset) -> Result<BaseConsumer> {
    let mut config = config(bootstrap);
    config.set("group.id", "raw-unused").set("enable.auto.commit", "false").set("auto.offset.reset", "error");
    config.set("fetch.wait.max.ms", "500").set("fetch.queue.backoff.ms", "1").set("fetch.error.backoff.ms", "50");
    let consumer: BaseConsumer = config.create().context("start a raw consumer")?;
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(topic, 0, from)?;
    consumer.assign(&list)?;
    Ok(consumer)
}

/// The offset of the next record, known before anything is sent.
fn end(consumer: &BaseConsumer, topic: &str) -> Result<Offset> {
    // A topic made just now has no leader for a moment.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match consumer.fetch_watermarks(topic, 0, TIMEOUT) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            marks => return Ok(Offset::Offset(marks?.1)),
        }
    }
}

fn at_end(bootstrap: &str, topic: &str) -> Result<BaseConsumer> {
    let client: BaseConsumer = config(bootstrap).set("group.id", "raw-unused").create()?;
    consumer(bootstrap, topic, end(&client, topic)?)
}

fn send(producer: &BaseProducer, topic: &str, value: &[u8]) -> Result<()> {
    let mut record = BaseRecord::<(), [u8]>::to(topic).partition(0).payload(value);
    loop {
        match producer.send(record) {
            Ok(()) => return Ok(()),
            Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), back)) => {
                record = back;
                producer.poll(Duration::from_millis(1));
            }
            Err((error, _)) => return Err(error).context("send a raw record"),
        }
    }
}

impl Raw {
    pub fn start(bootstrap: &str) -> Result<Raw> {
        let admin: AdminClient<DefaultClientContext> = config(bootstrap).create()?;
        let topics = [PING, PONG, BULK].map(|name| NewTopic::new(name, 1, TopicReplication::Fixed(1)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for created in runtime.block_on(admin.create_topics(&topics, &AdminOptions::new()))? {
            created.map_err(|(name, code)| anyhow::anyhow!("create {name}: {code}"))?;
        }
        let stop = Arc::new(AtomicBool::new(false));
        let echo = {
            let (bootstrap, stop) = (bootstrap.to_owned(), Arc::clone(&stop));
            let requests = at_end(&bootstrap, PING)?;
            std::thread::Builder::new().name("echo".to_owned()).spawn(move || echo(&bootstrap, &requests, &stop))?
        };
        Ok(Raw { bootstrap: bootstrap.to_owned(), stop, echo: Some(echo) })
    }

    /// Median round trip of `count`, one at a time, in milliseconds.
    pub fn round_trip(&self, count: usize) -> Result<f64> {
        self.round_trip_from(&self.bootstrap, count)
    }

    /// Like [`Raw::round_trip`], through another listener of the broker.
    pub fn round_trip_from(&self, bootstrap: &str, count: usize) -> Result<f64> {
        let (client, replies) = (producer(bootstrap, "all")?, at_end(bootstrap, PONG)?);
        let skipped = count.min(100);
        let value = Random::new(1).bytes(SMALL_BYTES);
        let mut times = Vec::with_capacity(count);
        for i in 0..count + skipped {
            let start = Instant::now();
            send(&client, PING, &value)?;
            next(&replies)?;
            // The first round trips include connection setup.
            if i >= skipped {
                times.push(start.elapsed().as_secs_f64() * 1000.0);
            }
        }
        Ok(super::median(times))
    }

    /// Median time until a record of `bytes` that nobody reads is acknowledged, in milliseconds: no fsync can take less.
    pub fn acknowledged(&self, count: usize, bytes: usize) -> Result<f64> {
        let (writing, value) = (producer(&self.bootstrap, "all")?, Random::new(1).bytes(bytes));
        let once = |_| {
            let start = Instant::now();
            send(&writing, BULK, &value)?;
            while writing.in_flight_count() > 0 {
                ensure!(start.elapsed() < TIMEOUT, "a raw record was not acknowledged within {TIMEOUT:?}");
                // A poll that waits does so for whole milliseconds.
                writing.poll(Duration::ZERO);
                std::thread::yield_now();
            }
            Ok(start.elapsed().as_secs_f64() * 1000.0)
        };
        Ok(super::median((0..count).map(once).collect::<Result<Vec<_>>>()?))
    }

    /// Round trips a second with `window` in flight.
    pub fn pipelined(&self, count: usize, window: usize) -> Result<f64> {
        let (client, replies) = (producer(&self.bootstrap, "all")?, at_end(&self.bootstrap, PONG)?);
        let value = Random::new(1).bytes(SMALL_BYTES);
        for _ in 0..10 {
            send(&client, PING, &value)?;
            next(&replies)?;
        }
        let start = Instant::now();
        let (mut sent, mut received) = (0, 0);
        while received < count {
            while sent < count && sent - received < window {
                send(&client, PING, &value)?;
                sent += 1;
            }
            next(&replies)?;
            received += 1;
        }
        Ok(count as f64 / start.elapsed().as_secs_f64())
    }

    /// MB/s at which `mib` MiB pass, in records of 512 KiB that do not compress: produced,
    /// acknowledged and consumed at the same time.
    pub fn bulk(&self, mib: usize) -> Result<f64> {
        let records = (mib << 20) / BULK_BYTES;
        let megabytes = (records * BULK_BYTES) as f64 / 1e6;
        let reading = at_end(&self.bootstrap, BULK)?;
        let writing = producer(&self.bootstrap, "all")?;
        let mut random = Random::new(2);
        let values: Vec<Vec<u8>> = (0..16).map(|_| random.bytes(BULK_BYTES)).collect();
        let start = Instant::now();
        std::thread::scope(|scope| {
            let read = scope.spawn(|| (0..records).try_for_each(|_| next(&reading).map(drop)));
            for i in 0..records {
                send(&writing, BULK, &values[i % values.len()])?;
                wait_for_deliveries(&writing, BULK_IN_FLIGHT - 1)?;
            }
            wait_for_deliveries(&writing, 0)?;
            read.join().expect("no thread panics")
        })?;
        Ok(megabytes / start.elapsed().as_secs_f64())
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(Ok(Err(error))) = self.echo.take().map(std::thread::JoinHandle::join) {
            eprintln!("kfs-bench: the echo failed: {error:#}");
        }
    }
}

/// Waits until at most `most` records are unacknowledged. `flush` and short polls would spin.
fn wait_for_deliveries(producer: &BaseProducer, most: i32) -> Result<()> {
    let start = Instant::now();
    producer.poll(Duration::ZERO);
    while producer.in_flight_count() > most {
        ensure!(start.elapsed() < TIMEOUT, "a raw record was not acknowledged within {TIMEOUT:?}");
        std::thread::sleep(Duration::from_micros(300));
        producer.poll(Duration::ZERO);
    }
    Ok(())
}

/// Waits for the next record and returns its length.
fn next(consumer: &BaseConsumer) -> Result<usize> {
    let start = Instant::now();
    loop {
        match consumer.poll(Duration::from_millis(500)) {
            Some(Ok(message)) => return Ok(message.payload().map_or(0, <[u8]>::len)),
            Some(Err(error)) => return Err(error).context("read a raw record"),
            None if start.elapsed() > TIMEOUT => bail!("a raw record did not come within {TIMEOUT:?}"),
            None => {}
        }
    }
}

fn echo(bootstrap: &str, requests: &BaseConsumer, stop: &AtomicBool) -> Result<()> {
    let responder = producer(bootstrap, "1")?;
    while !stop.load(Ordering::Relaxed) {
        if let Some(message) = requests.poll(Duration::from_millis(100)) {
            let message = message.context("read a raw request")?;
            send(&responder, PONG, message.payload().unwrap_or_default())?;
            // Drains delivery reports without blocking.
            responder.poll(Duration::ZERO);
        }
    }
    Ok(())
}
