//! Epochs that are numbered by the clock, from machine version 3.
//!
//! A restored state does not know which epochs, inode numbers and namespaces clients have seen since its backup. Its
//! epoch is therefore the Unix time, which exceeds all earlier epochs. The counters are too small to skip a range for
//! every second, so each advances by a bounded amount that varies with that time.

use super::schema::EPOCH_SKIPS;
use proto::{Epoch, Ino};

/// Counted epochs never get this far: their inode numbers run out at 2^16.
const FIRST_DATED: u32 = 1 << 30;
/// Leaves numbers for later epochs if the clock is far ahead.
const LAST_DATED: u32 = u32::MAX - (1 << 24);
/// Up to this many epochs, counters skip a whole range for each.
const MAX_COUNTED: u32 = 16;

/// A jump uses at most about this part of the remaining inode numbers.
const INODE_PART: u64 = 32;
/// Per second. Each wrap around 2^35 shifts the results by the golden section of a stride, which spreads them evenly.
const INODE_STRIDE: u64 = EPOCH_SKIPS + 5065;

const MIN_NAMESPACES: u32 = 256;
/// A prime, so that restores at the same time of day differ.
const NAMESPACE_SPREAD: u32 = 1021;

pub fn dated_epoch(unix_ms: i64) -> Epoch {
    Epoch((unix_ms / 1000).clamp(FIRST_DATED.into(), LAST_DATED.into()) as u32)
}

pub fn is_dated(epoch: Epoch) -> bool {
    epoch.0 >= FIRST_DATED
}

/// The distance to a dated epoch, in epochs.
#[derive(Clone, Copy)]
pub struct Jump(u32);

impl Jump {
    pub fn between(from: Epoch, to: Epoch) -> Option<Jump> {
        let epochs = to.0.saturating_sub(from.0);
        (is_dated(to) && epochs > MAX_COUNTED).then_some(Jump(epochs))
    }

    /// How far an inode counter advances from `next`.
    pub fn skipped_inodes(self, next: u64) -> u64 {
        let remaining = (1_u64 << Ino::COUNTER_BITS).saturating_sub(next);
        EPOCH_SKIPS + u64::from(self.0) * INODE_STRIDE % (remaining / INODE_PART).next_power_of_two()
    }

    /// How many homes are skipped, and how many shares in each partition.
    pub fn skipped_namespaces(self) -> u32 {
        MIN_NAMESPACES + self.0 % NAMESPACE_SPREAD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_within_a_week_start_far_apart() {
        let mut starts: Vec<u64> = (0..7 * 86_400).map(|second| Jump(FIRST_DATED + second).skipped_inodes(2)).collect();
        assert!(starts.windows(2).all(|pair| pair[0].abs_diff(pair[1]) >= EPOCH_SKIPS));
        let first = starts.swap_remove(0);
        let near = starts.iter().filter(|start| start.abs_diff(first) < 1_000_000).count();
        assert!(near * 10_000 < starts.len(), "{near} restores start within a million numbers");
    }

    #[test]
    fn a_hundred_successive_restores_leave_enough_inode_numbers() {
        let next = (1..=100).fold(2, |next, day| next + Jump(day * 86_400).skipped_inodes(next));
        assert!((1 << Ino::COUNTER_BITS) - next > 1 << 35, "{next}");
    }
}
