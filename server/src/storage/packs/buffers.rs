//! The pack writer's state: buffered chunks, pending index updates and queued tasks.
//!
//! This module has no threads, locks or I/O. The writer takes a job from [`Buffers::next`], runs it and reports to
//! [`Buffers::done`].

use super::{CheckpointBoundary, PackError};
use bytes::Bytes;
use kfs_machine::limits::limits;
use proto::chunk::{BlockHashes, ChunkName};
use proto::durability::ChunkState;
use proto::log::Topic;
use proto::planted::{Bug, planted};
use proto::{Epoch, LogTime, NamespaceId, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// How far a partition of `chunks` has been ingested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IngestPosition {
    /// The epoch of the ingested records.
    pub epoch: Epoch,
    /// The first offset that is not ingested.
    pub next_offset: u64,
    /// The fingerprint of the record before `next_offset`, if this server has read it. See `ingest::fingerprint`.
    pub last: Option<[u8; 32]>,
}

impl IngestPosition {
    pub fn is_before(&self, epoch: Epoch, next_offset: u64) -> bool {
        (self.epoch, self.next_offset) < (epoch, next_offset)
    }
}

/// The ingest position of each partition.
pub(super) type Ingested = BTreeMap<u32, IngestPosition>;

/// How many packs' worth of content may be buffered while the bucket refuses uploads. Beyond that, an inline chunk
/// blocks the apply loop, and with it the deletions that could free space.
const REFUSED_BUFFERS: usize = 8;

/// Whether content may become a pack.
#[derive(Clone, Copy, Default, PartialEq)]
enum Packing {
    #[default]
    Open,
    /// An earlier run left a pack's worth of staged chunks. Packing waits for the first caller, so that startup can
    /// examine the bucket first.
    Unstarted,
    /// The bucket refused the last pack, so flushes stage their chunks in the index.
    Refused,
    RetryDue,
}

#[derive(Default)]
pub(super) struct Buffers {
    filling: Buffer,
    packing: Packing,
    /// The buffer that is being written as a pack.
    writing: Option<Arc<Buffer>>,
    /// Index updates to commit with the next write of content.
    updates: IndexUpdates,
    /// The ingest positions, including chunks that are not durable yet.
    reached: Ingested,
    /// By partition: the chunks freed since its last checkpoint began.
    freed: BTreeMap<u32, Vec<ChunkName>>,
    /// By partition: inline chunks that an earlier run stored for requests beyond the last checkpoint, and that the
    /// replay has not delivered again. One checkpoint interval bounds their number. If a checkpoint passes such a
    /// chunk, the log has lost its request.
    awaiting_replay: BTreeMap<u32, BTreeSet<ChunkName>>,
    /// By partition: the position of the last request in this run that carried an inline chunk.
    last_inline: BTreeMap<u32, Position>,
    /// A sequence number that counts additions. Those up to `durable` are on disk.
    added: u64,
    durable: u64,
    flush_target: u64,
    tasks: VecDeque<IndexTask>,
    tasks_queued: u64,
    tasks_done: u64,
    /// Set after each pack, so that a queued task runs next and uploads cannot starve it.
    is_task_due: bool,
    scrubbed: Option<(u64, u32)>,
    failed: Option<PackError>,
}

/// Buffered chunks in order of arrival.
#[derive(Default)]
pub(super) struct Buffer {
    pub chunks: BTreeMap<ChunkName, Bytes>,
    pub order: Vec<ChunkName>,
    /// Block hashes, for the chunks whose ingest has computed them.
    hashes: BTreeMap<ChunkName, Arc<BlockHashes>>,
    bytes: usize,
    /// How many chunks at the front of `order` are staged in the index database.
    staged_count: usize,
    /// A staged chunk does not match its hash. The buffer must become a pack, because only packs are verified and
    /// repaired.
    is_damaged: bool,
}

/// Index updates that are committed in the same transaction as content.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexUpdates {
    pub ingested: Ingested,
    /// New uploads, which are not yet known to be referenced.
    pub fresh: Vec<(NamespaceId, ChunkName)>,
    /// Chunks that are unreferenced once the log is applied up to their boundary.
    pub freed: Vec<(CheckpointBoundary, ChunkName)>,
    /// The pack and offset at which the scrub continues.
    pub scrubbed: Option<(u64, u32)>,
}

