//! The bandwidth limit of a mount, and the read-ahead that its link can afford.

use crate::{CallError, Client, WaitLimit};
use proto::chunk::CHUNK_BYTES;

/// Under a limit, read-ahead covers this many seconds.
const READ_AHEAD_SECONDS: u64 = 2;

impl Client {
    /// Limits file content in each direction, for the home and all shares together. 0 lifts the limit.
    pub fn set_bwlimit(&self, bytes_per_second: u64) {
        self.inner.bandwidth.up.set_rate(bytes_per_second);
        self.inner.bandwidth.down.set_rate(bytes_per_second);
    }

    /// Bytes per second; 0 is unlimited.
    pub fn bwlimit(&self) -> u64 {
        self.inner.bandwidth.up.rate().unwrap_or(0)
    }

    pub fn has_bwlimit(&self) -> bool {
        self.inner.bandwidth.up.rate().is_some()
    }

    /// Waits until the limit admits a write. The caller's timeout starts afterwards.
    pub async fn pace_write(&self, bytes: usize, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if self.has_bwlimit() {
            let pace = Box::pin(self.inner.bandwidth.up.pace(bytes));
            wait_limit.clone().without_timeout().wait(pace).await?;
            wait_limit.renew();
        }
        Ok(())
    }

    /// Rises while the limit delays a read or a write.
    pub fn throttle_ticks(&self) -> u64 {
        self.inner.bandwidth.up.ticks() + self.inner.downloader.throttle_ticks()
    }

    /// How many connections share the downloads.
    pub fn download_connections(&self) -> usize {
        self.inner.context.config.log.link_status().extra_download_connections.max(1)
    }

    pub fn max_read_ahead_bytes(&self) -> u64 {
        let rate = self.inner.bandwidth.down.rate();
        rate.map_or(u64::MAX, |rate| rate.saturating_mul(READ_AHEAD_SECONDS).max(CHUNK_BYTES as u64))
    }
}
