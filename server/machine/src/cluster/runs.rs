//! Admits the records of server runs.
//!
//! Each start of a server is a new incarnation, whose records are numbered. Late
//! or replayed records of an ended one are void, and so is whatever comes from an
//! incarnation that never opened here.

use super::Cluster;
use crate::effect::Stop;
use crate::rows::{Key, RequestContext, Rows, Transaction, prefix_end, table};
use proto::{IncarnationId, ServerId};
use serde::{Deserialize, Serialize};

/// Incarnations kept at once. Programs of administrators open one each and never
/// say that they have ended: of those the one that has spoken least recently goes first. A
/// server may have nothing to say in a partition for long.
const MAX_RUNS: usize = 1024;

/// Why a server's record is skipped once a later start of the same server has ended
/// the incarnation that wrote it.
pub const OF_NO_INCARNATION: &str = "sent by an unknown or ended server run";

#[derive(Clone, Serialize, Deserialize)]
pub struct ServerRun {
    pub server: ServerId,
    pub supports: u32,
    last_number: u64,
    /// Offset of its last record.
    last_offset: u64,
    /// Whether it has sent its first tick, which moves nothing.
    pub ticked: bool,
}

impl Cluster {
    /// Skips duplicates and the records of ended server runs.
    pub fn admit_server_record(&mut self, ctx: &RequestContext, id: IncarnationId, number: u64) -> Result<(), Stop> {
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

    pub fn begin_run(&mut self, txn: &mut Transaction, id: IncarnationId, server: ServerId, supports: u32) {
        let before: Vec<IncarnationId> =
            self.state.runs.iter().filter(|(_, other)| other.server == server).map(|(id, _)| *id).collect();
        for id in before {
            self.end_run(&mut txn.rows, id);
        }
        if self.state.runs.len() >= MAX_RUNS
            && let Some(idle) = {
                let idle = |(_, other): &(&IncarnationId, &ServerRun)| (other.supports > 0, other.last_offset);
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

    fn end_run(&mut self, rows: &mut Rows, id: IncarnationId) {
        self.state.runs.remove(&id);
        unstage(rows, id);
    }

    pub fn end_runs(&mut self, rows: &mut Rows) {
        let runs: Vec<IncarnationId> = self.state.runs.keys().copied().collect();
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

/// Drops what an incarnation has staged.
pub fn unstage(rows: &mut Rows, id: IncarnationId) {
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

pub fn run_key(id: IncarnationId) -> Vec<u8> {
    Key::new(table::SERVER_RUN).bytes(&id.0).done()
}

pub fn staged_key(id: IncarnationId) -> Key {
    Key::new(table::STAGED).bytes(&id.0)
}
