//! Serves chunk downloads outside the apply loop. Chunks are immutable, so downloads need no ordering.
//!
//! * Only live sessions are served. The session key decrypts the request and seals the reply. The content stays
//!   encrypted as its writer uploaded it.
//! * A download waits up to [`CHUNK_TIMEOUT`] for a chunk that is not ingested yet. A chunk that was already freed is
//!   reported missing at once, because the client's extent map is stale. A chunk beyond the log's end is reported
//!   missing after [`LOSS_CHECK_DELAY`] ([`ends`]).
//! * If ingest is only slow, a [`Delayed`] reply keeps the client waiting for as long as that takes.
//! * Reading and sending each have a [`budget`] of bytes, and [`admission`] limits each session's pending chunks.
//! * A busy active server lets standbys send some of the chunks ([`forward`]).

mod admission;
mod balancer;
mod budget;
mod ends;
mod excerpts;
mod forward;

pub(crate) use balancer::Balancer;

use crate::services::maintenance::{LogLookup, Maintenance};
use crate::services::placement::Placement;
use crate::services::stale::StaleFilter;
use crate::services::state_copy::repair;
use crate::state::health::Health;
use crate::state::live::LiveConsumer;
use crate::state::query::{Query, QuerySender};
use crate::state::sessions::Sessions;
use crate::state::sessions::share_of;
use crate::state::traffic::{Flow, Traffic};
use crate::storage::packs::{PackError, Packs};
use admission::Admission;
use budget::{Budget, Permit};
use bytes::Bytes;
use ends::EndOffsets;
use excerpts::Excerpts;
use forward::Forwarder;
use kfs_kafka::sockets::incidents;
use kfs_machine::effect::Peer;
use proto::chunk::{BlockSet, ChunkName, SEALED_MAX_BYTES};
use proto::clock::monotonic_ms;
use proto::frame::{Frame, Kind};
use proto::log::{Log, LogError, Record, Topic};
use proto::message::{Delayed, Download, PartialDownload, Served};
use proto::seal::{Context, Direction, Head, hash_of, open, seal_hashed};
use proto::{Epoch, NamespaceId, ServerId, SessionId};
use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

/// How long a download waits for its chunk to be ingested.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// After this wait for a chunk, the server checks whether Kafka has lost it.
const LOSS_CHECK_DELAY: Duration = Duration::from_secs(1);

/// How often a download that waits for ingest checks whether that advances.
const DELAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Older download requests are skipped. A client that still waits has sent a probe by then, and repeats its request
/// when the probe gets a reply.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// The most content that is being read or waits to be sent. A bucket needs more, to hide its latency.
const DISK_READ_BYTES: usize = 16 << 20;
const BUCKET_READ_BYTES: usize = 48 << 20;
/// The most concurrent chunk reads. Each may hold a file or a connection open.
const MAX_READS: usize = 128;
/// The most sent content that Kafka has not acknowledged. It is low because the producer's queue is not fair to
/// sessions.
const SEND_BYTES: usize = 8 << 20;

/// A standby remembers this many recent download requests. It serves them after a failover, so clients need not wait
/// for their retry.
const MAX_STANDBY_REQUESTS: usize = 1024;
const STANDBY_REQUEST_TTL: Duration = Duration::from_secs(4);

/// The active server forwards downloads while it has this much to send itself.
pub(crate) const BUSY_BYTES: usize = 2 << 20;
const MAX_SENDS: usize = 1024;

pub(crate) struct Downloads {
    pub server: ServerId,
    pub balancer: Arc<Balancer>,
    /// [`BUSY_BYTES`], except in the simulator.
    pub busy_bytes: usize,
    pub placement: Arc<Placement>,
    pub log: Arc<dyn Log>,
    pub packs: Arc<Packs>,
    pub sessions: Arc<Sessions>,
    pub queries: QuerySender,
    pub health: Arc<Health>,
    pub maintenance: Maintenance,
    pub epoch: Epoch,
    /// The topic `reads`.
    pub requests: LiveConsumer,
    /// Receives other servers' state copy requests, which standbys serve too.
    pub pulls: mpsc::Sender<Frame>,
    /// Whether this server is active.
    pub is_active: watch::Receiver<bool>,
}

