//! Tracks the registered servers and their progress, from their heartbeats in partition 0.
//!
//! A server stays registered from its first heartbeat until it is deregistered, even if it is down, so the log keeps
//! the records that it has not stored. The server's `replica` module elects the active server; this module only keeps
//! the last reports.

use super::Cluster;
use crate::effect::Effect;
use crate::rows::Results;
use proto::frame::Frame;
use proto::log::REQUEST_PARTITIONS;
use proto::message::{AdminOutcome, Heartbeat, Progress, ServerInfo};
use proto::{RunId, ServerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most registered servers, far more than a cluster needs. Beyond this, the server with the oldest heartbeat is
/// deregistered.
const MAX_SERVERS: usize = 256;

/// A server, as of its last heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    pub incarnation: RunId,
    /// The newest machine version that the server supports.
    pub supports: u32,
    /// Whether the server was the last to claim the active role, and still claims it.
    pub answers: bool,
    /// The time of the last heartbeat in milliseconds: the broker's time, or log time if the broker stamps no records.
    pub heard_ms: i64,
    /// When the server last reported that it had stored more on disk.
    pub progressed_ms: i64,
    /// The last reported progress in each partition.
    pub progress: BTreeMap<u32, Progress>,
    /// Whether the server has reported that it is stopped ([`Heartbeat::ends`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ended: bool,
}

impl Registered {
    /// For each partition, the first offset that the server has not applied, if it has reported any.
    pub fn applied(&self) -> [Option<u64>; REQUEST_PARTITIONS as usize] {
        std::array::from_fn(|at| self.progress.get(&(at as u32)).map(|progress| progress.applied))
    }
}

impl Cluster {
    /// The current time, on the clock of [`Registered::heard_ms`].
    fn server_time_ms(&self, append_time_ms: i64) -> i64 {
        if self.state.append_time { append_time_ms } else { i64::try_from(self.state.now.0).unwrap_or(i64::MAX) }
    }

    pub fn heartbeat(
        &mut self,
        results: &mut Results,
        id: RunId,
        frame: &Frame,
        heartbeat: Heartbeat,
        append_time_ms: i64,
    ) {
        let now_ms = self.server_time_ms(append_time_ms);
        let Heartbeat { answers, ends, partitions } = heartbeat;
        let Some(run) = self.state.runs.get(&id) else { return };
        let (server, supports) = (run.server, run.supports);
        let servers = &mut self.state.servers;
        if servers.len() >= MAX_SERVERS
            && !servers.contains_key(&server)
            && let Some(silent) = servers.iter().min_by_key(|(_, other)| other.heard_ms).map(|(id, _)| *id)
        {
            servers.remove(&silent);
            results.effects.push(Effect::Deregistered { server: silent });
        }
        if answers {
            // A crashed server cannot withdraw its own claim to be active.
            servers.values_mut().for_each(|other| other.answers = false);
        }
        let new = Registered {
            incarnation: id,
            supports,
            answers,
            heard_ms: now_ms,
            progressed_ms: now_ms,
            progress: BTreeMap::new(),
            ended: ends,
        };
        let known = servers.entry(server).or_insert(new);
        known.incarnation = id;
        known.supports = supports;
        known.answers = answers;
        known.ended = ends;
        known.heard_ms = now_ms;
        for progress in partitions {
            if progress.partition >= REQUEST_PARTITIONS {
                continue;
            }
            let before = known.progress.get(&progress.partition);
            if before
                .is_none_or(|before| progress.checkpointed > before.checkpointed || progress.ingested > before.ingested)
            {
                known.progressed_ms = now_ms;
            }
            known.progress.insert(progress.partition, progress);
        }
        let number = frame.header().number;
        results.effects.push(Effect::Heartbeat { server, incarnation: id, number, answers, ends });
    }

    pub fn deregister(&mut self, results: &mut Results, server: ServerId) {
        if self.state.servers.remove(&server).is_some() {
            results.effects.push(Effect::Deregistered { server });
        }
    }

    pub fn server_list(&self, append_time_ms: i64) -> AdminOutcome {
        let info = |(server, known): (&ServerId, &Registered)| ServerInfo {
            server: *server,
            supports: known.supports,
            answers: known.answers,
            ended: known.ended,
            heard_ms: known.heard_ms,
            progressed_ms: known.progressed_ms,
            partitions: known.progress.values().cloned().collect(),
        };
        AdminOutcome::Servers {
            servers: self.state.servers.iter().map(info).collect(),
            now_ms: self.server_time_ms(append_time_ms),
            version: self.state.version,
        }
    }
}
