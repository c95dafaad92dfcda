//! Frees history while the disk is low, and reports early expiry.
//!
//! A state machine sees only its partition, so the active server chooses whose history to thin: first that of users who
//! churn, then the largest old history. Nobody else's recent history gives way, so after that the disk fills up.

use super::churn::Churn;
use crate::state::counters::{EARLY_EXPIRY, expiry_label};
use crate::state::own_records::OwnRecords;
use crate::state::partition::Partition;
use crate::storage::packs::Packs;
use indicatif::BinaryBytes;
use kfs_machine::{AccountRecord, ThinningScope};
use proto::NamespaceId;
use proto::message::{DiskSpace, ExpiryReason, HistoryPressure};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How often churn is measured. A user must not be able to refill the thinned space between two looks.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before old history is thinned again. It allows for a checkpoint and a garbage collection, so that each
/// round sees the effect of the last.
const ROUND: Duration = Duration::from_secs(15);
/// A round frees one eighth of one user's old history.
const ROUND_PART: u64 = 8;
const MIN_ROUND_BYTES: u64 = 16 << 20;
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const ADVICE_INTERVAL: Duration = Duration::from_secs(600);

/// Schedules the thinning of history while the disk is low.
#[derive(Default)]
pub(super) struct LowDisk {
    next_look: Option<Instant>,
    next_round: Option<Instant>,
    next_advice: Option<Instant>,
    churn: BTreeMap<u32, Churn>,
}

impl LowDisk {
    /// Starts the thinning that is due, and returns the time of the next look.
    pub fn shrink(&mut self, partitions: &mut [Partition], own: &OwnRecords, packs: &Packs, now: Instant) -> Instant {
        if let Some(due) = self.next_look.filter(|due| now < *due) {
            return due;
        }
        let is_full = packs.disk_room() == DiskSpace::Full;
        if is_full {
            for at in partitions.iter() {
                for namespace in at.machine.namespaces_with_dormant_files() {
                    drop(own.append_body(at.number, &AccountRecord::FreeDormantFiles { namespace }));
                }
            }
        }
        let has_scopes = partitions.iter().all(|at| at.machine.has_thinning_scopes());
        if has_scopes && self.thin_churn(partitions, own, packs) {
            self.next_round = Some(now + ROUND);
        }
        if self.next_round.is_none_or(|due| due <= now) {
            if has_scopes && thin_old(partitions, own) {
                self.next_round = Some(now + ROUND);
            } else if is_full && self.next_advice.is_none_or(|due| due <= now) {
                self.next_advice = Some(now + ADVICE_INTERVAL);
                advise_purge(partitions);
            }
        }
        *self.next_look.insert(now + LOOK_INTERVAL)
    }

    /// Forgets who has churned, because the disk has enough space or another server decides.
    pub fn rest(&mut self) {
        self.churn.clear();
        self.next_look = None;
    }

    /// Returns whether any user churns.
    fn thin_churn(&mut self, partitions: &mut [Partition], own: &OwnRecords, packs: &Packs) -> bool {
        let Some(reserve_bytes) = packs.reserve_bytes() else { return false };
        let mut has_thinned = false;
        for at in partitions {
            let usage = kfs_machine::home_usage(&mut at.store);
            for (home, target_bytes) in self.churn.entry(at.number).or_default().targets(usage, reserve_bytes) {
                let record = AccountRecord::ShrinkHistory { home, target_bytes, scope: ThinningScope::Churn };
                drop(own.append_body(at.number, &record));
                has_thinned = true;
            }
        }
        has_thinned
    }
}

/// Returns whether any user has old history.
fn thin_old(partitions: &mut [Partition], own: &OwnRecords) -> bool {
    let scope = ThinningScope::Old;
    let Some(((bytes, home), partition)) = largest_history(partitions, scope) else { return false };
    let target_bytes = bytes.saturating_sub((bytes / ROUND_PART).max(MIN_ROUND_BYTES));
    drop(own.append_body(partition, &AccountRecord::ShrinkHistory { home, target_bytes, scope }));
    true
}

/// The size, home and partition of the largest history that can shrink within `scope`.
fn largest_history(partitions: &mut [Partition], scope: ThinningScope) -> Option<((u64, NamespaceId), u32)> {
    partitions.iter_mut().filter_map(|at| Some((at.machine.largest_history(&mut at.store, scope)?, at.number))).max()
}

fn advise_purge(partitions: &mut [Partition]) {
    let Some(((bytes, home), _)) = largest_history(partitions, ThinningScope::All) else { return };
    let owners = kfs_machine::check::files::owners(&mut partitions[0].store);
    if let Some((_, name)) = owners.iter().find(|(owned, _)| *owned == home) {
        tracing::warn!(
            "the disk is full, and the server erases no recent history to make room. {name} has the most that can be \
             purged, up to {}: ask that user to run `kfs history purge`, or run `kfs-server user history {name} \
             --limit 0` and raise the limit again once writes work",
            BinaryBytes(bytes)
        );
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
