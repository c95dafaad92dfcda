//! What a mount reports over its control socket. `kfs status --json` prints these keys, so they never change.

use kfs_client::ClientStatus;
use kfs_client::Speed;
use kfs_client::conflicts::Conflicts;
use kfs_fs::disk_cache::DiskCacheStatus;
use kfs_fs::{MemoryCacheStatus, Unsent};
use kfs_routing::ShareStatus;
use kfs_sys::rate::Rate;
use serde::{Deserialize, Serialize};

/// Mounts of earlier releases lack some keys.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountStatus {
    pub client: ClientStatus,
    pub shares: Vec<ShareStatus>,
    /// One message for each share whose members wait for the owner's confirmation.
    pub suspensions: Vec<String>,
    pub dirty_bytes: u64,
    /// Since 0.1.4.
    pub pending_bytes: Option<u64>,
    pub unsent: Vec<Unsent>,
    pub failed_calls: Vec<String>,
    pub losses: Vec<String>,
    pub conflicts: Option<Conflicts>,
    #[serde(rename = "tier")]
    pub disk_cache: Option<DiskCacheStatus>,
    pub memory_cache: MemoryCacheStatus,
    pub used_by: Vec<String>,
    pub kafka: serde_json::Value,
    /// Since 0.1.3.
    pub speed: Option<Speed>,
    pub bwlimit: Rate,
    pub offline_reads: bool,
    pub serving_stale: bool,
    pub login_refused: bool,
}
