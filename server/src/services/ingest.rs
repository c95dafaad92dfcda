//! Ingest: copies uploaded chunks from the topic `chunks` into the packs.
//!
//! The key that authenticates a chunk derives from the cluster key and the session id alone, so ingest needs no state
//! and always decides the same. The state machine decides later who may reference the chunk. The pack index stores each
//! partition's ingest position.

use crate::error::ServerError;
use crate::state::last_record;
use crate::state::traffic::{Flow, Traffic};
use crate::storage::packs::{IngestPosition, Packs, VerifiedChunk};
use proto::chunk::{ChunkName, verify_chunk_blocks};
use proto::frame::Frame;
use proto::keys::ClusterKey;
use proto::log::{Consumer, Layout, Log, LogError, Record, Start, Topic};
use proto::{Epoch, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Skipped records are logged at most this often.
const WARN_EVERY: Duration = Duration::from_secs(10);

const SPACE_POLL: Duration = Duration::from_millis(100);

/// The consumer of `chunks`, positioned where ingest resumes.
pub(crate) struct Uploads {
    consumer: Consumer,
    /// For each partition that was last ingested in an earlier epoch: that epoch, and the partition's end offset at
    /// startup. Records before that offset may belong to any epoch since.
    earlier: BTreeMap<u32, (Epoch, u64)>,
    /// Ingest waits instead of using up the disk's reserve.
    keeps_reserve: bool,
    traffic: Arc<Traffic>,
}

impl Uploads {
    /// Waits for space instead of using up the disk's reserve. A backup needs no reserve.
    pub fn keeping_reserve(self) -> Uploads {
        Uploads { keeps_reserve: true, ..self }
    }

    pub fn counted_in(self, traffic: Arc<Traffic>) -> Uploads {
        Uploads { traffic, ..self }
    }
}

/// The partitions of `chunks` whose records no longer match what was ingested.
#[derive(Default)]
pub(crate) struct ChangedPartitions {
    pub partitions: BTreeSet<u32>,
    /// The first mismatch that a new epoch does not explain: the partition was ingested in the newest epoch, or unread
    /// records were deleted.
    pub unexpected: Option<ServerError>,
}

/// Compares the log with what was ingested.
pub(crate) fn changed(log: &dyn Log, packs: &Packs) -> Result<ChangedPartitions, ServerError> {
    let ingested = packs.ingested()?;
    let newest = ingested.values().map(|reached| reached.epoch).max();
    let mut errors = BTreeMap::new();
    let mut lasts = BTreeMap::new();
    for (partition, reached) in &ingested {
        let (first, end) = log.bounds(Topic::Chunks, *partition)?;
        match (ensure_in_bounds(*partition, (first, end), reached.next_offset), reached.last) {
            (Err(error), _) => {
                errors.insert(*partition, error);
            }
            (Ok(()), Some(last)) if reached.next_offset > first => {
                lasts.insert(*partition, (reached.next_offset - 1, last));
            }
            // The last ingested record was trimmed or has no fingerprint, so it cannot be compared.
            (Ok(()), _) => {}
        }
    }
    errors.extend(last_record::compare(log, Topic::Chunks, lasts, fingerprint)?);
    let is_unexpected = |(partition, error): &(&u32, &ServerError)| {
        Some(ingested[*partition].epoch) == newest || matches!(error, ServerError::RecordsGone { .. })
    };
    let first = errors.iter().find(is_unexpected).map(|(partition, _)| *partition);
    let partitions = errors.keys().copied().collect();
    Ok(ChangedPartitions { partitions, unexpected: first.and_then(|first| errors.remove(&first)) })
}

/// Identifies a record of `chunks`. The payload is left out, because the sealed part already covers its hash.
fn fingerprint(record: &Record) -> [u8; 32] {
    let payload = Frame::parse(record.value.clone()).map_or(0, |frame| frame.payload().len());
    last_record::fingerprint(record.append_time_ms, &record.value[..record.value.len() - payload])
}

/// Fails unless ingest can resume at offset `next` of the partition.
fn ensure_in_bounds(partition: u32, (first, end): (u64, u64), next: u64) -> Result<(), ServerError> {
    let topic = Topic::Chunks.suffix();
    if next < first {
        return Err(ServerError::RecordsGone { topic, partition, first, wanted: next });
    }
    if next > end {
        let reason = format!("it ends at offset {end}, this server has ingested it up to {next}");
        return Err(ServerError::LogChanged { topic, partition, reason });
    }
    Ok(())
}

/// Opens a consumer of `chunks` at each partition's ingest position. A position from an earlier epoch counts too,
/// because that epoch's requests may reference chunks that are not ingested yet.
///
/// A `changed` partition is read from its start. `begins` means that this server starts the epoch, and so accepts a
/// trimmed partition.
pub(crate) fn start(
    log: &dyn Log,
    layout: Layout,
    packs: &Packs,
    epoch: Epoch,
    begins: bool,
    changed: &ChangedPartitions,
) -> Result<Uploads, ServerError> {
    let ingested = packs.ingested()?;
    let mut starts = Vec::new();
    let mut earlier = BTreeMap::new();
    for partition in 0..layout.partitions(Topic::Chunks) {
        let (first, end) = log.bounds(Topic::Chunks, partition)?;
        let next = match ingested.get(&partition) {
            Some(reached) if reached.epoch == epoch => {
                ensure_in_bounds(partition, (first, end), reached.next_offset)?;
                reached.next_offset
            }
            Some(reached) => {
                let mut reached = *reached;
                if changed.partitions.contains(&partition) {
                    reached = IngestPosition { next_offset: first, last: None, ..reached };
                    packs.ingest(partition, reached, None)?;
                }
                if reached.next_offset < end {
                    earlier.insert(partition, (reached.epoch, end));
                } else {
                    packs.ingest(partition, IngestPosition { epoch, ..reached }, None)?;
                }
                reached.next_offset
            }
            None => {
                if !begins {
                    ensure_in_bounds(partition, (first, end), 0)?;
                }
                // A log that was never trimmed holds what was uploaded in all of its epochs.
                let since = if first < end { Epoch(1) } else { epoch };
                if since < epoch {
                    earlier.insert(partition, (since, end));
                }
                packs.ingest(partition, IngestPosition { epoch: since, next_offset: first, last: None }, None)?;
                first
            }
        };
        starts.push((Topic::Chunks, partition, Start::At(next)));
    }
    Ok(Uploads { consumer: log.read_from(&starts)?, earlier, keeps_reserve: false, traffic: Arc::default() })
}

/// Ingests until `stop` completes. It blocks on the pack writer, so it needs its own thread.
pub(crate) async fn run(
    Uploads { mut consumer, mut earlier, keeps_reserve, traffic }: Uploads,
    packs: &Packs,
    cluster: &ClusterKey,
    epoch: Epoch,
    stop: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    let mut stop = std::pin::pin!(stop);
    let mut skipped = Skipped::default();
    loop {
        let record = tokio::select! {
            biased;
            () = &mut stop => return Ok(()),
            record = consumer.next() => record,
        };
        match record {
            Some(Ok(record)) => {
                if keeps_reserve {
                    tokio::select! {
                        biased;
                        () = wait_for_space(packs) => {}
                        () = &mut stop => return Ok(()),
                    }
                }
                let next = record.offset + 1;
                let (since, reached) = match earlier.get(&record.partition).copied() {
                    None => (epoch, epoch),
                    Some((of, end)) if next < end => (of, of),
                    Some((of, _)) => {
                        earlier.remove(&record.partition);
                        (of, epoch)
                    }
                };
                let chunk = verified(&record, cluster, since..=epoch);
                match &chunk {
                    Ok(chunk) => traffic.add(chunk.name.session, Flow::Up, record.value.len(), Instant::now()),
                    Err(reason) => skipped.log(&record, reason),
                }
                let reached = IngestPosition { epoch: reached, next_offset: next, last: Some(fingerprint(&record)) };
                packs.ingest_verified(record.partition, reached, chunk.ok())?;
                if keeps_reserve {
                    packs.notice_full_disk();
                }
            }
            Some(Err(error @ LogError::OutOfRange { .. })) => {
                return Err(ServerError::from_consumer_error(Topic::Chunks, error));
            }
            // The error is temporary, and the consumer retries by itself.
            Some(Err(error)) => tracing::warn!("{error}; waiting for Kafka"),
            None => {
                return Err(ServerError::System {
                    tried: "read uploaded content",
                    reason: "the Kafka consumer has stopped".into(),
                });
            }
        }
    }
}

/// Waits until the disk or bucket accepts uploads. That loses nothing: the log is trimmed only up to what was ingested.
async fn wait_for_space(packs: &Packs) {
    if packs.defers_uploads() {
        packs.look_at_disk();
        tracing::warn!("the disk or bucket is full, so uploads stay in Kafka; purge history or enlarge it");
        while packs.defers_uploads() {
            tokio::time::sleep(SPACE_POLL).await;
        }
    }
}

/// Parses an uploaded chunk. Fails unless the record is authentic and belongs to one of `epochs`.
pub(crate) fn verified(
    record: &Record,
    cluster: &ClusterKey,
    epochs: RangeInclusive<Epoch>,
) -> Result<VerifiedChunk, String> {
    let frame = Frame::parse(record.value.clone()).map_err(|e| e.to_string())?;
    let epoch = frame.header().epoch;
    if !epochs.contains(&epoch) {
        return Err(format!("belongs to epoch {}", epoch.0));
    }
    let (hash, hashes) = verify_chunk_blocks(&frame, cluster, record.partition).map_err(|e| e.to_string())?;
    let name = ChunkName {
        topic: Topic::Chunks,
        epoch,
        partition: record.partition,
        offset: record.offset,
        index: 0,
        session: SessionId(frame.header().sender),
        hash,
    };
    Ok(VerifiedChunk { namespace: frame.header().namespace, name, content: frame.payload(), hashes })
}

/// Counts invalid records, and limits the warnings about them.
#[derive(Default)]
struct Skipped {
    count: u64,
    logged_at: Option<Instant>,
}

impl Skipped {
    fn log(&mut self, record: &Record, reason: &str) {
        self.count += 1;
        let now = Instant::now();
        if self.logged_at.is_none_or(|logged_at| now.duration_since(logged_at) >= WARN_EVERY) {
            self.logged_at = Some(now);
            tracing::warn!(
                "skipped the record at {}/{}@{}: {reason}; {} skipped since the start",
                Topic::Chunks.suffix(),
                record.partition,
                record.offset,
                self.count
            );
        }
    }
}
