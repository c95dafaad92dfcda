//! The apply loop's state for one request partition: its rows, state machine and offsets, and when its next tick and
//! checkpoint are due.

use crate::error::ServerError;
use crate::state::last_record;
use crate::storage::packs::CheckpointBoundary;
use crate::storage::store::{Checkpoint, FrozenRows, PartitionStore, StoreError, WrittenCheckpoint};
use crate::text::panic_reason;
use bytes::Bytes;
use kfs_machine::effect::{Applied, Effect};
use kfs_machine::limits::limits;
use kfs_machine::{Image, Machine};
use proto::Epoch;
use proto::log::{Record, Topic};
use proto::message::DiskSpace;
use proto::planted::{Bug, planted};
use std::time::Duration;
use tokio::time::Instant;

/// The checkpoint interval on a volatile log, which ends with this process and cannot be replayed.
const CHECKPOINT_EVERY_VOLATILE: Duration = Duration::from_millis(250);

/// The checkpoint interval if only server records, mostly ticks, have changed the partition.
const CHECKPOINT_EVERY_IDLE: Duration = Duration::from_secs(60);

/// `Sync`s that come within this time share a checkpoint.
const SYNC_COALESCE: Duration = Duration::from_millis(10);

/// Changed bytes at which a checkpoint is taken at once.
const CHECKPOINT_THRESHOLD_BYTES: usize = 32 << 20;

/// At this many changed bytes, the apply loop waits for the running checkpoint. Including that checkpoint's rows, a
/// partition holds at most about twice as much.
const MAX_CHANGED_BYTES: usize = 64 << 20;

pub struct Partition {
    pub number: u32,
    pub store: PartitionStore,
    pub machine: Machine,
    /// The first offset that is not applied.
    pub next_offset: u64,
    /// The partition's end offset when the server started.
    pub existing_end: u64,
    /// When the last applied record was appended, and its value; they are hashed at checkpoints only.
    last: Option<(i64, Bytes)>,
    last_hash: Option<[u8; 32]>,
    /// When the first change since the last checkpoint was applied, and whether a
    /// client's record was among them, or one that freed content.
    changed: Option<(Instant, bool)>,
    /// The first offset that the last durable checkpoint does not cover.
    checkpointed_offset: u64,
    /// The checkpoint in flight, and its start.
    writing: Option<(CheckpointBoundary, Instant)>,
    /// Replies that are sent once a checkpoint covers their offset, in offset order.
    deferred_replies: Vec<(u64, Effect)>,
    sync_since: Option<Instant>,
    /// The log is not the one that this state was built from, so its records before the new epoch are skipped.
    pub is_log_replaced: bool,
    /// Whether the record that opens this server run has been applied in this partition.
    pub opened: bool,
    pub has_retried_open: bool,
    /// When the last tick was sent, and its number while it has not been applied.
    pub ticked: Option<Instant>,
    pub tick_in_flight: Option<u64>,
    /// Whether the rows have history, if that was looked up since the last record.
    has_history: Option<bool>,
}

/// A partition's frozen state, to be written as a checkpoint on another thread.
pub struct PendingCheckpoint {
    /// The log position that the checkpoint covers.
    pub boundary: CheckpointBoundary,
    last_hash: Option<[u8; 32]>,
    machine: Image,
    rows: FrozenRows,
}

impl PendingCheckpoint {
    /// Writes the checkpoint and blocks until it is durable. The packs must be flushed first.
    pub fn write(self) -> Result<WrittenCheckpoint, StoreError> {
        self.rows.write(Checkpoint {
            epoch: self.boundary.epoch,
            next_offset: self.boundary.upto + u64::from(planted(Bug::CheckpointOffByOne)),
            last_hash: self.last_hash,
            machine: self.machine.dump(),
        })
    }
}

/// A partition's state at one offset, for reading outside the apply loop.
pub struct Fork {
    pub rows: PartitionStore,
    pub epoch: Epoch,
    next_offset: u64,
    last_hash: Option<[u8; 32]>,
    machine: Image,
}

impl Fork {
    pub fn checkpoint(self) -> Checkpoint {
        let Fork { epoch, next_offset, last_hash, machine, .. } = self;
        Checkpoint { epoch, next_offset, last_hash, machine: machine.dump() }
    }
}

