//! A proxy that gives the mock cluster long polling.
//!
//! The mock cluster cannot wake a waiting fetch, so consumers poll it every millisecond. The proxy holds a fetch that
//! repeats the previous one's offsets until a record has been produced.

use bytes::Buf;
use kfs_base::mutex::lock;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// The only version of `Fetch` that is parsed. Others pass without delay.
pub(super) const FETCH_VERSION: i16 = 11;
const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
/// Requests behind a held fetch wait too, and consumers give a metadata request one second.
const MAX_HOLD: Duration = Duration::from_millis(800);
const MAX_REQUEST_BYTES: usize = 16 << 20;
const MAX_CONNECTIONS: usize = 512;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Stops accepting when dropped. Its connections end with the mock cluster's.
pub(super) struct LongPoll {
    address: SocketAddr,
    stop: Arc<AtomicBool>,
}

/// Counts replies to producers.
#[derive(Default)]
struct Produced {
    count: Mutex<u64>,
    changed: Condvar,
}

struct Connection {
    client: TcpStream,
    broker: TcpStream,
    is_producer: AtomicBool,
    produced: Arc<Produced>,
}

/// The topics, partitions and offsets of a fetch.
type Offsets = BTreeSet<(Vec<u8>, i32, i64)>;

impl LongPoll {
    pub fn start(broker: String) -> io::Result<LongPoll> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let proxy = LongPoll { address: listener.local_addr()?, stop: Arc::default() };
        let (stop, produced) = (proxy.stop.clone(), Arc::new(Produced::default()));
        spawn(move || {
            for client in listener.incoming().take_while(|_| !stop.load(Ordering::Acquire)) {
                // Each connection holds one reference.
                if Arc::strong_count(&produced) <= MAX_CONNECTIONS
                    && let Err(error) = client.and_then(|client| Connection::start(client, &broker, produced.clone()))
                {
                    tracing::warn!("the embedded broker cannot accept a connection: {error}");
                    std::thread::sleep(ACCEPT_BACKOFF);
                }
            }
        })?;
        Ok(proxy)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for LongPoll {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // Wakes the accepting thread.
        let _ = TcpStream::connect(self.address);
    }
}

impl Connection {
    fn start(client: TcpStream, broker: &str, produced: Arc<Produced>) -> io::Result<()> {
        let broker = TcpStream::connect(broker)?;
        [&client, &broker].into_iter().try_for_each(|stream| stream.set_nodelay(true))?;
        let connection = Arc::new(Connection { client, broker, is_producer: AtomicBool::new(false), produced });
        [Connection::forward_requests, Connection::forward_replies].into_iter().try_for_each(|forward| {
            let shared = connection.clone();
            let run = move || {
                // The client learns of any error from the closed connection.
                let _ = forward(&shared);
                shared.close();
            };
            spawn(run).inspect_err(|_| connection.close())
        })
    }

