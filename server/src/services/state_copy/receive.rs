//! The receiving side of a state copy. It replaces a data directory's rows and reuses its intact content.
//!
//! Once the copy's offsets are known, this server registers with them and waits for confirmation, so that the log is
//! retained for it. A marker file keeps any server from starting in the directory until the copy is complete and
//! durable.

use super::pipeline::{self, Batch};
use super::{PARTITION, content, head, pull_context, pulled_context};
use crate::admin::servers::{Role, ServerStatus};
use crate::admin::{self, Admin, AdminError};
use crate::config::ServerConfig;
use crate::services::placement::state_copy_partitions;
use crate::state::live::next_frame;
use crate::state::own_records::OwnRecords;
use crate::storage::data;
use crate::storage::data::{DataDir, DataError};
use crate::storage::packs::{INDEX_FILE, IngestPosition, NeededChunks, PackError, Packs, SpareUploads};
use crate::storage::store::state_copy::StoreWriter;
use crate::storage::store::{Checkpoint, StoreError};
use kfs_machine::{Machine, counted_chunk};
use proto::frame::{Kind, record_hash};
use proto::keys::ClusterKey;
use proto::log::{Consumer, Log, LogError, Start, Topic};
use proto::message::{
    Heartbeat, PinnedCheckpoint, Progress, ServerRecord, StateCopyPart, StateCopyReply, StateCopyRequest,
};
use proto::seal::{SealError, open, random, seal};
use proto::{Epoch, RunId, ServerId};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A request is retried after this time, or after twice the previous request's duration if that is longer. The source
/// serves every retry in turn, so early retries slow it down.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The copy fails if the source sends nothing for this long.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait until the active server lists this server as registered.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);

/// A server without progress for a day is deregistered, and a copy may take longer. So the receiver reports progress
/// this often, up to `MAX_PROGRESS_REPORTS` times.
const REPORTS_PER_DAY: u32 = 24;
const MAX_PROGRESS_REPORTS: u64 = 1000;

/// Bytes of rows cached in memory while writing, for each partition in turn.
const CACHE_BYTES: usize = 32 << 20;

/// Why a state copy failed. No server starts from a partial copy, but the next attempt reuses its content.
#[derive(Debug, thiserror::Error)]
pub enum StateCopyError {
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Packs(#[from] PackError),
    #[error("cannot remove {path}: {reason}")]
    Remove { path: String, reason: String },
    #[error(
        "no server of this cluster has written to the log recently; start one, then take the snapshot again. If the \
         cluster key was replaced, run `kfs-server rekey --join` first"
    )]
    NoCluster,
    #[error("no other server of this cluster is running; start one, then take the snapshot again")]
    NoServer,
    #[error("the server {of} cannot serve a snapshot: {reason}")]
    Refused { of: ServerId, reason: String },
    #[error("the server {of} has sent nothing for {} s; check that it is running, then take the snapshot again", SOURCE_TIMEOUT.as_secs())]
    Silent { of: ServerId },
    #[error(
        "the server {of} dropped the snapshot because it restarted or the transfer was too slow; take the snapshot \
         again"
    )]
    LetGo { of: ServerId },
    #[error("the server {of} sent an invalid snapshot ({reason}); check that both servers run the same version")]
    Unusable { of: ServerId, reason: String },
    #[error(
        "{topic}/{partition} was trimmed to offset {first} while the snapshot of offset {needed} was taken; take it again"
    )]
    Trimmed { topic: &'static str, partition: u32, first: u64, needed: u64 },
    #[error("the active server did not register this server within {} s; take the snapshot again", REGISTRATION_TIMEOUT.as_secs())]
    NotRegistered,
}

/// The source's ingest position in each partition of `chunks`.
type Ingested = Vec<(u32, Epoch, u64)>;

/// The source of a state copy and the amounts received.
#[derive(Clone, Copy, Debug)]
pub struct CopyStats {
    pub of: ServerId,
    pub epoch: Epoch,
    pub rows: u64,
    /// Includes intact local chunks, which are not transferred and do not count in `bytes`.
    pub chunks: u64,
    /// Chunks that the source could not read and that have no intact local copy.
    pub left_out: u64,
    pub bytes: u64,
}

