//! Finds the data of removed users and deleted shares, and sends the records that free it.
//!
//! Only partition 0 knows the users. A home is ownerless if that partition has passed its number and lists no user for
//! it. This holds however far the other partitions are ahead, and also finds users that an older server removed.

use crate::state::own_records::OwnRecords;
use crate::state::partition::Partition;
use kfs_machine::{AccountRecord, UsersRow, deleted_share, homes_below, next_to_erase};
use proto::NamespaceId;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const STEP_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct RemovedUsers {
    /// [`UsersRow::vacant`] at the last search.
    searched: u64,
    /// The homes to erase, each with its partition. Steps visit them in rotation.
    pending: VecDeque<(u32, NamespaceId)>,
    /// The deleted share that the last step worked on. The next step takes the following one.
    share: Option<NamespaceId>,
    next_step: Option<Instant>,
    /// The sum of the partitions' offsets at the last step. The next step waits until it changes, so that records do
    /// not pile up during an outage.
    applied: u64,
}

impl RemovedUsers {
    /// Appends the next `Erase` records if they are due. Returns when to call again, if work remains.
    pub fn erase(&mut self, partitions: &mut [Partition], own: &OwnRecords, now: Instant) -> Option<Instant> {
        if self.next_step <= Some(now) {
            self.next_step = Some(now + STEP_EVERY);
            let applied = partitions.iter().map(|partition| partition.next_offset).sum();
            if std::mem::replace(&mut self.applied, applied) != applied {
                self.search(partitions);
                self.step(partitions, own);
                self.step_share(partitions, own);
            }
        }
        self.next_step.filter(|_| !self.pending.is_empty() || self.share.is_some())
    }

    fn search(&mut self, partitions: &mut [Partition]) {
        // A removed user can write until the revocation is complete.
        if !partitions[0].machine.pending_revocations().is_empty() {
            return;
        }
        let users = UsersRow::read(&mut partitions[0].store);
        if std::mem::replace(&mut self.searched, users.vacant()) == users.vacant() {
            return;
        }
        let Some(owned) = users.homes(&mut partitions[0].store) else {
            return tracing::error!(
                "cannot free removed users' data: the user list is damaged; run `kfs-server check`"
            );
        };
        self.pending.clear();
        for Partition { number, store, .. } in partitions {
            for home in homes_below(store, users.next_namespace) {
                if !owned.contains(&home) && next_to_erase(store, home).is_some() {
                    self.pending.push_back((*number, home));
                }
            }
        }
    }

    fn step_share(&mut self, partitions: &mut [Partition], own: &OwnRecords) {
        let first_after = |start| partitions.iter_mut().filter_map(|at| deleted_share(&mut at.store, start)).min();
        self.share = self.share.into_iter().chain([NamespaceId(0)]).find_map(first_after);
        if let Some(share) = self.share {
            drop(own.append_body(own.cluster().layout().partition_of(share), &AccountRecord::Erase { home: share }));
        }
    }

    fn step(&mut self, partitions: &mut [Partition], own: &OwnRecords) {
        while let Some((partition, home)) = self.pending.pop_front() {
            if next_to_erase(&mut partitions[partition as usize].store, home).is_some() {
                drop(own.append_body(partition, &AccountRecord::Erase { home }));
                return self.pending.push_back((partition, home));
            }
            let home = home.0;
            tracing::info!(target: "audit", "erased the removed user with namespace {home}, except shares with members");
        }
    }
}
