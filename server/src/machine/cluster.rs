//! Owns the partition's epoch, version, log time and state hash, and its list of servers.
//!
//! Log time and the version never decrease. A server's record takes effect at most once, and only while its run lasts.

use super::features::MACHINE_VERSION;
use super::incarnation::Incarnation;
use super::servers::Registered;
use proto::{Epoch, IncarnationId, LogTime, Position, ServerId};
use std::collections::{BTreeMap, BTreeSet};

/// The log position, log time and servers of one partition.
pub struct Cluster {
    pub state: ClusterState,
    /// The newest version that this program can behave as.
    pub knows: u32,
    /// Nothing has shown yet that the log is the one that this state comes from; what is to show it is a further record
    /// of one of these incarnations.
    pub unproven: Option<BTreeSet<IncarnationId>>,
}

/// The part of [`Cluster`] that checkpoints store.
#[derive(Clone)]
pub struct ClusterState {
    /// 0 before the first epoch: then everything but an `Epoch` record is void.
    pub epoch: Epoch,
    pub append_time: bool,
    pub volatile: bool,
    pub version: u32,
    pub applied: Option<Position>,
    pub hash: [u8; 32],
    pub now: LogTime,
    pub last_moved_append_ms: Option<i64>,
    pub incarnations: BTreeMap<IncarnationId, Incarnation>,
    /// Partition 0: whose checkpoints the log's trimming waits for.
    pub servers: BTreeMap<ServerId, Registered>,
}

impl Cluster {
    pub fn restore(state: ClusterState) -> Cluster {
        Cluster { state, knows: MACHINE_VERSION, unproven: None }
    }

    pub fn state(&self) -> &ClusterState {
        &self.state
    }
}
