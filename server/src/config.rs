//! The settings of a server.

use crate::state::replica::ReplicaTiming;
use crate::storage::disk::Disk;
use kfs_machine::MACHINE_VERSION;
use proto::clock::Clock;
use std::path::PathBuf;

/// The settings for [`Server::start`](crate::Server::start).
#[derive(Clone)]
pub struct ServerConfig {
    /// The data directory, made by [`crate::storage::data::init`].
    pub data: PathBuf,
    /// The cluster key, if it is not in the data directory.
    pub key_file: Option<PathBuf>,
    pub on_new_log: NewLog,
    /// The log may lose acknowledged records, so a sync waits for a checkpoint.
    pub volatile: bool,
    /// The log stamps records with their append time.
    pub append_time: bool,
    /// Bytes of rows that are cached in memory, over all partitions.
    pub cache_bytes: usize,
    /// The wall clock.
    pub clock: Clock,
    /// The newest state machine version to run and advertise. It must be at least `MIN_SERVED_VERSION`,
    /// and not exceed what this program implements.
    pub supports: u32,
    /// The timing of heartbeats, failover and upkeep.
    pub rules: ReplicaTiming,
    /// The storage for rows and content.
    pub disk: Disk,
    /// Replaces the data directory's bucket.
    #[cfg(test)]
    pub(crate) bucket: Option<std::sync::Arc<crate::storage::s3::Bucket>>,
}

impl ServerConfig {
    /// The settings for a durable log, such as real Kafka.
    pub fn new(data: impl Into<PathBuf>) -> ServerConfig {
        ServerConfig {
            data: data.into(),
            key_file: None,
            on_new_log: NewLog::Refuse,
            volatile: false,
            append_time: true,
            cache_bytes: 512 << 20,
            clock: Clock::default(),
            supports: MACHINE_VERSION,
            rules: ReplicaTiming::default(),
            disk: Disk::default(),
            #[cfg(test)]
            bucket: None,
        }
    }

    /// The settings for the embedded broker, whose log is new at each start.
    pub fn embedded(data: impl Into<PathBuf>) -> ServerConfig {
        ServerConfig { on_new_log: NewLog::BeginEpoch, volatile: true, append_time: false, ..ServerConfig::new(data) }
    }
}

/// The startup policy when the log is not the one that this server has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewLog {
    /// Refuse to start, with an error that names the remedy.
    Refuse,
    /// Keep the files, begin a new epoch: for a log that is new by design.
    BeginEpoch,
    /// Begin a new epoch, but fail if the log is unchanged and none is needed.
    NewEpochOnly,
    /// Begin a new epoch even if the log looks unchanged, because the administrator knows that Kafka lost records
    /// beyond this server's checkpoints.
    NewEpochAnyway,
}