/// One unit of work for the pack writer, which succeeds or fails as a whole.
pub(super) struct Job {
    pub kind: JobKind,
    pub updates: IndexUpdates,
    /// The chunks that the bucket refused, which the writer has staged in the index instead.
    pub refused: Vec<(ChunkName, Bytes)>,
    /// The sequence number that is durable after this job. `None` if the job flushes nothing.
    upto: Option<u64>,
}

pub(super) enum JobKind {
    /// Write the whole buffer as a pack.
    Pack(Arc<Buffer>),
    /// Stage these chunks in the index database until there are enough for a pack.
    Stage(Vec<(ChunkName, Bytes)>),
    IndexTask(IndexTask),
}

/// Maintenance that changes the index, and therefore runs on the pack writer.
#[derive(Clone)]
pub(super) enum IndexTask {
    /// Drop these chunks, which were freed before `boundary`.
    Drop { boundary: CheckpointBoundary, names: Vec<ChunkName> },
    /// Forget the list of chunks freed before this boundary. The replay of the log frees them again.
    Forget(CheckpointBoundary),
    /// Write the live `chunks` of the packs in `from` to a new pack.
    Rewrite { from: Vec<u64>, chunks: Vec<(ChunkName, Bytes)> },
    /// Delete the files of obsolete packs.
    Delete,
    /// Record that the sessions in `seen` have ended, that those in `done` have no unreferenced uploads left, and that
    /// the uploads in `settled` are referenced.
    UpdateEndedSessions { seen: Vec<(SessionId, LogTime)>, done: Vec<SessionId>, settled: Vec<ChunkName> },
}

impl Buffers {
    /// Starts from an earlier run's staged chunks and ingest positions. If a staged chunk is damaged, the next flush
    /// writes a pack.
    pub fn new(staged: Vec<(ChunkName, Bytes)>, reached: Ingested) -> Buffers {
        let mut filling = Buffer::default();
        for (name, content) in staged {
            filling.is_damaged |= *blake3::hash(&content).as_bytes() != name.hash;
            filling.insert(name, content);
        }
        filling.staged_count = filling.order.len();
        let packing = if filling.bytes >= limits().pack_bytes { Packing::Unstarted } else { Packing::Open };
        Buffers { added: filling.is_damaged.into(), filling, packing, reached, ..Buffers::default() }
    }

    /// Allows the packing that startup has delayed, because a caller now waits for the writer.
    pub fn start_packing(&mut self) {
        if self.packing == Packing::Unstarted {
            self.retry_packing();
        }
    }

    /// Makes the writer try again to pack the buffered content, including what the bucket refused.
    pub fn retry_packing(&mut self) {
        self.packing = Packing::RetryDue;
    }

    /// Returns the error that stopped the writer permanently, if any.
    pub fn failure(&self) -> Result<(), PackError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Whether there is enough for a pack: uploads wait for the writer then.
    pub fn is_full(&self) -> bool {
        self.waiting_bytes() >= limits().pack_bytes
    }

    /// Whether inline chunks must wait for the writer too, which blocks the apply loop.
    pub fn is_overfull(&self) -> bool {
        let buffers = if self.packing == Packing::Open { 2 } else { REFUSED_BUFFERS };
        self.waiting_bytes() >= buffers * limits().pack_bytes
    }

    /// The bytes that wait for the writer. They include a pack that is being retried; otherwise, each retry would admit
    /// another buffer.
    fn waiting_bytes(&self) -> usize {
        let retried = self.writing.as_ref().filter(|_| self.packing == Packing::RetryDue);
        self.filling.bytes + retried.map_or(0, |buffer| buffer.bytes)
    }

    /// Content that no complete pack holds yet.
    pub fn buffered_bytes(&self) -> usize {
        self.filling.bytes + self.writing.as_ref().map_or(0, |buffer| buffer.bytes)
    }

    /// Bytes that wait to be written as a pack.
    #[cfg(test)]
    pub fn filling_bytes(&self) -> usize {
        self.filling.bytes
    }

    pub fn find(&self, name: &ChunkName) -> Option<Bytes> {
        let in_writing = || self.writing.as_ref().and_then(|buffer| buffer.chunks.get(name));
        self.filling.chunks.get(name).or_else(in_writing).cloned()
    }

