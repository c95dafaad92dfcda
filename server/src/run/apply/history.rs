//! Frees history while the disk is low, and reports early expiry.
//!
//! A state machine sees only its partition, so the active server finds the user with the most history.

use crate::counters::{EARLY_EXPIRY, expiry_label};
use crate::own_records::OwnRecords;
use crate::partition::Partition;
use kfs_machine::{AccountRecord, Feature};
use proto::NamespaceId;
use proto::message::{DiskSpace, ExpiryReason, HistoryPressure};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between rounds of thinning. It allows for a checkpoint and a garbage collection, so that each round
/// sees the effect of the last.
const ROUND: Duration = Duration::from_secs(15);
/// A round frees one eighth of one user's history.
const ROUND_PART: u64 = 8;
const MIN_ROUND_BYTES: u64 = 16 << 20;
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Schedules the thinning of history while the disk is low.
#[derive(Default)]
pub(super) struct LowDisk {
    next_round: Option<Instant>,
}

impl LowDisk {
    /// Starts a round if one is due, and returns the time of the next.
    pub fn shrink(&mut self, partitions: &mut [Partition], own: &OwnRecords, disk: DiskSpace, now: Instant) -> Instant {
        if let Some(due) = self.next_round.filter(|due| now < *due) {
            return due;
        }
        // Older state machine versions free these files at each tick.
        for at in
            partitions.iter().filter(|at| disk == DiskSpace::Full && Feature::HistoryPolicy.is_in(at.machine.version()))
        {
            for namespace in at.machine.namespaces_with_dormant_files() {
                drop(own.append_body(at.number, &AccountRecord::FreeDormantFiles { namespace }));
            }
        }
        let largest = |at: &mut Partition| Some((at.machine.largest_history(&mut at.store)?, at.number));
        let Some(((bytes, home), partition)) = partitions.iter_mut().filter_map(largest).max() else {
            return *self.next_round.insert(now + Duration::from_secs(1));
        };
        let target_bytes = bytes.saturating_sub((bytes / ROUND_PART).max(MIN_ROUND_BYTES));
        drop(own.append_body(partition, &AccountRecord::ShrinkHistory { home, target_bytes }));
        *self.next_round.insert(now + ROUND)
    }
}

/// Sums up expired marks, so that a busy user causes one line a minute.
#[derive(Default)]
pub(super) struct ExpiryLog {
    marks: BTreeMap<(NamespaceId, ExpiryReason), u64>,
    quiet_until: Option<Instant>,
}

impl ExpiryLog {
    pub fn count(&mut self, home: NamespaceId, reason: ExpiryReason) {
        EARLY_EXPIRY.add(expiry_label(reason), 1);
        *self.marks.entry((home, reason)).or_default() += 1;
    }

    pub fn write_if_due(&mut self, now: Instant) {
        if !self.marks.is_empty() && self.quiet_until.is_none_or(|until| until <= now) {
            self.quiet_until = Some(now + LOG_INTERVAL);
            self.write();
        }
    }

    fn write(&mut self) {
        for ((NamespaceId(home), reason), marks) in std::mem::take(&mut self.marks) {
            let fix =
                if reason == ExpiryReason::LowDisk { "enlarge the disk" } else { "see `kfs-server user history`" };
            tracing::warn!("{marks} versions of the user with namespace {home} expired early because {reason}; {fix}");
        }
    }
}

impl Drop for ExpiryLog {
    fn drop(&mut self) {
        self.write();
    }
}

pub(super) fn log_pressure(NamespaceId(home): NamespaceId, pressure: HistoryPressure) {
    match pressure {
        HistoryPressure::Normal => tracing::info!("the user with namespace {home}: {pressure}"),
        _ => tracing::warn!("the user with namespace {home}: {pressure}; see `kfs-server user history`"),
    }
}
