//! Requests chunks on the `reads` topic and receives them on `bulk`.
//!
//! * The bytes in flight are bounded. Chunks requested together share a record, and readers of one chunk share a request.
//! * A whole chunk is delivered only if it matches the hash in its name. The caller verifies the blocks of a chunk.

use super::loss::{LossDetector, PROBES};
use super::queue::Queue;
use super::window::Window;
use super::{Bandwidth, Demand, Reader, Subscription, Wanted};
use crate::auth::Link;
use crate::context::ClientContext;
use crate::types::CallError;
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::chunk::{BlockSet, ChunkName, SEALED_MAX_BYTES};
use proto::frame::{Frame, Kind};
use proto::log::Topic;
use proto::message::{self, Delayed, PartialDownload, Served};
use proto::seal::{Context, Direction, Head, open, seal};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

/// How often to check for lost chunks while downloads are pending.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a chunk may arrive damaged, or be reported missing, before its readers get an error.
const MAX_DAMAGED: u32 = 3;
const MAX_MISSING: u32 = 3;

/// The least number of read-ahead chunks in one request, if that many are queued.
const MIN_BATCH_CHUNKS: usize = 12;

/// Read-ahead of small chunks waits this long for a batch, or until the batch has this many chunks.
const LINGER: Duration = Duration::from_millis(2);
const LINGER_BELOW_CHUNKS: usize = 24;

/// How many requests are remembered to authenticate their replies. Replies to older ones are ignored.
const MAX_READS: usize = 4096;

/// The assumed size of a chunk that was uploaded inside a request.
const SMALL_CHUNK_BYTES: usize = 64 << 10;

pub struct Downloader {
    context: Arc<ClientContext>,
    bandwidth: Arc<Bandwidth>,
    downloads: Mutex<Downloads>,
    wake: Notify,
    /// The callers that are inside [`Downloader::batch`].
    batching: AtomicUsize,
    /// Controls the consumer that receives this client's downloads.
    demand: watch::Sender<Arc<Demand>>,
}

#[derive(Default)]
struct Downloads {
    /// The pending downloads. The map is ordered, so that retries are deterministic.
    chunks: BTreeMap<Wanted, WantedChunk>,
    /// The estimated size of all `chunks`.
    pending_bytes: usize,
    /// Chunks that have yet to be requested.
    queue: Queue,
    /// The sent requests, by number.
    reads: HashMap<u64, Read>,
    next_read: u64,
    /// Chunks that were requested and have not arrived.
    in_flight: usize,
    window: Window,
    loss: LossDetector,
    throttle_ticks: u64,
    /// The number of [`Delayed`] replies.
    delays: u64,
}

#[derive(Clone, Copy)]
struct Read {
    /// The hash of the request's frame, which its replies authenticate.
    hash: [u8; 32],
    blocks: BlockSet,
    at: Instant,
}

#[derive(Default)]
struct WantedChunk {
    readers: Vec<oneshot::Sender<Result<Bytes, CallError>>>,
    /// The first reader that waited for the chunk; `None` for read-ahead.
    reader: Option<Reader>,
    /// Whether a caller waits who would not ask again, so that [`Downloader::cancel`] must spare the chunk.
    is_needed: bool,
    /// When the chunk was last requested; `None` while it is queued.
    requested_at: Option<Instant>,
    /// Keeps the partition of the last request consumed.
    subscription: Option<Subscription>,
    attempts: u32,
    damaged: u32,
    missing: u32,
}

/// Content that is being downloaded.
#[derive(Debug)]
pub struct Download(oneshot::Receiver<Result<Bytes, CallError>>);

impl Download {
    /// Waits for the chunk.
    pub(crate) async fn done(self) -> Result<Bytes, CallError> {
        self.0.await.unwrap_or(Err(CallError::Closed))
    }
}

impl Downloader {
    pub fn new(context: Arc<ClientContext>, bandwidth: Arc<Bandwidth>) -> Downloader {
        Downloader {
            context,
            bandwidth,
            downloads: Mutex::default(),
            wake: Notify::new(),
            batching: AtomicUsize::new(0),
            demand: watch::Sender::default(),
        }
    }

    pub fn set_demand(&self, demand: Arc<Demand>) {
        self.demand.send_replace(demand);
    }