impl Partition {
    pub fn new(
        number: u32,
        store: PartitionStore,
        machine: Machine,
        next_offset: u64,
        last_hash: Option<[u8; 32]>,
        existing_end: u64,
        is_log_replaced: bool,
    ) -> Partition {
        Partition {
            number,
            store,
            machine,
            next_offset,
            existing_end,
            last: None,
            last_hash,
            changed: None,
            // No checkpoint covers any part of a replaced log until the new epoch's first one.
            checkpointed_offset: if is_log_replaced { 0 } else { next_offset },
            writing: None,
            deferred_replies: Vec::new(),
            sync_since: None,
            is_log_replaced,
            opened: false,
            has_retried_open: false,
            ticked: None,
            tick_in_flight: None,
            has_history: None,
        }
    }

    /// Whether everything that the log had at the start has been applied.
    pub fn is_caught_up(&self) -> bool {
        self.next_offset >= self.existing_end
    }

    /// Applies the next record. `None` for one that was applied before.
    pub fn apply(&mut self, record: &Record, now: Instant, by_client: bool) -> Result<Option<Applied>, ServerError> {
        if record.offset < self.next_offset {
            return Ok(None);
        }
        if record.offset > self.next_offset {
            return Err(ServerError::LogChanged {
                topic: Topic::Requests.suffix(),
                partition: self.number,
                reason: format!("offset {} is followed by {}", self.next_offset.saturating_sub(1), record.offset),
            });
        }

        let changes = self.store.changes();
        let (machine, store) = (&mut self.machine, &mut self.store);
        let transaction =
            std::panic::AssertUnwindSafe(|| machine.apply(store, record.offset, record.append_time_ms, &record.value));
        // An unreadable row looks absent, which may make the state machine panic. Report the store's error first,
        // because it is the cause.
        let applied = std::panic::catch_unwind(transaction);
        self.store.check()?;
        let applied = applied.map_err(|panic| ServerError::Bug {
            during: "applied a record",
            reason: format!("{}/{}: {}", self.number, record.offset, panic_reason(&*panic)),
        })??;

        self.next_offset = record.offset + 1;
        if planted(Bug::ReplayOneTwice) && self.next_offset == self.existing_end {
            let _ = self.machine.apply(&mut self.store, record.offset, record.append_time_ms, &record.value);
        }
        self.last = Some((record.append_time_ms, record.value.clone()));
        let (since, client) = self.changed.unwrap_or((now, false));
        // A request that changes no row, such as a session renewal, is soon repeated and needs no early checkpoint.
        let has_changed = self.store.changes() > changes;
        // Chunks that a tick has freed release their space only after a checkpoint.
        let frees = || applied.effects.iter().any(|effect| matches!(effect, Effect::Unreferenced { .. }));
        self.changed = Some((since, client || (has_changed && (by_client || frees()))));
        self.has_history = None;
        // A new user must be durable before that user's files. Otherwise, after a loss of the log, the next new user
        // would get the same namespace.
        if has_changed && applied.effects.iter().any(|effect| matches!(effect, Effect::Admin { .. })) {
            self.checkpoint_soon(now);
        }
        Ok(Some(applied))
    }

    /// Whether log time must advance in this partition: something can expire, or a low disk needs history to be freed.
    pub fn needs_ticks(&mut self, disk: DiskSpace) -> bool {
        self.machine.needs_ticks()
            || !disk.is_enough() && *self.has_history.get_or_insert_with(|| Machine::has_history(&mut self.store))
    }

    /// Advances past a record without applying it.
    pub fn skip(&mut self, record: &Record, now: Instant) {
        self.next_offset = record.offset + 1;
        self.last = Some((record.append_time_ms, record.value.clone()));
        // Do not checkpoint a state from the old log with an offset of the new one.
        if self.opened || !self.is_log_replaced {
            self.changed.get_or_insert((now, false));
        }
    }

    /// Whether the last checkpoint belongs to the current log.
    pub fn can_restart_on_this_log(&self) -> bool {
        !self.is_log_replaced || self.checkpointed_offset > 0
    }

    /// A restart begins here: the first offset that the last checkpoint does not cover.
    pub fn checkpointed_offset(&self) -> u64 {
        self.checkpointed_offset
    }

    /// The offset before which no reply is still waiting for a checkpoint.
    pub fn replied_to(&self) -> u64 {
        self.deferred_replies.first().map_or(self.next_offset, |(offset, _)| offset.saturating_sub(1))
    }

