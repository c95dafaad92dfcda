//! The bytes that may be prefetched ahead of programs. Used files raise the budget, and wasted ones lower it. No I/O.

use lru::LruCache;
use proto::Ino;
use std::num::NonZeroUsize;

/// The cost of a file besides its content: a request, a reply and a lease.
pub const FILE_COST_BYTES: u64 = 4 << 10;
const MIN_BYTES: u64 = 96 << 10;
/// The budget that one used byte earns.
const GAIN: i64 = 3;
/// An open in order forgives the debt beyond this multiple of its cost, which must be an earlier program's.
const MAX_DEBT_FACTOR: i64 = 16;
/// Guesses are paid in advance, down to this debt. They continue while one in [`GUESS_REFUND`] is right.
const GUESS_DEBT_BYTES: i64 = 6 << 20;
const GUESS_REFUND: i64 = 8;
const MAX_FILES: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

pub struct Budget {
    balance: i64,
    /// The predicted files that have not been opened.
    unused: LruCache<Ino, Unused>,
}

#[derive(Default)]
struct Unused {
    requested_bytes: u64,
    /// Nonzero once the file counts as wasted. It returns to the balance if the file is needed after all.
    refund: i64,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { balance: 0, unused: LruCache::new(MAX_FILES) }
    }
}

impl Budget {
    /// Limits the budget to what the link affords, and returns the share of one of `streams`.
    pub fn share(&mut self, max_bytes: u64, streams: usize) -> u64 {
        self.balance = self.balance.min(max_bytes as i64);
        (self.balance.max(0) as u64 / streams as u64).max(MIN_BYTES)
    }

    /// Records a predicted file. If an earlier prediction was wasted, its content may have been evicted since.
    pub fn predict(&mut self, ino: Ino) {
        let unused = self.unused.get_or_insert_mut(ino, Unused::default);
        if unused.refund != 0 {
            unused.requested_bytes = 0;
        }
    }

    /// Records that `bytes` of a file are wanted. Returns whether they have yet to be requested.
    pub fn request(&mut self, ino: Ino, bytes: u64) -> bool {
        let unused = self.unused.get_or_insert_mut(ino, Unused::default);
        let is_new = bytes > unused.requested_bytes;
        unused.requested_bytes = unused.requested_bytes.max(bytes);
        is_new
    }

    /// Records an open. Returns the bytes that were requested, if the file was predicted.
    pub fn opened(&mut self, ino: Ino) -> Option<u64> {
        let unused = self.unused.pop(&ino)?;
        self.balance += unused.refund;
        Some(unused.requested_bytes)
    }

    /// Credits a file that was opened in the predicted order.
    pub fn earn(&mut self, bytes: u64) {
        let cost = (bytes.min(u32::MAX.into()) + FILE_COST_BYTES) as i64;
        self.balance = self.balance.max(-MAX_DEBT_FACTOR * cost) + GAIN * cost;
    }

    /// Charges a predicted file that the program has passed, at `penalty` times its cost.
    pub fn waste(&mut self, ino: Ino, penalty: i64) {
        if let Some(unused) = self.unused.peek_mut(&ino).filter(|unused| unused.refund == 0) {
            unused.refund = (unused.requested_bytes + FILE_COST_BYTES) as i64 * penalty;
            self.balance -= unused.refund;
        }
    }

    /// Records that no program reads in order. Debt shrinks slowly, so that guessing can restart.
    pub fn reset(&mut self) {
        self.balance = (self.balance + FILE_COST_BYTES as i64).clamp(-GUESS_DEBT_BYTES, 0);
    }

    /// Pays for a guess, if the budget allows it.
    pub fn guess(&mut self, ino: Ino, bytes: u64) -> bool {
        let cost = (bytes + FILE_COST_BYTES) as i64;
        let is_allowed = self.balance - cost >= -GUESS_DEBT_BYTES;
        if is_allowed {
            self.balance -= cost;
            self.unused.put(ino, Unused { requested_bytes: bytes, refund: GUESS_REFUND * cost });
        }
        is_allowed
    }
}
