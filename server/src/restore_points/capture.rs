//! Copies a running server's state into a restore point that needs nothing from Kafka.
//!
//! Each partition is forked once it has applied the log's current end. Partition 0 comes first, so the others have every
//! quota and revocation that it regards as delivered. The content comes last, so it covers all rows.

use super::format::{Item, PointWriter};
use crate::state::partition::Fork;
use crate::state::query::{Query, QuerySender};
use crate::storage::packs::{IngestPosition, NeededChunks, Packs};
use crate::storage::s3::block_on;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kfs_machine::{counted_chunk, is_content_row};
use proto::log::{Layout, Log, Topic};
use std::time::{Duration, Instant};

pub(super) const STOPPED: &str = "the server has stopped";

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes the server's state to `writer`. Returns the number of referenced chunks that are missing or known to be
/// beyond repair.
pub(super) fn capture(
    queries: &QuerySender,
    packs: &Packs,
    log: &dyn Log,
    layout: Layout,
    writer: &mut PointWriter<'_>,
) -> Result<usize> {
    ensure!(
        !packs.is_last_upload_refused(),
        "the bucket refuses uploads. If it is full, enlarge it or lower --restore-point-count with --yes: existing points keep \
         the space of deleted files"
    );
    let (export, mut needed) = (packs.begin_export(), NeededChunks::default());
    let (mut referenced, mut present) = (0_usize, 0_usize);
    let forks = (0..layout.request_partitions()).map(|partition| fork(queries, log, partition));
    let forks = forks.collect::<Result<Vec<_>>>()?;
    let epoch = forks[0].epoch;
    for mut fork in forks {
        fork.rows.for_each_row(|key, value| {
            if let Some(name) = counted_chunk(key) {
                needed.add(&name);
                referenced += 1;
            }
            present += usize::from(is_content_row(key));
            writer.add(&Item::Row { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value) })
        })?;
        writer.add(&Item::Checkpoint(fork.checkpoint()))?;
    }
    // A chunk reaches Kafka before the request that references it.
    for partition in 0..layout.partitions(Topic::Chunks) {
        let (_, end) = log.bounds(Topic::Chunks, partition)?;
        catch_up(|| Ok(packs.has_ingested(partition, epoch, end).then_some(())))?;
    }
    packs.flush()?;
    for (partition, IngestPosition { epoch, next_offset, last }) in packs.ingested()? {
        writer.add(&Item::Ingested { partition, epoch, next_offset, last })?;
    }
    export.finish(writer.id().number, &needed, |content| {
        let names = content.chunks().iter().map(|chunk| chunk.name);
        present += names.filter(|name| needed.contains(name) && !packs.is_unrepairable(name)).count();
        writer.add(&Item::Content(content))
    })?;
    Ok(referenced.saturating_sub(present))
}

fn fork(queries: &QuerySender, log: &dyn Log, partition: u32) -> Result<Fork> {
    let (_, applied) = log.bounds(Topic::Requests, partition)?;
    catch_up(|| block_on(queries.send(|reply| Query::Fork { partition, applied, reply })).context(STOPPED))
}

fn catch_up<T>(mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let started = Instant::now();
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(started.elapsed() < CATCH_UP_TIMEOUT, "this server is too far behind the log");
        std::thread::sleep(POLL_INTERVAL);
    }
}
