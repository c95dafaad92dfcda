//! An embedded broker for `kfs dev` and tests: librdkafka's mock cluster, which
//! speaks the real protocol on a real port of the loopback interface.
//!
//! The broker keeps records in memory, and at most 5 MiB or 100,000 of them per partition. It lacks CreateTopics,
//! DeleteRecords, `LogAppendTime` and deduplication. It does not wake a waiting fetch either, so consumers poll it
//! every millisecond.

mod long_poll;
mod wire;

use crate::sockets::client::keep_openssl_until_exit;
use long_poll::LongPoll;
use proto::log::{LogError, Topic};
use rdkafka::ClientConfig;
use rdkafka::bindings::{rd_kafka_handle_mock_cluster, rd_kafka_mock_broker_set_host_port};
use rdkafka::error::KafkaError;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, DefaultProducerContext, Producer};
use rdkafka::types::RDKafkaApiKey;
use std::error::Error;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use wire::{FETCH_VERSION, PRODUCE_VERSION};

/// A broker with all topics of one cluster; gone when dropped.
///
/// The mock cluster is not `Send`, so a dedicated thread owns it.
pub struct EmbeddedBroker {
    bootstrap_servers: String,
    /// The channel stays short, because each caller waits for its command's result.
    commands: Option<Sender<Request>>,
    thread: Option<JoinHandle<()>>,
}

enum Command {
    Down,
    Up,
    RoundTrip(Duration),
}

/// A command and the channel for its result.
type Request = (Command, Sender<Result<(), KafkaError>>);

type Cluster<'a> = MockCluster<'a, DefaultProducerContext>;

/// Serves a cluster at an address until the command channel closes.
type Serve<'a> = &'a dyn Fn(&Cluster<'_>, String) -> Result<(), KafkaError>;

/// Creates a cluster and lends it to [`Serve`].
type Host = fn(Serve<'_>) -> Result<(), Box<dyn Error>>;

impl EmbeddedBroker {
    /// Starts a broker on a free port of 127.0.0.1, with the topics of the cluster `prefix`.
    pub fn start(prefix: &str) -> Result<Self, LogError> {
        EmbeddedBroker::start_on(prefix, host_directly)
    }

    /// Like [`Self::start`], but idle consumers use almost no CPU. During [`Self::down`] it closes new connections
    /// instead of refusing them.
    pub fn start_long_polling(prefix: &str) -> Result<Self, LogError> {
        EmbeddedBroker::start_on(prefix, host_behind_proxy)
    }

    fn start_on(prefix: &str, host: Host) -> Result<Self, LogError> {
        keep_openssl_until_exit();
        let (commands, received) = channel();
        let (started, start) = channel();
        let topics = Topic::ALL.map(|topic| (format!("{prefix}.{}", topic.suffix()), topic.partitions() as i32));
        let thread = std::thread::Builder::new()
            .name("kfs-broker".to_owned())
            .spawn(move || {
                if let Err(error) = host(&|cluster, address| serve(cluster, address, &topics, &started, &received)) {
                    let _ = started.send(Err(error.to_string()));
                }
            })
            .map_err(|error| refused(&error))?;
        let bootstrap_servers = match start.recv() {
            Ok(started) => started.map_err(|error| refused(&error))?,
            Err(_) => return Err(refused(&"its thread ended")),
        };
        Ok(EmbeddedBroker { bootstrap_servers, commands: Some(commands), thread: Some(thread) })
    }

    /// `HOST:PORT`, for any Kafka client on this machine.
    pub fn bootstrap_servers(&self) -> &str {
        &self.bootstrap_servers
    }

    /// Drops all connections and takes no new ones, until [`Self::up`].
    pub fn down(&self) -> Result<(), LogError> {
        self.command(Command::Down)
    }

    /// Takes connections again; what was appended before is still there.
    pub fn up(&self) -> Result<(), LogError> {
        self.command(Command::Up)
    }

    /// Delays all later replies by `time`, to simulate a distant broker.
    pub fn round_trip(&self, time: Duration) -> Result<(), LogError> {
        self.command(Command::RoundTrip(time))
    }

    fn command(&self, command: Command) -> Result<(), LogError> {
        let (reply, replied) = channel();
        let sent = self.commands.as_ref().is_some_and(|commands| commands.send((command, reply)).is_ok());
        match replied.recv() {
            Ok(outcome) if sent => outcome.map_err(|error| refused(&error)),
            _ => Err(refused(&"its thread ended")),
        }
    }
}

impl Drop for EmbeddedBroker {
    fn drop(&mut self) {
        self.commands = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn refused(reason: &dyn std::fmt::Display) -> LogError {
    LogError::Refused { tried: "run an embedded broker".to_owned(), reason: reason.to_string() }
}

fn host_directly(serve: Serve<'_>) -> Result<(), Box<dyn Error>> {
    let cluster = MockCluster::new(1)?;
    Ok(serve(&cluster, cluster.bootstrap_servers())?)
}

fn host_behind_proxy(serve: Serve<'_>) -> Result<(), Box<dyn Error>> {
    // Only a cluster that a client owns has an accessible native handle.
    let owner: BaseProducer = ClientConfig::new().set("test.mock.num.brokers", "1").create()?;
    let cluster = owner.client().mock_cluster().ok_or("librdkafka has not created a mock cluster")?;
    cluster.apiversion(RDKafkaApiKey::Fetch, Some(0), Some(FETCH_VERSION))?;
    cluster.apiversion(RDKafkaApiKey::Produce, Some(0), Some(PRODUCE_VERSION))?;
    let proxy = LongPoll::start(cluster.bootstrap_servers())?;
    // SAFETY: `owner` keeps the client and its cluster alive, and librdkafka copies the host name.
    unsafe {
        let native = rd_kafka_handle_mock_cluster(owner.client().native_ptr());
        rd_kafka_mock_broker_set_host_port(native, 1, c"127.0.0.1".as_ptr(), proxy.address().port().into());
    }
    Ok(serve(&cluster, proxy.address().to_string())?)
}

/// Runs the broker until the command channel closes.
fn serve(
    cluster: &Cluster<'_>,
    address: String,
    topics: &[(String, i32)],
    started: &Sender<Result<String, String>>,
    commands: &Receiver<Request>,
) -> Result<(), KafkaError> {
    create_topics(cluster, topics)?;
    if started.send(Ok(address)).is_err() {
        return Ok(());
    }
    for (command, reply) in commands {
        let outcome = match command {
            Command::Down => cluster.broker_down(-1),
            Command::Up => cluster.broker_up(-1),
            Command::RoundTrip(time) => cluster.broker_round_trip_time(-1, time),
        };
        let _ = reply.send(outcome);
    }
    Ok(())
}

fn create_topics(cluster: &Cluster<'_>, topics: &[(String, i32)]) -> Result<(), KafkaError> {
    for (name, partitions) in topics {
        // The mock cluster can notice a command a second late if it arrives while the previous one is finishing.
        std::thread::sleep(Duration::from_millis(1));
        cluster.create_topic(name, *partitions, 1)?;
    }
    Ok(())
}
