//! Finds the users who fill a low disk with their own history.
//!
//! A user *churns* if the home's history grows by more than its files have shrunk. A deletion only moves bytes into
//! history, and a new file adds none to it, so neither costs a user recent versions.

use kfs_machine::StoredUsage;
use proto::NamespaceId;
use std::collections::BTreeMap;

/// Churn counts once it reaches the disk's reserve divided by this.
const MIN_CHURN_DIVISOR: u64 = 16;
/// Thinning frees a multiple of the churn, so that the disk recovers although the user continues.
const THINNING_FACTOR: u64 = 2;

/// Each user's lowest usage in one partition, since the disk became low or the user's history was last thinned.
#[derive(Default)]
pub(super) struct Churn {
    lowest: BTreeMap<NamespaceId, Sizes>,
}

#[derive(Clone, Copy)]
struct Sizes {
    file_bytes: u64,
    /// Includes the later deletions, which are no churn.
    history_bytes: u64,
}

impl Churn {
    /// The size to which each churning user's history must shrink. Everyone may keep as much as the disk's reserve.
    pub fn targets(
        &mut self,
        usage: BTreeMap<NamespaceId, StoredUsage>,
        reserve_bytes: u64,
    ) -> Vec<(NamespaceId, u64)> {
        let (before, mut targets) = (std::mem::take(&mut self.lowest), Vec::new());
        for (home, usage) in usage {
            let now = Sizes { file_bytes: usage.bytes, history_bytes: usage.history_bytes };
            let mut lowest = before.get(&home).map_or(now, |before| {
                let deleted = before.file_bytes.saturating_sub(now.file_bytes);
                Sizes {
                    file_bytes: before.file_bytes.min(now.file_bytes),
                    history_bytes: before.history_bytes.saturating_add(deleted).min(now.history_bytes),
                }
            });
            let churned = now.history_bytes - lowest.history_bytes;
            if churned > reserve_bytes / MIN_CHURN_DIVISOR && now.history_bytes > reserve_bytes {
                let target = now.history_bytes.saturating_sub(churned.saturating_mul(THINNING_FACTOR));
                targets.push((home, target.max(reserve_bytes)));
                lowest = now;
            }
            self.lowest.insert(home, lowest);
        }
        targets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESERVE: u64 = 160;

    /// The target after each of a user's measurements of files and history.
    fn targets<const N: usize>(sizes: [(u64, u64); N]) -> [Option<u64>; N] {
        let mut churn = Churn::default();
        sizes.map(|(bytes, history_bytes)| {
            let usage = BTreeMap::from([(NamespaceId(1), StoredUsage { bytes, history_bytes, ..Default::default() })]);
            churn.targets(usage, RESERVE).first().map(|(_, target)| *target)
        })
    }

    #[test]
    fn uploads_deletions_and_small_edits_are_no_churn() {
        assert_eq!(targets([(0, 5000), (9000, 5000)]), [None; 2]);
        assert_eq!(targets([(9000, 5000), (0, 14_000), (0, 14_010)]), [None; 3]);
        assert_eq!(targets([(9000, 5000), (4000, 10_000), (5000, 10_000)]), [None; 3]);
    }

    #[test]
    fn churn_adds_up_and_is_charged_once() {
        let sizes = [(10, 1000), (10, 1010), (10, 1020), (10, 1020), (10, 980), (10, 1080)];
        assert_eq!(targets(sizes), [None, None, Some(980), None, None, Some(880)]);
    }

    #[test]
    fn a_history_within_the_reserve_stays() {
        assert_eq!(targets([(10, 0), (10, RESERVE), (10, 2 * RESERVE)]), [None, None, Some(RESERVE)]);
    }
}
