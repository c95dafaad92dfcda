//! The log interface: append, read and trim. The crate `kfs_kafka` and [`memory`] implement it.

pub mod altered;
mod consumer;
mod layout;
pub mod memory;
mod pause;

pub use consumer::{Consumer, Poller, Sink, SinkHandle};
pub use layout::Layout;
pub use pause::{PauseCommand, PauseHandle};

use crate::numbered::numbered;
use bytes::Bytes;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

numbered! {
    /// The topics of a cluster. Frame encryption authenticates the number, so it must never change.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
    pub enum Topic {
        Requests = 1,
        Chunks = 2,
        Reads = 3,
        Replies = 4,
        Bulk = 5,
        Auth = 6,
    }
}

impl Topic {
    /// The topic's name after the cluster's prefix and a dot.
    pub fn suffix(self) -> &'static str {
        match self {
            Topic::Requests => "requests",
            Topic::Chunks => "chunks",
            Topic::Reads => "reads",
            Topic::Replies => "replies",
            Topic::Bulk => "bulk",
            Topic::Auth => "auth",
        }
    }

    /// The partition count in the standard layout; see [`Layout::partitions`].
    pub fn partitions(self) -> u32 {
        match self {
            Topic::Requests | Topic::Chunks | Topic::Reads => REQUEST_PARTITIONS,
            Topic::Replies | Topic::Bulk => REPLY_PARTITIONS,
            Topic::Auth => 1,
        }
    }

    /// Durable topics use `acks=all`. Transient ones use `acks=1` and are kept for 10 minutes.
    pub fn is_durable(self) -> bool {
        matches!(self, Topic::Requests | Topic::Chunks)
    }

    /// Whether the topic carries file content, in records of up to 1 MB. Control and bulk traffic never share a
    /// connection, because a broker handles each connection's requests one at a time.
    pub fn is_bulk(self) -> bool {
        matches!(self, Topic::Chunks | Topic::Bulk)
    }
}

/// The number of partitions over which namespaces are spread. Every server reads all of them. Simulation builds use
/// fewer, to start clusters faster.
pub const REQUEST_PARTITIONS: u32 = if cfg!(kfs_few_partitions) { 2 } else { 16 };
pub const REPLY_PARTITIONS: u32 = 64;

/// The largest record we write, in bytes: below every broker's default limit,
/// with room for Kafka's own framing.
pub const MAX_RECORD_BYTES: usize = 900_000;

/// One record as read back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub topic: Topic,
    pub partition: u32,
    pub offset: u64,
    /// Kafka's `LogAppendTime` in milliseconds since 1970; 0 where the broker has none.
    pub append_time_ms: i64,
    /// Empty for an offset that holds a Kafka transaction marker.
    pub value: Bytes,
}

/// Where reading starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At this offset. One that the log no longer has, or does not have yet, is [`LogError::OutOfRange`].
    At(u64),
    /// At whatever is appended after `read_from` has returned, or a few seconds earlier.
    End,
}

/// The failures of a log, grouped by how the caller should react.
#[derive(Clone, Debug, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum LogError {
    /// Kafka is unavailable, and a retry may succeed. Whether an append took effect is unknown.
    #[error("{} at {brokers}: {reason}", outage_summary(.reason))]
    Unreachable { brokers: String, reason: String },
    /// A permanent failure: authentication, authorisation or a wrong setting.
    #[error("Kafka refused to {tried}: {reason}")]
    Refused { tried: String, reason: String },
    #[error(
        "the topic {topic} does not exist (or has fewer than {partitions} partitions); check the topic prefix (--prefix \
         or prefix=), or create it with `kfs-server topics --create`"
    )]
    NoTopic { topic: String, partitions: u32 },
    /// The offset was lost through trimming, truncation or recreation of the topic. If it lies within `first..next`,
    /// the log was truncated and has grown again.
    #[error(
        "cannot continue reading {topic}/{partition} at offset {offset}: records were deleted or replaced (it has \
         {first}..{next})"
    )]
    OutOfRange { topic: String, partition: u32, offset: u64, first: u64, next: u64 },
    /// The broker did not confirm the record with an offset. The record may still be in the log.
    #[error("the append to {topic}/{partition} failed: {reason}")]
    NotAppended { topic: String, partition: u32, reason: String },
    /// A fetched batch failed its checksum. The consumer fetches it again until it is intact.
    #[error("received a corrupt record from {topics} ({reason}); retrying; if this persists, check the broker's disk")]
    Damaged { topics: String, reason: String },
    #[error("a record of {bytes} bytes is larger than {MAX_RECORD_BYTES}")]
    TooLarge { bytes: usize },
}

/// Every description starts with this word, by which [`LogError`] tells a fault from a full outage.
pub const FAULT_SUBJECT: &str = "partition";

