//! The errors of a data directory, which the disk and the server report too.

use crate::storage::reason::Reason;
use proto::keys::{ClusterId, KeyFileError};
use std::path::PathBuf;

/// The newest format of the directory. Format 2 adds the small layout and packs in a bucket.
pub(crate) const FORMAT: u32 = 2;

pub(crate) const REPAIR_IDENTITY: &str = "copy cluster.key and recovery.pub from another server or a backup; for server.toml, see \
                               \"Repair\" in the manual's server/docs/recovery.md";

/// Why a data directory cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    #[error("cannot {tried} {path}: {reason}{}", .reason.fix().map_or(String::new(), |fix| format!("; {fix}")))]
    Io { tried: &'static str, path: PathBuf, reason: Reason },
    #[error("{path} is initialised already; use it with `kfs-server run --data {path}`, or choose another directory")]
    Initialised { path: PathBuf },
    #[error("{path} is not empty; choose an empty or new directory")]
    NotEmpty { path: PathBuf },
    #[error("{path} is not a kfs-server data directory; create one with `kfs-server init --data {path}`")]
    NotInitialised { path: PathBuf },
    #[error("{path} is in use by a kfs-server{}; stop that server first", .pid.as_ref().map_or(String::new(), |pid| format!(" (process {pid})")))]
    InUse { path: PathBuf, pid: Option<String> },
    #[error(
        "{path} belongs to the cluster {here}, but the key {key_file} belongs to {other}; use the matching cluster key. \
         If that file or server.toml is damaged, {REPAIR_IDENTITY}"
    )]
    OtherCluster { path: PathBuf, here: String, key_file: PathBuf, other: ClusterId },
    #[error("{path}/server.toml has format {format}, but this kfs-server supports {FORMAT}; upgrade kfs-server")]
    Format { path: PathBuf, format: u32 },
    #[error("the snapshot in {path} is incomplete; take it again with `kfs-server bootstrap --data {path}`")]
    HalfASnapshot { path: PathBuf },
    #[error("starting a new epoch from {path} was interrupted; finish it with `kfs-server epoch --from {path}`")]
    HalfAnEpoch { path: PathBuf },
    #[error("no kfs-server has opened the log with {path} yet; start `kfs-server run` first")]
    NoEpoch { path: PathBuf },
    #[error(
        "{path} has no index, but this server has stored files; check that the content disk is mounted. Nothing was \
         changed. If the content is lost, take a snapshot of another server with `kfs-server bootstrap`"
    )]
    NoContent { path: PathBuf },
    #[error("{path} is damaged: {reason}")]
    Damaged { path: PathBuf, reason: String },
    #[error(transparent)]
    Key(#[from] KeyFileError),
}
