//! Raises the cluster's machine version through the log.
//!
//! * Every server raises an older version to [`MIN_SERVED_VERSION`] before it serves, whatever the others support.
//! * The active server raises it further as soon as all registered servers support more.

use super::Apply;
use kfs_machine::MIN_SERVED_VERSION;
use proto::message::ServerRecord;
use proto::planted::{Bug, planted};
use std::time::Duration;
use tokio::time::Instant;

/// `Version` records that are not applied within this time are sent again.
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// The last `Version` records that this server has appended.
#[derive(Clone, Copy)]
pub(super) struct Raise {
    version: u32,
    resend_at: Instant,
}

impl Apply {
    /// The lowest version of any partition.
    pub(super) fn version(&self) -> u32 {
        self.partitions.iter().map(|partition| partition.machine.version()).min().unwrap_or(0)
    }

    /// The cluster's version, or `None` while this server is raising it.
    pub(in crate::run) fn settled_version(&self) -> Option<u32> {
        Some(self.version()).filter(|version| *version >= self.target_version())
    }

    /// Appends the `Version` records that are due. Returns when to call again, until they are applied.
    pub(super) fn raise_version(&mut self, now: Instant) -> Option<Instant> {
        let version = self.target_version();
        if self.version() >= version || !self.partitions.iter().all(|partition| partition.opened) {
            return None;
        }
        match self.state.raise.filter(|raise| raise.version == version) {
            Some(raise) if now < raise.resend_at => return Some(raise.resend_at),
            Some(_) => {}
            None => tracing::info!("raising the cluster to state machine version {version}"),
        }
        for partition in self.partitions.iter().filter(|partition| partition.machine.version() < version) {
            if partition.number == 0 || !planted(Bug::VersionInOnePartition) {
                drop(self.own.append(partition.number, ServerRecord::Version { version }));
            }
        }
        Some(self.state.raise.insert(Raise { version, resend_at: now + RESEND_AFTER }).resend_at)
    }

    fn target_version(&self) -> u32 {
        if !self.failover.is_active() {
            return MIN_SERVED_VERSION;
        }
        let registered = self.partitions[0].machine.servers().values().map(|server| server.supports);
        let pick = if planted(Bug::VersionTooEarly) { u32::max } else { u32::min };
        registered.fold(self.opening.supports, pick).max(MIN_SERVED_VERSION)
    }
}