    pub fn watch_demand(&self) -> watch::Receiver<Arc<Demand>> {
        self.demand.subscribe()
    }

    async fn subscribe(&self) -> Subscription {
        let mut demands = self.watch_demand();
        loop {
            let demand = Arc::clone(&demands.borrow_and_update());
            tokio::select! {
                biased;
                subscription = demand.subscribe() => return subscription,
                _ = demands.changed() => {}
            }
        }
    }

    pub fn bytes_in_flight(&self) -> u64 {
        lock(&self.downloads).in_flight as u64 * SEALED_MAX_BYTES as u64
    }

    /// Rises while downloads wait only for the bandwidth limit. A request in flight stops it, so outages time out.
    pub fn throttle_ticks(&self) -> u64 {
        let mut downloads = lock(&self.downloads);
        if downloads.in_flight == 0 {
            downloads.throttle_ticks = self.bandwidth.down.ticks();
        }
        downloads.throttle_ticks
    }

    /// Rises while downloads wait for a slow server that advances.
    pub fn delays(&self) -> u64 {
        lock(&self.downloads).delays
    }

    /// The bytes in flight that fill the link.
    pub fn window_bytes(&self) -> u64 {
        let extra = self.context.config.log.link_status().extra_download_connections;
        (lock(&self.downloads).window.capacity_with(extra) * SEALED_MAX_BYTES) as u64
    }

    /// Starts a download for `reader`, or with the priority of read-ahead. A guess can be cancelled.
    pub fn download(&self, wanted: Wanted, reader: Option<Reader>, is_guess: bool) -> Download {
        let started = lock(&self.downloads).add(wanted, reader, is_guess);
        if self.batching.load(Ordering::SeqCst) == 0 {
            self.wake.notify_one();
        }
        started
    }

    /// Lets the downloads that `start` begins share requests.
    pub fn batch<T>(&self, start: impl FnOnce() -> T) -> T {
        self.batching.fetch_add(1, Ordering::SeqCst);
        let started = start();
        self.batching.fetch_sub(1, Ordering::SeqCst);
        self.wake.notify_one();
        started
    }

    /// Moves a chunk's queued downloads before read-ahead, because `reader` now waits for them.
    pub fn prioritize(&self, name: ChunkName, reader: Reader) {
        let mut downloads = lock(&self.downloads);
        let all = downloads.parts_of(name);
        if all.into_iter().filter(|wanted| downloads.prioritize(*wanted, reader)).count() > 0 {
            self.wake.notify_one();
        }
    }

    /// Fails a chunk's read-ahead that has yet to be requested.
    pub fn cancel(&self, name: ChunkName) {
        lock(&self.downloads).cancel(name);
    }

    /// Requests queued chunks as the window allows, and retries lost ones.
    pub async fn run(self: Arc<Self>) {
        let mut live = self.context.watch_link();
        loop {
            // A new session repeats the previous session's outstanding requests at once.
            let is_other_session = live.has_changed().unwrap_or(false);
            let link = live.borrow_and_update().clone();
            let has_work = !lock(&self.downloads).chunks.is_empty();
            let busy = match link.filter(|_| has_work) {
                Some(link) => tokio::select! {
                    biased;
                    Ok(()) = live.changed() => {
                        live.mark_changed();
                        continue;
                    }
                    busy = self.send_throttled(&link, is_other_session) => busy,
                },
                None => false,
            };
            let loss_check = async {
                match busy {
                    true => tokio::time::sleep(LOSS_CHECK_INTERVAL).await,
                    false => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                changed = live.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    live.mark_changed();
                }
                () = loss_check => {}
            }
            linger(&self.downloads, &self.wake).await;
        }
    }