    /// Where an uploaded chunk is, unless a pack has it.
    pub fn chunk_state(&self, name: &ChunkName) -> ChunkState {
        match self.find(name) {
            Some(_) if self.filling.staged().contains(name) => ChunkState::Durable,
            Some(_) => ChunkState::Buffered,
            None if self.has_passed(name) => ChunkState::Missing,
            None => ChunkState::Unread,
        }
    }

    pub fn next_to_ingest(&self, partition: u32) -> u64 {
        self.reached.get(&partition).map_or(0, |reached| reached.next_offset)
    }

    /// Buffers a chunk, which must not be buffered already.
    pub fn add(&mut self, name: ChunkName, content: Bytes) {
        self.filling.insert(name, content);
        self.added += 1;
    }

    pub fn add_hashes(&mut self, name: ChunkName, hashes: BlockHashes) {
        self.filling.hashes.insert(name, Arc::new(hashes));
    }

    pub fn hashes(&self, name: &ChunkName) -> Option<Arc<BlockHashes>> {
        self.filling.hashes.get(name).or_else(|| self.writing.as_ref()?.hashes.get(name)).cloned()
    }

    pub fn note_ingested(&mut self, partition: u32, reached: IngestPosition) {
        let next_offset = reached.next_offset + u64::from(planted(Bug::IngestOffByOne));
        let reached = IngestPosition { next_offset, ..reached };
        self.updates.ingested.insert(partition, reached);
        self.reached.insert(partition, reached);
        self.added += 1;
    }

    /// Whether a partition has been ingested before this offset.
    pub fn has_ingested(&self, partition: u32, epoch: Epoch, next_offset: u64) -> bool {
        self.reached.get(&partition).is_some_and(|reached| !reached.is_before(epoch, next_offset))
    }

    /// Whether the chunk is buffered, or the log has been consumed past its position.
    pub fn has_passed(&self, name: &ChunkName) -> bool {
        let has_passed = match name.topic {
            Topic::Requests => self.last_inline.get(&name.partition).is_some_and(|last| *last >= name.position()),
            _ => self.has_ingested(name.partition, name.epoch, name.offset.saturating_add(1)),
        };
        has_passed || self.find(name).is_some()
    }

    /// Lists a new upload as not yet known to be referenced.
    pub fn note_fresh(&mut self, namespace: NamespaceId, name: ChunkName) {
        self.updates.fresh.push((namespace, name));
        self.added += 1;
    }

    pub fn note_scrubbed(&mut self, location: (u64, u32)) {
        self.updates.scrubbed = Some(location);
        self.scrubbed = Some(location);
    }

    /// The pack and offset at which the scrub continues, if set in this run. The index may have an older position.
    pub fn scrubbed(&self) -> Option<(u64, u32)> {
        self.scrubbed
    }

    /// Notes that a record of this partition has freed a chunk.
    pub fn note_freed(&mut self, partition: u32, name: ChunkName) {
        self.freed.entry(partition).or_default().push(name);
    }

    /// Records the inline chunks that an earlier run stored for requests that the last checkpoint has not executed.
    pub fn note_awaiting_replay(&mut self, partition: u32, names: BTreeSet<ChunkName>) {
        self.awaiting_replay.insert(partition, names);
    }

    /// Records that the log has delivered this inline chunk, so its request was not lost.
    pub fn note_inline_chunk(&mut self, name: &ChunkName) {
        let last = self.last_inline.entry(name.partition).or_default();
        *last = name.position().max(*last);
        if let Some(awaiting_replay) = self.awaiting_replay.get_mut(&name.partition) {
            awaiting_replay.remove(name);
        }
    }

    /// Assigns the partition's freed chunks to `boundary`, and returns whether there were any. Inline chunks that the
    /// replay has passed without delivering count as freed, unless `waits` says that their request is queued.
    pub fn assign_boundary(&mut self, boundary: CheckpointBoundary, waits: impl Fn(&ChunkName) -> bool) -> bool {
        let mut names = self.freed.remove(&boundary.partition).unwrap_or_default();
        if let Some(awaiting_replay) = self.awaiting_replay.get_mut(&boundary.partition) {
            let may_come =
                |name: &ChunkName| (name.epoch, name.offset) >= (boundary.epoch, boundary.upto) || waits(name);
            names.extend(awaiting_replay.iter().filter(|name| !may_come(name)));
            awaiting_replay.retain(may_come);
        }
        if names.is_empty() {
            return false;
        }
        self.updates.freed.extend(names.into_iter().map(|name| (boundary, name)));
        self.added += 1;
        true
    }

