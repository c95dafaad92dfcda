//! Copies a user's quota, history policy and usage to each partition where the user owns a share. Such a copy is an
//! *owner copy*. The changes in those shares travel the other way, to the feed of the user's home.

use crate::state::own_records::OwnRecords;
use crate::state::partition::Partition;
use kfs_machine::{AccountRecord, OwnerCopy, OwnerState, Relayed, ShareRecord, copied_homes};
use proto::NamespaceId;
use proto::message::PerResource;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const ROUND: Duration = Duration::from_millis(250);
const USERS_PER_ROUND: usize = 16;

#[derive(Default)]
pub(super) struct OwnerCopies {
    next_round: Option<Instant>,
    /// The home after which the next round continues. `None` once a pass has covered all users.
    cursor: Option<NamespaceId>,
    has_users: bool,
    /// The sum of the partitions' offsets when the last pass began. The next pass waits until it changes, so that
    /// records do not pile up during an outage.
    applied: u64,
}

impl OwnerCopies {
    /// Runs a round if one is due. Returns when to call again, if any user has an owner copy.
    pub fn update(&mut self, partitions: &mut [Partition], own: &OwnRecords, now: Instant) -> Option<Instant> {
        if self.next_round <= Some(now) {
            self.next_round = Some(now + ROUND);
            let applied = partitions.iter().map(|partition| partition.next_offset).sum();
            if self.cursor.is_some() || std::mem::replace(&mut self.applied, applied) != applied {
                let start = self.cursor.unwrap_or(NamespaceId(0));
                let list = |partition: &mut Partition| copied_homes(&mut partition.store, start, USERS_PER_ROUND);
                let homes = BTreeSet::from_iter(partitions.iter_mut().flat_map(list));
                self.cursor = homes.iter().nth(USERS_PER_ROUND - 1).copied();
                self.has_users |= !homes.is_empty();
                for home in homes.into_iter().take(USERS_PER_ROUND) {
                    Owner::read(partitions, own, home).send_changes(own);
                    relay_feeds(partitions, own, home);
                }
            }
        }
        self.next_round.filter(|_| self.has_users)
    }
}

fn relay_feeds(partitions: &mut [Partition], own: &OwnRecords, home: NamespaceId) {
    let home_partition = own.cluster().layout().partition_of(home);
    for number in 0..partitions.len() {
        let Ok([at_home, other]) = partitions.get_disjoint_mut([home_partition as usize, number]) else { continue };
        for relayed in at_home.machine.next_relayed(&mut at_home.store, (&other.machine, &mut other.store), home) {
            let to = if matches!(relayed, Relayed::Start { .. }) { other.number } else { home_partition };
            drop(own.append_body(to, &AccountRecord::Share(Box::new(ShareRecord::Feed(relayed)))));
        }
    }
}

/// One user's state in all partitions.
pub(super) struct Owner {
    home: NamespaceId,
    home_partition: u32,
    states: Vec<OwnerState>,
}

impl Owner {
    pub fn read(partitions: &mut [Partition], own: &OwnRecords, home: NamespaceId) -> Owner {
        let states = partitions.iter_mut().map(|at| at.machine.owner_state(&mut at.store, home)).collect();
        Owner { home, home_partition: own.cluster().layout().partition_of(home), states }
    }

    pub fn copy_for(&self, partition: u32) -> OwnerCopy {
        let others = || (0..).zip(&self.states).filter(|(number, _)| partition != *number);
        let used_elsewhere =
            PerResource::of(|of| others().map(|(_, state)| state.used[of]).fold(0, u64::saturating_add));
        OwnerCopy { home: self.home, settings: self.states[self.home_partition as usize].settings, used_elsewhere }
    }

    pub fn send_changes(&self, own: &OwnRecords) {
        for (partition, state) in (0..).zip(&self.states) {
            let owner_copy = self.copy_for(partition);
            let is_outdated = match &state.owner_copy {
                Some(old) => *old != owner_copy,
                None => partition == self.home_partition && owner_copy.used_elsewhere != PerResource::default(),
            };
            if is_outdated {
                drop(own.append_body(partition, &AccountRecord::Share(Box::new(ShareRecord::OwnerCopy(owner_copy)))));
            }
        }
    }
}
