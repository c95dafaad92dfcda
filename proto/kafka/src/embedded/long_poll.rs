//! A proxy that gives the mock cluster long polling.
//!
//! The mock cluster cannot wake a waiting fetch, so consumers poll it every millisecond. The proxy learns where each
//! partition ends from the producers' traffic, and holds a fetch until one of its partitions has a record for it.

use super::wire::{self, Position, Request};
use kfs_base::mutex::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::cmp;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A consumer cannot add a partition to its fetch during a hold. With Kafka, it waits as long.
const MAX_HOLD: Duration = Duration::from_millis(500);
const MAX_CONNECTIONS: usize = 512;
/// Beyond this many unanswered requests of a producer, the oldest is forgotten. Its consumers then wait out their hold.
const MAX_APPENDS: usize = 4096;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Stops accepting when dropped. Its connections end with the mock cluster's.
pub(super) struct LongPoll {
    address: SocketAddr,
    stop: Arc<AtomicBool>,
}

struct Connection {
    client: TcpStream,
    broker: TcpStream,
    /// The producer's unanswered requests, oldest first.
    appends: Mutex<VecDeque<wire::Append>>,
    fetches: Arc<Mutex<Fetches>>,
}

/// The fetches that wait for records, at most one per connection.
#[derive(Default)]
struct Fetches {
    /// The offset of each partition's next record, by topic and partition.
    ends: BTreeMap<String, BTreeMap<i32, i64>>,
    held: Vec<Held>,
}

struct Held {
    connection: Arc<Connection>,
    frame: Vec<u8>,
    positions: Vec<Position>,
    /// Whether the connection's previous fetch had other offsets.
    has_moved: bool,
}

