//! Encrypts replies and notifications, and appends them to their session's partition of `replies`. Nothing is retried
//! here, because clients request lost replies again.
//!
//! Consecutive frames for one session share a record, because the overhead of a record exceeds the cost of a reply.
//!
//! A program that writes and syncs in a loop waits only for Kafka. Its replies are batched across several request
//! records, so that they do not compete with the next fsync for the broker and the CPU.

use crate::state::health::Health;
use bytes::Bytes;
use kfs_machine::effect::{Peer, Urgency};
use proto::frame::{GROUP_BYTES, GROUP_FRAMES, Kind, join};
use proto::keys::ClusterKey;
use proto::log::{Appended, Log, Topic};
use proto::message::{NotificationBody, Refusal, Reply, Response};
use proto::seal::{Context, Direction, Head, Key, SealError, Sealed, seal, seal_compressed};
use proto::{Epoch, NamespaceId, NotificationNo, Position, RequestNo, RunId, SessionId};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After this many consecutive records with only writes, a session's replies may wait up to `MAX_BATCH_DELAY`.
const WRITES_BEFORE_BATCHING: u32 = 8;
const MAX_BATCH_DELAY: Duration = Duration::from_millis(8);

/// Unsent frames for one session, which will share a record.
#[derive(Default)]
struct ReplyBatch {
    sender: [u8; 16],
    partition: u32,
    frames: Vec<Bytes>,
    bytes: usize,
    /// A notification is never delayed, because other sessions wait for its confirmation.
    has_notification: bool,
    /// The deadline for sending the batch, if it is held beyond one request record.
    due: Option<Instant>,
}

impl ReplyBatch {
    fn accepts(&self, head: &Head, partition: u32, bytes: usize) -> bool {
        let is_same = (self.sender, self.partition) == (head.sender, partition);
        is_same && self.frames.len() < GROUP_FRAMES && self.bytes + bytes <= GROUP_BYTES
    }
}

pub struct ReplySender {
    log: Arc<dyn Log>,
    cluster: Arc<ClusterKey>,
    batch: ReplyBatch,
    /// The session that got the last reply, and its number of consecutive records with only writes.
    write_streak: ([u8; 16], u32),
    /// The latest append and its partition, to be waited for at a clean stop.
    latest: Option<(u32, Appended)>,
    health: Arc<Health>,
}

impl ReplySender {
    pub fn new(log: Arc<dyn Log>, cluster: Arc<ClusterKey>, health: Arc<Health>) -> ReplySender {
        ReplySender {
            log,
            cluster,
            batch: ReplyBatch::default(),
            write_streak: Default::default(),
            latest: None,
            health,
        }
    }

    /// Returns the size of the reply's frame.
    pub fn reply(
        &mut self,
        epoch: Epoch,
        to: &Peer,
        number: RequestNo,
        request: [u8; 32],
        reply: &Reply,
        payload: &Bytes,
    ) -> usize {
        let head = Head { kind: Kind::Answer, namespace: to.namespace, epoch, sender: to.session.0, number: number.0 };
        let payload = Response::encrypt_payload(&to.key, reply, payload.clone());
        if !to.accepts_compression {
            return self.send(&to.key, &head, to.replies_partition, Some(request), reply, &payload);
        }
        let context = to_client(to.replies_partition, Some(request));
        self.add(&head, to.replies_partition, seal_compressed(&to.key, &head, &context, reply, &payload))
    }

    pub fn notify(&mut self, epoch: Epoch, to: &Peer, number: NotificationNo, body: &NotificationBody) {
        let head = Head { kind: Kind::Push, namespace: to.namespace, epoch, sender: to.session.0, number: number.0 };
        self.send(&to.key, &head, to.replies_partition, None, body, &[]);
    }