/// Callers retry a failing login or partition like an outage, but its message must not say that all brokers are down.
fn outage_summary(reason: &str) -> &'static str {
    if reason.starts_with(FAULT_SUBJECT) || reason.starts_with("broker ") {
        "Kafka is degraded"
    } else if [
        "token_command ",
        "the IAM login ",
        "OAUTHBEARER token",
        "SASL authentication",
        "SSL handshake failed",
        "SSL alert",
    ]
    .iter()
    .any(|sign| reason.contains(sign))
        && !is_interruption(reason)
    {
        "cannot log in to Kafka"
    } else {
        "no Kafka broker is reachable"
    }
}

/// librdkafka also reports a failed login when the broker hangs or stops during the exchange.
pub fn is_interruption(reason: &str) -> bool {
    ["Local: Timed out", "Local: Broker transport failure", "Local: Broker handle destroyed"]
        .iter()
        .any(|sign| reason.contains(sign))
}

/// Tells a slow or broken link to the brokers from a silent server.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct LinkStatus {
    /// The time since requests or replies were last held up on the way to or from Kafka.
    pub since_disruption: Option<std::time::Duration>,
    /// Rises while content arrives over a slow link, even before a record is complete.
    pub slow_download_bytes: u64,
    /// The connections that were added for content, in each direction.
    pub extra_upload_connections: usize,
    pub extra_download_connections: usize,
    /// The connections that were added for small files, which travel inside requests and replies.
    #[serde(default)]
    pub extra_request_connections: usize,
    #[serde(default)]
    pub extra_reply_connections: usize,
}

pub type Appended = Pin<Box<dyn Future<Output = Result<u64, LogError>> + Send>>;

/// An ordered, partitioned log.
///
/// Appends to one partition from one `Log` take effect in call order, unless the broker or the network fails. The log
/// retries transient errors within its timeout, and a retry can duplicate or reorder records. Callers that need order
/// or uniqueness use sequence numbers. A rotation of credentials causes such retries too.
pub trait Log: Send + Sync + 'static {
    /// Queues the record at once, before the first poll, and resolves to its
    /// offset when the broker has acknowledged it.
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended;

    /// [`Log::append`] for content that may overtake other records, and so may travel on another connection.
    fn append_unordered(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        self.append(topic, partition, value)
    }

    /// Delivers the next acknowledgement for this topic immediately, because a caller waits for it. Otherwise
    /// acknowledgements are batched for some milliseconds.
    fn hurry(&self, _topic: Topic) {}

    /// Stops retrying the unacknowledged appends to this topic, which then fail. Those that have left this process may
    /// still be stored. Does not wait.
    fn abort_appends(&self, _topic: Topic) {}

    /// Starts to connect for appends that will follow soon, if possible to their partition's leader. Does not wait.
    fn prepare_append(&self, _topic: Topic, _partition: Option<u32>) {}

    /// Starts to connect for a [`Log::read_from`] of one partition that will follow soon. Does not wait.
    fn prepare_read(&self, _topic: Topic) {}

    /// Announces that this much content will soon be appended to `chunks` or `requests`, or read from `bulk` or
    /// `replies`. Does not wait.
    fn prepare_transfer(&self, _topic: Topic, _bytes: u64) {}

    /// Whether a client should connect for downloads before it needs one.
    fn expects_downloads(&self) -> bool {
        true
    }

    /// The network's round trip to the brokers, if it is known.
    fn round_trip(&self) -> Option<std::time::Duration> {
        None
    }

    /// Whether another process sends the requests, so that a queued one outlives this process.
    fn is_relayed(&self) -> bool {
        false
    }

    /// Reads the given partitions from their starts as one stream. Blocks until
    /// the starts are known (at most the log's timeout).
    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError>;

    /// The first offset that the partition still has and the one that comes next. Blocks as `read_from`.
    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError>;

    /// How many partitions the topic has now; `None` if this log cannot grow. After this call, appends to added
    /// partitions succeed. Blocks as `read_from`.
    fn partition_count(&self, _topic: Topic) -> Result<Option<u32>, LogError> {
        Ok(None)
    }

    /// Does not block. A log without a network reports the default.
    fn link_status(&self) -> LinkStatus {
        LinkStatus::default()
    }

    /// Deletes every record before the offset `before`. Blocks as `read_from`.
    fn trim(&self, topic: Topic, partition: u32, before: u64) -> Result<(), LogError>;
}

/// Blocks this thread on a future without a runtime. The log's own threads complete such futures.
pub fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Arc::new(Unpark(std::thread::current())).into();
    let mut context = std::task::Context::from_waker(&waker);
    // A calling task cannot yield here, so Tokio would never refill its cooperative budget.
    let mut future = std::pin::pin!(tokio::task::unconstrained(future));
    loop {
        if let std::task::Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        std::thread::park();
    }
}