/// The parts of a download request that all its chunks share.
struct ReadRequest {
    peer: Peer,
    number: u64,
    request: [u8; 32],
    blocks: BlockSet,
    accepts_delay: bool,
}

impl ReadRequest {
    /// The most content that the request can select of one chunk.
    fn max_bytes(&self) -> usize {
        if self.blocks.is_empty() {
            return SEALED_MAX_BYTES;
        }
        let selected: usize = self.blocks.runs(SEALED_MAX_BYTES).iter().map(|run| run.len()).sum();
        selected.max(PartialDownload::WHOLE_BYTES)
    }
}

/// Why a requested chunk is not in the packs.
enum Lateness {
    Lost,
    SlowIngest,
}

struct ChunkServer {
    log: Arc<dyn Log>,
    packs: Arc<Packs>,
    queries: QuerySender,
    health: Arc<Health>,
    maintenance: Maintenance,
    epoch: Epoch,
    reads: Arc<Budget>,
    sends: Arc<Budget>,
    ends: EndOffsets,
    excerpts: Excerpts,
    traffic: Arc<Traffic>,
}

/// Download requests that a standby keeps, to serve them after a failover.
struct StandbyRequests {
    records: VecDeque<(Instant, Record)>,
}

impl StandbyRequests {
    fn keep(&mut self, record: Record, now: Instant) {
        self.records.push_back((now, record));
        while self.records.len() > MAX_STANDBY_REQUESTS
            || self.records.front().is_some_and(|(seen, _)| *seen + STANDBY_REQUEST_TTL < now)
        {
            self.records.pop_front();
        }
    }

    fn take(&mut self, now: Instant) -> impl Iterator<Item = Record> {
        let recent = std::mem::take(&mut self.records).into_iter();
        recent.filter(move |(seen, _)| *seen + STANDBY_REQUEST_TTL >= now).map(|(_, record)| record)
    }
}

/// Serves downloads until the server's runtime ends. A standby sends only the chunks that are forwarded to it.
pub(crate) async fn serve(downloads: Downloads) {
    let Downloads {
        log,
        packs,
        sessions,
        queries,
        health,
        maintenance,
        epoch,
        mut requests,
        pulls,
        mut is_active,
        server,
        balancer,
        busy_bytes,
        placement,
    } = downloads;
    let admission = Arc::new(Admission::default());
    let reads = Budget::new(if packs.bucket().is_some() { BUCKET_READ_BYTES } else { DISK_READ_BYTES }, MAX_READS);
    let sends = Budget::new(SEND_BYTES, MAX_SENDS);
    let (ends, excerpts, traffic) = (EndOffsets::default(), Excerpts::new(), sessions.traffic.clone());
    let serving = Arc::new(ChunkServer {
        log,
        packs,
        queries,
        health,
        maintenance,
        epoch,
        reads,
        sends,
        ends,
        excerpts,
        traffic,
    });
    let forwarder = Arc::new(Forwarder {
        server,
        key: serving.maintenance.cluster.server_key(epoch),
        busy_bytes,
        balancer,
        serving: serving.clone(),
        sessions: sessions.clone(),
        admission: admission.clone(),
        waiters: Default::default(),
    });
    let mut seen = StandbyRequests { records: VecDeque::new() };
    let mut filter = StaleFilter::new(STALE_AFTER);
    loop {
        let records = tokio::select! {
            biased;
            changed = is_active.changed() => {
                // The apply loop has ended, so the server is stopping.
                if changed.is_err() {
                    return;
                }
                if !*is_active.borrow_and_update() {
                    continue;
                }
                seen.take(Instant::now()).collect()
            }
            record = requests.next() => {
                if let Some(frame) = server_frame(&record) {
                    match frame.header().kind {
                        // If the queue is full, the requesting server retries.
                        Kind::Read => drop(pulls.try_send(frame)),
                        Kind::Server => forwarder.receive(record.partition, &frame),
                        _ => {}
                    }
                    continue;
                }
                if filter.is_stale(&record, monotonic_ms()) {
                    continue;
                }
                if !*is_active.borrow() {
                    seen.keep(record, Instant::now());
                    continue;
                }
                vec![record]
            }
        };
        for record in records {
            let Some((reader, chunks)) = authenticate(&record, &sessions, &placement, epoch) else { continue };
            let reader = Arc::new(reader);
            let (has_standby, mut shared) = (forwarder.has_standby(), Vec::new());
            for name in chunks {
                let Some(slot) = admission.admit(reader.peer.session) else { break };
                let is_foreign = is_foreign(&name, record.partition, &reader.peer, &sessions);
                if has_standby && !is_foreign {
                    shared.push((name, slot));
                    continue;
                }
                let (serving, reader) = (serving.clone(), reader.clone());
                proto::task::spawn(async move {
                    serving.serve(&reader, name, is_foreign).await;
                    drop(slot);
                });
            }
            forwarder.distribute(record.partition, &reader, shared);
        }
    }
}

