//! Acknowledged changes that no server is known to have on disk, and when to ask about them.
//!
//! A change is released once a checkpoint covers its request and the server has reported each of its chunks durable.
//! Offsets refer to the log as the current session sees it.
//!
//! A full server stores chunks only after deletions, which must not wait behind them. So the byte limit is suspended,
//! and changes are released out of order. That server refuses new writes, so only the write buffer can add content.

use super::content::referenced_chunks;
use super::pace::Pace;
use super::{Action, Entry};
use crate::types::CallError;
use proto::chunk::ChunkName;
use proto::durability::{ChunkState, Query, Report};
use proto::message::{Ended, Op, Reply, Upload};
use proto::{Position, SessionId};
use std::collections::{BTreeSet, VecDeque};

/// Bounds of the retained bytes. Small writes stay in memory even with a journal.
const MAX_LIMIT_BYTES: u64 = 96 << 20;
const MIN_LIMIT_BYTES: u64 = 1 << 20;
/// Counted for each change besides its content. It keeps their number below [`crate::types::MAX_WAITING`].
const CHANGE_BYTES: u64 = 2048;

/// Longer than a server's checkpoint interval, so that one query usually suffices.
const QUERY_EVERY_MS: u64 = 6_000;
/// Bounds of the interval while the client waits for a checkpoint.
const MIN_POLL_MS: u64 = 10;
const MAX_POLL_MS: u64 = 1_000;
/// The shortest interval while there is space and no caller waits. Each query costs as much CPU time as an fsync.
const EARLY_POLL_MS: u64 = 60;
/// The client asks for a checkpoint when a change is this old.
const CHECKPOINT_AFTER_MS: u64 = 10_000;
/// Unread chunks count as lost when the server reads nothing for this long: the log may end before them.
const INGEST_TIMEOUT_MS: u64 = 10_000;

pub(crate) struct Retained<W> {
    changes: VecDeque<Change<W>>,
    bytes: u64,
    limit_bytes: u64,
    /// Chunks not yet reported durable.
    chunks: BTreeSet<ChunkName>,
    /// Chunks from an earlier epoch that the server is not known to have.
    suspect: BTreeSet<ChunkName>,
    /// Chunks to repair.
    missing: BTreeSet<ChunkName>,
    /// Ended sessions that the server must remember, because changes here were sent in them.
    ended: BTreeSet<SessionId>,
    /// The offset that the server has not read past although chunks are unread, and since when.
    stall: Option<(u64, u64)>,
    pace: Pace,
    queried_ms: u64,
    poll_ms: u64,
    is_awaited: bool,
    /// Whether the server's last report said that its disk is full.
    is_server_full: bool,
    /// All that remains are uploads that a full server leaves in the log.
    waits_for_space: bool,
}

struct Change<W> {
    entry: Entry<W>,
    offset: u64,
    since_ms: u64,
}

impl<W> Default for Retained<W> {
    fn default() -> Self {
        Retained {
            changes: VecDeque::new(),
            bytes: 0,
            limit_bytes: MAX_LIMIT_BYTES,
            chunks: BTreeSet::new(),
            suspect: BTreeSet::new(),
            missing: BTreeSet::new(),
            ended: BTreeSet::new(),
            stall: None,
            pace: Pace::default(),
            queried_ms: 0,
            poll_ms: MIN_POLL_MS,
            is_awaited: false,
            is_server_full: false,
            waits_for_space: false,
        }
    }
}

impl<W> Retained<W> {
    /// Limits the retained bytes to 3/8 of the journal. A journal compacts only while at most half of it is in use, and
    /// changes in flight need a share of that.
    pub fn fit_journal(&mut self, journal_bytes: u64) {
        self.limit_bytes = (journal_bytes / 8 * 3).clamp(MIN_LIMIT_BYTES, MAX_LIMIT_BYTES);
    }

    pub fn entries(&self) -> impl ExactSizeIterator<Item = &Entry<W>> {
        self.changes.iter().map(|change| &change.entry)
    }

    pub fn is_full(&self) -> bool {
        match self.is_server_full {
            true => self.changes.len() as u64 * CHANGE_BYTES >= MAX_LIMIT_BYTES,
            false => self.bytes >= self.limit_bytes,
        }
    }

