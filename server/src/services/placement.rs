//! Assigns partitions of `replies` and `bulk`, so that clients receive little of each other's traffic.
//!
//! A login gets the partitions with the fewest sessions. A client that receives others' downloads asks to move, and
//! gets the partition with the fewest downloading sessions. None of this is replicated: a poor choice costs only
//! bandwidth.

mod usage;

use crate::state::sessions::Sessions;
use crate::state::sessions::share_of;
use kfs_machine::effect::Peer;
use proto::SessionId;
use proto::frame::{Frame, Kind};
use proto::log::{Layout, Log, LogError, Topic};
use proto::message::PartialDownload;
use proto::seal::{Context, Direction, Head, random, seal};
use proto::task::offload;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;
use usage::{Choices, Route, Usage};

const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// A new partition is assigned only after this many polls have found it, so that the other servers know it too.
const SIGHTINGS: usize = 3;

/// The partitions of `bulk` that only backups, bootstraps and repairs use. Older servers accept these numbers too.
pub(crate) fn state_copy_partitions(layout: Layout) -> Range<u32> {
    let count = layout.reply_partitions();
    count - count.div_ceil(16)..count
}

pub(crate) struct Placement {
    log: Arc<dyn Log>,
    layout: Layout,
    sessions: Arc<Sessions>,
    /// Kafka's latest partition counts, newest first.
    counts: Mutex<VecDeque<u32>>,
    usage: Mutex<Usage>,
}

impl Placement {
    pub fn new(log: Arc<dyn Log>, layout: Layout, sessions: Arc<Sessions>) -> Arc<Placement> {
        let (counts, usage) = Default::default();
        Arc::new(Placement { log, layout, sessions, counts, usage })
    }

    /// Follows Kafka's partition counts until the runtime ends.
    pub async fn discover(self: Arc<Self>) {
        loop {
            let log = self.log.clone();
            let count = move || -> Result<Option<u32>, LogError> {
                Ok(log.partition_count(Topic::Replies)?.min(log.partition_count(Topic::Bulk)?))
            };
            match offload(count).await {
                Ok(Ok(Some(count))) => {
                    let before = self.assignable();
                    lock(&self.counts).push_front(count);
                    lock(&self.counts).truncate(SIGHTINGS);
                    if self.assignable() != before {
                        tracing::info!("found {} reply partitions", self.assignable());
                    }
                }
                Ok(Err(error)) => tracing::debug!("cannot count the reply partitions: {error}"),
                Ok(Ok(None)) | Err(_) => return,
            }
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
        }
    }

    /// The partitions of `replies` and `bulk` for a new session.
    pub fn assign(&self, session: SessionId) -> (u32, u32) {
        let choices = self.choices(self.assignable());
        // A share uses the consumers of its home session.
        let homes = self.sessions.peers().into_iter().filter(|peer| share_of(peer.session).is_none());
        let live =
            homes.map(|peer| (peer.session, Route { replies: peer.replies_partition, bulk: peer.bulk_partition }));
        let route = lock(&self.usage).assign(session, live.collect(), &choices, Instant::now());
        (route.replies, route.bulk)
    }

    /// Takes an authenticated read request, and returns the partition for its chunks. `None` if the partition is
    /// unknown: failed appends would make this server resign.
    pub fn route(&self, frame: &Frame, peer: &Peer, request: &PartialDownload) -> Option<u32> {
        let count = lock(&self.counts).front().copied().unwrap_or(0).max(self.layout.reply_partitions());
        if request.bulk_partition.is_some_and(|partition| partition >= count) {
            return None;
        }
        let partition = request.bulk_partition.unwrap_or(peer.bulk_partition);
        if !request.chunks.is_empty() {
            lock(&self.usage).downloaded(peer.session, partition, Instant::now());
        } else if request.bulk_partition.is_some() {
            self.rebalance(frame, peer, partition);
        }
        Some(partition)
    }

    fn rebalance(&self, request: &Frame, peer: &Peer, partition: u32) {
        let choices = self.choices(self.assignable());
        let Some(target) = lock(&self.usage).rebalance(peer.session, partition, &choices, Instant::now()) else {
            return;
        };
        let (epoch, number) = (request.header().epoch, request.header().number);
        let head = Head { kind: Kind::Served, namespace: peer.namespace, epoch, sender: peer.session.0, number };
        let context =
            Context { direction: Direction::ToClient, topic: Topic::Bulk, partition, answers: Some(request.hash()) };
        match seal(&peer.key, &head, &context, &target, &[]) {
            // The client asks again if this is lost.
            Ok(sealed) => drop(self.log.append(Topic::Bulk, partition, sealed.record)),
            Err(error) => tracing::error!("cannot move a client to another partition: {error}"),
        }
    }

    fn assignable(&self) -> u32 {
        lock(&self.counts).iter().copied().min().unwrap_or(0).max(self.layout.reply_partitions())
    }

    fn choices(&self, count: u32) -> Choices {
        Choices { count, reserved: state_copy_partitions(self.layout), first: u32::from_le_bytes(random()) % count }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nobody panics while holding it")
}
