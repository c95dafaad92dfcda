//! Delivers partition 0's pending revocations to every partition, and reports when their sessions have ended.

use crate::state::own_records::OwnRecords;
use crate::state::partition::Partition;
use kfs_machine::AccountRecord;
use proto::Position;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const CHECK_EVERY: Duration = Duration::from_millis(20);
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// The timers for delivering revocations. The remaining work is read from the partitions, so it survives a failover.
#[derive(Default)]
pub struct Revocations {
    next_check: Option<Instant>,
    /// When each record was last sent, by revocation and target partition. `None` is the final report to partition 0.
    sent: BTreeMap<(Position, Option<u32>), Instant>,
}

impl Revocations {
    /// Sends each user's oldest pending revocation to the partitions that lack it. Returns when to call again, if any
    /// revocation is pending.
    pub fn deliver(&mut self, partitions: &mut [Partition], own: &OwnRecords, now: Instant) -> Option<Instant> {
        let pending = partitions[0].machine.pending_revocations();
        if pending.is_empty() {
            return None;
        }
        if self.next_check > Some(now) {
            return self.next_check;
        }
        // Partitions must get a user's revocations in order.
        let mut users = BTreeSet::new();
        let oldest: Vec<_> = pending.iter().filter(|revocation| users.insert(&revocation.user)).cloned().collect();
        self.sent.retain(|_, sent| now < *sent + RESEND_AFTER);
        for revocation in oldest {
            let decision = revocation.decision;
            let mut send = |target: Option<u32>, record: AccountRecord| {
                self.sent.entry((decision, target)).or_insert_with(|| {
                    drop(own.append_body(target.unwrap_or(0), &record));
                    now
                });
            };
            let mut is_done = true;
            for partition in partitions.iter_mut() {
                let is_applied = revocation.is_applied(&mut partition.store);
                if !is_applied {
                    send(Some(partition.number), AccountRecord::Revoke(revocation.clone()));
                }
                is_done &= is_applied && partition.machine.revoked_sessions(&revocation).is_empty();
            }
            if is_done {
                send(None, AccountRecord::Revoked { decision });
            }
        }
        self.next_check = Some(now + CHECK_EVERY);
        self.next_check
    }
}
