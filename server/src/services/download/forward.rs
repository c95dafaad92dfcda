//! Forwards downloads from the active server to standbys, over the request's partition of `reads`.
//!
//! * Only the active server authorises a download, so a standby that has missed a revocation discloses nothing.
//! * A standby sends chunks or nothing. The active server serves whatever the standby has not confirmed in time, so only
//!   it reports a missing chunk.

use super::admission::{Admission, AdmissionSlot};
use super::balancer::{BATCH_BYTES, Balancer, Target};
use super::{ChunkServer, ReadRequest};
use crate::state::counters::FORWARDED;
use crate::state::sessions::Sessions;
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::chunk::{BlockSet, ChunkName};
use proto::frame::{Frame, Kind, record_hash};
use proto::log::Topic;
use proto::seal::{Context, Direction, Head, Key, open, seal};
use proto::{NamespaceId, ServerId, SessionId, task};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The assumed size of an inline chunk. A chunk's name does not give its size, but inline chunks are mostly small.
const INLINE_ESTIMATE_BYTES: usize = 64 << 10;

/// The hash of the record that carried a [`Batch`].
type BatchId = [u8; 32];
type Waiters = BTreeMap<BatchId, oneshot::Sender<Vec<ChunkName>>>;

/// The body of a frame of kind `Server` on `reads`.
#[derive(Serialize, Deserialize)]
enum Message {
    Send(Batch),
    Done { batch: BatchId, unsent: Vec<ChunkName> },
}

/// An authorised part of a client's request.
#[derive(Serialize, Deserialize)]
struct Batch {
    standby: ServerId,
    session: SessionId,
    bulk_partition: u32,
    number: u64,
    request: [u8; 32],
    blocks: BlockSet,
    chunks: Vec<ChunkName>,
}

pub(super) struct Forwarder {
    pub server: ServerId,
    pub key: Key,
    pub busy_bytes: usize,
    pub balancer: Arc<Balancer>,
    pub serving: Arc<ChunkServer>,
    pub sessions: Arc<Sessions>,
    pub admission: Arc<Admission>,
    /// The tasks that wait for a standby to confirm a batch. The standbys' load limits bound their number.
    pub waiters: Mutex<Waiters>,
}

impl Forwarder {
    pub fn has_standby(&self) -> bool {
        self.busy_bytes < usize::MAX && self.balancer.has_standby(Instant::now())
    }

    /// Spreads chunks that the reader may download over the servers.
    pub fn distribute(
        self: &Arc<Self>,
        partition: u32,
        reader: &Arc<ReadRequest>,
        chunks: Vec<(ChunkName, AdmissionSlot)>,
    ) {
        let mut chunks = chunks.into_iter().peekable();
        while chunks.peek().is_some() {
            let (mut names, mut slots, mut bytes) = (Vec::new(), Vec::new(), 0);
            while bytes < BATCH_BYTES
                && let Some((name, admitted)) = chunks.next()
            {
                bytes += if name.topic == Topic::Requests { INLINE_ESTIMATE_BYTES } else { reader.max_bytes() };
                names.push(name);
                slots.push(admitted);
            }
            let target = self.balancer.assign(partition, bytes, self.busy_bytes, Instant::now());
            let (this, reader) = (self.clone(), reader.clone());
            task::spawn(async move {
                let started = Instant::now();
                let is_sent = match target {
                    Target::Local => this.serve_locally(&reader, &names).await == names.len(),
                    Target::Standby(standby) => this.serve_through(standby, partition, &reader, &names).await,
                };
                if is_sent {
                    this.balancer.succeeded(target, bytes, started.elapsed(), Instant::now());
                }
                this.balancer.release(target, bytes);
                drop(slots);
            });
        }
    }

    /// Handles a server's frame. Anyone may write to `reads`, so one that fails authentication is ignored.
    pub fn receive(self: &Arc<Self>, partition: u32, frame: &Frame) {
        match open::<Message>(&self.key, frame, &context(partition)).map(|opened| opened.body) {
            Ok(Message::Send(batch)) if batch.standby == self.server => {
                let (this, id) = (self.clone(), frame.hash());
                task::spawn(async move {
                    let unsent = this.send_batch(partition, batch).await;
                    if let Some(record) = this.encrypt(partition, &Message::Done { batch: id, unsent }) {
                        this.append(partition, record);
                    }
                });
            }
            Ok(Message::Done { batch, unsent }) => {
                if let Some(waiter) = lock(&self.waiters).remove(&batch) {
                    // The waiting task may have just timed out.
                    let _ = waiter.send(unsent);
                }
            }
            Ok(Message::Send(_)) | Err(_) => {}
        }
    }

