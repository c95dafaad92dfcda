//! Housekeeping beside the loop: drops content that nothing needs, writes mostly dead
//! packs anew, reads packs again for damage and repairs it from the log or from another server.
//!
//! * Slow on purpose: a round every [`ROUND_INTERVAL`], in which at most one pack's worth is
//!   rewritten and the [`Scrubber`] verifies the chunks that are due.
//! * Nothing is dropped on this task's word alone: what a record has freed is dropped
//!   when a checkpoint is past it, and of uploads that nothing has quoted the loop is
//!   asked, which has the state.

pub(crate) mod unused;

use crate::error::ServerError;
use crate::ingest;
use crate::packs::{PackError, Packs, Scrubber};
use crate::run::{Query, QuerySender};
use bytes::Bytes;
use kfs_machine::limits::limits;
use kfs_machine::quotes_over;
use proto::chunk::{ChunkName, INLINE_BYTES};
use proto::clock::Clock;
use proto::frame::{Frame, frames};
use proto::keys::ClusterKey;
use proto::log::{Log, LogError, Start, Topic};
use proto::{LogTime, SessionId, task};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// Chunks dropped in one round.
const MAX_DROPS_PER_ROUND: usize = 20_000;

/// Sessions, and uploads of one session, that are asked about at a time.
const SESSIONS_PER_QUERY: usize = 1000;
const UPLOADS_PER_QUERY: usize = 1000;

/// How long the log may take to give a record that content is to be healed from.
const LOG_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the loop may take to apply what is in the log: where much goes on, some of it is
/// always on its way.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Maintenance {
    pub log: Arc<dyn Log>,
    pub packs: Arc<Packs>,
    pub cluster: Arc<ClusterKey>,
    pub queries: QuerySender,
}

/// Keeps house until the server's runtime ends, or something cannot be written;
/// then the loop finds the same, and stops the server.
pub(crate) async fn run(maintenance: Maintenance, clock: Clock) {
    if let Err(error) = maintenance.run_rounds(&clock).await {
        tracing::error!("{error}; garbage collection and scrubbing have stopped");
    }
}

impl Maintenance {
    async fn run_rounds(&self, clock: &Clock) -> Result<(), ServerError> {
        let packs = self.packs.clone();
        offload(move || packs.delete_unused()).await?;
        if let Err(error) = self.packs.delete_unindexed().await {
            tracing::warn!("cannot delete interrupted uploads from the bucket: {error}; the next start tries again");
        }
        let mut scrubber = Scrubber::open(self.packs.clone(), clock.now_ms())?;
        let (mut unused, mut bounded) = (unused::UnusedUploads::default(), Instant::now());
        let mut swept = Instant::now();
        loop {
            sleep(ROUND_INTERVAL).await;
            self.repair_damaged().await?;
            let packs = self.packs.clone();
            let collect = move || {
                packs.look_at_disk();
                packs.collect(MAX_DROPS_PER_ROUND, Instant::now())
            };
            offload(collect).await?;
            if let Some(sparse) = self.packs.sparse().await? {
                let packs = self.packs.clone();
                offload(move || packs.rewrite(sparse)).await?;
            }
            scrubber.round(clock.now_ms()).await?;
            // While the log still has it.
            self.repair_damaged().await?;
            if bounded.elapsed() >= unused::INTERVAL {
                unused.round(self).await?;
                bounded = Instant::now();
            }
            if swept.elapsed() >= limits().sweep_every {
                swept = Instant::now();
                if self.sweep().await?.is_none() {
                    return Ok(());
                }
            }
        }
    }

    /// Looks for uploads that nothing quotes and nothing will. `None` when the server ends.
    pub(crate) async fn sweep(&self) -> Result<Option<()>, ServerError> {
        let mut after = None;
        loop {
            let sessions = self.packs.fresh_sessions(after, SESSIONS_PER_QUERY)?;
            let Some((last, ..)) = sessions.last() else { return Ok(Some(())) };
            after = Some(*last);
            let mut by_partition: BTreeMap<u32, Vec<(SessionId, Option<LogTime>)>> = BTreeMap::new();
            for (session, partition, ended_at) in sessions {
                by_partition.entry(partition).or_default().push((session, ended_at));
            }
            for (partition, sessions) in by_partition {
                if self.sweep_partition(partition, &sessions).await?.is_none() {
                    return Ok(None);
                }
            }
        }
    }

