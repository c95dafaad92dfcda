//! Appends this server's own records to the request log, such as ticks, heartbeats and login attempts. In each
//! partition their numbers rise in append order.

use bytes::Bytes;
use proto::frame::Kind;
use proto::keys::ClusterKey;
use proto::log::{Appended, Log, LogError, REQUEST_PARTITIONS, Topic};
use proto::message::{ServerBody, ServerRecord};
use proto::seal::{Context, Direction, Head, seal};
use proto::{Epoch, NamespaceId, RunId};
use serde::Serialize;
use std::sync::{Arc, Mutex};

/// A record on its way into the log.
pub struct QueuedRecord {
    pub number: u64,
    /// The encoded record. A reply is bound to its hash.
    pub record: Bytes,
    /// Resolves to the record's offset when Kafka acknowledges it.
    pub appended: Appended,
}

/// Numbers, encrypts and appends the records of one server run. The apply loop and the login tasks share it.
pub struct OwnRecords {
    log: Arc<dyn Log>,
    cluster: Arc<ClusterKey>,
    run_id: RunId,
    /// By partition: the epoch and the next number. The lock is held until the record is queued, so that numbers reach
    /// the log in rising order.
    next: Vec<Mutex<(Epoch, u64)>>,
}

impl OwnRecords {
    pub fn new(log: Arc<dyn Log>, cluster: Arc<ClusterKey>, run_id: RunId) -> OwnRecords {
        let next = (0..REQUEST_PARTITIONS).map(|_| Mutex::default()).collect();
        OwnRecords { log, cluster, run_id, next }
    }

    pub fn run_id(&self) -> RunId {
        self.run_id
    }

    pub fn cluster(&self) -> &ClusterKey {
        &self.cluster
    }

    pub fn log(&self) -> Arc<dyn Log> {
        self.log.clone()
    }

    /// The epoch in which this run has opened or is opening the partition, or 0 before that.
    pub fn epoch(&self, partition: u32) -> Epoch {
        self.lock(partition).0
    }

    /// The number of the last record that was queued for a partition.
    pub fn last(&self, partition: u32) -> Option<u64> {
        self.lock(partition).1.checked_sub(1)
    }

    /// Queues this run's first record in a partition, which must be `Incarnation` or `Epoch`.
    pub fn open(&self, partition: u32, epoch: Epoch, record: ServerRecord) -> QueuedRecord {
        {
            // A retry in the same epoch must not reset the counter, or numbers would be reused.
            let mut next = self.lock(partition);
            if next.0 != epoch {
                *next = (epoch, 1);
            }
        }
        self.append_as(partition, epoch, 0, &ServerBody { record }, &[])
    }

    /// Queues a record.
    pub fn append(&self, partition: u32, record: ServerRecord) -> QueuedRecord {
        self.append_body(partition, &ServerBody { record })
    }

    /// Queues a `ServerBody` or an `AccountRecord`.
    pub fn append_body(&self, partition: u32, body: &impl Serialize) -> QueuedRecord {
        self.append_with_payload(partition, body, &[])
    }

    /// Queues a record with a payload, which is authenticated but not encrypted.
    pub fn append_with_payload(&self, partition: u32, body: &impl Serialize, payload: &[u8]) -> QueuedRecord {
        let mut next = self.lock(partition);
        let (epoch, number) = *next;
        next.1 += 1;
        self.append_as(partition, epoch, number, body, payload)
    }

    fn append_as(
        &self,
        partition: u32,
        epoch: Epoch,
        number: u64,
        body: &impl Serialize,
        payload: &[u8],
    ) -> QueuedRecord {
        let head = Head { kind: Kind::Server, namespace: NamespaceId(0), epoch, sender: self.run_id.0, number };
        let context = Context { direction: Direction::ServerToLog, topic: Topic::Requests, partition, answers: None };
        match seal(&self.cluster.server_key(epoch), &head, &context, body, payload) {
            Ok(sealed) => {
                let appended = self.log.append(Topic::Requests, partition, sealed.record.clone());
                QueuedRecord { number, record: sealed.record, appended }
            }
            Err(error) => {
                let reason = error.to_string();
                let failed = LogError::NotAppended { topic: Topic::Requests.suffix().into(), partition, reason };
                QueuedRecord { number, record: Bytes::new(), appended: Box::pin(std::future::ready(Err(failed))) }
            }
        }
    }

    fn lock(&self, partition: u32) -> std::sync::MutexGuard<'_, (Epoch, u64)> {
        self.next[partition as usize].lock().expect("nobody panics while holding it")
    }
}