/// Copies a running server's state into `config.data`, replacing the existing state. Prefers a standby as the source.
/// It blocks on the disk and the log at times, so it needs a runtime of its own.
pub async fn take(
    config: &ServerConfig,
    log: Arc<dyn Log>,
    runtime: tokio::runtime::Handle,
    on_progress: impl FnMut(&CopyStats),
) -> Result<CopyStats, StateCopyError> {
    receive_avoiding(config, log, runtime, &[], &BTreeSet::new(), on_progress).await
}

/// As [`take`], but asks a server in `failed` only if no other one runs. Local packs in `verified` are not read.
pub(crate) async fn receive_avoiding(
    config: &ServerConfig,
    log: Arc<dyn Log>,
    runtime: tokio::runtime::Handle,
    failed: &[ServerId],
    verified: &BTreeSet<u64>,
    mut on_progress: impl FnMut(&CopyStats),
) -> Result<CopyStats, StateCopyError> {
    let identity = data::Identity::read(&config.data, config.key_file.as_deref())?;
    let cluster = Arc::new(identity.cluster_key.clone());
    let me = identity.server;
    let epoch = admin::epoch_of(&cluster, log.as_ref()).await?.ok_or(StateCopyError::NoCluster)?;
    let mut admin = Admin::connect(&identity, epoch, log.clone(), SOURCE_TIMEOUT).await?;
    let servers = admin.status(log.as_ref()).await?.servers;
    let of = choose_source(&servers, me, failed).ok_or(StateCopyError::NoServer)?;

    let data = DataDir::open_unfinished(&config.data, config.key_file.as_deref())?;
    let bucket = data.bucket()?;
    let mut pulls = PullClient::open(log.clone(), cluster.clone(), epoch, of)?;
    let (partitions, ingested) = begin(&mut pulls).await?;
    let own = OwnRecords::new(log.clone(), cluster.clone(), RunId::random());
    let mut retention = LogRetention::new(config, me, own, epoch, &partitions, &ingested);
    register(&mut admin, &log, epoch, config.supports, &mut retention).await?;
    pulls.retention = Some(retention);
    ensure_log_retained(log.as_ref(), &partitions, &ingested)?;
    // The local state is deleted only now that a source has agreed to replace it.
    data.begin_state_copy()?;
    delete_rows(config, &data)?;
    // Deleting may have outlasted the source's pin, so begin again. The new checkpoints are no older.
    let (partitions, ingested) = begin(&mut pulls).await?;

    let mut stats = CopyStats { of, epoch, rows: 0, chunks: 0, left_out: 0, bytes: 0 };
    let mut needed = NeededChunks::default();
    for (partition, held) in (0..).zip(&partitions) {
        receive_partition(config, &data, &cluster, &mut pulls, partition, held, (&mut stats, &mut needed)).await?;
        on_progress(&stats);
    }
    let (mut after, mut spare) = (None, SpareUploads::default());
    loop {
        match spare.reuse(&data.packs(), cluster.id().0, &config.disk, &needed, after) {
            Ok(None) => break,
            Ok(next) => {
                after = next;
                // A keepalive request, so that the source does not drop the transfer.
                pulls.pull(StateCopyPart::Content { after: None }).await?;
            }
            Err(error @ PackError::IndexDamaged { .. }) => {
                tracing::warn!("{error}; existing local content will not be reused");
                delete_content(config, &data)?;
                // Fail, because new packs would reuse the numbers in `verified` and escape verification.
                if !verified.is_empty() {
                    return Err(error.into());
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
    let packs = Packs::open_with_bucket(&data.packs(), cluster.id().0, &config.disk, bucket, runtime)?;
    packs.expect_no_newer_packs()?;
    for (partition, epoch, next) in &ingested {
        // This server has not read the preceding record, so it has no fingerprint for it.
        packs.ingest(*partition, IngestPosition { epoch: *epoch, next_offset: *next, last: None }, None)?;
    }
    let starts = log_starts(&partitions, &ingested);
    let copied = content::copy(&packs, verified, spare, &mut pulls, &starts, &mut stats, &mut on_progress).await;
    // Flush after a failure too, so that the next attempt can reuse the received chunks.
    copied.and(packs.flush().map_err(StateCopyError::from))?;
    drop(packs);
    pulls.pull(StateCopyPart::End).await?;
    ensure_log_retained(log.as_ref(), &partitions, &ingested)?;
    data.note_epoch(epoch)?;
    if data.unfinished_epoch()?.is_some() {
        // The copy has replaced the state from which the interrupted epoch was starting.
        data.end_epoch()?;
    }
    data.end_state_copy()?;
    Ok(stats)
}

/// Fetches the state machines of the active server's last checkpoints, by partition and without rows. The caller is not
/// registered, so it needs only the cluster key. `timeout` applies to the first reply.
pub(crate) async fn machines(
    identity: &data::Identity,
    log: Arc<dyn Log>,
    timeout: Duration,
) -> Result<Vec<Machine>, StateCopyError> {
    let cluster = Arc::new(identity.cluster_key.clone());
    let epoch = admin::epoch_of(&cluster, log.as_ref()).await?.ok_or(StateCopyError::NoCluster)?;
    let servers = Admin::connect(identity, epoch, log.clone(), timeout).await?.status(log.as_ref()).await?.servers;
    // The active server has just replied, whereas a standby may have died seconds ago.
    let active = with_role(&servers, Role::Answering).next();
    let mut pulls = PullClient::open(log, cluster, epoch, active.ok_or(StateCopyError::NoServer)?)?;
    let (partitions, _) = begin(&mut pulls).await?;
    let mut machines = Vec::new();
    for (partition, held) in (0..).zip(&partitions) {
        machines.push(pulls.machine(partition, held).await?.1);
    }
    // If this request is lost, the source releases its checkpoints after a minute.
    let _ = pulls.pull(StateCopyPart::End).await;
    Ok(machines)
}

pub(super) async fn begin(pulls: &mut PullClient) -> Result<(Vec<PinnedCheckpoint>, Ingested), StateCopyError> {
    let deadline = Instant::now() + SOURCE_TIMEOUT;
    while Instant::now() < deadline {
        match pulls.pull(StateCopyPart::Begin).await? {
            StateCopyReply::Begun { hold, partitions, ingested } => {
                pulls.hold = hold;
                let (epoch, count) = (pulls.epoch, pulls.cluster.layout().request_partitions());
                if partitions.len() != count as usize || partitions.iter().any(|held| held.epoch != epoch) {
                    return Err(pulls.unusable("its partitions or epoch differ"));
                }
                return Ok((partitions, ingested));
            }
            StateCopyReply::NotYet => tokio::time::sleep(Duration::from_millis(500)).await,
            _ => return Err(pulls.unusable("it did not start the snapshot")),
        }
    }
    let reason = "it has not checkpointed every partition yet".into();
    Err(StateCopyError::Refused { of: pulls.of, reason })
}

/// Chooses another running server, preferring one that has not failed, and then a standby.
fn choose_source(servers: &[ServerStatus], me: ServerId, failed: &[ServerId]) -> Option<ServerId> {
    let running = with_role(servers, Role::Quiet).chain(with_role(servers, Role::Answering));
    running.filter(|id| *id != me).min_by_key(|id| failed.contains(id))
}

fn with_role(servers: &[ServerStatus], role: Role) -> impl Iterator<Item = ServerId> {
    let such = servers.iter().filter(move |server| server.role == role);
    such.filter_map(|server| crate::text::unhex(&server.server).map(ServerId))
}

/// Deletes the metadata databases of an earlier run or an earlier state copy.
fn delete_rows(config: &ServerConfig, data: &DataDir) -> Result<(), StateCopyError> {
    for partition in 0..data.identity.cluster_key.layout().request_partitions() {
        let path = data.state().join(format!("{partition}.redb"));
        config.disk.databases.remove(&path).map_err(|e| remove_error(&path, &e))?;
    }
    Ok(())
}

/// Deletes the pack index and the local pack files.
fn delete_content(config: &ServerConfig, data: &DataDir) -> Result<(), StateCopyError> {
    let index = data.packs().join(INDEX_FILE);
    config.disk.databases.remove(&index).map_err(|e| remove_error(&index, &e))?;
    if config.disk.objects.is_none() {
        let packs = data.packs();
        let entries = std::fs::read_dir(&packs).map_err(|e| remove_error(&packs, &e))?;
        for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
            if path.extension().is_some_and(|extension| extension == "pack") {
                std::fs::remove_file(&path).map_err(|e| remove_error(&path, &e))?;
            }
        }
    }
    Ok(())
}

fn remove_error(path: &Path, error: &std::io::Error) -> StateCopyError {
    StateCopyError::Remove { path: path.display().to_string(), reason: error.to_string() }
}

/// Sends the heartbeats that retain the log during a state copy.
///
/// The receiver applies nothing meanwhile, but must show progress to stay registered. So it first reports a lower
/// offset of partition 0 than it needs, and raises it by one each time.
struct LogRetention {
    server: ServerId,
    /// A separate server run, so that its late heartbeats are ignored once the server starts.
    own: OwnRecords,
    partitions: Vec<Progress>,
    reported_at: Instant,
    report_interval: Duration,
}

impl LogRetention {
    fn new(
        config: &ServerConfig,
        server: ServerId,
        own: OwnRecords,
        epoch: Epoch,
        partitions: &[PinnedCheckpoint],
        ingested: &[(u32, Epoch, u64)],
    ) -> LogRetention {
        let progress = |(partition, held): (u32, &PinnedCheckpoint)| {
            let next = held.next_offset;
            let of_chunks = ingested.iter().find(|(of, in_epoch, _)| *of == partition && *in_epoch == epoch);
            Progress {
                partition,
                applied: next,
                checkpointed: if partition == 0 { next.saturating_sub(MAX_PROGRESS_REPORTS) } else { next },
                ingested: of_chunks.map_or(0, |(_, _, next)| *next),
                ..Progress::default()
            }
        };
        LogRetention {
            server,
            own,
            partitions: (0..).zip(partitions).map(progress).collect(),
            reported_at: Instant::now(),
            report_interval: Duration::from_millis(config.rules.deregister_after_ms) / REPORTS_PER_DAY,
        }
    }

    async fn report(&mut self) -> Result<(), LogError> {
        self.reported_at = Instant::now();
        let heartbeat = Heartbeat { answers: false, ends: true, partitions: self.partitions.clone() };
        self.own.append(0, ServerRecord::Heartbeat(heartbeat)).appended.await?;
        Ok(())
    }

    async fn report_if_due(&mut self) {
        if self.reported_at.elapsed() < self.report_interval {
            return;
        }
        if let Some(zero) = self.partitions.first_mut() {
            zero.checkpointed = zero.applied.min(zero.checkpointed + 1);
        }
        if let Err(error) = self.report().await {
            tracing::warn!("cannot report snapshot progress to the other servers: {error}; will retry");
        }
    }
}

/// Registers this server and waits for confirmation, so that the log is retained for it.
async fn register(
    admin: &mut Admin,
    log: &Arc<dyn Log>,
    epoch: Epoch,
    supports: u32,
    retention: &mut LogRetention,
) -> Result<(), StateCopyError> {
    let opened = retention.own.open(0, epoch, ServerRecord::Incarnation { server: retention.server, supports });
    opened.appended.await?;
    retention.report().await?;
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    while Instant::now() < deadline {
        let servers = admin.status(log.as_ref()).await?.servers;
        let known =
            servers.iter().find(|server| crate::text::unhex(&server.server).map(ServerId) == Some(retention.server));
        let has = |progress: &Progress| {
            known.is_some_and(|known| {
                let mut reported = known.partitions.iter();
                reported.any(|reported| {
                    reported.partition == progress.partition && reported.checkpointed == progress.checkpointed
                })
            })
        };
        if retention.partitions.iter().all(has) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(StateCopyError::NotRegistered)
}

fn log_starts(partitions: &[PinnedCheckpoint], ingested: &[(u32, Epoch, u64)]) -> content::LogStarts {
    let requests = (0..).zip(partitions).map(|(at, held)| ((Topic::Requests, at), (held.epoch, held.next_offset)));
    requests.chain(ingested.iter().map(|&(at, epoch, next)| ((Topic::Chunks, at), (epoch, next)))).collect()
}

/// Fails unless the log has all records from the copy's offsets on. The preceding record may be gone if retention has
/// emptied a partition.
fn ensure_log_retained(
    log: &dyn Log,
    partitions: &[PinnedCheckpoint],
    ingested: &[(u32, Epoch, u64)],
) -> Result<(), StateCopyError> {
    for ((topic, partition), (_, needed)) in log_starts(partitions, ingested) {
        let (first, _) = log.bounds(topic, partition)?;
        if first > needed {
            return Err(StateCopyError::Trimmed { topic: topic.suffix(), partition, first, needed });
        }
    }
    Ok(())
}

async fn receive_partition(
    config: &ServerConfig,
    data: &DataDir,
    cluster: &Arc<ClusterKey>,
    pulls: &mut PullClient,
    partition: u32,
    held: &PinnedCheckpoint,
    (stats, needed): (&mut CopyStats, &mut NeededChunks),
) -> Result<(), StateCopyError> {
    let (dump, _) = pulls.machine(partition, held).await?;
    stats.bytes += dump.len() as u64;

    let mut writer = StoreWriter::create(&data.state(), partition, cluster.id().0, CACHE_BYTES, &config.disk)?;
    let (mut after, mut value) = (Vec::new(), Vec::new());
    loop {
        let piece = StateCopyPart::Rows { partition, after: after.clone(), value_from: value.len() as u64 };
        let StateCopyReply::Rows { rows, end } = pulls.pull_ahead(piece, &[]).await? else {
            return Err(pulls.unusable("it did not send rows"));
        };
        if rows.is_empty() && !end {
            return Err(pulls.unusable("it sent an empty page of rows before the end"));
        }
        for row in rows {
            if !value.is_empty() && row.key != after {
                return Err(pulls.unusable("it sent a truncated row"));
            }
            stats.bytes += (row.key.len() + row.value.len()) as u64;
            value.extend_from_slice(&row.value);
            after = row.key;
            if row.whole {
                stats.rows += 1;
                counted_chunk(&after).iter().for_each(|name| needed.add(name));
                writer.add(after.clone(), std::mem::take(&mut value))?;
            }
        }
        if end {
            break;
        }
    }
    let PinnedCheckpoint { epoch, next_offset, last_hash, .. } = *held;
    Ok(writer.finish(Checkpoint { epoch, next_offset, last_hash, machine: dump })?)
}

/// Requests the pieces of a state copy from one source, with retries.
pub(super) struct PullClient {
    log: Arc<dyn Log>,
    cluster: Arc<ClusterKey>,
    epoch: Epoch,
    of: ServerId,
    sender: [u8; 16],
    number: u64,
    /// Identifies the checkpoints that the source has pinned for this copy.
    hold: u64,
    bulk_partition: u32,
    bulk: Consumer,
    retry_delay: Duration,
    batch: Batch,
    /// Set once this server is registered.
    retention: Option<LogRetention>,
}

impl PullClient {
    pub fn open(
        log: Arc<dyn Log>,
        cluster: Arc<ClusterKey>,
        epoch: Epoch,
        of: ServerId,
    ) -> Result<PullClient, LogError> {
        let reserved = state_copy_partitions(cluster.layout());
        let bulk_partition = reserved.start + u32::from_le_bytes(random()) % (reserved.end - reserved.start);
        let bulk = log.read_from(&[(Topic::Bulk, bulk_partition, Start::End)])?;
        let (sender, number, hold) = (random(), 0, 0);
        let (retry_delay, batch) = (MIN_RETRY_DELAY, Batch::new([0; 32], 1, Instant::now()));
        Ok(PullClient {
            log,
            cluster,
            epoch,
            of,
            sender,
            number,
            hold,
            bulk_partition,
            bulk,
            retry_delay,
            batch,
            retention: None,
        })
    }

    pub fn unusable(&self, reason: &str) -> StateCopyError {
        StateCopyError::Unusable { of: self.of, reason: reason.to_owned() }
    }

    /// Fetches a partition's state machine, and returns both its dump and the restored machine.
    async fn machine(&mut self, partition: u32, held: &PinnedCheckpoint) -> Result<(Vec<u8>, Machine), StateCopyError> {
        let mut dump = Vec::new();
        while (dump.len() as u64) < held.dump_bytes {
            match self.pull(StateCopyPart::Dump { partition, from: dump.len() as u64 }).await? {
                StateCopyReply::Dump(part) if !part.is_empty() => dump.extend_from_slice(&part),
                _ => return Err(self.unusable("it did not send the checkpoint")),
            }
        }
        let machine = Machine::restore(partition, self.cluster.clone(), &dump);
        Ok((dump, machine.map_err(|e| self.unusable(&e.to_string()))?))
    }

    pub async fn pull(&mut self, what: StateCopyPart) -> Result<StateCopyReply, StateCopyError> {
        self.request(what, &[], 1).await
    }

    /// As [`PullClient::pull`], for a caller that will want the following pages too.
    pub async fn pull_ahead(&mut self, what: StateCopyPart, payload: &[u8]) -> Result<StateCopyReply, StateCopyError> {
        if self.batch.announces(self.tag(&what)) {
            // Buffered pages must not delay a cancellation.
            tokio::task::yield_now().await;
            if let Some(page) = self.next_page(&what, Instant::now() + self.retry_delay).await? {
                return Ok(page);
            }
        }
        self.request(what, payload, self.batch.next_pages(Instant::now())).await
    }

    fn tag(&self, piece: &StateCopyPart) -> pipeline::Tag {
        pipeline::tag(&self.cluster.admin_key(), self.batch.request, piece)
    }

    async fn request(
        &mut self,
        what: StateCopyPart,
        payload: &[u8],
        pages: u32,
    ) -> Result<StateCopyReply, StateCopyError> {
        if let Some(retention) = &mut self.retention {
            retention.report_if_due().await;
        }
        self.number += 1;
        let pull = StateCopyRequest { of: self.of, bulk_partition: self.bulk_partition, hold: self.hold, what, pages };
        let head = head(Kind::Read, self.epoch, self.sender, self.number);
        let sealed = seal(&self.cluster.admin_key(), &head, &pull_context(), &pull, payload);
        let record = sealed.map_err(|error: SealError| self.unusable(&error.to_string()))?.record;
        let begun = Instant::now();
        // On a link that has slowed down, the rest of an abandoned batch arrives first.
        let deadline = begun + SOURCE_TIMEOUT + MIN_RETRY_DELAY * self.batch.outstanding();
        self.batch = Batch::new(record_hash(&record), pages, begun);
        while Instant::now() < deadline {
            // A failed append is retried like a lost request.
            if let Err(error) = self.log.append(Topic::Reads, PARTITION, record.clone()).await {
                tracing::warn!("{error}");
            }
            let until = deadline.min(Instant::now() + self.retry_delay);
            let reply = self.next_page(&pull.what, until).await?;
            // A request can be lost, so leave time for at least two retries before the timeout.
            self.retry_delay = MIN_RETRY_DELAY.max(begun.elapsed() * 2).min(SOURCE_TIMEOUT / 3);
            if let Some(page) = reply {
                return Ok(page);
            }
        }
        Err(StateCopyError::Silent { of: self.of })
    }

    async fn next_page(
        &mut self,
        piece: &StateCopyPart,
        until: Instant,
    ) -> Result<Option<StateCopyReply>, StateCopyError> {
        let (request, wanted) = (self.batch.request, self.tag(piece));
        while let Some(frame) = next_frame(&mut self.bulk, until).await {
            let header = frame.header();
            if header.kind != Kind::Served || header.sender != self.sender || header.number != self.number {
                continue;
            }
            match open::<StateCopyReply>(
                &self.cluster.admin_key(),
                &frame,
                &pulled_context(self.bulk_partition, request),
            ) {
                Ok(opened) if self.batch.accept(wanted, &frame.payload()) => {
                    return match opened.body {
                        StateCopyReply::Unknown => Err(StateCopyError::LetGo { of: self.of }),
                        StateCopyReply::Failed { reason } => Err(StateCopyError::Refused { of: self.of, reason }),
                        page => Ok(Some(page)),
                    };
                }
                Err(SealError::Unreadable { reason }) => return Err(self.unusable(&reason)),
                Ok(_) | Err(_) => {}
            }
        }
        // If the consumer has ended, wait out the deadline instead of retrying in a busy loop.
        sleep_until(until).await;
        Ok(None)
    }
}