    /// Whether new uploads wait for a slow server.
    pub fn is_far_ahead(&self) -> bool {
        self.pace.holds_uploads(self.bytes)
    }

    /// See [`Pace::progress`].
    pub fn ingest_progress(&self) -> u64 {
        self.pace.progress()
    }

    pub fn is_server_full(&self) -> bool {
        self.is_server_full
    }

    /// Whether no checkpoint would release anything.
    pub fn waits_for_space(&self) -> bool {
        self.waits_for_space
    }

    /// Adds ended sessions, and returns all those that the server may forget now.
    pub fn forgettable(&mut self, ended: impl IntoIterator<Item = SessionId>) -> Vec<SessionId> {
        self.ended.extend(ended);
        if self.ended.is_empty() {
            return Vec::new();
        }
        let needed = self.sessions();
        self.ended.extract_if(.., |session| !needed.contains(session)).collect()
    }

    pub(super) fn sessions(&self) -> BTreeSet<SessionId> {
        self.entries().flat_map(|entry| entry.attempts.sessions()).collect()
    }

    /// Whether a file may lack content that this client can still repair.
    pub(super) fn is_verifying(&self) -> bool {
        !self.suspect.is_empty()
    }

    /// Retains a change that was applied at or before `at`.
    pub(super) fn add(&mut self, now_ms: u64, entry: Entry<W>, at: Position) {
        let chunks = referenced_chunks(&entry.op);
        self.suspect.extend(chunks.iter().filter(|name| name.epoch != at.epoch));
        self.chunks.extend(chunks);
        self.bytes += weight(&entry);
        self.waits_for_space = false;
        self.changes.push_back(Change { entry, offset: at.offset, since_ms: now_ms });
    }

    /// Removes all changes and discards what servers have reported about them.
    pub(super) fn take(&mut self) -> Vec<Entry<W>> {
        let (limit_bytes, ended) = (self.limit_bytes, std::mem::take(&mut self.ended));
        let old = std::mem::replace(self, Retained { limit_bytes, ended, ..Retained::default() });
        old.changes.into_iter().map(|change| change.entry).collect()
    }

    /// Removes and returns the changes to replay, according to the reply to an open at `at`.
    pub(super) fn take_lost(
        &mut self,
        now_ms: u64,
        at: Position,
        ended: &[Ended],
        out: &mut Vec<Action<W>>,
    ) -> Vec<Entry<W>> {
        let mut lost = Vec::new();
        for entry in self.take() {
            let was_named = |session| ended.iter().any(|ended| ended.session == session);
            let is_decided = entry.attempts.sessions().all(was_named);
            match entry.attempts.execution(ended, None) {
                None if is_decided => lost.push(Entry { submitted_ms: now_ms, ..entry }),
                // A duplicate of the lost record was executed, with another result.
                Some(Some(Reply { result: Err(refusal), .. })) => {
                    let error = CallError::Refused { refusal, at, order: entry.order, granted: Vec::new() };
                    out.push(Action::Done { entry, result: Err(error) });
                }
                _ => self.add(now_ms, entry, at),
            }
        }
        lost
    }