    async fn sweep_partition(
        &self,
        partition: u32,
        sessions: &[(SessionId, Option<LogTime>)],
    ) -> Result<Option<()>, ServerError> {
        // A session that the state does not know may be about to open. Whatever was in
        // the log when its upload was seen here must have been applied first.
        let (_, end) = match self.log.bounds(Topic::Requests, partition) {
            Ok(bounds) => bounds,
            Err(error) => {
                tracing::warn!("{error}; the cleanup of unreferenced uploads is postponed");
                return Ok(Some(()));
            }
        };
        let ids: Vec<SessionId> = sessions.iter().map(|(session, _)| *session).collect();
        let until = Instant::now() + APPLY_TIMEOUT;
        let (now, live) = loop {
            let query = |reply| Query::LiveSessions { partition, applied: end, sessions: ids.clone(), reply };
            match self.queries.send(query).await {
                None => return Ok(None),
                Some(Some(result)) => break result,
                Some(None) if Instant::now() < until => sleep(APPLY_POLL_INTERVAL).await,
                // Uploads are looked at later.
                Some(None) => return Ok(Some(())),
            }
        };

        let (mut seen, mut due) = (Vec::new(), Vec::new());
        for ((session, ended_at), live) in sessions.iter().zip(live) {
            match ended_at {
                _ if live => {}
                None => seen.push((*session, now)),
                Some(ended_at) if quotes_over(*ended_at) <= now => due.push(*session),
                Some(_) => {}
            }
        }
        loop {
            let (mut done, mut settled, mut more) = (Vec::new(), Vec::new(), Vec::new());
            for session in due {
                let uploads = self.packs.fresh_of(session, UPLOADS_PER_QUERY)?;
                let query = |reply| Query::FreeUnreferenced { partition, chunks: uploads.clone(), reply };
                let Some(referenced) = self.queries.send(query).await else { return Ok(None) };
                let is_last = uploads.len() < UPLOADS_PER_QUERY;
                // What is not quoted stays listed until it is dropped, so that a crash forgets nothing.
                if is_last && referenced.iter().all(|referenced| *referenced) {
                    done.push(session);
                }
                let before = settled.len();
                settled.extend(
                    uploads.iter().zip(referenced).filter(|(_, referenced)| *referenced).map(|((_, name), _)| *name),
                );
                if !is_last && settled.len() > before {
                    more.push(session);
                }
            }
            if !(seen.is_empty() && done.is_empty() && settled.is_empty()) {
                let (packs, seen) = (self.packs.clone(), std::mem::take(&mut seen));
                offload(move || packs.note_over(seen, done, settled)).await?;
            }
            if more.is_empty() {
                return Ok(Some(()));
            }
            due = more;
        }
    }

    /// Gets damaged content from the log, or else from another server.
    pub(crate) async fn repair_damaged(&self) -> Result<(), ServerError> {
        let mut damaged = self.packs.take_damaged().into_iter();
        let mut trimmed = BTreeSet::new();
        while let Some(name) = damaged.next() {
            match self.repair_from_log(name).await? {
                LogLookup::Gone if self.packs.packed_bytes(&name)?.is_some() => drop(trimmed.insert(name)),
                LogLookup::Gone | LogLookup::Content(_) => {}
                LogLookup::Unknown(reason) => {
                    tracing::warn!("cannot fetch the unreadable chunk {name} from Kafka yet: {reason}");
                    for name in damaged.by_ref().chain([name]) {
                        self.packs.note_damaged(name);
                    }
                }
            }
        }
        if trimmed.is_empty() { Ok(()) } else { self.repair_from_peers(trimmed).await }
    }

    async fn repair_from_peers(&self, mut damaged: BTreeSet<ChunkName>) -> Result<(), ServerError> {
        if let Some(peers) = self.queries.send(Query::Peers).await.flatten() {
            let mut wanted = damaged.clone();
            self.packs.extend_to_packs(&mut wanted).await?;
            let all_replied = peers.repair(&self.log, &self.cluster, &self.packs, &mut wanted).await;
            damaged.retain(|name| wanted.contains(name));
            let packs = self.packs.clone();
            offload(move || packs.flush()).await?;
            if !all_replied {
                damaged.into_iter().for_each(|name| self.packs.note_damaged(name));
                return Ok(());
            }
        }
        for name in damaged {
            if !self.packs.confirm_damage(&name).await? {
                continue;
            }
            self.packs.mark_unrepairable(name);
            tracing::error!(
                "the chunk {name} is damaged, and neither Kafka nor a running server has it; reads of it will fail. \
                 Start another server, or recover the file from a backup"
            );
        }
        Ok(())
    }

