//! Startup: opens each partition at its checkpoint and compares it with the log. A different log is never applied on
//! top of the state.

use super::last_heartbeats;
use super::restored::highest_unknown_epoch;
use crate::config::{NewLog, ServerConfig};
use crate::error::ServerError;
use crate::services::ingest;
use crate::state::last_record;
use crate::state::partition::Partition;
use crate::storage::data::{DataDir, DataError};
use crate::storage::packs::Packs;
use crate::storage::store::{Checkpoint, PartitionStore};
use kfs_machine::Machine;
use proto::Epoch;
use proto::keys::ClusterKey;
use proto::log::{Consumer, Log, LogError, Start, Topic};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The opened partitions and the startup decisions that the apply loop begins with.
pub struct StartupPlan {
    pub partitions: Vec<Partition>,
    /// A consumer of all request partitions, each from its next offset.
    pub consumer: Consumer,
    /// Whether to begin a new epoch, which the configuration has allowed or demanded.
    pub new_epoch: bool,
    /// A new epoch must exceed this one, which may have begun without the state knowing it.
    pub begun: Option<Epoch>,
    /// The partitions of `chunks` that no longer match what was ingested.
    pub uploads: ingest::ChangedPartitions,
    /// Epoch and next offset of every partition's last checkpoint.
    pub checkpoints: BTreeMap<u32, (Epoch, u64)>,
}

/// Opens the partitions' stores, and decides where each resumes in the log.
pub fn plan(
    data: &DataDir,
    config: &ServerConfig,
    cluster: &Arc<ClusterKey>,
    packs: &Packs,
    log: &dyn Log,
) -> Result<StartupPlan, ServerError> {
    let old_key_epoch = crate::storage::data::key::ended_epoch(data)?;
    let (dir, begun) = (data.state(), data.unfinished_epoch()?.max(old_key_epoch.map(super::rekey::fence_epoch)));
    let count = cluster.layout().request_partitions();
    let cache_bytes = config.cache_bytes / count as usize;
    let opened: Result<Vec<_>, ServerError> = (0..count)
        .map(|number| Ok(PartitionStore::open(&dir, number, cluster.id().0, cache_bytes, &config.disk)?))
        .collect();
    let opened = opened?;
    // Read the end of partition 0 first, so that its heartbeats cannot report offsets beyond the other partitions'
    // ends.
    let bounds: Result<Vec<_>, LogError> = (0..count).map(|number| log.bounds(Topic::Requests, number)).collect();
    let bounds = bounds?;

    let reached: BTreeMap<_, _> = (0..)
        .zip(&opened)
        .filter_map(|(number, (_, checkpoint))| {
            checkpoint.as_ref().map(|reached| (number, (reached.epoch, reached.next_offset)))
        })
        .collect();
    let checkpoints: Vec<_> = opened.iter().map(|(_, checkpoint)| checkpoint.as_ref()).collect();
    let mut changed = compare(&checkpoints, &bounds, log)?;
    let gone = changed.values().find_map(|error| match *error {
        ServerError::RecordsGone { topic, partition, first, .. } => Some(ServerError::New { topic, partition, first }),
        _ => None,
    });
    // A new server cannot replay a trimmed log, and has no state from which to begin an epoch.
    if let Some(error) = gone.filter(|_| reached.is_empty() && config.on_new_log != NewLog::BeginEpoch) {
        return Err(error);
    }
    let mut uploads = ingest::changed(log, packs)?;
    let is_other = !changed.is_empty() || uploads.unexpected.is_some() || begun.is_some();
    let new_epoch = is_other || config.on_new_log == NewLog::NewEpochAnyway;
    if config.on_new_log == NewLog::Refuse {
        if let Some(error) = changed.pop_first().map(|(_, error)| error).or(uploads.unexpected.take()) {
            return Err(error);
        }
        if begun.is_some() {
            return Err(DataError::HalfAnEpoch { path: config.data.clone() }.into());
        }
    }
    if config.on_new_log == NewLog::NewEpochOnly && !new_epoch {
        return Err(ServerError::SameLog);
    }
    let begun = match config.on_new_log {
        NewLog::NewEpochOnly | NewLog::NewEpochAnyway => {
            let heartbeats = last_heartbeats::read(cluster, log)?;
            if config.on_new_log == NewLog::NewEpochOnly {
                heartbeats.expect_no_newer_key(reached.values().map(|(epoch, _)| *epoch).max().unwrap_or_default())?;
            }
            let here = reached.values().map(|(_, next)| next).sum();
            // After an interrupted epoch start, local offsets may belong to the new log and cannot be compared.
            if config.on_new_log == NewLog::NewEpochOnly
                && begun.is_none()
                && let Some((there, at_ms)) = heartbeats.max_checkpointed.filter(|(there, _)| *there > here)
            {
                return Err(ServerError::OtherHadMore { there, here, at_ms });
            }
            // The log may already hold a newer epoch than this server knows.
            begun.max(heartbeats.epoch)
        }
        NewLog::Refuse | NewLog::BeginEpoch => begun,
    };

    let mut partitions = Vec::new();
    for (number, ((store, checkpoint), (first, end))) in (0..).zip(opened.into_iter().zip(bounds)) {
        let machine = match &checkpoint {
            Some(checkpoint) => Machine::restore(number, cluster.clone(), &checkpoint.machine)
                .map_err(|e| ServerError::Restore { partition: number, reason: e.to_string() })?,
            None => Machine::new(number, cluster.clone()),
        };
        if machine.version() > config.supports {
            let reason = format!("its state has version {}; run a newer kfs-server", machine.version());
            return Err(ServerError::Restore { partition: number, reason });
        }
        let machine = machine.knowing(config.supports);
        // The records behind the old key's fence may refer to uploads that the new key cannot authenticate.
        let is_log_replaced = changed.contains_key(&number) || old_key_epoch >= Some(machine.epoch());
        // A log that is trimmed up to the checkpoint could not be verified. That matters only for following another
        // server's epoch, not for beginning one.
        let is_trimmed = checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.next_offset == first);
        let machine = match config.on_new_log {
            NewLog::Refuse if is_trimmed => machine.of_server(data.identity.server).on_unproven_log(),
            NewLog::Refuse => machine.of_server(data.identity.server),
            _ => machine,
        };
        let (next, last_hash) = match checkpoint {
            // No existing record of a replaced log belongs to the new epoch.
            _ if is_log_replaced => (end, None),
            Some(checkpoint) => (checkpoint.next_offset, checkpoint.last_hash),
            None => (first, None),
        };
        partitions.push(Partition::new(number, store, machine, next, last_hash, end, is_log_replaced));
    }
    let begun = begun.max(highest_unknown_epoch(data, config));
    let starts: Vec<_> = partitions
        .iter()
        .map(|partition| (Topic::Requests, partition.number, Start::At(partition.next_offset)))
        .collect();
    let consumer = log.read_from(&starts)?;
    Ok(StartupPlan { partitions, consumer, new_epoch, begun, checkpoints: reached, uploads })
}

