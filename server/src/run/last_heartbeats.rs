//! Reads the servers' last heartbeats before a new epoch, which should start from the server with the newest state.

use crate::error::ServerError;
use proto::Epoch;
use proto::frame::{Frame, Kind};
use proto::keys::ClusterKey;
use proto::log::{Log, LogError, Record, Start, Topic};
use proto::message::{Heartbeat, ServerBody, ServerRecord};
use proto::seal::{Context, Direction, SealError, open};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// How many of the newest records of partition 0 are searched. Each server reports all partitions every few seconds.
const LAST_RECORDS: u64 = 1 << 12;

/// A summary of the newest server records in partition 0.
#[derive(Default)]
pub struct LastHeartbeats {
    /// The highest epoch of any server record.
    pub epoch: Option<Epoch>,
    /// The largest sum of checkpointed offsets that a server reported, and the broker's time of its last heartbeat.
    pub max_checkpointed: Option<(u64, i64)>,
    /// The highest epoch of server records under another key.
    foreign_epoch: Option<Epoch>,
}

impl LastHeartbeats {
    /// Fails if the cluster has continued under another key. `known` is the epoch of this server's state.
    pub fn expect_no_newer_key(&self, known: Epoch) -> Result<(), ServerError> {
        if self.foreign_epoch <= self.epoch.max(Some(super::rekey::fence_epoch(known))) {
            return Ok(());
        }
        let reason = "the log has a later epoch under another key. If `kfs-server rekey` ran on another server, take its \
                      key with `kfs-server rekey --join`";
        Err(ServerError::System { tried: "continue with this cluster key", reason: reason.into() })
    }
}

/// Reads the last heartbeats. Blocks while Kafka is unreachable.
pub fn read(cluster: &ClusterKey, log: &dyn Log) -> Result<LastHeartbeats, ServerError> {
    let (first, end) = log.bounds(Topic::Requests, 0)?;
    let mut heartbeats = LastHeartbeats::default();
    // By server run: each partition's checkpointed offset, and the time of the last heartbeat.
    let mut servers: BTreeMap<[u8; 16], (BTreeMap<u32, u64>, i64)> = BTreeMap::new();
    let _ = scan(log, first.max(end.saturating_sub(LAST_RECORDS))..end, |record| {
        let Some(frame) = Frame::parse(record.value).ok().filter(|frame| frame.header().kind == Kind::Server) else {
            return ControlFlow::Continue(());
        };
        let (body, epoch) = (open_server_frame(cluster, &frame), frame.header().epoch);
        if matches!(body, Err(SealError::Forged)) {
            heartbeats.foreign_epoch = heartbeats.foreign_epoch.max(Some(epoch));
        }
        if let Ok(body) = body {
            heartbeats.epoch = heartbeats.epoch.max(Some(epoch));
            if let ServerRecord::Heartbeat(Heartbeat { partitions, .. }) = body.record {
                let (reached, at_ms) = servers.entry(frame.header().sender).or_default();
                reached.extend(partitions.iter().map(|progress| (progress.partition, progress.checkpointed)));
                *at_ms = record.append_time_ms;
            }
        }
        ControlFlow::Continue(())
    })?;
    heartbeats.max_checkpointed = servers.into_values().map(|(reached, at_ms)| (reached.values().sum(), at_ms)).max();
    Ok(heartbeats)
}

/// Visits records of partition 0. Also breaks if the consumer stops early.
pub fn scan(
    log: &dyn Log,
    mut offsets: Range<u64>,
    mut visit: impl FnMut(Record) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, ServerError> {
    let mut flow = ControlFlow::Continue(());
    if offsets.is_empty() {
        return Ok(flow);
    }
    let mut consumer = log.read_from(&[(Topic::Requests, 0, Start::At(offsets.start))])?;
    while !offsets.is_empty() && flow.is_continue() {
        match consumer.blocking_next() {
            Some(Ok(record)) => {
                offsets.start = record.offset + 1;
                flow = visit(record);
            }
            // The log was trimmed meanwhile, so a server with a newer state is running.
            Some(Err(error @ LogError::OutOfRange { .. })) => return Err(error.into()),
            Some(Err(error)) => tracing::warn!("{error}; waiting for Kafka"),
            None => flow = ControlFlow::Break(()),
        }
    }
    Ok(flow)
}

pub fn open_server_frame(cluster: &ClusterKey, frame: &Frame) -> Result<ServerBody, SealError> {
    let context = Context { direction: Direction::ServerToLog, topic: Topic::Requests, partition: 0, answers: None };
    Ok(open(&cluster.server_key(frame.header().epoch), frame, &context)?.body)
}
