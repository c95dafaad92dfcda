//! Keeps what a create and its writes need to complete locally: an inode number and quota.

use super::Quota;
use super::inodes::InodePool;
use crate::context::ClientContext;
use crate::session::Session;
use proto::Ino;
use proto::message::Resource;
use std::sync::Arc;

/// Twice the most that the pool of inode numbers holds.
const INODE_ALLOWANCE: u64 = 4096;

pub struct Spares {
    context: Arc<ClientContext>,
    quota: Arc<Quota>,
    inodes: Arc<InodePool>,
}

impl Spares {
    pub(crate) fn new(context: Arc<ClientContext>, session: Arc<Session>, quota: Arc<Quota>) -> Spares {
        Spares { context, quota, inodes: Arc::new(InodePool::new(session)) }
    }

    /// A preallocated inode number for a file created under a delegation. `None` while the pool is being refilled.
    pub fn take_ino(&self) -> Option<Ino> {
        self.inodes.take(self.context.link()?.epoch)
    }

    /// Fills the pool of inode numbers, and keeps enough quota reserved for those and for a write buffer of `bytes`.
    pub fn keep_spare(&self, bytes: usize) {
        // A whole buffer can be spent while a refill is on its way.
        self.quota.keep_allowance(Resource::Bytes, (bytes as u64).saturating_mul(2));
        self.quota.keep_allowance(Resource::Inodes, INODE_ALLOWANCE);
        self.has_spare_ino();
    }

    /// Whether there is no quota, or one with room for all that [`Spares::keep_spare`] reserves.
    pub fn is_far_from_quota(&self) -> bool {
        Resource::ALL.into_iter().all(|of| self.quota.has_allowance(of))
    }

    /// Whether the reservations suffice for one more file of `bytes`.
    pub fn has_spare(&self, bytes: u64) -> bool {
        let quota = &self.quota;
        self.has_spare_ino() && quota.has_spare(Resource::Inodes, 1) && quota.has_spare(Resource::Bytes, bytes)
    }

    /// Requests what [`Spares::has_spare`] lacks, in one round trip. The server may grant less.
    pub async fn reserve_spare(&self, bytes: u64) {
        let numbers = async {
            if let Some(link) = self.context.link() {
                self.inodes.refilled(link.epoch).await;
            }
        };
        let reserve = |of, amount| self.quota.reserve_spare(of, amount);
        futures_util::future::join3(numbers, reserve(Resource::Inodes, 1), reserve(Resource::Bytes, bytes)).await;
    }

    fn has_spare_ino(&self) -> bool {
        self.context.link().is_some_and(|link| self.inodes.has_spare(link.epoch))
    }
}