/// Finds the partitions whose log does not continue the checkpoint: it starts too late, ends too early, or has a
/// different last applied record.
fn compare(
    checkpoints: &[Option<&Checkpoint>],
    bounds: &[(u64, u64)],
    log: &dyn Log,
) -> Result<BTreeMap<u32, ServerError>, ServerError> {
    let topic = Topic::Requests.suffix();
    let mut changed = BTreeMap::new();
    let mut hashes = BTreeMap::new();
    for (partition, (checkpoint, &(first, end))) in (0..).zip(checkpoints.iter().zip(bounds)) {
        let wanted = checkpoint.map_or(0, |checkpoint| checkpoint.next_offset);
        if wanted < first {
            changed.insert(partition, ServerError::RecordsGone { topic, partition, first, wanted });
        } else if wanted > end {
            let reason = format!("it ends at offset {end}, this server has applied it up to {wanted}");
            changed.insert(partition, ServerError::LogChanged { topic, partition, reason });
        } else if let Some(hash) = checkpoint.and_then(|checkpoint| checkpoint.last_hash)
            && wanted > first
        {
            // A last record that was trimmed cannot be compared any more.
            hashes.insert(partition, (wanted - 1, hash));
        }
    }

    changed.extend(last_record::compare(log, Topic::Requests, hashes, |record| {
        last_record::fingerprint(record.append_time_ms, &record.value)
    })?);
    Ok(changed)
}