    /// Handles a frame of kind `Served` for this session.
    pub fn receive(&self, link: &Link, partition: u32, frame: &Frame) {
        self.context.traffic.down.add(proto::clock::monotonic_ms(), frame.payload().len());
        let number = frame.header().number;
        let Some(read) = lock(&self.downloads).reads.get(&number).copied() else { return };
        let context =
            Context { direction: Direction::ToClient, topic: Topic::Bulk, partition, answers: Some(read.hash) };
        // Authentication hashes the whole chunk, so it runs without the lock.
        let opened = match open::<Served>(&link.key, frame, &context) {
            Ok(opened) => opened,
            Err(error) => {
                let Ok(opened) = open::<Delayed>(&link.key, frame, &context) else {
                    return self.context.skip_invalid_record(&error);
                };
                lock(&self.downloads).delay(Wanted { name: opened.body.delayed, blocks: read.blocks }, read.at);
                return self.wake.notify_one();
            }
        };
        let mut downloads = lock(&self.downloads);
        let (Served::Chunk(name) | Served::Missing(name)) = opened.body;
        let (key, now) = (Wanted { name, blocks: read.blocks }, Instant::now());
        let is_wanted = downloads.chunks.contains_key(&key);
        tracing::debug!(took = ?(now - read.at), bytes = frame.payload().len(), is_wanted, "received content");
        downloads.loss.note_arrival(now, read.at);
        // Blocks arrive so soon that whole chunks would seem to be queueing.
        if matches!(opened.body, Served::Chunk(_)) && key.blocks.is_empty() {
            downloads.note_arrival(now, read.at, frame.payload().len(), link.max_chunks_in_flight());
        }
        match opened.body {
            Served::Chunk(_) if opened.payload_hash == name.hash || !key.blocks.is_empty() => {
                self.context.counters.downloaded.fetch_add(1, Ordering::Relaxed);
                self.bandwidth.down.correct(if is_wanted { estimated_bytes(key) } else { 0 }, frame.payload().len());
                downloads.finish(key, Ok(frame.payload()));
            }
            Served::Chunk(_) => {
                downloads.retry(key, |wanted| {
                    wanted.damaged += 1;
                    (wanted.damaged >= MAX_DAMAGED).then_some(CallError::Corrupt { chunk: name })
                });
            }
            Served::Missing(_) => {
                downloads.retry(key, |wanted| {
                    wanted.missing += 1;
                    (wanted.missing >= MAX_MISSING).then_some(CallError::ChunkMissing { chunk: name })
                });
            }
        }
        let has_queued = !downloads.queue.is_empty();
        drop(downloads);
        if has_queued {
            self.wake.notify_one();
        }
    }

    async fn send_throttled(&self, link: &Link, is_other_session: bool) -> bool {
        let subscription = self.subscribe().await;
        let _turn = self.bandwidth.down.turn().await;
        self.send_requests(link, &subscription, is_other_session)
    }

    /// Requests queued and lost chunks as the window allows. Returns whether any download is still pending.
    fn send_requests(&self, link: &Link, subscription: &Subscription, is_other_session: bool) -> bool {
        let mut downloads = lock(&self.downloads);
        let status = self.context.config.log.link_status();
        downloads.loss.observe_link(Instant::now(), status.slow_download_bytes);
        let is_skipped = |wanted: &WantedChunk| {
            wanted.requested_at.and(wanted.subscription.as_ref()).is_some_and(Subscription::is_cancelled)
        };
        let were_skipped = downloads.chunks.values().any(is_skipped);
        downloads.requeue_lost(is_other_session || were_skipped);
        let capacity = downloads.capacity(status.extra_download_connections).min(link.max_chunks_in_flight());
        let throttle = &self.bandwidth.down;
        loop {
            let (mut chunks, mut are_repeated) = (Vec::new(), true);
            // Read-ahead waits until the window admits a batch. Otherwise each chunk would need its own record.
            let enough = if downloads.queue.is_waited_for() { 1 } else { MIN_BATCH_CHUNKS };
            let batch = downloads.queue.len().min(enough).min(capacity.div_ceil(2));
            while (!chunks.is_empty() || downloads.in_flight + batch <= capacity)
                && downloads.in_flight < capacity
                && chunks.len() < message::Download::MAX_CHUNKS
                && throttle.is_open()
                && let Some(name) = downloads.next_wanted()
            {
                if let Some(wanted) = downloads.chunks.get_mut(&name)
                    && wanted.requested_at.is_none()
                {
                    wanted.requested_at = Some(Instant::now());
                    wanted.subscription = Some(subscription.clone());
                    if wanted.attempts == 0 {
                        throttle.charge(estimated_bytes(name));
                    }
                    are_repeated &= wanted.attempts > 0;
                    wanted.attempts = wanted.attempts.saturating_add(1);
                    downloads.in_flight += 1;
                    chunks.push(name);
                }
            }
            if chunks.is_empty() {
                if !throttle.is_open() && !downloads.queue.is_empty() {
                    self.wake.notify_one();
                }
                return !downloads.chunks.is_empty();
            }
            tracing::debug!(
                chunks = chunks.len(),
                under_way = downloads.in_flight,
                room = capacity,
                "requested content"
            );
            // A request selects the same blocks of all its chunks.
            for same in chunks.chunk_by(|one, next| one.blocks == next.blocks) {
                self.context.counters.reads.fetch_add((!are_repeated).into(), Ordering::Relaxed);
                let (chunks, blocks) = (same.iter().map(|wanted| wanted.name).collect(), same[0].blocks);
                let request = PartialDownload { chunks, blocks, bulk_partition: None, accepts_delay: true };
                downloads.send(&self.context, link, subscription, request);
            }
        }
    }
}