    /// Replies that the session has ended. The session key is gone, so this uses the session's chunk key.
    pub fn session_ended(
        &mut self,
        session: SessionId,
        replies_partition: u32,
        number: RequestNo,
        request: [u8; 32],
        at: Position,
    ) {
        let reply = Reply::bare(at, NotificationNo(0), Err(Refusal::SessionEnded));
        let head = Head {
            kind: Kind::Answer,
            namespace: NamespaceId(0),
            epoch: at.epoch,
            sender: session.0,
            number: number.0,
        };
        self.send(&self.cluster.chunk_key(session), &head, replies_partition, Some(request), &reply, &[]);
    }

    pub fn admin(
        &mut self,
        epoch: Epoch,
        to: RunId,
        replies_partition: u32,
        number: u64,
        request: [u8; 32],
        reply: &impl Serialize,
    ) {
        let head = Head { kind: Kind::AdminAnswer, namespace: NamespaceId(0), epoch, sender: to.0, number };
        // A reply to an administrator needs a record of its own.
        self.flush();
        self.send(&self.cluster.admin_key(), &head, replies_partition, Some(request), reply, &[]);
        self.flush();
    }

    /// Sends or delays the batch, after all replies to one request record have been added.
    pub fn end_record(&mut self, urgency: Urgency, now: Instant) {
        let continues_streak =
            urgency != Urgency::Awaited && self.write_streak.0 == self.batch.sender && !self.batch.has_notification;
        self.write_streak =
            (self.batch.sender, if continues_streak { self.write_streak.1.saturating_add(1) } else { 0 });
        if urgency == Urgency::Ahead && self.write_streak.1 >= WRITES_BEFORE_BATCHING && !self.batch.frames.is_empty() {
            self.batch.due.get_or_insert(now + MAX_BATCH_DELAY);
            self.flush_if_due(now);
        } else {
            self.flush();
        }
    }

    /// Sends the batch if its deadline has passed. Otherwise returns that deadline.
    pub fn flush_if_due(&mut self, now: Instant) -> Option<Instant> {
        if self.batch.due.is_some_and(|due| due <= now) {
            self.flush();
        }
        self.batch.due
    }

    /// Sends the current batch.
    pub fn flush(&mut self) {
        let ReplyBatch { partition, frames, .. } = std::mem::take(&mut self.batch);
        if !frames.is_empty() {
            let appended = self.log.append(Topic::Replies, partition, join(&frames));
            if let Some((partition, previous)) = self.latest.replace((partition, appended)) {
                self.health.sample(Topic::Replies, partition, previous);
            }
        }
    }

    /// Sends the current batch and returns the latest append, so that a clean stop can wait for it.
    pub fn latest(&mut self) -> Option<Appended> {
        self.flush();
        self.latest.take().map(|(_, appended)| appended)
    }

    fn send<T: Serialize>(
        &mut self,
        key: &Key,
        head: &Head,
        partition: u32,
        answers: Option<[u8; 32]>,
        body: &T,
        payload: &[u8],
    ) -> usize {
        self.add(head, partition, seal(key, head, &to_client(partition, answers), body, payload))
    }

    fn add(&mut self, head: &Head, partition: u32, sealed: Result<Sealed, SealError>) -> usize {
        let frame = match sealed {
            Ok(sealed) => sealed.record,
            // The state machine keeps replies within the record size, so this is a bug. The client gets no reply.
            Err(error) => {
                tracing::error!("cannot encrypt the {:?} {}: {error}", head.kind, head.number);
                return 0;
            }
        };
        let bytes = frame.len();
        if !self.batch.accepts(head, partition, bytes) {
            self.flush();
            (self.batch.sender, self.batch.partition) = (head.sender, partition);
        }
        self.batch.has_notification |= head.kind == Kind::Push;
        self.batch.bytes += bytes;
        self.batch.frames.push(frame);
        bytes
    }
}

fn to_client(partition: u32, answers: Option<[u8; 32]>) -> Context {
    Context { direction: Direction::ToClient, topic: Topic::Replies, partition, answers }
}
