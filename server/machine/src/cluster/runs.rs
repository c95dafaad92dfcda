//! Admits the records of server runs.
//!
//! Each start of a server begins a new run, whose records are numbered. Duplicates are skipped, and so are the records
//! of a run that has ended or never started in this partition.

use super::Cluster;
use crate::effect::Stop;
use crate::rows::{Key, RequestContext, Rows, Transaction, prefix_end, table};
use proto::{RunId, ServerId};
use serde::{Deserialize, Serialize};

/// The most runs tracked at once. Each administrative command starts a run and never ends it, so the least recently
/// active of those is evicted first. Servers go last, because they can be idle in a partition for long.
const MAX_RUNS: usize = 1024;

/// The reason for skipping a record whose server run is unknown, or was ended by a restart of that server.
pub const OF_NO_INCARNATION: &str = "sent by an unknown or ended server run";

#[derive(Clone, Serialize, Deserialize)]
pub struct ServerRun {
    pub server: ServerId,
    pub supports: u32,
    last_number: u64,
    /// The offset of the run's last record.
    last_offset: u64,
    /// Whether the run has sent its first tick, which does not advance log time.
    pub ticked: bool,
}

impl Cluster {
    /// Skips duplicates and the records of ended server runs.
    pub fn admit_server_record(&mut self, ctx: &RequestContext, id: RunId, number: u64) -> Result<(), Stop> {
        let run = self.state.runs.get_mut(&id).ok_or(Stop::Skip(OF_NO_INCARNATION))?;
        if number <= run.last_number {
            return Err(Stop::Skip("duplicate server record"));
        }
        run.last_number = number;
        run.last_offset = ctx.at.offset;
        if self.unproven.as_ref().is_some_and(|known| known.contains(&id)) {
            self.unproven = None;
        }
        Ok(())
    }

    pub fn begin_run(&mut self, txn: &mut Transaction, id: RunId, server: ServerId, supports: u32) {
        let before: Vec<RunId> =
            self.state.runs.iter().filter(|(_, other)| other.server == server).map(|(id, _)| *id).collect();
        for id in before {
            self.end_run(&mut txn.rows, id);
        }
        if self.state.runs.len() >= MAX_RUNS
            && let Some(idle) = {
                let idle = |(_, other): &(&RunId, &ServerRun)| (other.supports > 0, other.last_offset);
                self.state.runs.iter().min_by_key(idle).map(|(id, _)| *id)
            }
        {
            self.end_run(&mut txn.rows, idle);
        }
        txn.rows.put(&run_key(id), &());
        let last_offset = txn.ctx.at.offset;
        let run = ServerRun { server, supports, last_number: 0, last_offset, ticked: false };
        self.state.runs.insert(id, run);
    }

    fn end_run(&mut self, rows: &mut Rows, id: RunId) {
        self.state.runs.remove(&id);
        unstage(rows, id);
    }

    pub fn end_runs(&mut self, rows: &mut Rows) {
        let runs: Vec<RunId> = self.state.runs.keys().copied().collect();
        for id in runs {
            self.end_run(rows, id);
        }
        let mut seen = Vec::new();
        rows.scan(&[table::SERVER_RUN], &prefix_end(&[table::SERVER_RUN]), &mut |key, _| {
            seen.push(key.to_vec());
            true
        });
        for key in seen {
            rows.delete(&key);
        }
    }

    /// See `Machine::on_unproven_log`.
    pub fn distrust_log(&mut self) {
        self.unproven = Some(self.state.runs.keys().copied().collect());
    }
}

/// Deletes the users that a run has staged for an import.
pub fn unstage(rows: &mut Rows, id: RunId) {
    let prefix = staged_key(id).done();
    let mut keys = Vec::new();
    rows.scan(&prefix, &prefix_end(&prefix), &mut |key, _| {
        keys.push(key.to_vec());
        true
    });
    for key in keys {
        rows.delete(&key);
    }
}

pub fn run_key(id: RunId) -> Vec<u8> {
    Key::new(table::SERVER_RUN).bytes(&id.0).done()
}

pub fn staged_key(id: RunId) -> Key {
    Key::new(table::STAGED).bytes(&id.0)
}
