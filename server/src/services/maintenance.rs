//! Background maintenance: drops unreferenced chunks, rewrites sparse packs, scrubs, and repairs damage from the log or
//! another server.
//!
//! * The work is throttled. Each [`ROUND_INTERVAL`], at most one pack's worth is rewritten and the [`Scrubber`]
//!   verifies the chunks that are due.
//! * This task never decides alone to drop a chunk. A freed chunk waits until a checkpoint covers the record that freed
//!   it, and the apply loop decides whether an upload is unreferenced.

mod damage;
pub(crate) mod unused;

use crate::error::ServerError;
use crate::services::ingest;
use crate::state::query::{Query, QuerySender};
use crate::storage::packs::{PackError, Packs, Scrubber};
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

const ROUND_INTERVAL: Duration = Duration::from_secs(5);

const MAX_DROPS_PER_ROUND: usize = 20_000;

/// Batch sizes for queries to the apply loop.
const SESSIONS_PER_QUERY: usize = 1000;
const UPLOADS_PER_QUERY: usize = 1000;

/// How long a repair waits for Kafka to deliver the chunk's record.
const LOG_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a sweep waits for the apply loop to reach the log's end. A busy server is always slightly behind.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Maintenance {
    pub log: Arc<dyn Log>,
    pub packs: Arc<Packs>,
    pub cluster: Arc<ClusterKey>,
    pub queries: QuerySender,
}

/// Runs maintenance until the runtime ends or a write fails. The apply loop sees that failure too, and stops the
/// server.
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
        let mut damage = damage::DamageSearch::default();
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
            // Repair the damage that the scrub found before the log is trimmed.
            self.repair_damaged().await?;
            damage.round(self).await?;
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

    /// Frees the unreferenced uploads of ended sessions once they can no longer be referenced. Returns `None` if the
    /// server is stopping.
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
        // An unknown session's `Open` record may not be applied yet, so the apply loop must first reach the log's
        // present end.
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
                // The apply loop is behind, so leave these uploads to the next sweep.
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
                // An unreferenced upload stays listed until it is dropped, so that a crash cannot leak it.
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
        // The chunk may have been dropped meanwhile.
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

/// The result of looking for a chunk in the log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LogLookup {
    Content(Bytes),
    /// The log no longer has the chunk.
    Gone,
    /// The log cannot be read now, for this reason.
    Unknown(String),
}

/// The frame of `record` whose request carried this inline chunk.
fn frame_of(name: &ChunkName, record: Bytes) -> Option<Frame> {
    frames(record).ok()?.into_iter().nth(name.position().frame().into())
}

/// Finds an inline chunk in a request's payload by its length and hash. Its offset is encrypted with the session key,
/// so this tries the start, the end and then the offsets between.
fn find_piece(payload: &Bytes, bytes: usize, hash: &[u8; 32]) -> Option<Bytes> {
    let last = payload.len().checked_sub(bytes)?;
    // Each offset costs a hash, so search only payloads of a size that mounts send.
    let between = if payload.len() <= 2 * INLINE_BYTES { 1..last } else { 0..0 };
    let mut places = [0, last].into_iter().chain(between).map(|from| payload.slice(from..from + bytes));
    places.find(|part| blake3::hash(part) == *hash)
}

/// Runs blocking disk work outside the runtime's worker threads.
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