    /// Defers a reply until a checkpoint covers all records applied so far and, on a volatile log, all earlier uploads.
    pub fn await_checkpoint(&mut self, reply: Effect, now: Instant) {
        self.deferred_replies.push((self.next_offset, reply));
        self.checkpoint_soon(now);
    }

    /// Makes the next checkpoint due within `SYNC_COALESCE`, as a `Sync` request does.
    pub fn checkpoint_soon(&mut self, now: Instant) {
        self.sync_since.get_or_insert(now);
    }

    /// When the oldest change that waits for a checkpoint was applied.
    pub fn changed_since(&self) -> Option<Instant> {
        self.changed.map(|(since, _)| since)
    }

    /// When the next checkpoint is due, if anything has changed.
    pub fn checkpoint_due(&self) -> Option<Instant> {
        if self.store.is_frozen() {
            return None;
        }
        let (since, client) = self.changed?;
        if self.store.changed_bytes() >= CHECKPOINT_THRESHOLD_BYTES {
            return Some(since);
        }
        // Each partition adds a different delay, so that their checkpoints do not coincide.
        let stagger = Duration::from_millis(u64::from(self.number) * 40);
        let every = match (client, self.machine.volatile()) {
            (true, true) => CHECKPOINT_EVERY_VOLATILE,
            (true, false) => limits().checkpoint_every,
            (false, _) => CHECKPOINT_EVERY_IDLE,
        };
        let regular = since + every + stagger;
        Some(self.sync_since.map_or(regular, |since| regular.min(since + SYNC_COALESCE)))
    }

    /// Whether there are too many unsaved changes to apply more before the running checkpoint ends.
    pub fn must_wait_for_checkpoint(&self) -> bool {
        self.store.is_frozen() && self.store.changed_bytes() >= MAX_CHANGED_BYTES
    }

    pub fn fork(&self) -> Result<Fork, StoreError> {
        Ok(Fork {
            rows: self.store.fork()?,
            epoch: self.machine.epoch(),
            next_offset: self.next_offset,
            last_hash: self
                .last
                .as_ref()
                .map(|(time, value)| last_record::fingerprint(*time, value))
                .or(self.last_hash),
            machine: self.machine.image(),
        })
    }

    /// Begins a checkpoint of everything applied. Returns `None` if nothing has changed or a checkpoint is in flight.
    pub fn begin_checkpoint(&mut self) -> Option<PendingCheckpoint> {
        if self.store.is_frozen() {
            return None;
        }
        self.changed.take()?;
        self.sync_since = None;
        if let Some(last) = self.last.take() {
            self.last_hash = Some(last_record::fingerprint(last.0, &last.1));
        }
        let boundary =
            CheckpointBoundary { partition: self.number, epoch: self.machine.epoch(), upto: self.next_offset };
        self.writing = Some((boundary, Instant::now()));
        let (last_hash, machine) = (self.last_hash, self.machine.image());
        Some(PendingCheckpoint { boundary, last_hash, machine, rows: self.store.freeze() })
    }

    /// Finishes a checkpoint. Returns the deferred replies that it covers, and the checkpoint's boundary. If it lacks
    /// uploads that it had to include (`with_uploads` is false), the replies are dropped and their clients retry.
    pub fn end_checkpoint(
        &mut self,
        written: WrittenCheckpoint,
        with_uploads: bool,
    ) -> (Vec<Effect>, Option<CheckpointBoundary>) {
        self.store.thaw(written);
        let boundary = self.writing.take().map(|(boundary, _)| boundary);
        self.checkpointed_offset = boundary.map_or(self.checkpointed_offset, |boundary| boundary.upto);
        let covered = self.deferred_replies.partition_point(|(offset, _)| *offset <= self.checkpointed_offset);
        let replies = self.deferred_replies.drain(..covered).map(|(_, reply)| reply);
        (replies.filter(|_| with_uploads).collect(), boundary)
    }

    /// When the checkpoint in flight began.
    pub fn writing_since(&self) -> Option<Instant> {
        self.writing.map(|(_, since)| since)
    }

    /// Schedules a regular checkpoint even if no record has changed the partition.
    pub fn schedule_checkpoint(&mut self, now: Instant) {
        self.changed.get_or_insert((now, false));
    }
}