/// Parses a state copy request or a forwarding message. Servers use namespace 0, which no session has.
fn server_frame(record: &Record) -> Option<Frame> {
    let frame = Frame::parse(record.value.clone()).ok()?;
    (frame.header().namespace == NamespaceId(0)).then_some(frame)
}

/// Decrypts a download request. Returns `None` unless a live session sent it.
fn authenticate(
    record: &Record,
    sessions: &Sessions,
    placement: &Arc<Placement>,
    epoch: Epoch,
) -> Option<(ReadRequest, Vec<ChunkName>)> {
    let frame = Frame::parse(record.value.clone()).ok()?;
    let header = frame.header();
    if header.kind != Kind::Read || header.epoch != epoch {
        return None;
    }
    let mut peer = sessions.find(record.partition, SessionId(header.sender))?;
    let context =
        Context { direction: Direction::ToServer, topic: Topic::Reads, partition: record.partition, answers: None };
    let request: PartialDownload = open(&peer.key, &frame, &context).ok()?.body;
    peer.bulk_partition = placement.route(&frame, &peer, &request)?;
    let PartialDownload { mut chunks, blocks, accepts_delay, .. } = request;
    chunks.truncate(Download::MAX_CHUNKS);
    Some((ReadRequest { peer, number: header.number, request: frame.hash(), blocks, accepts_delay }, chunks))
}

/// Whether a chunk is known to belong to another namespace than the reader's. If either namespace is a share, a
/// mismatch is always detected.
fn is_foreign(name: &ChunkName, partition: u32, reader: &Peer, sessions: &Sessions) -> bool {
    name.partition != partition
        || share_of(name.session) != share_of(reader.session)
        || sessions.find(partition, name.session).is_some_and(|uploader| uploader.namespace != reader.namespace)
}

