//! The administration client. It holds the cluster key, appends to the request log as a server run that applies
//! nothing, and reads replies from a random partition of `replies`.
//!
//! A query is retried until a reply arrives. A change that is not idempotent is sent once, because only the
//! administrator can decide whether to repeat it.

pub(crate) mod account_list;
mod devices;
mod fingerprints;
mod history;
mod namespaces;
mod quota;
mod reports;
pub mod servers;
mod shares;
mod user_status;
pub mod users;

use crate::state::live::next_frame;
use crate::state::own_records::{OwnRecords, QueuedRecord};
use crate::storage::data::Identity;
use fingerprints::Fingerprints;
use proto::frame::{Frame, Kind, record_hash};
use proto::keys::{ClusterKey, KeyPair, PublicKey};
use proto::log::{Consumer, Log, LogError, Start, Topic};
use proto::message::{self, AdminOutcome, AdminReply, AdminRequest, Refusal, ServerRecord};
use proto::seal::{Context, Direction, SealError, open, random};
use proto::{Epoch, RunId, ServerId};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Attempts at a change that conflicts with another administrator's.
const CONFLICT_TRIES: usize = 5;
/// A query without a reply is resent after this time.
const QUERY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Why an administrator's command was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("no kfs-server replied within {} s; is one running on this cluster, and with this cluster key? If so, `kfs-server doctor` there checks its disk.{}", waited.as_secs(), if *.change { " The change may still take effect: see `kfs-server user list`" } else { "" })]
    NoServer { waited: Duration, change: bool },
    #[error("cannot {tried}: {reason}")]
    Refused { tried: String, reason: Refusal },
    #[error("cannot {tried}: unexpected reply; check that the server and this program have the same version")]
    WrongAnswer { tried: String },
    #[error("the cluster has machine version {version}, which is too old for this program; upgrade the servers first")]
    OldServers { version: u32 },
    #[error("cannot {tried}: {reason}")]
    Keys { tried: String, reason: String },
    #[error("{file}: {problems} of its lines cannot be imported, so no users were added\n{list}")]
    Import { file: String, problems: usize, list: String },
}

/// An administrator's connection to the active server.
pub struct Admin {
    cluster: Arc<ClusterKey>,
    recovery: PublicKey,
    fingerprints: Fingerprints,
    own: OwnRecords,
    replies: Consumer,
    replies_partition: u32,
    timeout: Duration,
    has_checked_version: bool,
}

/// The log's epoch according to the latest server records, or `None` if partition 0 has no recent ones. Each step
/// blocks for at most the log's timeout.
///
/// # Errors
///
/// Fails if the log cannot be read.
pub async fn epoch_of(cluster: &ClusterKey, log: &dyn Log) -> Result<Option<Epoch>, LogError> {
    /// How many of the newest records each pass searches. A server sends a heartbeat at least every 10 s.
    const LAST_RECORDS: [u64; 2] = [1 << 10, 1 << 16];
    /// A read is retried, because the log may be trimmed just before it starts.
    const TRIES: u32 = 5;
    for last in LAST_RECORDS {
        let mut tries = 0;
        let epoch = loop {
            tries += 1;
            match epoch_in_last(cluster, log, last).await {
                Err(LogError::OutOfRange { .. }) if tries < TRIES => {}
                result => break result?.own,
            }
        };
        if epoch.is_some() {
            return Ok(epoch);
        }
    }
    Ok(None)
}

/// Whether the newest server records are from a later epoch than any under this key, as they are after a rekey.
pub(crate) async fn has_later_key(cluster: &ClusterKey, log: &dyn Log) -> Result<bool, LogError> {
    const LAST_RECORDS: u64 = 1 << 10;
    epoch_in_last(cluster, log, LAST_RECORDS).await.map(|epochs| epochs.foreign > epochs.own)
}

/// The highest epochs of server records under this cluster key, and under any other.
#[derive(Default)]
struct Epochs {
    own: Option<Epoch>,
    foreign: Option<Epoch>,
}

/// Searches the newest `last` records of partition 0.
async fn epoch_in_last(cluster: &ClusterKey, log: &dyn Log, last: u64) -> Result<Epochs, LogError> {
    let context = Context { direction: Direction::ServerToLog, topic: Topic::Requests, partition: 0, answers: None };
    let (first, next) = log.bounds(Topic::Requests, 0)?;
    let mut at = first.max(next.saturating_sub(last));
    let mut epochs = Epochs::default();
    let mut consumer = log.read_from(&[(Topic::Requests, 0, Start::At(at))])?;
    while at < next {
        let Some(record) = consumer.next().await else { break };
        let record = record?;
        at = record.offset + 1;
        let Ok(frame) = Frame::parse(record.value) else { continue };
        let header = frame.header();
        if header.kind != Kind::Server || Some(header.epoch) <= epochs.own {
            continue;
        }
        // Anyone can forge a header, so the frame must also authenticate under the server key.
        match open::<message::ServerBody>(&cluster.server_key(header.epoch), &frame, &context) {
            Err(SealError::Forged) => epochs.foreign = epochs.foreign.max(Some(header.epoch)),
            Err(SealError::Malformed(_)) => {}
            _ => epochs.own = Some(header.epoch),
        }
    }
    Ok(epochs)
}