    /// Speeds up the durability queries, because a caller waits for a checkpoint.
    pub(super) fn hurry(&mut self) {
        self.is_awaited = !self.changes.is_empty();
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    pub(super) fn query_due_ms(&self) -> u64 {
        match self.changes.front() {
            None => u64::MAX,
            Some(_) if self.is_pressing() => self.queried_ms + self.poll_ms,
            Some(_) if self.is_urgent() => self.queried_ms + self.poll_ms.max(EARLY_POLL_MS),
            Some(oldest) => self.queried_ms.max(oldest.since_ms) + QUERY_EVERY_MS,
        }
    }

    /// The query to send now, if anything is retained.
    pub(super) fn query(&mut self, now_ms: u64) -> Option<Query> {
        let oldest = self.changes.front()?;
        let wants_checkpoint = self.is_urgent() || now_ms >= oldest.since_ms + CHECKPOINT_AFTER_MS;
        self.queried_ms = now_ms;
        self.poll_ms = (self.poll_ms + self.poll_ms / 4).min(MAX_POLL_MS);
        let chunks = if self.is_verifying() { &self.suspect } else { &self.chunks };
        let chunks = chunks.iter().take(Query::MAX_CHUNKS).copied().collect();
        Some(Query::new(wants_checkpoint.then_some(oldest.offset), chunks))
    }

    /// Applies the server's report on `chunks`, and returns the changes that are durable now.
    pub(super) fn release(&mut self, now_ms: u64, chunks: &[ChunkName], report: &Report) -> Vec<Entry<W>> {
        self.pace.observe(now_ms, chunks, report);
        let stall = self.stall.filter(|(offset, _)| *offset == report.ingested).unwrap_or((report.ingested, now_ms));
        self.stall = report.chunks.contains(&ChunkState::Unread).then_some(stall);
        for (name, state) in chunks.iter().zip(&report.chunks) {
            let is_overdue =
                *state == ChunkState::Unread && now_ms >= stall.1 + INGEST_TIMEOUT_MS && !self.pace.is_throttled();
            if *state == ChunkState::Durable {
                self.forget_chunk(name);
            } else if *state == ChunkState::Missing || is_overdue {
                self.missing.insert(*name);
            } else {
                self.suspect.remove(name);
                self.missing.remove(name);
            }
        }
        let is_durable = |change: &Change<W>| {
            change.offset < report.checkpointed && referenced_chunks(&change.entry.op).is_disjoint(&self.chunks)
        };
        let released: VecDeque<Change<W>> = if report.is_full {
            let (durable, rest) = self.changes.drain(..).partition(is_durable);
            self.changes = rest;
            durable
        } else {
            let count = self.changes.iter().take_while(|change| is_durable(change)).count();
            self.changes.drain(..count).collect()
        };
        self.is_server_full = report.is_full;
        self.waits_for_space = report.is_full && self.is_all_deferred(chunks, report);
        if !released.is_empty() {
            (self.poll_ms, self.is_awaited) = (MIN_POLL_MS, false);
        }
        let released: Vec<Entry<W>> = released.into_iter().map(|change| change.entry).collect();
        self.bytes -= released.iter().map(weight).sum::<u64>();
        released
    }

    pub(super) fn next_missing(&self) -> Option<ChunkName> {
        self.missing.first().copied()
    }

    pub(super) fn forget_chunk(&mut self, name: &ChunkName) {
        for chunks in [&mut self.chunks, &mut self.suspect, &mut self.missing] {
            chunks.remove(name);
        }
    }

    /// Whether the retained changes wait only for chunks that the server has left in Kafka.
    fn is_all_deferred(&self, chunks: &[ChunkName], report: &Report) -> bool {
        // Chunks are read in order, so the oldest one decides.
        let oldest = chunks.iter().zip(&report.chunks).find(|(_, state)| **state != ChunkState::Durable);
        oldest.is_some_and(|(name, state)| *state == ChunkState::Buffered && name.offset >= report.ingested)
            && !self.is_verifying()
            && self.missing.is_empty()
            && self.changes.iter().all(|change| change.offset < report.checkpointed)
    }

    /// Whether to ask for a checkpoint. Asking well below the limit lets it finish before a writer has to wait.
    fn is_urgent(&self) -> bool {
        self.is_pressing() || self.bytes >= self.limit_bytes / 3
    }

    /// Whether a caller waits, or soon will.
    fn is_pressing(&self) -> bool {
        self.is_awaited || self.is_verifying() || self.bytes >= self.limit_bytes / 3 * 2
    }
}

/// The bytes that a change counts against the limit on retained changes.
fn weight<W>(Entry { op, payload, .. }: &Entry<W>) -> u64 {
    let content = match op {
        Op::Upload(Upload::Write { pieces, .. }) => {
            pieces.iter().map(|piece| u64::from(piece.len) + size_of_val(piece) as u64).sum()
        }
        Op::Upload(Upload::SetXattr { .. } | Upload::SetAcl { .. }) => op.bytes() as u64,
        _ => payload.len() as u64,
    };
    CHANGE_BYTES + content
}