impl ChunkServer {
    /// Sends a chunk to the reader, or reports it as missing. Returns whether the content was sent.
    async fn serve(&self, reader: &ReadRequest, name: ChunkName, is_foreign: bool) -> bool {
        let _timer = crate::state::counters::WORK.start("download");
        let session = reader.peer.session;
        if !is_foreign && let Some(is_sent) = self.serve_blocks(reader, name).await {
            return is_sent;
        }
        let found = if is_foreign {
            Some((self.reads.take(session, 0).await, Ok(None)))
        } else {
            self.find(reader, &name).await
        };
        // The chunk may still arrive. Send no reply, so that the client retries.
        let Some((permit, found)) = found else { return false };
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                tracing::error!("{error}");
                // Without a reply, the client asks again.
                if self.packs.is_unavailable(&error)
                    || error.is_pack_unreadable() && repair::is_pending(&self.packs, &self.queries, &name).await
                {
                    return false;
                }
                None
            }
        };
        let Some(content) = found else {
            self.reply(reader, permit, Served::Missing(name), &[], hash_of(&[])).await;
            return false;
        };
        self.reply_with(reader, permit, name, content).await
    }

    /// [`ChunkServer::serve`] for a standby, which neither waits for a chunk nor reports it as missing.
    async fn serve_if_stored(&self, reader: &ReadRequest, name: ChunkName) -> bool {
        let _timer = crate::state::counters::WORK.start("download");
        if let Some(is_sent) = self.serve_blocks(reader, name).await {
            return is_sent;
        }
        let mut permit = self.reserve_chunk(reader.peer.session).await;
        let found = match self.packs.read(&name).await {
            Ok(None) if name.topic == Topic::Requests => {
                let query = |reply| Query::Content { partition: name.partition, name, reply };
                // A busy apply loop must not block reads from packs.
                drop(permit);
                let content = self.queries.send(query).await.and_then(|(content, _)| content);
                permit = self.reserve_chunk(reader.peer.session).await;
                content
            }
            found => found.inspect_err(|error| tracing::error!("{error}")).unwrap_or(None),
        };
        let Some(content) = found else { return false };
        self.reply_with(reader, permit, name, content).await
    }

    /// Reads and sends only the requested blocks. Returns whether they were sent, or `None` if the whole chunk must be
    /// read.
    async fn serve_blocks(&self, reader: &ReadRequest, name: ChunkName) -> Option<bool> {
        if reader.blocks.is_empty() {
            return None;
        }
        let permit = self.reads.take(reader.peer.session, reader.max_bytes()).await;
        let excerpt = self.excerpts.read(&self.packs, &name, reader.blocks).await?;
        Some(self.reply(reader, permit, Served::Chunk(name), &excerpt, hash_of(&excerpt)).await)
    }

    /// Takes read budget for the largest possible chunk, because the size is unknown until the chunk is read.
    async fn reserve_chunk(&self, session: SessionId) -> Permit {
        self.reads.take(session, SEALED_MAX_BYTES).await
    }

    async fn reply_with(&self, reader: &ReadRequest, read: Permit, name: ChunkName, content: Bytes) -> bool {
        let Some(excerpt) = self.excerpts.extract(&name, &content, reader.blocks) else {
            return self.reply(reader, read, Served::Chunk(name), &content, name.hash).await;
        };
        // The send budget covers only the excerpt.
        drop(content);
        self.reply(reader, read, Served::Chunk(name), &excerpt, hash_of(&excerpt)).await
    }

    /// Encrypts and sends a reply. Returns whether Kafka has acknowledged it.
    async fn reply(
        &self,
        reader: &ReadRequest,
        read: Permit,
        body: impl Serialize,
        payload: &[u8],
        hash: [u8; 32],
    ) -> bool {
        let _sending = self.sends.take(reader.peer.session, payload.len()).await;
        drop(read);
        let Peer { session, namespace, key, bulk_partition, .. } = &reader.peer;
        self.traffic.add(*session, Flow::Down, payload.len(), Instant::now());
        let head = Head {
            kind: Kind::Served,
            namespace: *namespace,
            epoch: self.epoch,
            sender: session.0,
            number: reader.number,
        };
        let context = Context {
            direction: Direction::ToClient,
            topic: Topic::Bulk,
            partition: *bulk_partition,
            answers: Some(reader.request),
        };
        match seal_hashed(key, &head, &context, &body, payload, hash) {
            // If the reply is lost, the client retries.
            Ok(sealed) => match self.send(*bulk_partition, sealed.record).await {
                Ok(_) => return true,
                Err(LogError::Unreachable { .. } | LogError::NotAppended { .. }) => {}
                Err(error) => tracing::warn!("{error}"),
            },
            Err(error) => tracing::error!("cannot encrypt the reply to a download: {error}"),
        }
        false
    }

    async fn send(&self, partition: u32, record: Bytes) -> Result<u64, LogError> {
        self.health.observe(Topic::Bulk, partition, self.log.append_unordered(Topic::Bulk, partition, record)).await
    }

    /// Reads a chunk, waiting for its ingest if needed. Also returns the read permit, which is taken first so that all
    /// content in memory is within the budget. `None` if the chunk may still arrive.
    async fn find(&self, reader: &ReadRequest, name: &ChunkName) -> Option<(Permit, Result<Option<Bytes>, PackError>)> {
        let session = reader.peer.session;
        let permit = self.reserve_chunk(session).await;
        match self.packs.read(name).await {
            // Release the budget for other downloads during the wait.
            Ok(None) => drop(permit),
            found => return Some((permit, found)),
        }
        let was_consumed = if name.topic == Topic::Requests {
            // Small content lives in the rows.
            let query = |reply| Query::Content { partition: name.partition, name: *name, reply };
            match self.queries.send(query).await {
                Some((Some(content), _)) => return Some((self.reserve_chunk(session).await, Ok(Some(content)))),
                Some((None, was_consumed)) => was_consumed,
                None => false,
            }
        } else {
            self.packs.has_ingested(name.partition, name.epoch, name.offset.saturating_add(1))
        };
        if !was_consumed && name.topic == Topic::Chunks && self.packs.defers_uploads() {
            let permit = self.reserve_chunk(session).await;
            if let Some(content) = self.read_deferred(*name).await {
                return Some((permit, Ok(Some(content))));
            }
        }
        let cannot_arrive = was_consumed
            || tokio::select! {
                biased;
                // The read below shows whether the chunk arrived in time.
                _ = timeout(CHUNK_TIMEOUT, self.packs.read_when_there(name)) => false,
                lateness = self.explain_lateness(name, reader.accepts_delay) => match lateness {
                    Lateness::Lost => true,
                    Lateness::SlowIngest => {
                        self.reply(reader, self.reads.take(session, 0).await, Delayed::new(*name), &[], hash_of(&[])).await;
                        return None;
                    }
                },
            };
        // The chunk may have just arrived. If it was consumed earlier and is absent, it was freed for good.
        let permit = self.reserve_chunk(session).await;
        let found = self.packs.read(name).await;
        (cannot_arrive || !matches!(found, Ok(None))).then_some((permit, found))
    }

    /// Reads an upload that waits in Kafka for disk space. Opening a consumer blocks, so this takes a thread.
    async fn read_deferred(&self, name: ChunkName) -> Option<Bytes> {
        let (maintenance, runtime) = (self.maintenance.clone(), tokio::runtime::Handle::current());
        match proto::task::offload(move || runtime.block_on(maintenance.read_from_log(&name, 0))).await {
            Ok(LogLookup::Content(content)) => Some(content),
            _ => None,
        }
    }

    /// Never resolves if ingest stands still without a known cause, so that the client's timeout applies.
    async fn explain_lateness(&self, name: &ChunkName, accepts_delay: bool) -> Lateness {
        let before = self.packs.next_to_ingest(name.partition);
        if self.is_lost(name).await {
            return Lateness::Lost;
        }
        if !accepts_delay || name.topic != Topic::Chunks {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(DELAY_CHECK_INTERVAL).await;
            if self.packs.next_to_ingest(name.partition) > before || incidents::is_reading_throttled() {
                return Lateness::SlowIngest;
            }
        }
    }

    /// Whether the log has lost an upload that is late.
    async fn is_lost(&self, name: &ChunkName) -> bool {
        let requested_at = Instant::now();
        tokio::time::sleep(LOSS_CHECK_DELAY).await;
        (name.topic, name.epoch) == (Topic::Chunks, self.epoch)
            && self.ends.ends_before(&self.log, name, requested_at).await
    }
}
