//! Advances a state copy to a point that needs nothing from Kafka.
//!
//! The copy's checkpoints differ in age. Its rows can reference chunks that are only in Kafka, or that the source freed
//! during the copy. Applying the log up to its present end resolves all three.

use super::progress::Progress;
use crate::services::ingest;
use crate::state::partition::Partition;
use crate::state::query::Peers;
use crate::storage::data::DataDir;
use crate::storage::disk::Disk;
use crate::storage::packs::Packs;
use crate::storage::store::PartitionStore;
use anyhow::{Context, Result, bail, ensure};
use kfs_machine::Machine;
use kfs_machine::effect::Effect;
use proto::Epoch;
use proto::keys::ClusterKey;
use proto::log::{Consumer, Log, LogError, Record, Start, Topic};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, timeout, timeout_at};

/// Per partition: cached rows, and changed rows before a checkpoint.
const CACHE_BYTES: usize = 2 << 20;
const CHANGED_BYTES: usize = 4 << 20;

const RECORD_TIMEOUT: Duration = Duration::from_secs(60);
const KAFKA_STALLED: &str = "Kafka has stopped delivering records";
const MAX_ROUNDS: u32 = 100;

pub(super) struct Replayed {
    /// Every request that Kafka acknowledged before this time is applied.
    pub time: SystemTime,
    pub epoch: Epoch,
    pub peers: Option<Peers>,
}

pub(super) async fn replay(data: &DataDir, packs: &Packs, log: &dyn Log, progress: &Progress) -> Result<Replayed> {
    let cluster = Arc::new(data.identity.cluster_key.clone());
    let numbers = 0..cluster.layout().request_partitions();
    let mut partitions = numbers.map(|number| open(data, &cluster, number)).collect::<Result<Vec<_>>>()?;
    let epoch = partitions[0].machine.epoch();
    for _ in 0..MAX_ROUNDS {
        let time = SystemTime::now();
        if !apply_to_end(&mut partitions, packs, log, progress).await? {
            continue;
        }
        ensure!(partitions.iter().all(|partition| partition.machine.epoch() == epoch), "a new epoch has started");
        ingest_to_end(packs, log, &cluster, epoch, &ingest::ChangedPartitions::default()).await?;
        partitions.iter_mut().try_for_each(|partition| checkpoint(partition, packs))?;
        packs.flush()?;
        return Ok(Replayed {
            time,
            epoch,
            peers: Peers::of(data.identity.server, epoch, partitions[0].machine.servers()),
        });
    }
    bail!("quotas or credentials changed continuously, so the log had no consistent point")
}

fn open(data: &DataDir, cluster: &Arc<ClusterKey>, number: u32) -> Result<Partition> {
    let (store, saved) = PartitionStore::open(&data.state(), number, cluster.id().0, CACHE_BYTES, &Disk::default())?;
    let saved = saved.with_context(|| format!("the snapshot lacks partition {number}"))?;
    let machine = Machine::restore(number, cluster.clone(), &saved.machine)?;
    Ok(Partition::new(number, store, machine, saved.next_offset, saved.last_hash, saved.next_offset, false))
}

/// Applies every partition up to its present end. Returns whether they are now consistent with each other.
///
/// The end of partition 0 is read last, so that partition knows every user that has files. But it may record a quota or
/// revocation as delivered although the delivery lies beyond the end that was read for the target partition. Nothing
/// would repeat that delivery after a restore.
async fn apply_to_end(partitions: &mut [Partition], packs: &Packs, log: &dyn Log, progress: &Progress) -> Result<bool> {
    for partition in partitions.iter_mut().rev() {
        partition.existing_end = log.bounds(Topic::Requests, partition.number)?.1;
    }
    let behind = partitions.iter().filter(|partition| !partition.is_caught_up());
    let starts: Vec<_> = behind.map(|at| (Topic::Requests, at.number, Start::At(at.next_offset))).collect();
    if starts.is_empty() {
        return Ok(true);
    }
    let mut consumer = log.read_from(&starts)?;
    let (mut is_consistent, mut deadline) = (true, Instant::now() + RECORD_TIMEOUT);
    while !partitions.iter().all(Partition::is_caught_up) {
        let record = timeout_at(deadline, next_record(&mut consumer)).await.context(KAFKA_STALLED)??;
        let partition = &mut partitions[record.partition as usize];
        if !partition.is_caught_up() {
            let undelivered = undelivered_decisions(partition);
            apply(partition, packs, &record)?;
            is_consistent &= undelivered_decisions(partition) >= undelivered;
            progress.add(record.value.len() as u64);
            deadline = Instant::now() + RECORD_TIMEOUT;
        }
    }
    Ok(is_consistent)
}

pub(crate) async fn next_record_in_time(consumer: &mut Consumer) -> Result<Record> {
    timeout(RECORD_TIMEOUT, next_record(consumer)).await.context(KAFKA_STALLED)?
}

async fn next_record(consumer: &mut Consumer) -> Result<Record> {
    loop {
        match consumer.next().await.context(KAFKA_STALLED)? {
            Ok(record) => return Ok(record),
            Err(error @ LogError::OutOfRange { .. }) => return Err(error.into()),
            Err(error) => tracing::warn!("{error}; waiting for Kafka"),
        }
    }
}

fn undelivered_decisions(partition: &mut Partition) -> usize {
    match partition.number {
        0 => partition.machine.deliveries(&mut partition.store).len() + partition.machine.pending_revocations().len(),
        _ => 0,
    }
}

pub(crate) fn apply(partition: &mut Partition, packs: &Packs, record: &Record) -> Result<()> {
    for effect in partition.apply(record, Instant::now(), true)?.into_iter().flat_map(|applied| applied.effects) {
        match effect {
            Effect::Keep { name, content } => packs.keep(name, content)?,
            Effect::Unreferenced { name } => packs.freed(partition.number, name),
            _ => {}
        }
    }
    if partition.store.changed_bytes() >= CHANGED_BYTES { checkpoint(partition, packs) } else { Ok(()) }
}

pub(crate) fn checkpoint(partition: &mut Partition, packs: &Packs) -> Result<()> {
    let Some(checkpoint) = partition.begin_checkpoint() else { return Ok(()) };
    packs.cut(checkpoint.boundary, |name| partition.machine.is_waiting(name.position()));
    packs.flush()?;
    partition.end_checkpoint(checkpoint.write()?, true);
    Ok(())
}

/// Ingests `chunks` up to its present end. That covers all applied requests, because a chunk reaches Kafka before the
/// request that references it.
pub(crate) async fn ingest_to_end(
    packs: &Packs,
    log: &dyn Log,
    cluster: &ClusterKey,
    epoch: Epoch,
    changed: &ingest::ChangedPartitions,
) -> Result<()> {
    let numbers = 0..cluster.layout().partitions(Topic::Chunks);
    let bounds = numbers.map(|number| log.bounds(Topic::Chunks, number)).collect::<Result<Vec<_>, _>>()?;
    let uploads = ingest::start(log, cluster.layout(), packs, epoch, false, changed)?;
    let mut reached = Ok(());
    ingest::run(uploads, packs, cluster, epoch, async { reached = wait_for_ends(packs, epoch, &bounds).await }).await?;
    reached
}

async fn wait_for_ends(packs: &Packs, epoch: Epoch, bounds: &[(u64, u64)]) -> Result<()> {
    for (number, &(_, end)) in (0..).zip(bounds) {
        while !timeout(RECORD_TIMEOUT, packs.ingested_before(number, epoch, end)).await.context(KAFKA_STALLED)?? {}
    }
    Ok(())
}
