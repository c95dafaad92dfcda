//! What servers have said of themselves last, in a log that is to go on in a new epoch: that should begin from the one that had most.

use crate::error::ServerError;
use proto::Epoch;
use proto::frame::{Frame, Kind};
use proto::keys::ClusterKey;
use proto::log::{Log, LogError, Record, Start, Topic};
use proto::message::{Heartbeat, ServerBody, ServerRecord};
use proto::seal::{Context, Direction, SealError, open};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// Records of partition 0 that are looked through: a server says all of it every few seconds.
const LAST_RECORDS: u64 = 1 << 12;

/// The newest of it.
#[derive(Default)]
pub struct LastHeartbeats {
    /// The latest epoch that any was of.
    pub epoch: Option<Epoch>,
    /// How many records the one with most had on disk, over all partitions, and when it last said so by the broker's clock.
    pub max_checkpointed: Option<(u64, i64)>,
}

/// Reads it. Blocks while Kafka is away.
pub fn read(cluster: &ClusterKey, log: &dyn Log) -> Result<LastHeartbeats, ServerError> {
    let (first, end) = log.bounds(Topic::Requests, 0)?;
    let mut heartbeats = LastHeartbeats::default();
    // By incarnation.
    let mut servers: BTreeMap<[u8; 16], (BTreeMap<u32, u64>, i64)> = BTreeMap::new();
    let _ = scan(log, first.max(end.saturating_sub(LAST_RECORDS))..end, |record| {
        if let Some(frame) = Frame::parse(record.value).ok().filter(|frame| frame.header().kind == Kind::Server)
            && let Ok(body) = open_server_frame(cluster, &frame)
        {
            heartbeats.epoch = heartbeats.epoch.max(Some(frame.header().epoch));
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
            // Trimmed meanwhile, so somebody lives who has more than this.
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
