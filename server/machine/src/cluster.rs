//! Owns the partition's epoch, version, log time and state hash, and its list of servers.
//!
//! Log time and the version never decrease. A server's record takes effect at most once, and only while its run lasts.

mod clock;
mod conditions;
mod runs;
mod servers;

pub use conditions::{Condition, Conditions, Problem};
pub use runs::OF_NO_INCARNATION;
pub(super) use runs::{ServerRun, run_key, staged_key, unstage};
pub use servers::Registered;

use super::effect::Stop;
use super::features::{Feature, MACHINE_VERSION, TESTED_VERSION};
use super::kv::Kv;
use super::rows::{Transaction, next_position};
use proto::{Epoch, LogTime, Position, RunId, ServerId};
use std::collections::{BTreeMap, BTreeSet};

/// The log position, log time and servers of one partition.
pub struct Cluster {
    state: ClusterState,
    /// The newest machine version that this program supports.
    supported_version: u32,
    /// Set while the log is not known to continue this state. A further record from any of these server runs proves
    /// that it does.
    unproven: Option<BTreeSet<RunId>>,
}

/// The part of [`Cluster`] that checkpoints store.
#[derive(Clone)]
pub struct ClusterState {
    /// 0 before the first epoch. Until then, only an `Epoch` record has an effect.
    pub epoch: Epoch,
    pub append_time: bool,
    pub volatile: bool,
    pub version: u32,
    pub applied: Option<Position>,
    pub hash: [u8; 32],
    pub now: LogTime,
    pub last_tick_append_ms: Option<i64>,
    pub runs: BTreeMap<RunId, ServerRun>,
    /// Partition 0: the registered servers. Log trimming waits for their checkpoints.
    pub servers: BTreeMap<ServerId, Registered>,
}

impl Cluster {
    pub fn restore(state: ClusterState) -> Cluster {
        Cluster { state, supported_version: MACHINE_VERSION, unproven: None }
    }

    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    pub fn epoch(&self) -> Epoch {
        self.state.epoch
    }

    pub fn hash(&self) -> [u8; 32] {
        self.state.hash
    }

    pub fn now(&self) -> LogTime {
        self.state.now
    }

    pub fn version(&self) -> u32 {
        self.state.version
    }

    pub fn append_time(&self) -> bool {
        self.state.append_time
    }

    pub fn applied(&self) -> Option<Position> {
        self.state.applied
    }

    pub fn volatile(&self) -> bool {
        self.state.volatile
    }

    pub fn servers(&self) -> &BTreeMap<ServerId, Registered> {
        &self.state.servers
    }

    pub fn unproven(&self) -> &Option<BTreeSet<RunId>> {
        &self.unproven
    }

    /// A transaction for reading between two records. It must not write.
    pub fn read_transaction<'a>(&self, kv: &'a mut dyn Kv) -> Transaction<'a> {
        let mut txn =
            Transaction::new(kv, &[0; 32], next_position(self.state.applied.unwrap_or_default()), self.state.now);
        txn.ctx.version = self.state.version;
        txn.ctx.append_ms = self.state.last_tick_append_ms.filter(|_| self.state.append_time);
        txn
    }

    /// Hashes once more under the test-only version, so that upgrade tests notice a server that runs the wrong version.
    fn chained(&self, hash: [u8; 32]) -> [u8; 32] {
        if Feature::TestUpgrade.is_in(self.state.version) { *blake3::hash(&hash).as_bytes() } else { hash }
    }

    /// Lets a simulation compare machines.
    fn report_hash(&self, at: Position) {
        #[cfg(feature = "simulation")]
        proto::simulation::seen(&proto::simulation::Observation::Hash { at, hash: self.state.hash });
        let _ = at;
    }

    pub fn raise_version(&mut self, version: u32) -> Result<(), Stop> {
        if version > self.supported_version {
            return Err(Stop::NotUnderstood(format!(
                "the log requires state machine version {version}, but this program supports {}",
                self.supported_version
            )));
        }
        self.state.version = self.state.version.max(version);
        Ok(())
    }

    pub fn enter_epoch(&mut self, epoch: Epoch, append_time: bool, volatile: bool) {
        self.state.epoch = epoch;
        self.state.append_time = append_time;
        self.state.volatile = volatile;
        self.state.last_tick_append_ms = None;
        // The servers' progress is in offsets of the previous epoch.
        self.state.servers.clear();
    }

    pub fn mark_applied(&mut self, at: Position, hash: [u8; 32]) {
        self.state.hash = self.chained(hash);
        self.state.applied = Some(at);
        self.report_hash(at);
    }

    pub fn set_known_version(&mut self, version: u32) {
        self.supported_version = version.min(TESTED_VERSION);
    }
}