    /// Requests a flush of everything added so far. Returns the sequence number for [`Buffers::is_durable`].
    pub fn request_flush(&mut self) -> u64 {
        self.flush_target = self.flush_target.max(self.added);
        self.added
    }

    pub fn is_durable(&self, sequence: u64) -> bool {
        self.durable >= sequence
    }

    /// Queues a task. Returns the sequence number for [`Buffers::is_done`].
    pub fn queue_task(&mut self, task: IndexTask) -> u64 {
        self.tasks.push_back(task);
        self.tasks_queued += 1;
        self.tasks_queued
    }

    pub fn is_done(&self, sequence: u64) -> bool {
        self.tasks_done >= sequence
    }

    /// The writer's next job. The writer must call [`Buffers::done`] before it takes another.
    pub fn next(&mut self) -> Option<Job> {
        if self.failed.is_some() {
            return None;
        }
        let (must_pack, may_pack) = match self.packing {
            Packing::Open => (self.is_full(), self.filling.bytes >= limits().tail_bytes || self.filling.is_damaged),
            Packing::Unstarted | Packing::Refused => (false, false),
            Packing::RetryDue => (true, true),
        };
        let has_time = !must_pack && self.flush_target <= self.durable;
        if std::mem::take(&mut self.is_task_due) || has_time {
            // A task commits no pending updates, because they describe content that is not written yet.
            match self.tasks.pop_front().map(JobKind::IndexTask) {
                Some(kind) => {
                    return Some(Job { kind, updates: IndexUpdates::default(), refused: Vec::new(), upto: None });
                }
                None if has_time => return None,
                None => {}
            }
        }
        let kind = if may_pack {
            let full = Arc::new(std::mem::take(&mut self.filling));
            self.writing = Some(full.clone());
            JobKind::Pack(full)
        } else {
            let unstaged = &self.filling.order[self.filling.staged_count..];
            JobKind::Stage(unstaged.iter().map(|name| (*name, self.filling.chunks[name].clone())).collect())
        };
        Some(Job { kind, updates: std::mem::take(&mut self.updates), refused: Vec::new(), upto: Some(self.added) })
    }

    pub fn done(&mut self, job: Job, outcome: Result<(), PackError>) {
        if let Err(error) = outcome {
            tracing::error!("{error}; no further content is stored there");
            self.failed = Some(error);
            return;
        }
        match job.kind {
            JobKind::Pack(_) => {
                self.writing = None;
                self.is_task_due = true;
                self.packing = Packing::Open;
                if !job.refused.is_empty() {
                    self.packing = Packing::Refused;
                    self.filling.prepend_staged(job.refused);
                }
            }
            // Only the writer removes chunks, so these still follow the ones that were staged before.
            JobKind::Stage(chunks) => self.filling.staged_count += chunks.len(),
            JobKind::IndexTask(task) => {
                if let IndexTask::Drop { names, .. } = task {
                    self.filling.remove(&names.into_iter().collect());
                }
                self.tasks_done += 1;
            }
        }
        self.durable = job.upto.unwrap_or(self.durable);
    }
}

impl Buffer {
    fn insert(&mut self, name: ChunkName, content: Bytes) {
        self.bytes += content.len();
        self.order.push(name);
        self.chunks.insert(name, content);
    }

    fn prepend_staged(&mut self, chunks: Vec<(ChunkName, Bytes)>) {
        let count = chunks.len();
        chunks.into_iter().for_each(|(name, content)| self.insert(name, content));
        self.order.rotate_right(count);
        self.staged_count += count;
    }

    fn remove(&mut self, names: &BTreeSet<ChunkName>) {
        let mut gone = names.iter().filter_map(|name| self.chunks.remove(name)).peekable();
        if gone.peek().is_none() {
            return;
        }
        self.bytes -= gone.map(|content| content.len()).sum::<usize>();
        self.staged_count -= self.staged().iter().filter(|name| names.contains(name)).count();
        self.hashes.retain(|name, _| !names.contains(name));
        self.order.retain(|name| !names.contains(name));
    }

    /// The chunks that are staged in the index database.
    pub fn staged(&self) -> &[ChunkName] {
        &self.order[..self.staged_count]
    }
}