/// A chunk's name does not tell its size, so the window and the bandwidth limit count this until the chunk arrives.
fn estimated_bytes(Wanted { name, blocks }: Wanted) -> usize {
    match name.topic {
        _ if !blocks.is_empty() => blocks.runs(SEALED_MAX_BYTES).iter().map(Range::len).sum(),
        Topic::Chunks => SEALED_MAX_BYTES,
        _ => SMALL_CHUNK_BYTES,
    }
}

/// Waits up to [`LINGER`] while only a few small files are queued for read-ahead, because they are discovered one by
/// one.
async fn linger(downloads: &Mutex<Downloads>, wake: &Notify) {
    let until = Instant::now() + LINGER;
    let is_small_batch = || {
        let queue = &lock(downloads).queue;
        (1..LINGER_BELOW_CHUNKS).contains(&queue.len()) && queue.is_small_read_ahead()
    };
    while is_small_batch() && tokio::time::timeout_at(until, wake.notified()).await.is_ok() {}
}

impl Downloads {
    fn add(&mut self, name: Wanted, reader: Option<Reader>, is_guess: bool) -> Download {
        let (done, content) = oneshot::channel();
        let wanted = self.chunks.entry(name).or_insert_with(|| {
            self.queue.push(name, reader);
            self.pending_bytes += estimated_bytes(name);
            WantedChunk { reader, ..WantedChunk::default() }
        });
        wanted.readers.push(done);
        wanted.is_needed |= !is_guess;
        if let Some(reader) = reader {
            self.prioritize(name, reader);
        }
        Download(content)
    }

    fn remove(&mut self, name: Wanted) -> Option<WantedChunk> {
        self.chunks.remove(&name).inspect(|_| self.pending_bytes -= estimated_bytes(name))
    }

    fn cancel(&mut self, name: ChunkName) {
        for wanted in self.parts_of(name) {
            let WantedChunk { reader, is_needed, requested_at, .. } = self.chunks[&wanted];
            if reader.is_none() && !is_needed && requested_at.is_none() {
                self.queue.remove_read_ahead(wanted);
                self.remove(wanted);
            }
        }
    }

    fn parts_of(&self, name: ChunkName) -> Vec<Wanted> {
        let later = self.chunks.range(Wanted::from(name)..).map(|(wanted, _)| *wanted);
        later.take_while(|wanted| wanted.name == name).collect()
    }

    /// How many of the pending downloads fill the window, which counts full chunks.
    fn capacity(&self, extra_connections: usize) -> usize {
        let mean_bytes = self.pending_bytes / self.chunks.len().max(1);
        self.window.capacity_with(extra_connections) * SEALED_MAX_BYTES / mean_bytes.max(1)
    }

    /// Takes the next chunk from the queue, and drops those whose readers have all given up.
    fn next_wanted(&mut self) -> Option<Wanted> {
        let is_abandoned = |wanted: &WantedChunk| {
            wanted.requested_at.is_none() && wanted.readers.iter().all(oneshot::Sender::is_closed)
        };
        loop {
            let name = self.queue.pop()?;
            if !self.chunks.get(&name).is_some_and(is_abandoned) {
                return Some(name);
            }
            self.remove(name);
        }
    }

    /// Moves a chunk to the queue of `reader`. Returns whether the chunk was only read-ahead until now.
    fn prioritize(&mut self, name: Wanted, reader: Reader) -> bool {
        let Some(wanted) = self.chunks.get_mut(&name).filter(|wanted| wanted.reader.is_none()) else { return false };
        wanted.reader = Some(reader);
        self.queue.prioritize(name, reader);
        true
    }

