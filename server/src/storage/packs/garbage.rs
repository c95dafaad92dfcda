//! Drops unreferenced chunks.
//!
//! * The apply loop reports each freed chunk ([`Packs::freed`]). When a checkpoint begins, the chunks freed so far are
//!   assigned to its *boundary* ([`Packs::cut`]), and that list is flushed before the checkpoint is written. Once the
//!   checkpoint is durable ([`Packs::covered`]), no replay can need those chunks. They are dropped after a grace period
//!   (`kfs_machine::limits`).
//! * After a crash, the lists of durable checkpoints stay valid. The other lists are forgotten, because the replay
//!   frees their chunks again.
//! * Tail loss can remove applied requests, and nothing would free their inline chunks. So an inline chunk beyond the
//!   last checkpoint counts as freed unless the replay delivers it again.
//! * The index lists *fresh* uploads, those not known to be referenced, by session. `maintenance.rs` checks them after
//!   their session has ended.

use super::buffers::IndexTask;
use super::{CheckpointBoundary, PackError, Packs};
use kfs_machine::limits::limits;
use proto::chunk::ChunkName;
use proto::log::{REQUEST_PARTITIONS, Topic};
use proto::{Epoch, LogTime, NamespaceId, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const DROPS_PER_TRANSACTION: usize = 1000;

/// The boundaries of durable checkpoints, with the time when each became durable; `None` if that was in an earlier run.
pub(super) type CheckpointedBoundaries = BTreeMap<CheckpointBoundary, Option<Instant>>;

impl Packs {
    /// Records that an applied record of this partition has freed a chunk. No checkpoint covers that record yet.
    pub fn freed(&self, partition: u32, name: ChunkName) {
        self.shared.lock().note_freed(partition, name);
    }

    /// Lets a freed chunk be dropped without the grace period, because no reader can know its name.
    pub(crate) fn skip_grace(&self, name: ChunkName) {
        self.shared.discarded.lock().expect("nobody panics while holding it").add(name);
    }

    /// Assigns the chunks freed so far to a checkpoint that is beginning. All requests before `boundary` are executed,
    /// except queued ones; `waits` says whether an inline chunk belongs to one of those.
    pub fn cut(&self, boundary: CheckpointBoundary, waits: impl Fn(&ChunkName) -> bool) {
        self.shared.lock().assign_boundary(boundary, waits);
        self.shared.discarded.lock().expect("nobody panics while holding it").assign_boundary(boundary);
    }

    /// Records that the checkpoint at `boundary` is durable, which starts the grace period of its freed chunks.
    pub fn covered(&self, boundary: CheckpointBoundary, now: Instant) {
        let mut covered = self.shared.covered.lock().expect("nobody panics while holding it");
        covered.entry(boundary).or_insert(Some(now));
    }

    /// Recovers the lists of freed chunks at startup, given each partition's last checkpoint.
    ///
    /// Chunks freed before a checkpoint are due at once, because no read survives a restart. Later lists are forgotten.
    /// Inline chunks of requests after a checkpoint, or queued in it (`waiting`), are tracked until the replay delivers
    /// or passes them.
    pub fn recover(
        &self,
        checkpoints: &BTreeMap<u32, (Epoch, u64)>,
        waiting: &BTreeSet<Position>,
    ) -> Result<(), PackError> {
        for boundary in self.shared.index.boundaries()? {
            if checkpoints.get(&boundary.partition).is_some_and(|reached| (boundary.epoch, boundary.upto) <= *reached) {
                self.shared.covered.lock().expect("nobody panics while holding it").insert(boundary, None);
            } else {
                self.run_task(IndexTask::Forget(boundary))?;
            }
        }
        for partition in 0..REQUEST_PARTITIONS {
            let reached = checkpoints.get(&partition).copied().unwrap_or_default();
            let waits = waiting.iter().filter(|at| at.partition == partition);
            let (epoch, offset) = waits.map(|at| (at.epoch, at.offset)).fold(reached, Ord::min);
            let mut awaiting_replay = self.shared.index.inline_chunks_from(partition, epoch, offset)?;
            awaiting_replay.retain(|name| {
                let at = name.position();
                (at.epoch, at.offset) >= reached || waiting.contains(&at.frame_start())
            });
            self.shared.lock().note_awaiting_replay(partition, awaiting_replay);
        }
        Ok(())
    }

    /// Drops about `limit` of the freed chunks whose grace period is over. Returns how many were dropped.
    pub fn collect(&self, limit: usize, now: Instant) -> Result<usize, PackError> {
        let grace = if self.is_disk_low() || self.is_bucket_full(now) { Duration::ZERO } else { limits().grace };
        let mut dropped = self.drop_discarded()?;
        // Boundaries whose remaining chunks are not ingested yet. A later call retries them.
        let mut passed = BTreeSet::new();
        while dropped < limit {
            let due = {
                let covered = self.shared.covered.lock().expect("nobody panics while holding it");
                let due = covered.iter().find(|(boundary, since)| {
                    !passed.contains(*boundary) && since.is_none_or(|since| now.duration_since(since) >= grace)
                });
                due.map(|(boundary, _)| *boundary)
            };
            let Some(boundary) = due.filter(|_| !self.shared.index.is_exporting()) else { break };
            let names = self.shared.index.freed(boundary, DROPS_PER_TRANSACTION)?;
            if names.is_empty() {
                self.shared.covered.lock().expect("nobody panics while holding it").remove(&boundary);
                continue;
            }
            // A chunk that is not ingested yet must stay listed, or it would be stored later and never dropped.
            let names: Vec<_> = {
                let buffers = self.shared.lock();
                names.into_iter().filter(|name| name.topic != Topic::Chunks || buffers.has_passed(name)).collect()
            };
            if names.is_empty() {
                passed.insert(boundary);
                self.shared.covered.lock().expect("nobody panics while holding it").insert(boundary, Some(now));
                continue;
            }
            dropped += names.len();
            self.run_task(IndexTask::Drop { boundary, names })?;
        }
        Ok(dropped)
    }

    fn drop_discarded(&self) -> Result<usize, PackError> {
        let due = {
            let covered = self.shared.covered.lock().expect("nobody panics while holding it");
            // Finished boundaries leave the map, so a later one counts too.
            let is_covered = |boundary: &CheckpointBoundary| {
                covered.range(boundary..).next().is_some_and(|(later, _)| later.partition == boundary.partition)
            };
            self.shared.discarded.lock().expect("nobody panics while holding it").take(is_covered)
        };
        let mut dropped = 0;
        for (boundary, mut names) in due.into_iter().filter(|_| !self.shared.index.is_exporting()) {
            names.retain(|name| self.shared.lock().has_passed(name));
            dropped += names.len();
            self.run_task(IndexTask::Drop { boundary, names })?;
        }
        Ok(dropped)
    }

    fn is_disk_low(&self) -> bool {
        !self.disk_room().is_enough()
    }

    /// If the disk is low, drops all collectable chunks and deletes empty packs. Runs at startup, before anything is
    /// stored.
    pub fn make_room(&self, now: Instant) -> Result<(), PackError> {
        self.look_at_disk();
        if self.is_disk_low() {
            self.collect(usize::MAX, now)?;
            while let Some(empty) = self.empty()? {
                self.rewrite(empty)?;
            }
        }
        Ok(())
    }

    /// Lists the sessions after `after` whose uploads are not all known to be referenced. Each comes with one upload's
    /// partition, and the time when the session was found to have ended.
    pub fn fresh_sessions(
        &self,
        after: Option<SessionId>,
        limit: usize,
    ) -> Result<Vec<(SessionId, u32, Option<LogTime>)>, PackError> {
        self.shared.index.fresh_sessions(after, limit)
    }

    /// A session's uploads that are not known to be referenced, each with its namespace.
    pub fn fresh_of(&self, session: SessionId, limit: usize) -> Result<Vec<(NamespaceId, ChunkName)>, PackError> {
        self.fresh_after(session, None, limit)
    }

    /// Like [`Packs::fresh_of`], but starts after the chunk `after`.
    pub(crate) fn fresh_after(
        &self,
        session: SessionId,
        after: Option<ChunkName>,
        limit: usize,
    ) -> Result<Vec<(NamespaceId, ChunkName)>, PackError> {
        self.shared.index.fresh_of(session, after, limit)
    }

    /// Records when the sessions in `seen` were found to have ended, that those in `done` have no unreferenced uploads
    /// left, and that the uploads in `settled` are referenced.
    pub fn note_over(
        &self,
        seen: Vec<(SessionId, LogTime)>,
        done: Vec<SessionId>,
        settled: Vec<ChunkName>,
    ) -> Result<(), PackError> {
        self.run_task(IndexTask::UpdateEndedSessions { seen, done, settled })
    }
}
