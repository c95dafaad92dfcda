//! Why a server does not start, or stops. Each is one line for the operator.

use crate::data::DataError;
use crate::machine::effect::{NotApplied, short};
use crate::packs::PackError;
use crate::store::StoreError;
use proto::log::{LogError, Topic};
use proto::{Epoch, ServerId};
use std::sync::Arc;

#[derive(Clone, Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Data(#[from] Arc<DataError>),
    /// Requests wait safely in Kafka meanwhile.
    #[error("{0}; nothing is applied any more, requests wait in Kafka: see to it and start kfs-server again")]
    Store(StoreError),
    #[error("{0}; nothing is applied any more, requests wait in Kafka: see to it and start kfs-server again")]
    Packs(PackError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(
        "reading the log has ended: {reason}; nothing is applied any more, requests wait in Kafka: see to it and start \
         kfs-server again"
    )]
    ReadingEnded { reason: String },
    #[error(
        "the topic {topic} does not stamp its records with their append time, so no time passes here and no lease would \
         ever expire. Set that with `kafka-configs.sh --bootstrap-server BROKERS --alter --entity-type topics \
         --entity-name PREFIX.{topic} --add-config message.timestamp.type=LogAppendTime`, and start kfs-server again"
    )]
    NoAppendTime { topic: &'static str },
    #[error(
        "{topic}/{partition} is not the log that this server has applied: {reason}. Was the topic recreated, truncated \
         or rolled back? Nothing was changed here; put the topic's old records back, or go on from the server that has \
         the newest state with `kfs-server epoch --from DIR`, and let the others take a snapshot of it"
    )]
    LogChanged { topic: &'static str, partition: u32, reason: String },
    #[error(
        "{topic}/{partition} ends at offset {end}, but the server {by} has applied it before {applied}: the log has lost \
         its end. Nothing was changed here; put the topic's old records back, or go on without them from the server that \
         has the newest state with `kfs-server epoch --from DIR --anyway`, and let the others take a snapshot of it"
    )]
    EndLost { topic: &'static str, partition: u32, end: u64, applied: u64, by: ServerId },
    #[error(
        "{topic}/{partition} begins at offset {first}, but this server has applied it only before {wanted}: records \
         that it needs were deleted (too short a retention, a server away for too long, or an old copy of its data). Nothing \
         was changed here. Take a snapshot of another server with `kfs-server bootstrap`, or, if no data directory is left \
         that has more than this one, go on from it without what came since: `kfs-server epoch --from DIR`"
    )]
    RecordsGone { topic: &'static str, partition: u32, first: u64, wanted: u64 },
    #[error(
        "this server is new, and {topic}/{partition} is kept from offset {first} on only, for those that have applied what was \
         before: take a snapshot of a running server with `kfs-server bootstrap`, then start this one. Nothing was changed"
    )]
    New { topic: &'static str, partition: u32, first: u64 },
    #[error(
        "{topic}/{partition} has {records} records and none of this cluster: another kfs cluster uses these topics; \
         choose another prefix, or use that cluster's data directory or cluster.key"
    )]
    OtherCluster { topic: &'static str, partition: u32, records: u64 },
    #[error(transparent)]
    NotApplied(#[from] NotApplied),
    #[error(
        "the state of partition {partition} before offset {at} is {} here and {} on the server {by}, which answers: one of \
         the two is damaged or runs another program. This one stops. See which one it is, with `kfs-server check` while that \
         server is stopped; then let the damaged one take a snapshot of the other with `kfs-server bootstrap`",
        short(.here), short(.there)
    )]
    Differs { partition: u32, at: u64, here: [u8; 32], there: [u8; 32], by: ServerId },
    #[error(
        "the log is the one that this server has applied, so no new epoch is needed: start it with `kfs-server run`. If \
         records are known to be lost that it had not applied, begin one with --anyway"
    )]
    SameLog,
    #[error(
        "another server had more of this log on disk ({there} records, this one {here}) when it was last heard, {}. Begin the \
         epoch from that one's data directory; only if it is lost, go on from here without what it had, with --anyway",
        civil(*.at_ms)
    )]
    OtherHadMore { there: u64, here: u64, at_ms: i64 },
    #[error(
        "another process has started as the server {server}, with a copy of this data directory, and goes on where this one \
         stops. Keep that copy: what is written from now on is only there. For a second server make a directory of its own \
         with `kfs-server init --join`"
    )]
    Superseded { server: ServerId },
    #[error("the epoch {} has begun while this server served the one before; start it again", .epoch.0)]
    EpochOver { epoch: Epoch },
    #[error(
        "the epoch {} has begun in some partitions only: let `kfs-server epoch --from DIR` come to its end, or run it again if \
         it was interrupted; then start this server", .epoch.0
    )]
    EpochHalfBegun { epoch: Epoch },
    #[error("cannot restore partition {partition} from its checkpoint: {reason}")]
    Restore { partition: u32, reason: String },
    #[error("the log did not take this server's record in partition {partition} of epoch {}: {reason}", .epoch.0)]
    NotOpened { partition: u32, epoch: Epoch, reason: String },
    #[error("cannot {tried}: {reason}")]
    System { tried: &'static str, reason: String },
    #[error("a bug, or damage to the state, stopped the server while it {during}: {reason}")]
    Bug { during: &'static str, reason: String },
    #[error(
        "the disk has not done what it was asked {seconds} s ago; another server answers from here on: see to the disk \
         and start kfs-server again"
    )]
    DiskHangs { seconds: u64 },
    #[error("the server was stopped")]
    Stopped,
}

// Not by `#[from]`, which would make them sources, too, and have them said twice.
impl From<StoreError> for ServerError {
    fn from(error: StoreError) -> ServerError {
        ServerError::Store(error)
    }
}

impl From<PackError> for ServerError {
    fn from(error: PackError) -> ServerError {
        ServerError::Packs(error)
    }
}

impl ServerError {
    /// Why a topic cannot be read on: the last word of its tail, in the server's words.
    pub(crate) fn not_read_on(topic: Topic, error: LogError) -> ServerError {
        let LogError::OutOfRange { partition, offset, first, next, .. } = error else { return error.into() };
        let topic = topic.suffix();
        if offset < first {
            return ServerError::RecordsGone { topic, partition, first, wanted: offset };
        }
        let reason = match next < offset {
            true => format!("it now ends at offset {next}, before {offset}"),
            false => format!("the record before offset {offset} is not the one that was read there"),
        };
        ServerError::LogChanged { topic, partition, reason }
    }
}

impl From<DataError> for ServerError {
    fn from(error: DataError) -> ServerError {
        ServerError::Data(Arc::new(error))
    }
}

fn civil(ms: i64) -> String {
    chrono::DateTime::from_timestamp_millis(ms)
        .map_or_else(|| "at an unknown time".to_owned(), |at| format!("{}", at.format("%F %T UTC")))
}

/// What a panic said.
pub(crate) fn panic_reason(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no reason given".into())
}