impl Admin {
    /// Opens a server run for this client. `timeout` bounds the wait for each reply. Blocks for at most the log's
    /// timeout while the consumer starts.
    pub async fn connect(
        identity: &Identity,
        epoch: Epoch,
        log: Arc<dyn Log>,
        timeout: Duration,
    ) -> Result<Admin, AdminError> {
        let replies_partition = u32::from_le_bytes(random()) % identity.cluster_key.layout().reply_partitions();
        let replies = log.read_from(&[(Topic::Replies, replies_partition, Start::End)])?;
        let cluster = Arc::new(identity.cluster_key.clone());
        let own = OwnRecords::new(log, cluster.clone(), RunId::random());
        own.open(0, epoch, ServerRecord::Incarnation { server: ServerId::random(), supports: 0 }).appended.await?;
        let (recovery, fingerprints) = (identity.recovery, Fingerprints::default());
        Ok(Admin {
            cluster,
            recovery,
            fingerprints,
            own,
            replies,
            replies_partition,
            timeout,
            has_checked_version: false,
        })
    }

    /// Records and verifies users' keys in a file beside this half of the recovery key.
    pub(crate) fn keep_fingerprints_beside(&mut self, key: &std::path::Path) {
        self.fingerprints.keep_beside(key);
    }

    pub(crate) fn expect_recovery(&self, key: &KeyPair) -> anyhow::Result<()> {
        anyhow::ensure!(
            key.public() == self.recovery,
            "the recovery key is not this cluster's; use the one that `init` wrote"
        );
        Ok(())
    }

    /// Sends a read-only request to partition 0, with retries.
    async fn query(&mut self, tried: &str, admin: message::Admin) -> Result<AdminOutcome, AdminError> {
        self.query_in(0, tried, admin).await
    }

    /// Sends a read-only request, with retries. This client's run must be open in `partition`.
    async fn query_in(
        &mut self,
        partition: u32,
        tried: &str,
        admin: message::Admin,
    ) -> Result<AdminOutcome, AdminError> {
        let deadline = Instant::now() + self.timeout;
        let mut attempts = Vec::new();
        loop {
            let until = deadline.min(Instant::now() + QUERY_RETRY_DELAY);
            if let Some(reply) = self.send(partition, admin.clone(), &mut attempts, until).await? {
                return reply.result.map_err(|reason| AdminError::Refused { tried: tried.into(), reason });
            }
            if Instant::now() >= deadline {
                return Err(AdminError::NoServer { waited: self.timeout, change: false });
            }
        }
    }

    /// Sends a change once. The inner error is the server's refusal.
    async fn change(&mut self, admin: message::Admin) -> Result<Result<AdminOutcome, Refusal>, AdminError> {
        match self.send(0, admin, &mut Vec::new(), Instant::now() + self.timeout).await? {
            Some(reply) => Ok(reply.result),
            None => Err(AdminError::NoServer { waited: self.timeout, change: true }),
        }
    }

    /// Sends a request and waits for a reply until `until`. A reply to one of the earlier `attempts` counts too,
    /// because a lagging server replies late.
    async fn send(
        &mut self,
        partition: u32,
        admin: message::Admin,
        attempts: &mut Vec<(u64, [u8; 32])>,
        until: Instant,
    ) -> Result<Option<AdminReply>, AdminError> {
        let request = AdminRequest { replies_partition: self.replies_partition, admin };
        let sent = self.own.append(partition, ServerRecord::Admin(request));
        self.reply_to(sent, attempts, until).await
    }

    /// Waits for a reply as [`Admin::send`] does.
    async fn reply_to<T: DeserializeOwned + Send>(
        &mut self,
        QueuedRecord { number, record, appended }: QueuedRecord,
        attempts: &mut Vec<(u64, [u8; 32])>,
        until: Instant,
    ) -> Result<Option<T>, AdminError> {
        match appended.await {
            // Kafka may have stored the record despite the error, so wait for a reply.
            Err(error @ LogError::NotAppended { .. }) => tracing::warn!("{error}"),
            appended => drop(appended?),
        }
        attempts.push((number, record_hash(&record)));
        while let Some(frame) = next_frame(&mut self.replies, until).await {
            let header = frame.header();
            if header.kind != Kind::AdminAnswer || header.sender != self.own.run_id().0 {
                continue;
            }
            let Some((_, request)) = attempts.iter().find(|(number, _)| *number == header.number) else { continue };
            let context = Context {
                direction: Direction::ToClient,
                topic: Topic::Replies,
                partition: self.replies_partition,
                answers: Some(*request),
            };
            if let Ok(reply) = open::<T>(&self.cluster.admin_key(), &frame, &context) {
                return Ok(Some(reply.body));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