    fn forward_requests(&self) -> io::Result<()> {
        let (mut last_offsets, mut last_count) = (None, 0);
        loop {
            let mut size = [0; 4];
            (&self.client).read_exact(&mut size)?;
            let bytes = u32::from_be_bytes(size) as usize;
            if bytes > MAX_REQUEST_BYTES {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let mut request = vec![0; size.len() + bytes];
            let (prefix, body) = request.split_at_mut(size.len());
            prefix.copy_from_slice(&size);
            (&self.client).read_exact(body)?;
            if body.starts_with(&PRODUCE.to_be_bytes()) {
                self.is_producer.store(true, Ordering::Release);
            } else if let offsets @ Some(_) = fetch_offsets(body) {
                let hold = if offsets == last_offsets { MAX_HOLD } else { Duration::ZERO };
                (last_count, last_offsets) = (self.produced.wait_beyond(last_count, hold), offsets);
            }
            (&self.broker).write_all(&request)?;
        }
    }

    fn forward_replies(&self) -> io::Result<()> {
        let mut buffer = vec![0; 256 << 10];
        while let bytes @ 1.. = (&self.broker).read(&mut buffer)? {
            if self.is_producer.load(Ordering::Acquire) {
                *lock(&self.produced.count) += 1;
                self.produced.changed.notify_all();
            }
            (&self.client).write_all(&buffer[..bytes])?;
        }
        Ok(())
    }

    fn close(&self) {
        for stream in [&self.client, &self.broker] {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Produced {
    /// Returns the count once it differs from `seen`, or after `timeout`.
    fn wait_beyond(&self, seen: u64, timeout: Duration) -> u64 {
        let count = lock(&self.count);
        let waited = self.changed.wait_timeout_while(count, timeout, |count| *count == seen);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name("kfs-long-poll".to_owned()).spawn(work).map(drop)
}

fn fetch_offsets(mut request: &[u8]) -> Option<Offsets> {
    let request = &mut request;
    if (request.try_get_i16().ok()?, request.try_get_i16().ok()?) != (FETCH, FETCH_VERSION) {
        return None;
    }
    let _correlation_id = request.try_get_i32().ok()?;
    let _client_id = string(request)?;
    // The replica id, three limits, the isolation level and the fetch session.
    request.split_off(..25)?;
    let mut offsets = Offsets::new();
    for _ in 0..request.try_get_i32().ok()? {
        let topic = string(request).filter(|topic| topic.len() <= usize::from(u8::MAX))?;
        for _ in 0..request.try_get_i32().ok()? {
            let mut entry = request.split_off(..28)?;
            let (partition, _leader_epoch, offset) = (entry.get_i32(), entry.get_i32(), entry.get_i64());
            offsets.insert((topic.to_vec(), partition, offset));
        }
    }
    Some(offsets)
}

/// A null string reads as empty.
fn string<'a>(request: &mut &'a [u8]) -> Option<&'a [u8]> {
    let bytes = request.try_get_i16().ok()?.max(0);
    request.split_off(..bytes as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embedded::EmbeddedBroker;
    use crate::{KafkaLog, KafkaSettings};
    use proto::log::{Log, Start, Topic};
    use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
    use rdkafka::{ClientConfig, ClientContext, Offset, Statistics, TopicPartitionList};
    use std::sync::atomic::AtomicI64;
    use std::time::Instant;

    #[derive(Default)]
    struct Fetches(AtomicI64);

    impl ConsumerContext for Fetches {}

    impl ClientContext for Fetches {
        fn stats(&self, statistics: Statistics) {
            let sent = statistics.brokers.values().filter_map(|broker| broker.req.get("Fetch")).sum();
            self.0.store(sent, Ordering::Relaxed);
        }
    }

    #[test]
    fn an_idle_consumer_fetches_once_per_hold() {
        let broker = EmbeddedBroker::start_long_polling("kfs").unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", broker.bootstrap_servers()).set("group.id", "test");
        config.set("fetch.wait.max.ms", "1").set("statistics.interval.ms", "100");
        let consumer: BaseConsumer<Fetches> = config.create_with_context(Fetches::default()).unwrap();
        let mut partitions = TopicPartitionList::new();
        (0..2).try_for_each(|number| partitions.add_partition_offset("kfs.reads", number, Offset::Offset(0))).unwrap();
        consumer.assign(&partitions).unwrap();
        let started = Instant::now();
        while consumer.context().0.load(Ordering::Relaxed) < 8 {
            assert!(consumer.poll(Duration::from_millis(20)).is_none() && started.elapsed() < Duration::from_secs(60));
        }
        assert!(started.elapsed() >= 3 * MAX_HOLD);
    }

    #[tokio::test]
    async fn old_and_new_records_arrive_in_order() {
        let broker = EmbeddedBroker::start_long_polling("kfs").unwrap();
        let log = KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "kfs")).unwrap();
        assert!(log.is_embedded());
        let append = |number: u8| log.append(Topic::Requests, 1, vec![number].into());
        for number in 0..10 {
            append(number).await.unwrap();
        }
        let mut consumer = log.read_from(&[(Topic::Requests, 1, Start::At(0))]).unwrap();
        for number in 0..100 {
            assert_eq!(consumer.next().await.unwrap().unwrap().value, [number][..]);
            append(number + 10).await.unwrap();
        }
    }
}
