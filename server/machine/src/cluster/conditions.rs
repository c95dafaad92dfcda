//! Stores the problems that each server last reported, in one row of partition 0.
//!
//! A report is the payload of a heartbeat. Backups and bootstraps send heartbeats without one, which change no entry.

use super::Cluster;
use crate::features::Feature;
use crate::kv::Kv;
use crate::rows::{Key, Transaction, decode, table};
use proto::{RunId, ServerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub type Conditions = BTreeMap<ServerId, Condition>;

/// A set of problems. Unknown bits are kept, so adding one needs no new machine version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Condition(u8);

/// A problem that a server reports. The numbers are stored, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The server cannot store new content or metadata.
    Full = 1,
    LowDisk = 2,
    Lagging = 4,
    RestorePoints = 8,
    /// A Kafka quota has delayed the server recently.
    Throttled = 16,
    /// A file has a damaged chunk that neither Kafka nor a running server can supply.
    Damaged = 32,
    DiskHangs = 64,
    /// Server records under another cluster key are arriving.
    OtherKey = 128,
}

impl Condition {
    pub fn with(self, problem: Problem, applies: bool) -> Condition {
        Condition(self.0 | if applies { problem as u8 } else { 0 })
    }

    pub fn has(self, problem: Problem) -> bool {
        self.0 & problem as u8 != 0
    }

    /// The problems in the set, worst first.
    pub fn problems(self) -> impl Iterator<Item = Problem> {
        use Problem::*;
        let all = [DiskHangs, Full, Damaged, OtherKey, LowDisk, Lagging, RestorePoints, Throttled];
        all.into_iter().filter(move |problem| self.has(*problem))
    }

    pub fn has_enough_space(self) -> bool {
        !self.has(Problem::Full) && !self.has(Problem::LowDisk)
    }

    pub fn can_serve(self) -> bool {
        !self.has(Problem::Full) && !self.has(Problem::Lagging)
    }

    pub fn payload(self) -> [u8; 1] {
        [self.0]
    }
}

impl Cluster {
    /// The last reported condition of each registered server.
    pub fn conditions(&self, kv: &mut dyn Kv) -> Conditions {
        let mut all: Conditions = kv.get(&key()).map(|row| decode(&row)).unwrap_or_default();
        all.retain(|server, _| self.state.servers.contains_key(server));
        all
    }

    /// Stores the payload of the heartbeat that was just applied.
    pub fn note_condition(&self, txn: &mut Transaction, by: RunId, payload: &[u8]) {
        let Some(run) = self.state.runs.get(&by).filter(|_| txn.ctx.has(Feature::ServerConditions)) else {
            return;
        };
        let Some(reported) = payload.first().copied().map(Condition) else { return };
        let mut all = self.conditions(txn.rows.kv());
        if all.insert(run.server, reported) != Some(reported) {
            txn.rows.put(&key(), &all);
        }
    }
}

fn key() -> Vec<u8> {
    Key::new(table::META).bytes(b"conditions").done()
}
