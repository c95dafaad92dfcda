//! Dropping what nothing refers to any more.
//!
//! * A record that frees a chunk is told of ([`Packs::freed`]). When its partition's
//!   state is set aside for a checkpoint, what was freed until then is *cut off*
//!   ([`Packs::boundary`]) and flushed together with content, before the checkpoint is
//!   written. Once it is ([`Packs::covered`]), no replay begins before the freeing,
//!   so nothing can ask for the chunk again; after some grace (`limits.rs`) it is dropped.
//! * After a crash, what was cut off and covered goes on; what was cut off before a
//!   checkpoint that never came to be is forgotten: it will be freed again.
//! * A log may lose its end, and records with it that were applied here. What those
//!   brought is in the index and nothing frees it: what an earlier run has kept of requests
//!   that the last checkpoint has not executed, and the replay does not bring again, counts as freed.
//! * What was uploaded and never quoted is found by its session: the index lists
//!   fresh uploads, and somebody who knows the state looks at those whose session is
//!   over (`keeper.rs`).

use super::buffers::IndexTask;
use super::{CheckpointBoundary, PackError, Packs};
use kfs_machine::limits::limits;
use proto::chunk::ChunkName;
use proto::log::{REQUEST_PARTITIONS, Topic};
use proto::{Epoch, LogTime, NamespaceId, Position, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Chunks dropped in one transaction.
const DROPS_PER_TRANSACTION: usize = 1000;

/// Cuts that checkpoints are past, and since when; `None` for before this start.
pub(super) type CheckpointedBoundaries = BTreeMap<CheckpointBoundary, Option<Instant>>;

impl Packs {
    /// Nothing refers to this chunk any more, since a record of this partition that
    /// has been applied and that no checkpoint covers yet.
    pub fn freed(&self, partition: u32, name: ChunkName) {
        self.shared.lock().note_freed(partition, name);
    }

    /// No reader can know this freed chunk.
    pub(crate) fn skip_grace(&self, name: ChunkName) {
        self.shared.discarded.lock().expect("nobody panics while holding it").add(name);
    }

    /// The partition's state is set aside, with everything before the cut applied but for changes that wait: `waits`
    /// says whether content has come with one of these.
    pub fn cut(&self, boundary: CheckpointBoundary, waits: impl Fn(&ChunkName) -> bool) {
        self.shared.lock().assign_boundary(boundary, waits);
        self.shared.discarded.lock().expect("nobody panics while holding it").assign_boundary(boundary);
    }

    /// A checkpoint that reaches up to the cut is safe.
    pub fn covered(&self, boundary: CheckpointBoundary, now: Instant) {
        let mut covered = self.shared.covered.lock().expect("nobody panics while holding it");
        covered.entry(boundary).or_insert(Some(now));
    }

    /// At a start: what was cut off before these checkpoints, one for each partition
    /// that has any, is due, since nobody reads on through a restart; what was cut off later is forgotten. What is kept of
    /// requests behind a checkpoint, or of those that are `waiting` in it, is remembered until it comes again or a cut is behind it.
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

    /// Drops chunks whose time has come, at most `limit` or a few more. Gives how many.
    pub fn collect(&self, limit: usize, now: Instant) -> Result<usize, PackError> {
        let grace = if self.is_disk_low() || self.is_bucket_full(now) { Duration::ZERO } else { limits().grace };
        let mut dropped = self.drop_discarded()?;
        // What is still to come of these is looked for by a later call.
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
            // What is still to come would be kept, and nobody would know any more that it was freed.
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
            // Finished cuts leave the map, so a later one counts too.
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

    /// At a start, before anything new is kept: on a disk that is running full all that may go goes.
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

    /// Sessions with uploads that nothing is known to quote, after this one; each
    /// with the partition of an upload, and when it was seen to be over.
    pub fn fresh_sessions(
        &self,
        after: Option<SessionId>,
        limit: usize,
    ) -> Result<Vec<(SessionId, u32, Option<LogTime>)>, PackError> {
        self.shared.index.fresh_sessions(after, limit)
    }

    /// Such uploads of a session, each with its namespace.
    pub fn fresh_of(&self, session: SessionId, limit: usize) -> Result<Vec<(NamespaceId, ChunkName)>, PackError> {
        self.fresh_after(session, None, limit)
    }

    pub(crate) fn fresh_after(
        &self,
        session: SessionId,
        after: Option<ChunkName>,
        limit: usize,
    ) -> Result<Vec<(NamespaceId, ChunkName)>, PackError> {
        self.shared.index.fresh_of(session, after, limit)
    }

    /// Notes which sessions have been seen to be over and when, of which no upload is
    /// in question any more, and which uploads are not.
    pub fn note_over(
        &self,
        seen: Vec<(SessionId, LogTime)>,
        done: Vec<SessionId>,
        settled: Vec<ChunkName>,
    ) -> Result<(), PackError> {
        self.run_task(IndexTask::UpdateEndedSessions { seen, done, settled })
    }
}
