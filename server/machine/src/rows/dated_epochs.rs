//! Epochs that are numbered by the clock, from machine version 3.
//!
//! A restored state does not know which epochs, inode numbers and namespaces clients have seen since its backup. Its
//! epoch is therefore the Unix time, which exceeds all earlier epochs. The counters are too small to skip a range for
//! every second, so each advances by a bounded amount that varies with that time.

use super::schema::INODES_SKIPPED_PER_EPOCH;
use proto::{Epoch, Ino};

/// The lowest epoch that is a Unix time. Sequential epochs never reach it: inode numbers run out after 2^16 of them.
const FIRST_DATED_EPOCH: u32 = 1 << 30;
/// The highest epoch taken from the clock. It leaves numbers for later epochs if the clock is far ahead.
const LAST_DATED_EPOCH: u32 = u32::MAX - (1 << 24);
/// Across up to this many epochs, counters skip a fixed range per epoch.
const MAX_COUNTED_EPOCHS: u32 = 16;

/// A jump skips at most about the remaining inode numbers divided by this.
const INODE_SKIP_DIVISOR: u64 = 32;
/// Inode numbers skipped per second. Each wrap around 2^35 shifts the results by the golden section of a stride, which
/// spreads them evenly.
const INODE_STRIDE: u64 = INODES_SKIPPED_PER_EPOCH + 5065;

const MIN_NAMESPACES: u32 = 256;
/// The range over which the number of skipped namespaces varies. It is prime, so that restores at the same time of day
/// differ.
const NAMESPACE_SPREAD: u32 = 1021;

pub fn dated_epoch(unix_ms: i64) -> Epoch {
    Epoch((unix_ms / 1000).clamp(FIRST_DATED_EPOCH.into(), LAST_DATED_EPOCH.into()) as u32)
}

pub fn is_dated(epoch: Epoch) -> bool {
    epoch.0 >= FIRST_DATED_EPOCH
}

/// The distance to a dated epoch, in epochs.
#[derive(Clone, Copy)]
pub struct EpochJump(u32);

impl EpochJump {
    pub fn between(from: Epoch, to: Epoch) -> Option<EpochJump> {
        let epochs = to.0.saturating_sub(from.0);
        (is_dated(to) && epochs > MAX_COUNTED_EPOCHS).then_some(EpochJump(epochs))
    }

    /// How far an inode counter advances from `next`.
    pub fn skipped_inodes(self, next: u64) -> u64 {
        let remaining = (1_u64 << Ino::COUNTER_BITS).saturating_sub(next);
        INODES_SKIPPED_PER_EPOCH
            + u64::from(self.0) * INODE_STRIDE % (remaining / INODE_SKIP_DIVISOR).next_power_of_two()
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
        let mut starts: Vec<u64> =
            (0..7 * 86_400).map(|second| EpochJump(FIRST_DATED_EPOCH + second).skipped_inodes(2)).collect();
        assert!(starts.windows(2).all(|pair| pair[0].abs_diff(pair[1]) >= INODES_SKIPPED_PER_EPOCH));
        let first = starts.swap_remove(0);
        let near = starts.iter().filter(|start| start.abs_diff(first) < 1_000_000).count();
        assert!(near * 10_000 < starts.len(), "{near} restores start within a million numbers");
    }

    #[test]
    fn a_hundred_successive_restores_leave_enough_inode_numbers() {
        let next = (1..=100).fold(2, |next, day| next + EpochJump(day * 86_400).skipped_inodes(next));
        assert!((1 << Ino::COUNTER_BITS) - next > 1 << 35, "{next}");
    }
}