impl LongPoll {
    pub fn start(broker: String) -> io::Result<LongPoll> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let proxy = LongPoll { address: listener.local_addr()?, stop: Arc::default() };
        let stop = proxy.stop.clone();
        let fetches = Arc::new(Mutex::new(Fetches::default()));
        spawn(move || {
            for client in listener.incoming().take_while(|_| !stop.load(Ordering::Acquire)) {
                // Each connection holds one reference.
                if Arc::strong_count(&fetches) <= MAX_CONNECTIONS
                    && let Err(error) = client.and_then(|client| Connection::start(client, &broker, fetches.clone()))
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
    fn start(client: TcpStream, broker: &str, fetches: Arc<Mutex<Fetches>>) -> io::Result<()> {
        let broker = TcpStream::connect(broker)?;
        [&client, &broker].into_iter().try_for_each(|stream| stream.set_nodelay(true))?;
        let connection = Arc::new(Connection { client, broker, appends: Mutex::default(), fetches });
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

    fn forward_requests(self: &Arc<Self>) -> io::Result<()> {
        let mut requests = BufReader::new(&self.client);
        let mut last_sum = 0;
        loop {
            let frame = wire::read_frame(&mut requests)?;
            match wire::request(&frame) {
                Some(Request::Fetch(positions)) if requests.buffer().is_empty() => {
                    let sum = positions.iter().map(|position| position.offset).fold(0, i64::wrapping_add);
                    self.hold(Held { connection: self.clone(), frame, positions, has_moved: sum != last_sum })?;
                    last_sum = sum;
                    continue;
                }
                Some(Request::Produce(append)) => {
                    let mut appends = lock(&self.appends);
                    if appends.len() == MAX_APPENDS {
                        appends.pop_front();
                    }
                    appends.push_back(append);
                }
                _ => {}
            }
            (&self.broker).write_all(&frame)?;
        }
    }

    /// Sends the fetch on when it can return a record, when the client sends more, or after [`MAX_HOLD`].
    fn hold(self: &Arc<Self>, fetch: Held) -> io::Result<()> {
        let timeout = Timespec::try_from(MAX_HOLD).map_err(io::Error::other)?;
        lock(&self.fetches).add(fetch);
        // A signal only ends the hold early.
        let _ = poll(&mut [PollFd::new(&self.client, PollFlags::IN)], Some(&timeout));
        lock(&self.fetches).release(|held| Arc::ptr_eq(&held.connection, self));
        Ok(())
    }

    fn forward_replies(self: &Arc<Self>) -> io::Result<()> {
        let mut replies = BufReader::new(&self.broker);
        loop {
            let frame = wire::read_frame(&mut replies)?;
            let answered = lock(&self.appends).pop_front_if(|append| append.is_answered_by(&frame));
            for end in answered.and_then(|append| append.ends(&frame)).unwrap_or_default() {
                lock(&self.fetches).advance(end);
            }
            (&self.client).write_all(&frame)?;
        }
    }

    fn close(&self) {
        for stream in [&self.client, &self.broker] {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Fetches {
    fn add(&mut self, fetch: Held) {
        let may_have_records = |position: &Position| match position.offset.cmp(&self.end_of(position)) {
            cmp::Ordering::Less => true,
            cmp::Ordering::Equal => false,
            // The proxy has missed a reply, because a producer left before it. More records may follow.
            cmp::Ordering::Greater => fetch.has_moved,
        };
        if fetch.positions.iter().any(may_have_records) {
            fetch.send();
        } else {
            self.held.push(fetch);
        }
    }

    fn end_of(&self, position: &Position) -> i64 {
        let topic = self.ends.get(&*position.topic);
        topic.and_then(|ends| ends.get(&position.partition)).copied().unwrap_or(0)
    }

    fn advance(&mut self, end: Position) {
        let known = self.ends.entry(end.topic.to_string()).or_default().entry(end.partition).or_default();
        // Two producers' replies can arrive in either order.
        *known = end.offset.max(*known);
        self.release(|held| held.positions.iter().any(|position| position.is_before(&end)));
    }

    /// Sends under the lock, so that a connection's next request cannot overtake its fetch.
    fn release(&mut self, is_due: impl Fn(&Held) -> bool) {
        for fetch in self.held.extract_if(.., |held| is_due(held)) {
            fetch.send();
        }
    }
}

impl Held {
    fn send(self) {
        if (&self.connection.broker).write_all(&self.frame).is_err() {
            self.connection.close();
        }
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name("kfs-long-poll".to_owned()).spawn(work).map(drop)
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
    struct FetchCount(AtomicI64);

    impl ConsumerContext for FetchCount {}

    impl ClientContext for FetchCount {
        fn stats(&self, statistics: Statistics) {
            let sent = statistics.brokers.values().filter_map(|broker| broker.req.get("Fetch")).sum();
            self.0.store(sent, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn a_consumer_fetches_once_per_hold_while_only_other_partitions_grow() {
        let broker = EmbeddedBroker::start_long_polling("kfs").unwrap();
        let log = KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "kfs")).unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", broker.bootstrap_servers()).set("group.id", "test");
        config.set("fetch.wait.max.ms", "1").set("statistics.interval.ms", "100");
        let consumer: BaseConsumer<FetchCount> = config.create_with_context(FetchCount::default()).unwrap();
        let mut partitions = TopicPartitionList::new();
        (0..2).try_for_each(|number| partitions.add_partition_offset("kfs.reads", number, Offset::Offset(0))).unwrap();
        consumer.assign(&partitions).unwrap();
        let started = Instant::now();
        while consumer.context().0.load(Ordering::Relaxed) < 8 {
            log.append(Topic::Reads, 2, vec![1].into()).await.unwrap();
            log.append(Topic::Requests, 0, vec![1].into()).await.unwrap();
            assert!(consumer.poll(Duration::from_millis(20)).is_none() && started.elapsed() < Duration::from_secs(60));
        }
        assert!(started.elapsed() >= 3 * MAX_HOLD);
    }

    #[test]
    fn a_fetch_goes_on_with_the_first_record_for_it() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let connect = || TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let connection = Arc::new(Connection {
            client: connect(),
            broker: connect(),
            appends: Mutex::default(),
            fetches: Arc::default(),
        });
        let at = |partition, offset| Position { topic: "t".into(), partition, offset };
        let fetch = |offset| Held {
            connection: connection.clone(),
            frame: Vec::new(),
            positions: vec![at(0, 0), at(1, offset)],
            has_moved: true,
        };
        let mut fetches = Fetches::default();
        fetches.advance(at(1, 5));
        fetches.add(fetch(4));
        assert!(fetches.held.is_empty());
        fetches.add(fetch(5));
        fetches.advance(at(2, 9));
        fetches.advance(at(1, 3));
        assert_eq!(fetches.held.len(), 1);
        fetches.advance(at(1, 6));
        assert!(fetches.held.is_empty());
        fetches.add(fetch(7));
        assert!(fetches.held.is_empty(), "a consumer of records that the proxy has missed goes on");
        fetches.add(Held { has_moved: false, ..fetch(7) });
        assert_eq!(fetches.held.len(), 1);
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
