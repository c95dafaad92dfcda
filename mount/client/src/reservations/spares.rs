//! Keeps what a create and its writes need to complete locally: an inode number, quota and journal space.

use crate::Client;
use proto::clock::monotonic_ms;
use proto::message::Resource;

/// The least time that must be left of the leases. An active session renews them with twice that left.
const LEASE_MARGIN_MS: u64 = 2_000;
/// Twice the most that the pool of inode numbers holds.
const INODE_ALLOWANCE: u64 = 4096;

impl Client {
    /// Fills the pool of inode numbers, and keeps enough quota reserved for those and for a write buffer of `bytes`.
    pub fn keep_spare(&self, bytes: usize) {
        // A whole buffer can be spent while a refill is on its way.
        self.inner.quota.keep_allowance(Resource::Bytes, (bytes as u64).saturating_mul(2));
        self.inner.quota.keep_allowance(Resource::Inodes, INODE_ALLOWANCE);
        self.has_spare_ino();
    }

    /// Whether there is no quota, or one with room for all that [`Client::keep_spare`] reserves.
    pub fn is_far_from_quota(&self) -> bool {
        Resource::ALL.into_iter().all(|of| self.inner.quota.has_allowance(of))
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

    /// [`Client::free_unused`], but keeps what [`Client::keep_spare`] reserves.
    pub fn free_surplus(&self) {
        for of in Resource::ALL.into_iter().filter(|of| self.is_limited(*of)) {
            self.inner.session.release_now();
            self.inner.quota.return_surplus(of);
        }
    }

    fn has_spare_ino(&self) -> bool {
        self.inner.context.link().is_some_and(|link| self.inner.inodes.has_spare(link.epoch))
    }
}