    /// Sends a download request.
    fn send(&mut self, client: &ClientContext, link: &Link, subscription: &Subscription, mut body: PartialDownload) {
        body.bulk_partition = Some(subscription.partition()).filter(|partition| *partition != link.bulk_partition);
        self.next_read += 1;
        let number = self.next_read;
        let head =
            Head { kind: Kind::Read, namespace: link.namespace, epoch: link.epoch, sender: link.session.0, number };
        let context =
            Context { direction: Direction::ToServer, topic: Topic::Reads, partition: link.partition, answers: None };
        match seal(&link.key, &head, &context, &body, &[]) {
            Ok(sealed) => {
                let read =
                    Read { hash: proto::frame::record_hash(&sealed.record), blocks: body.blocks, at: Instant::now() };
                self.reads.insert(number, read);
                // The append is queued at once. Its result is not needed, because the loss detector notices a missing
                // reply.
                drop(client.config.log.append(Topic::Reads, link.partition, sealed.record));
            }
            // This cannot happen: a request has at most 64 names of a fixed length.
            Err(error) => tracing::error!("cannot request chunks: {error}"),
        }
        self.reads.remove(&number.saturating_sub(MAX_READS as u64));
    }

    /// Queues the requested chunks again that seem lost, or `all` of them.
    fn requeue_lost(&mut self, all: bool) {
        let requested = || self.chunks.iter().filter_map(|(name, wanted)| Some((wanted.requested_at?, *name)));
        let Some((first, _)) = requested().min_by_key(|(requested_at, _)| *requested_at) else { return };
        let is_silent = self.loss.probe(Instant::now(), first, self.window.expected_duration(self.in_flight + 1));
        if !(all || is_silent || self.loss.is_overtaken(first)) {
            return;
        }
        let mut requested: Vec<(Instant, Wanted)> = requested().collect();
        requested.sort_by_key(|(requested_at, _)| *requested_at);
        let mut probes = if is_silent { PROBES } else { 0 };
        tracing::debug!(under_way = self.in_flight, all, is_silent, "requesting content again");
        for (requested_at, name) in requested {
            if !(all || probes > 0 || self.loss.is_overtaken(requested_at)) {
                continue;
            }
            let Some(wanted) = self.chunks.get_mut(&name) else { continue };
            wanted.requested_at = None;
            self.in_flight -= 1;
            wanted.readers.retain(|reader| !reader.is_closed());
            if wanted.readers.is_empty() {
                self.remove(name);
            } else {
                self.queue.push(name, wanted.reader);
                probes = probes.saturating_sub(1);
            }
        }
    }

    /// Reports an arrived chunk, still counted as in flight, to the window. Queued chunks count as demand, because a
    /// fetch brings many chunks at once and leaves hardly any in flight.
    fn note_arrival(&mut self, now: Instant, requested_at: Instant, bytes: usize, max_chunks: usize) {
        self.window.note_arrival(now, requested_at, bytes, self.pending_bytes.div_ceil(SEALED_MAX_BYTES), max_chunks);
    }

    fn finish(&mut self, name: Wanted, content: Result<Bytes, CallError>) {
        let Some(wanted) = self.remove(name) else { return };
        self.in_flight -= usize::from(wanted.requested_at.is_some());
        for reader in wanted.readers {
            // The reader may have given up.
            let _ = reader.send(content.clone());
        }
    }

    /// Queues a chunk again that the server has yet to read from the log. It goes last, so that stored chunks pass it.
    fn delay(&mut self, name: Wanted, requested_at: Instant) {
        self.delays += 1;
        self.loss.note_arrival(Instant::now(), requested_at);
        self.retry(name, |_| None);
    }

    /// Queues a damaged or missing chunk again, unless `verdict` returns an error for its readers.
    fn retry(&mut self, name: Wanted, verdict: impl FnOnce(&mut WantedChunk) -> Option<CallError>) {
        let Some(wanted) = self.chunks.get_mut(&name) else { return };
        match verdict(wanted) {
            Some(error) => self.finish(name, Err(error)),
            None => {
                if wanted.requested_at.take().is_some() {
                    self.in_flight -= 1;
                    self.queue.push(name, wanted.reader);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
