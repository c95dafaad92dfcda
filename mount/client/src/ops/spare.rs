//! Keeps what a create and its writes need to complete locally: an inode number, quota and journal space.

use crate::{Client, QuotaHold};
use proto::clock::monotonic_ms;
use proto::message::{PerResource, Resource};

/// The least time that must be left of the leases. An active session renews them with twice that left.
const LEASE_MARGIN_MS: u64 = 2_000;

impl Client {
    /// Fills the pool of inode numbers, and makes each reservation ask for `bytes` beyond its need.
    pub fn keep_spare(&self, bytes: usize) {
        self.inner.quota.set_min_extra_bytes(bytes as u64);
        self.has_spare_ino();
    }

    /// Whether the reservations suffice for one more file of `bytes`.
    pub fn has_spare(&self, bytes: u64) -> bool {
        let quota = &self.inner.quota;
        self.has_spare_ino() && quota.has_spare(Resource::Inodes, 1) && quota.has_spare(Resource::Bytes, bytes)
    }

    /// Requests what [`Client::has_spare`] lacks, in one round trip. The server may grant less.
    pub async fn reserve_spare(&self, bytes: u64) {
        let numbers = async {
            if let Some(link) = self.inner.context.link() {
                self.inner.inodes.refilled(link.epoch).await;
            }
        };
        let reserve = |of, amount| self.inner.quota.reserve_spare(of, amount);
        futures_util::future::join3(numbers, reserve(Resource::Inodes, 1), reserve(Resource::Bytes, bytes)).await;
    }

    /// Whether changes that complete locally now would still do so in a moment.
    pub fn stays_local(&self) -> bool {
        !self.is_stalled()
            && self.promises().are_valid(monotonic_ms() + LEASE_MARGIN_MS)
            && !self.inner.is_journal_nearly_full()
    }

    pub fn hold_quota(&self, bytes: u64) -> QuotaHold {
        self.inner.quota.hold(bytes)
    }

    /// [`Client::free_unused`], but keeps the bytes under a [`QuotaHold`], and returns their number.
    pub fn free_unheld(&self) -> u64 {
        let free = |of| {
            self.inner.session.release_now();
            self.inner.quota.return_unheld(of)
        };
        PerResource::of(|of| if self.is_limited(of) { free(of) } else { 0 }).bytes
    }

    fn has_spare_ino(&self) -> bool {
        self.inner.context.link().is_some_and(|link| self.inner.inodes.has_spare(link.epoch))
    }
}
