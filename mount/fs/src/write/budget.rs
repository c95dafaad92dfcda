//! Limits the memory of unacknowledged writes. Writers wait for buffer space, which is released when data is
//! acknowledged, overwritten or dropped.

use proto::chunk::CHUNK_BYTES;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The approximate extra memory per unacknowledged range, for list entries, encryption and its request.
const RANGE_OVERHEAD_BYTES: usize = 1024;

/// The buffer space that `bytes` of data in `ranges` ranges take.
pub fn buffer_cost(bytes: usize, ranges: usize) -> usize {
    bytes + ranges * RANGE_OVERHEAD_BYTES
}

pub struct Budget {
    used: AtomicUsize,
    /// The buffer space that all volumes of the mount use together, which `limit` bounds.
    pool: Arc<AtomicUsize>,
    limit: usize,
    freed: Notify,
}

impl Budget {
    /// A budget for `bytes` of content in whole chunks, or less in small ranges. An empty buffer accepts any single
    /// write.
    pub fn new(bytes: usize) -> Budget {
        Budget {
            used: AtomicUsize::new(0),
            pool: Arc::default(),
            limit: buffer_cost(bytes, bytes / CHUNK_BYTES + 1),
            freed: Notify::new(),
        }
    }

    /// A budget for another volume. A volume that holds nothing is never refused, so it waits only for its own writes.
    pub fn sibling(&self) -> Budget {
        Budget { used: AtomicUsize::new(0), pool: self.pool.clone(), limit: self.limit, freed: Notify::new() }
    }

    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub fn has_free(&self, bytes: u64) -> bool {
        self.pool.load(Ordering::Relaxed) as u64 + bytes <= self.limit as u64
    }

    /// Takes `bytes` of buffer space if they are available.
    pub fn try_take(&self, bytes: usize) -> bool {
        let take = |used: usize| (self.used() == 0 || used + bytes <= self.limit).then_some(used + bytes);
        let taken = self.pool.try_update(Ordering::AcqRel, Ordering::Acquire, take);
        taken.map(|_| self.used.fetch_add(bytes, Ordering::AcqRel)).is_ok()
    }

    pub fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.used.fetch_sub(bytes, Ordering::AcqRel);
            self.pool.fetch_sub(bytes, Ordering::AcqRel);
            self.freed.notify_waiters();
        }
    }

    /// Resolves when buffer space is released after this call.
    pub fn freed(&self) -> tokio::sync::futures::Notified<'_> {
        self.freed.notified()
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        self.release(self.used());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_share_one_limit_and_none_starves() {
        let home = Budget::new(CHUNK_BYTES);
        let share = home.sibling();
        assert!(share.try_take(CHUNK_BYTES) && home.try_take(4096));
        assert!(!home.try_take(4096));
        drop(share);
        assert!(home.try_take(4096));
    }
}
