//! Asks the server how much space the shares of a mount have left, for `kfs status`.

use kfs_engines::remote::place::{is_own, path_of};
use kfs_routing::Volumes;
use proto::message::{ShareInfo, ShareUsage};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The server may have just become silent.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub struct ShareSpace {
    /// Escaped for messages.
    pub path: String,
    pub owner: String,
    /// The mount shows this share at its top.
    pub is_mounted: bool,
    pub usage: ShareUsage,
}

/// The writable shares that can be full while the user's own quota is not.
pub async fn measure(volumes: Arc<Volumes>) -> Vec<ShareSpace> {
    if volumes.shares().is_empty() {
        return Vec::new();
    }
    let listed = tokio::time::timeout(TIMEOUT, volumes.home().account().shares_with_usage()).await;
    let Ok(Ok(shares)) = listed else { return Vec::new() };
    let top = volumes.root().client().namespace();
    let describe = |share: ShareInfo| {
        let is_mounted = share.namespace == top;
        let is_reachable = is_mounted || !top.is_share();
        let has_own_bound = !is_own(&share) || share.limit_bytes.is_some();
        if !(is_reachable && has_own_bound && share.role?.can_write()) {
            return None;
        }
        Some(ShareSpace {
            path: path_of(&share),
            owner: share.current_owner().to_string(),
            is_mounted,
            usage: *share.usage?,
        })
    };
    shares.into_iter().filter_map(describe).collect()
}
