//! Which servers there are and how far each has come, as they say in partition 0.
//!
//! A server is registered from its first heartbeat until it is deregistered, alive or
//! not: what it has not brought to disk stays in the log. Who answers is not decided
//! here (`crate::replica`); the state only keeps what everybody said last.

use super::Cluster;
use crate::effect::Effect;
use crate::rows::Results;
use proto::frame::Frame;
use proto::log::REQUEST_PARTITIONS;
use proto::message::{AdminOutcome, Heartbeat, Progress, ServerInfo};
use proto::{IncarnationId, ServerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Servers registered at once. A cluster has a handful; beyond this the one heard
/// longest ago is deregistered.
const MAX_SERVERS: usize = 256;

/// A server, as of its last heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    pub incarnation: IncarnationId,
    /// The newest machine version that it can run.
    pub supports: u32,
    /// It was the last one to claim that it answers, and has not taken that back.
    pub answers: bool,
    /// When it was heard, in milliseconds of the broker's time, or of log time where
    /// the broker stamps no records.
    pub heard_ms: i64,
    /// When it last said that it had brought more to disk.
    pub progressed_ms: i64,
    /// What it has said last of each partition.
    pub progress: BTreeMap<u32, Progress>,
    /// It has said that it does not run ([`Heartbeat::ends`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ended: bool,
}

impl Registered {
    /// By partition: the first offset that it has not applied, where it has told of that.
    pub fn applied(&self) -> [Option<u64>; REQUEST_PARTITIONS as usize] {
        std::array::from_fn(|at| self.progress.get(&(at as u32)).map(|progress| progress.applied))
    }
}

impl Cluster {
    /// Now, on the scale of [`Registered::heard_ms`].
    fn server_time_ms(&self, append_time_ms: i64) -> i64 {
        if self.state.append_time { append_time_ms } else { i64::try_from(self.state.now.0).unwrap_or(i64::MAX) }
    }

    pub fn heartbeat(
        &mut self,
        results: &mut Results,
        id: IncarnationId,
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
            // One that has died cannot say that it answers no longer.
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
