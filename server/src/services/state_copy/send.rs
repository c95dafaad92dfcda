//! The source side of a state copy. Standbys serve copies too, which spares the active server.

use super::pipeline::{self, BATCH_TIME, MAX_PAGES};
use super::{PARALLEL_READS, head, notice, pull_context, pulled_context};
use crate::error::ServerError;
use crate::services::maintenance::{LogLookup, Maintenance};
use crate::state::query::Query;
use crate::storage::backup_age;
use crate::storage::data::salvage;
use crate::storage::packs::{NeededChunks, PackError};
use crate::storage::store::state_copy::{PinnedCheckpoint, StoreReader};
use bytes::Bytes;
use futures_util::future::join_all;
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::frame::{Frame, Kind};
use proto::log::{Appended, REPLY_PARTITIONS, Topic};
use proto::message::{self, Row, StateCopyPart, StateCopyReply, StateCopyRequest, Stored};
use proto::planted::{Bug, planted};
use proto::seal::{open, seal};
use proto::task::offload;
use proto::{Epoch, ServerId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Further state copy requests are dropped, and their senders retry.
pub(crate) const MAX_QUEUED_PULLS: usize = 16;

/// Checkpoints stay pinned for this long after the last request. A pin keeps the database from reusing freed pages, so
/// each partition is released as soon as the next is requested.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The most concurrent state copies. Further receivers retry.
const MAX_RECEIVERS: usize = 4;

/// Pages that await Kafka's acknowledgement. Downloads share the producer, and wait behind them.
const MAX_UNACKNOWLEDGED: usize = 8;

/// The most pages per batch on a volatile log, because the embedded broker keeps only 5 MiB of a partition.
const MAX_PAGES_VOLATILE: u32 = 2;

pub(crate) struct CopySource {
    pub server: ServerId,
    pub epoch: Epoch,
    pub maintenance: Maintenance,
    pub data: PathBuf,
}

/// The source's state for one receiver.
struct Transfer {
    sender: [u8; 16],
    hold: u64,
    /// The reply to `Begin`, kept for retries.
    begin_reply: StateCopyReply,
    /// The pinned checkpoints of the partitions that the receiver may still request.
    stores: BTreeMap<u32, Arc<PinnedCheckpoint>>,
    /// Stored chunks that were freed before the pinned checkpoints, and are therefore not sent.
    freed: BTreeSet<ChunkName>,
    /// Up to [`PARALLEL_READS`] chunks that were read ahead from a bucket.
    prefetched: BTreeMap<ChunkName, Bytes>,
    /// The transfer is dropped at this time, unless another request arrives.
    until: Instant,
    /// The highest request number so far.
    last_request: u64,
}

/// Serves state copy requests until the server's runtime ends.
pub(crate) async fn serve(source: CopySource, mut pulls: mpsc::Receiver<Frame>) {
    let mut transfers: Vec<Transfer> = Vec::new();
    loop {
        let until = transfers.iter().map(|transfer| transfer.until).min();
        let expiry = async move {
            match until {
                Some(until) => sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            biased;
            frame = pulls.recv() => match frame {
                Some(frame) => frame,
                None => return,
            },
            () = expiry => {
                let now = Instant::now();
                transfers.retain(|transfer| transfer.until > now);
                continue;
            }
        };
        let Ok(pull) = open::<StateCopyRequest>(&source.maintenance.cluster.admin_key(), &frame, &pull_context())
        else {
            continue;
        };
        let pull = pull.body;
        if let Some(unix_s) = notice::parse(&pull, &frame.payload()) {
            backup_age::record(&source.data, backup_age::Kind::Directory, unix_s);
        }
        if pull.of != source.server || pull.bulk_partition >= REPLY_PARTITIONS || frame.header().epoch != source.epoch {
            continue;
        }
        source.send_batch(&mut transfers, &frame, pull).await;
    }
}

impl CopySource {
    async fn send_batch(&self, transfers: &mut Vec<Transfer>, frame: &Frame, pull: StateCopyRequest) {
        let (sender, number, present) = (frame.header().sender, frame.header().number, frame.payload());
        // A repeated request gets one page, because its first batch may only be late.
        let mut pages_left = 1;
        if let Some(transfer) =
            transfers.iter_mut().find(|transfer| transfer.sender == sender && transfer.last_request < number)
        {
            transfer.last_request = number;
            pages_left = pull
                .pages
                .clamp(1, if self.maintenance.packs.is_log_volatile() { MAX_PAGES_VOLATILE } else { MAX_PAGES });
        }
        let deadline = Instant::now() + BATCH_TIME;
        let mut appends: VecDeque<Appended> = VecDeque::new();
        let mut next = Some(pull.what);
        while let Some(piece) = next {
            let page =
                self.read_page(transfers, sender, pull.hold, piece.clone(), &present).await.unwrap_or_else(|error| {
                    tracing::error!("cannot serve a snapshot: {error}");
                    StateCopyReply::Failed { reason: error.to_string() }
                });
            pages_left -= 1;
            next = pipeline::successor(&piece, &page, &present).filter(|_| pages_left > 0 && Instant::now() < deadline);
            let tags = pipeline::payload(&self.maintenance.cluster.admin_key(), frame.hash(), &piece, next.as_ref());
            appends.extend(self.send_page(frame, pull.bulk_partition, &page, &tags));
            while (appends.len() >= MAX_UNACKNOWLEDGED || next.is_none())
                && let Some(append) = appends.pop_front()
            {
                // The receiver requests a lost page again.
                if let Err(error) = append.await {
                    tracing::warn!("{error}");
                }
            }
        }
    }

    async fn read_page(
        &self,
        transfers: &mut Vec<Transfer>,
        sender: [u8; 16],
        hold: u64,
        piece: StateCopyPart,
        payload: &[u8],
    ) -> Result<StateCopyReply, ServerError> {
        let until = Instant::now() + PIN_TIMEOUT;
        let known = transfers.iter().position(|transfer| transfer.sender == sender);
        // A retry gets the same reply, because the first one may still arrive and must match the pinned checkpoints.
        if let (StateCopyPart::Begin, Some(known)) = (&piece, known) {
            transfers[known].until = until;
            return Ok(transfers[known].begin_reply.clone());
        }
        match piece {
            StateCopyPart::Begin if transfers.len() >= MAX_RECEIVERS => return Ok(StateCopyReply::NotYet),
            StateCopyPart::Begin => {
                salvage::ensure_unmarked(&self.data)?;
                // Read the ingest positions before pinning the rows. The receiver gets later chunks from the log.
                let ingested = self.maintenance.packs.ingested()?;
                let Some(stores) = self.pin_checkpoints().await? else { return Ok(StateCopyReply::NotYet) };
                tracing::info!("sending a snapshot to another server");
                let held = |held: &PinnedCheckpoint| message::PinnedCheckpoint {
                    epoch: held.checkpoint.epoch,
                    next_offset: held.checkpoint.next_offset + u64::from(planted(Bug::SnapshotOffByOne)),
                    last_hash: held.checkpoint.last_hash,
                    dump_bytes: held.checkpoint.machine.len() as u64,
                };
                let partitions: Vec<message::PinnedCheckpoint> = stores.iter().map(held).collect();
                let reached: Vec<_> = partitions.iter().map(|held| (held.epoch, held.next_offset)).collect();
                let freed = self.maintenance.packs.freed_before(&reached)?;
                let ingested =
                    ingested.into_iter().map(|(partition, reached)| (partition, reached.epoch, reached.next_offset));
                let ingested: Vec<_> = ingested.collect();
                let hold = checkpoint_set_id(&partitions, &ingested);
                let begin_reply = StateCopyReply::Begun { hold, partitions, ingested };
                let stores = (0..).zip(stores.into_iter().map(Arc::new)).collect();
                transfers.push(Transfer {
                    sender,
                    hold,
                    begin_reply: begin_reply.clone(),
                    stores,
                    freed,
                    prefetched: BTreeMap::new(),
                    until,
                    last_request: 0,
                });
                return Ok(begin_reply);
            }
            StateCopyPart::End => {
                transfers.retain(|transfer| transfer.sender != sender);
                return Ok(StateCopyReply::Ended);
            }
            _ => {}
        }
        let Some(transfer) = known.map(|known| &mut transfers[known]).filter(|transfer| transfer.hold == hold) else {
            return Ok(StateCopyReply::Unknown);
        };
        transfer.until = until;
        match piece {
            StateCopyPart::Dump { partition, from } => {
                // Partitions are copied in order, so release the earlier ones.
                transfer.stores = transfer.stores.split_off(&partition);
                let Some(held) = transfer.stores.get(&partition) else { return Ok(StateCopyReply::Unknown) };
                let rest = held.checkpoint.machine.get(usize::try_from(from).unwrap_or(usize::MAX)..).unwrap_or(&[]);
                Ok(StateCopyReply::Dump(rest[..rest.len().min(StateCopyRequest::MAX_BYTES)].to_vec()))
            }
            StateCopyPart::Rows { partition, after, value_from } => {
                let Some(held) = transfer.stores.get(&partition).cloned() else { return Ok(StateCopyReply::Unknown) };
                let read = offload(move || held.rows(&after, value_from, StateCopyRequest::MAX_BYTES));
                let (mut rows, end) = read.await.map_err(|e| panicked(&e))??;
                if planted(Bug::SnapshotLosesRow) && rows.len() > 1 {
                    rows.remove(rows.len() / 2);
                }
                let row = |(key, value, whole)| Row { key, value, whole };
                Ok(StateCopyReply::Rows { rows: rows.into_iter().map(row).collect(), end })
            }
            StateCopyPart::Content { after } => {
                // Content follows all rows and needs none of them, so release the checkpoints.
                transfer.stores.clear();
                self.content(transfer, after, payload.as_chunks().0).await
            }
            StateCopyPart::Begin | StateCopyPart::End => Ok(StateCopyReply::Ended),
        }
    }

    /// The chunks that follow `after`. Those with a fingerprint in `present` come without content: the receiver has them.
    async fn content(
        &self,
        transfer: &mut Transfer,
        mut after: Option<ChunkName>,
        present: &[[u8; 8]],
    ) -> Result<StateCopyReply, ServerError> {
        let (mut chunks, mut bytes) = (Vec::<Stored>::new(), 0);
        loop {
            let (names, end) = self.maintenance.packs.list(after, StateCopyRequest::MAX_BYTES)?;
            let mut is_present = false;
            for (name, fresh) in names {
                let previous = after.replace(name);
                if transfer.freed.contains(&name) || planted(Bug::SnapshotLosesContent) {
                    continue;
                }
                let fingerprint = NeededChunks::fingerprint(&name);
                is_present = present.contains(&fingerprint);
                let content = match is_present {
                    true => None,
                    false => match self.read(transfer, previous, &name).await {
                        Ok(Some(content)) => Some(content),
                        // The chunk was dropped after the listing, so it is unreferenced.
                        Ok(None) => continue,
                        Err(error) => self.replacement(name, error).await?,
                    },
                };
                bytes += content.as_ref().map_or(0, Bytes::len) + PER_CHUNK_BYTES;
                if bytes > StateCopyRequest::MAX_BYTES && !chunks.is_empty() {
                    return Ok(StateCopyReply::Content { chunks, end: false });
                }
                chunks.push(Stored { name, fresh, content });
                // The receiver may have the following chunks too.
                if present.last() == Some(&fingerprint) {
                    return Ok(StateCopyReply::Content { chunks, end: false });
                }
            }
            if end || !(chunks.is_empty() || is_present) {
                return Ok(StateCopyReply::Content { chunks, end });
            }
        }
    }

    /// Reads a chunk. From a bucket it also prefetches the next ones.
    async fn read(
        &self,
        transfer: &mut Transfer,
        previous: Option<ChunkName>,
        name: &ChunkName,
    ) -> Result<Option<Bytes>, PackError> {
        let packs = &self.maintenance.packs;
        if packs.bucket().is_some() && !transfer.prefetched.contains_key(name) {
            let (mut next, _) = packs.list(previous, PARALLEL_READS * CHUNK_BYTES)?;
            next.truncate(PARALLEL_READS);
            let reads = next.into_iter().map(|(name, _)| async move { Some((name, packs.read(&name).await.ok()??)) });
            transfer.prefetched = join_all(reads).await.into_iter().flatten().collect();
        }
        match transfer.prefetched.get(name) {
            Some(content) => Ok(Some(content.clone())),
            None => packs.read(name).await,
        }
    }

    /// The content to send for an unreadable chunk: the log's copy, or `None` if the chunk is lost.
    async fn replacement(&self, name: ChunkName, error: PackError) -> Result<Option<Bytes>, ServerError> {
        match self.try_repair(name, &error).await? {
            LogLookup::Content(content) => Ok(Some(content)),
            // Failing here would let one lost chunk prevent every bootstrap from this server.
            LogLookup::Gone => {
                tracing::warn!("omitting a chunk from the snapshot: {error}");
                Ok(None)
            }
            LogLookup::Unknown(_) => Err(error.into()),
        }
    }

    /// Tries to repair an unreadable or damaged chunk from the log.
    async fn try_repair(&self, name: ChunkName, error: &PackError) -> Result<LogLookup, ServerError> {
        if self.maintenance.packs.is_unrepairable(&name) {
            return Ok(LogLookup::Gone);
        }
        if !error.is_pack_unreadable() {
            return Ok(LogLookup::Unknown(error.to_string()));
        }
        Ok(match self.maintenance.repair_from_log(name).await? {
            // Another task may have just repaired the chunk.
            LogLookup::Gone => match self.maintenance.packs.read(&name).await {
                Ok(Some(content)) => LogLookup::Content(content),
                Err(error) if self.maintenance.packs.is_unavailable(&error) => LogLookup::Unknown(error.to_string()),
                _ => LogLookup::Gone,
            },
            logged => logged,
        })
    }

    /// Pins every partition's last checkpoint; `None` if one has none yet.
    async fn pin_checkpoints(&self) -> Result<Option<Vec<PinnedCheckpoint>>, ServerError> {
        let readers: Option<Vec<Option<StoreReader>>> = self.maintenance.queries.send(Query::Stores).await;
        let Some(readers) = readers else { return Ok(None) };
        let hold = offload(move || -> Result<Option<Vec<PinnedCheckpoint>>, ServerError> {
            let mut held = Vec::new();
            for reader in readers {
                let Some(reader) = reader else { return Ok(None) };
                let Some(rows) = reader.hold()? else { return Ok(None) };
                held.push(rows);
            }
            Ok(Some(held))
        });
        hold.await.map_err(|e| panicked(&e))?
    }

    fn send_page(&self, frame: &Frame, bulk_partition: u32, pulled: &StateCopyReply, tags: &[u8]) -> Option<Appended> {
        let header = frame.header();
        let head = head(Kind::Served, self.epoch, header.sender, header.number);
        let context = pulled_context(bulk_partition, frame.hash());
        let sealed = seal(&self.maintenance.cluster.admin_key(), &head, &context, pulled, tags);
        let sealed =
            sealed.inspect_err(|error| tracing::error!("cannot encrypt a part of a snapshot: {error}")).ok()?;
        Some(self.maintenance.log.append(Topic::Bulk, bulk_partition, sealed.record))
    }
}

/// Identifies a set of checkpoints by their positions, because the receiver may get the reply to an earlier `Begin`.
fn checkpoint_set_id(partitions: &[message::PinnedCheckpoint], ingested: &[(u32, Epoch, u64)]) -> u64 {
    let bytes = rmp_serde::to_vec(&(partitions, ingested)).expect("positions have an encoding");
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(&bytes).as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// The encoding overhead of each chunk in a reply.
const PER_CHUNK_BYTES: usize = 160;

fn panicked(error: &tokio::task::JoinError) -> ServerError {
    ServerError::Bug { during: "read a snapshot", reason: error.to_string() }
}