    /// Serves the chunks from this server. Returns how many were sent.
    async fn serve_locally(&self, reader: &Arc<ReadRequest>, names: &[ChunkName]) -> usize {
        let mut tasks = Vec::new();
        for &name in names {
            let (serving, reader) = (self.serving.clone(), reader.clone());
            tasks.push(task::spawn(async move { serving.serve(&reader, name, false).await }));
        }
        let mut sent = 0;
        for task in tasks {
            sent += usize::from(task.await.unwrap_or(false));
        }
        sent
    }

    /// Forwards the chunks to a standby, and serves those that it does not send. Returns whether the standby sent all.
    async fn serve_through(
        &self,
        standby: ServerId,
        partition: u32,
        reader: &Arc<ReadRequest>,
        names: &[ChunkName],
    ) -> bool {
        let batch = Batch {
            standby,
            session: reader.peer.session,
            bulk_partition: reader.peer.bulk_partition,
            number: reader.number,
            request: reader.request,
            blocks: reader.blocks,
            chunks: names.to_vec(),
        };
        let Some(unsent) = self.forward(partition, batch).await else {
            FORWARDED.add("timeout", names.len() as u64);
            self.balancer.failed(standby, "has not confirmed a download in time", Instant::now());
            self.serve_locally(reader, names).await;
            return false;
        };
        FORWARDED.add("sent", names.len().saturating_sub(unsent.len()) as u64);
        FORWARDED.add("returned", unsent.len() as u64);
        // A chunk that this server lacks too is not the standby's fault.
        if self.serve_locally(reader, &unsent).await > 0 {
            self.balancer.failed(standby, "is behind or cannot send a chunk", Instant::now());
        }
        unsent.is_empty()
    }

    /// Returns the chunks that the standby did not send, or `None` after a timeout.
    async fn forward(&self, partition: u32, batch: Batch) -> Option<Vec<ChunkName>> {
        let record = self.encrypt(partition, &Message::Send(batch))?;
        let (id, started, (waiter, mut done)) = (record_hash(&record), Instant::now(), oneshot::channel());
        lock(&self.waiters).insert(id, waiter);
        self.append(partition, record);
        // A burst of requests raises the timeout during the wait.
        while started.elapsed() < self.balancer.timeout() {
            if let Ok(unsent) = timeout_at(started + self.balancer.timeout(), &mut done).await {
                return unsent.ok();
            }
        }
        lock(&self.waiters).remove(&id);
        None
    }

    /// Sends a forwarded batch on a standby. Returns the chunks that it did not send.
    async fn send_batch(&self, partition: u32, batch: Batch) -> Vec<ChunkName> {
        let Batch { session, bulk_partition, number, request, blocks, chunks, .. } = batch;
        let Some(mut peer) = self.sessions.find(partition, session) else { return chunks };
        peer.bulk_partition = bulk_partition;
        let reader = Arc::new(ReadRequest { peer, number, request, blocks, accepts_delay: false });
        let (mut tasks, mut unsent) = (Vec::new(), Vec::new());
        for name in chunks {
            let (serving, reader, slot) = (self.serving.clone(), reader.clone(), self.admission.admit(session));
            let send = async move { slot.is_some() && serving.serve_if_stored(&reader, name).await };
            tasks.push((name, task::spawn(send)));
        }
        for (name, task) in tasks {
            if !task.await.unwrap_or(false) {
                unsent.push(name);
            }
        }
        unsent
    }

    fn encrypt(&self, partition: u32, message: &Message) -> Option<Bytes> {
        let (epoch, sender) = (self.serving.epoch, self.server.0);
        let head = Head { kind: Kind::Server, namespace: NamespaceId(0), epoch, sender, number: 0 };
        let sealed = seal(&self.key, &head, &context(partition), message, &[]);
        Some(sealed.inspect_err(|error| tracing::error!("cannot encrypt a forwarded download: {error}")).ok()?.record)
    }

    /// Appends a record without waiting. If it is lost, the active server times out and sends the chunks itself.
    fn append(&self, partition: u32, record: Bytes) {
        drop(self.serving.log.append(Topic::Reads, partition, record));
    }
}

fn context(partition: u32) -> Context {
    Context { direction: Direction::ServerToLog, topic: Topic::Reads, partition, answers: None }
}
