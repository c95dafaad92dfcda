//! Why a server does not start, or stops. Each is one line for the operator.

use crate::storage::data_error::DataError;
use crate::storage::packs::PackError;
use crate::storage::reason::{Cause, Reason};
use crate::storage::store::StoreError;
use kfs_machine::effect::{NotApplied, short};
use proto::log::{LogError, Topic};
use proto::{Epoch, ServerId};
use std::sync::Arc;

#[derive(Clone, Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Data(#[from] Arc<DataError>),
    /// The metadata store has failed. Requests stay in Kafka until the server restarts.
    #[error("{}", with_fix(.0, &.0.reason))]
    Store(StoreError),
    #[error("{}", with_fix(.0, &.0.reason()))]
    Packs(PackError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(
        "cannot read the log: {reason}; the server stopped and requests remain in Kafka; fix the cause and restart \
         kfs-server"
    )]
    ReadingEnded { reason: String },
    #[error(
        "the topic {topic} does not stamp records with their append time, so leases would never expire. Run \
         `kafka-configs.sh --bootstrap-server BROKERS --alter --entity-type topics --entity-name PREFIX.{topic} \
         --add-config message.timestamp.type=LogAppendTime` and restart kfs-server"
    )]
    NoAppendTime { topic: &'static str },
    #[error(
        "{topic}/{partition} is not the log that this server has applied: {reason}. The topic may have been \
         recreated, truncated or rolled back. Nothing was changed. Restore the topic, or run `kfs-server epoch \
         --from DIR` on the server with the newest state and let the others take a snapshot of it"
    )]
    LogChanged { topic: &'static str, partition: u32, reason: String },
    #[error(
        "{topic}/{partition} ends at offset {end}, but the server {by} has applied it up to {applied}: Kafka has \
         lost its newest records. Nothing was changed. Restore them, or run `kfs-server epoch --from DIR --anyway` \
         on the server with the newest state and let the others take a snapshot of it"
    )]
    EndLost { topic: &'static str, partition: u32, end: u64, applied: u64, by: ServerId },
    #[error(
        "{topic}/{partition} begins at offset {first}, but this server must continue at {wanted}: records that it \
         needs were deleted (short retention, long downtime, or an old backup). Nothing was changed. Take a snapshot \
         of another server with `kfs-server bootstrap`, after `kfs-server rekey --join` if the cluster key was \
         replaced. If no newer data directory exists, discard the missing changes with `kfs-server epoch --from DIR`"
    )]
    RecordsGone { topic: &'static str, partition: u32, first: u64, wanted: u64 },
    #[error(
        "this server is new, and {topic}/{partition} has been trimmed to offset {first}: take a snapshot of a \
         running server with `kfs-server bootstrap`, then start this server. Nothing was changed"
    )]
    New { topic: &'static str, partition: u32, first: u64 },
    #[error(
        "{topic}/{partition} has {records} records, none from this cluster: another kfs cluster uses these topics; \
         choose another prefix, or use that cluster's data directory or cluster.key"
    )]
    OtherCluster { topic: &'static str, partition: u32, records: u64 },
    #[error(transparent)]
    NotApplied(#[from] NotApplied),
    #[error(
        "the state hash of partition {partition} before offset {at} is {} here and {} on the active server {by}: one \
         of them is damaged or runs different code. This server stopped. Find the damaged server with `kfs-server \
         check`, then run `kfs-server bootstrap` on it",
        short(.here), short(.there)
    )]
    Differs { partition: u32, at: u64, here: [u8; 32], there: [u8; 32], by: ServerId },
    #[error(
        "the log matches this server's state, so no new epoch is needed; start the server with `kfs-server run`. If \
         you know that unapplied records were lost, add --anyway"
    )]
    SameLog,
    #[error(
        "another server had more of this log on disk ({there} records, this server {here}) at its last heartbeat, \
         {}. Start the epoch from that server's data directory. If that directory is lost, add --anyway to discard \
         its newer changes",
        format_utc(*.at_ms)
    )]
    OtherHadMore { there: u64, here: u64, at_ms: i64 },
    #[error(
        "another process has started as the server {server} with a copy of this data directory, so this process \
         stopped. Keep that copy: only it receives new changes. To add a standby, create its directory with \
         `kfs-server init --join`"
    )]
    Superseded { server: ServerId },
    #[error("epoch {} started while this server was running; restart kfs-server", .epoch.0)]
    EpochOver { epoch: Epoch },
    #[error(
        "epoch {} has started in some partitions only; wait for `kfs-server epoch --from DIR`, or run it again if it \
         was interrupted; then start this server", .epoch.0
    )]
    EpochHalfBegun { epoch: Epoch },
    #[error("cannot restore partition {partition} from its checkpoint: {reason}")]
    Restore { partition: u32, reason: String },
    #[error("this server's record was not accepted in partition {partition} of epoch {}: {reason}", .epoch.0)]
    NotOpened { partition: u32, epoch: Epoch, reason: String },
    #[error("cannot {tried}: {reason}")]
    System { tried: &'static str, reason: String },
    #[error("a bug, or damage to the state, stopped the server while it {during}: {reason}")]
    Bug { during: &'static str, reason: String },
    #[error(
        "the disk has not responded for {seconds} s; this server stopped so that a standby can take over; check the \
         disk and restart kfs-server"
    )]
    DiskHangs { seconds: u64 },
    #[error("the server was stopped")]
    Stopped,
}

// `#[from]` would also make the inner error the source, so it would be printed twice.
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
    /// Converts a consumer's final error. An offset out of range means that records were deleted or the log has
    /// changed.
    pub(crate) fn from_consumer_error(topic: Topic, error: LogError) -> ServerError {
        let LogError::OutOfRange { partition, offset, first, next, .. } = error else { return error.into() };
        let topic = topic.suffix();
        if offset < first {
            return ServerError::RecordsGone { topic, partition, first, wanted: offset };
        }
        let reason = match next < offset {
            true => format!("it now ends at offset {next}, before {offset}"),
            false => format!("the record before offset {offset} has changed since it was read"),
        };
        ServerError::LogChanged { topic, partition, reason }
    }
}

impl From<DataError> for ServerError {
    fn from(error: DataError) -> ServerError {
        ServerError::Data(Arc::new(error))
    }
}

fn with_fix(error: &impl ToString, reason: &Reason) -> String {
    let error = error.to_string();
    if reason.cause == Cause::Damage {
        return error;
    }
    let fix = reason.fix().unwrap_or("fix the cause");
    format!("{error}; the server stopped and requests remain in Kafka; {fix} and restart kfs-server")
}

fn format_utc(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| "at an unknown time".to_owned(), |at| at.strftime("%F %T UTC").to_string())
}
