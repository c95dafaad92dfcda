//! Decides whether a restored state may take over the topics, and which epochs it must skip.

use crate::config::{NewLog, ServerConfig};
use crate::error::ServerError;
use crate::storage::data::DataDir;
use kfs_machine::dated_epoch;
use proto::Epoch;
use proto::frame::{Frame, Kind};
use proto::keys::ClusterKey;
use proto::log::{Log, Record, Topic};
use proto::message::{ServerBody, ServerRecord};
use proto::seal::SealError;
use std::ops::ControlFlow;

/// Whether a server of any cluster has written to the topics. Clients and admin commands that retry do not count.
pub(crate) fn has_had_server(cluster: &ClusterKey, log: &dyn Log) -> Result<bool, ServerError> {
    // Every server writes to partition 0.
    let (first, end) = log.bounds(Topic::Requests, 0)?;
    if first > 0 {
        return Ok(true);
    }
    let visit =
        |record| if is_from_server(cluster, record) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    Ok(super::last_heartbeats::scan(log, first..end, visit)?.is_break())
}

fn is_from_server(cluster: &ClusterKey, record: Record) -> bool {
    let Some(frame) = Frame::parse(record.value).ok().filter(|frame| frame.header().kind == Kind::Server) else {
        return false;
    };
    // An admin command supports no version, and its account requests are no `ServerBody`.
    !matches!(
        super::last_heartbeats::open_server_frame(cluster, &frame),
        Ok(ServerBody {
            record: ServerRecord::Incarnation { supports: 0, .. }
                | ServerRecord::Admin(_)
                | ServerRecord::Deregister { .. }
        }) | Err(SealError::Unreadable { .. })
    )
}

/// The highest epoch that clients may have seen, if the state can be too old to know it.
pub(super) fn highest_unknown_epoch(data: &DataDir, config: &ServerConfig) -> Option<Epoch> {
    // A plain copy of a data directory has no marker.
    let may_be_copy = config.on_new_log == NewLog::NewEpochAnyway;
    (data.is_restored() || may_be_copy).then(|| dated_epoch(config.clock.now_ms()))
}
