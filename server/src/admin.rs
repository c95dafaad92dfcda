//! What administrators' programs do: they hold the cluster key, speak to the log as
//! an incarnation of a server that runs nothing, and read the answers on a partition
//! of `replies` of their own choice.
//!
//! A question is asked again while no answer comes; a change is sent once, since
//! nobody but the administrator can say whether it should happen twice.

pub(crate) mod account_list;
mod devices;
mod history;
mod namespaces;
mod quota;
pub mod servers;
mod shares;
mod user_status;
pub mod users;

use crate::data::Identity;
use crate::live::next_frame;
use crate::run::own::{OwnRecords, QueuedRecord};
use proto::frame::{Frame, Kind, record_hash};
use proto::keys::{ClusterKey, PublicKey};
use proto::log::{Log, LogError, Start, Tail, Topic};
use proto::message::{self, AdminAnswer, AdminOutcome, AdminRequest, Refusal, ServerRecord};
use proto::seal::{Context, Direction, SealError, open, random};
use proto::{Epoch, IncarnationId, ServerId};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A question that is not answered within this time is asked again.
const QUERY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Why an administrator's command was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("no kfs-server replied within {} s; is one running on this cluster?{}", waited.as_secs(), if *.change { " The change may still take effect: see `kfs-server user list`" } else { "" })]
    NoServer { waited: Duration, change: bool },
    #[error("cannot {tried}: {reason}")]
    Refused { tried: String, reason: Refusal },
    #[error("cannot {tried}: unexpected reply; check that the server and this program have the same version")]
    WrongAnswer { tried: String },
    #[error("cannot {tried}: {reason}")]
    Keys { tried: String, reason: String },
    #[error("{file}: {problems} of its lines cannot be imported, so no users were added\n{list}")]
    Import { file: String, problems: usize, list: String },
}

/// A connection to whichever server answers.
pub struct Admin {
    cluster: Arc<ClusterKey>,
    recovery: PublicKey,
    own: OwnRecords,
    replies: Tail,
    replies_partition: u32,
    timeout: Duration,
}

/// The log's epoch, as its servers' latest records have it; `None` if no server has
/// written into partition 0 lately. Blocks, at most the log's timeout at each step.
///
/// # Errors
/// What the log says.
pub async fn epoch_of(cluster: &ClusterKey, log: &dyn Log) -> Result<Option<Epoch>, LogError> {
    /// How many of the last records are looked through. A server beats every 10 s at least.
    const LAST_RECORDS: [u64; 2] = [1 << 10, 1 << 16];
    /// So often what is about to be read may be trimmed.
    const TRIES: u32 = 5;
    for last in LAST_RECORDS {
        let mut tries = 0;
        let epoch = loop {
            tries += 1;
            match epoch_in_last(cluster, log, last).await {
                Err(LogError::OutOfRange { .. }) if tries < TRIES => {}
                result => break result?,
            }
        };
        if epoch.is_some() {
            return Ok(epoch);
        }
    }
    Ok(None)
}

/// As so many of the last records have it.
async fn epoch_in_last(cluster: &ClusterKey, log: &dyn Log, last: u64) -> Result<Option<Epoch>, LogError> {
    let context = Context { direction: Direction::ServerToLog, topic: Topic::Requests, partition: 0, answers: None };
    let (first, next) = log.bounds(Topic::Requests, 0)?;
    let mut at = first.max(next.saturating_sub(last));
    let mut epoch = None;
    let mut consumer = log.read_from(&[(Topic::Requests, 0, Start::At(at))])?;
    while at < next {
        let Some(record) = consumer.next().await else { break };
        let record = record?;
        at = record.offset + 1;
        let Ok(frame) = Frame::parse(record.value) else { continue };
        let header = frame.header();
        // Its header says so to everyone, but only a server can have sealed it.
        if header.kind == Kind::Server
            && Some(header.epoch) > epoch
            && !matches!(
                open::<message::ServerBody>(&cluster.server_key(header.epoch), &frame, &context),
                Err(SealError::Forged | SealError::Malformed(_))
            )
        {
            epoch = Some(header.epoch);
        }
    }
    Ok(epoch)
}

impl Admin {
    /// Opens an incarnation of its own. `timeout` bounds each answer's wait. Blocks
    /// for at most the log's timeout until reading has begun.
    pub async fn connect(
        identity: &Identity,
        epoch: Epoch,
        log: Arc<dyn Log>,
        timeout: Duration,
    ) -> Result<Admin, AdminError> {
        let replies_partition = u32::from_le_bytes(random()) % identity.cluster_key.layout().reply_partitions();
        let replies = log.read_from(&[(Topic::Replies, replies_partition, Start::End)])?;
        let cluster = Arc::new(identity.cluster_key.clone());
        let own = OwnRecords::new(log, cluster.clone(), IncarnationId::random());
        own.open(0, epoch, ServerRecord::Incarnation { server: ServerId::random(), supports: 0 }).appended.await?;
        Ok(Admin { cluster, recovery: identity.recovery, own, replies, replies_partition, timeout })
    }

    /// Asks something that changes nothing.
    async fn query(&mut self, tried: &str, admin: message::Admin) -> Result<AdminOutcome, AdminError> {
        self.query_in(0, tried, admin).await
    }

    /// The same in another partition, where this program has opened.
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

    /// Has something changed. `Err(Refusal)` is for the caller to judge.
    async fn change(&mut self, admin: message::Admin) -> Result<Result<AdminOutcome, Refusal>, AdminError> {
        match self.send(0, admin, &mut Vec::new(), Instant::now() + self.timeout).await? {
            Some(reply) => Ok(reply.result),
            None => Err(AdminError::NoServer { waited: self.timeout, change: true }),
        }
    }

    /// Sends a request to a partition; `None` if no answer has come by `until`, to this one or to any that was `asked`
    /// before: a server that is behind answers late.
    async fn send(
        &mut self,
        partition: u32,
        admin: message::Admin,
        attempts: &mut Vec<(u64, [u8; 32])>,
        until: Instant,
    ) -> Result<Option<AdminAnswer>, AdminError> {
        let request = AdminRequest { replies_partition: self.replies_partition, admin };
        let sent = self.own.append(partition, ServerRecord::Admin(request));
        self.reply_to(sent, attempts, until).await
    }

    /// Waits for a reply as [`Admin::send`] does.
    async fn reply_to<T: DeserializeOwned>(
        &mut self,
        QueuedRecord { number, record, appended }: QueuedRecord,
        attempts: &mut Vec<(u64, [u8; 32])>,
        until: Instant,
    ) -> Result<Option<T>, AdminError> {
        match appended.await {
            // It may stand in the log all the same: only an answer tells.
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