    /// Repairs one chunk from the log, and returns its content.
    pub(crate) async fn repair_from_log(&self, name: ChunkName) -> Result<LogLookup, ServerError> {
        // It may have been dropped meanwhile.
        let Some(bytes) = self.packs.packed_bytes(&name)? else { return Ok(LogLookup::Gone) };
        let logged = self.read_from_log(&name, bytes).await;
        if let LogLookup::Content(content) = &logged {
            let (packs, content) = (self.packs.clone(), content.clone());
            offload(move || packs.heal(name, content)).await?;
            tracing::info!("repaired the unreadable chunk {name} from Kafka");
        }
        Ok(logged)
    }

    /// The content of a chunk of `bytes` bytes, as the log has it.
    pub(crate) async fn read_from_log(&self, name: &ChunkName, bytes: usize) -> LogLookup {
        let consumer = match self.log.bounds(name.topic, name.partition) {
            Ok((first, end)) if !(first..end).contains(&name.offset) => return LogLookup::Gone,
            Ok(_) => self.log.read_from(&[(name.topic, name.partition, Start::At(name.offset))]),
            Err(error) => Err(error),
        };
        let record = match consumer {
            Ok(mut consumer) => timeout(LOG_READ_TIMEOUT, consumer.next()).await,
            Err(error) => return LogLookup::Unknown(error.to_string()),
        };
        let record = match record {
            Ok(Some(Ok(record))) => record,
            Ok(Some(Err(LogError::OutOfRange { .. }))) => return LogLookup::Gone,
            Ok(Some(Err(error))) => return LogLookup::Unknown(error.to_string()),
            Ok(None) => return LogLookup::Unknown("the Kafka consumer has stopped".into()),
            Err(_) => return LogLookup::Unknown(format!("no record arrived within {} s", LOG_READ_TIMEOUT.as_secs())),
        };
        let found = if name.topic == Topic::Chunks {
            let verified = ingest::verified(&record, &self.cluster, name.epoch..=name.epoch);
            verified.ok().filter(|chunk| chunk.name == *name).map(|chunk| chunk.content)
        } else if let Some(frame) = frame_of(name, record.value) {
            let (payload, hash) = (frame.payload(), name.hash);
            match task::offload(move || find_piece(&payload, bytes, &hash)).await {
                Ok(found) => found,
                Err(error) => return LogLookup::Unknown(error.to_string()),
            }
        } else {
            None
        };
        found.map_or(LogLookup::Gone, LogLookup::Content)
    }
}

/// What the log says of a chunk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LogLookup {
    Content(Bytes),
    /// It does not hold it any more.
    Gone,
    /// It cannot be asked now, for this reason.
    Unknown(String),
}

/// The request that brought the content, of those in its record.
fn frame_of(name: &ChunkName, record: Bytes) -> Option<Frame> {
    frames(record).ok()?.into_iter().nth(name.position().frame().into())
}

/// The part of a request's payload that has this length and hash. Where it began only the
/// request's session knew: one piece is all of it, the first of several is in front, and so on.
fn find_piece(payload: &Bytes, bytes: usize, hash: &[u8; 32]) -> Option<Bytes> {
    let last = payload.len().checked_sub(bytes)?;
    // No mount puts more into a request; each place costs a hash of the piece.
    let between = if payload.len() <= 2 * INLINE_BYTES { 1..last } else { 0..0 };
    let mut places = [0, last].into_iter().chain(between).map(|from| payload.slice(from..from + bytes));
    places.find(|part| blake3::hash(part) == *hash)
}

/// What waits for a disk does so elsewhere.
async fn offload<T: Send + Unpin + 'static>(
    work: impl FnOnce() -> Result<T, PackError> + Send + 'static,
) -> Result<T, ServerError> {
    match task::offload(work).await {
        Ok(done) => Ok(done?),
        Err(error) => {
            Err(ServerError::System { tried: "run garbage collection or scrubbing", reason: error.to_string() })
        }
    }
}
