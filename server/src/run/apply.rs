//! The apply loop: applies each request partition's records in order and sends the replies.
//!
//! * For low latency, the consumer thread applies a record and queues its reply before it reads the next. It waits for
//!   a checkpoint only if unsaved changes reach their limit (`Partition::must_wait_for_checkpoint`).
//! * A second thread, [`control_loop`], handles timers, finished checkpoints and queries. One lock serialises the two
//!   threads' access to the state.
//! * A starting server first replays the existing log. It then *opens* its run by appending a record to every
//!   partition. It is ready once those records are applied, the active server is known ([`Failover`]) and no
//!   [`upgrade`] is due.

mod accounts;
mod churn;
mod drain;
mod durability;
mod failover;
mod fitness;
mod history;
mod lock_report;
mod opening;
mod owner_copies;
pub(super) mod progress;
mod reclaim;
mod removed_users;
pub(super) mod reports;
mod revocations;
mod upgrade;

pub use failover::Failover;

use super::replies::ReplySender;
use super::{Halt, Lifecycle};
use crate::error::ServerError;
use crate::services::login::Attempts;
use crate::state::counters::{REPLIES, WORK};
use crate::state::own_records::{OwnRecords, QueuedRecord};
use crate::state::partition::{Partition, PendingCheckpoint};
use crate::state::query::Control;
use crate::state::sessions::Sessions;
use crate::state::traffic::Flow;
use crate::storage::data::DataDir;
use crate::storage::disk::metadata::{MetadataDisk, Unsaved};
use crate::storage::packs::Packs;
use kfs_base::mutex::lock;
use kfs_machine::effect::{Effect, NotApplied, Urgency};
use proto::frame::{HEADER_BYTES, Header, Kind};
use proto::log::{Appended, Consumer, LogError, Record, Sink, Topic};
use proto::message::{DiskSpace, Outcome, ServerRecord};
use proto::planted::{Bug, planted};
use proto::{Epoch, Position, ServerId, SessionId, task};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

/// The pause before retrying a failed append of the record that opens this server run.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(500);

const TICK_EVERY: Duration = Duration::from_millis(500);

/// The tick interval once the disk is full. Writes are accepted until a tick has told the state machine.
const URGENT_TICK_EVERY: Duration = Duration::from_millis(10);

/// A tick that is not applied within this time counts as lost.
const TICK_LOST_AFTER: Duration = Duration::from_secs(5);

/// A decision of partition 0 is resent if its target partition has not applied it within this time.
const DELIVERY_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Skipped records are logged at most this often.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// How long a clean stop waits for the last reply to be sent.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The apply loop's partitions, state and connections to the rest of the server.
pub struct Apply {
    pub partitions: Vec<Partition>,
    pub checkpoints: mpsc::UnboundedSender<PendingCheckpoint>,
    pub own: Arc<OwnRecords>,
    pub replies: ReplySender,
    pub packs: Arc<Packs>,
    pub metadata_disk: MetadataDisk,
    pub sessions: Arc<Sessions>,
    pub attempts: Arc<Attempts>,
    pub lifecycle: Arc<Lifecycle>,
    pub opening: Opening,
    pub failover: Failover,
    /// Blocking work runs on the caller's thread, as in the simulator.
    pub inline: bool,
    pub state: State,
}

/// The settings for the records that open this server run after the replay.
pub struct Opening {
    pub server: ServerId,
    /// The newest version of the machine that this server runs.
    pub supports: u32,
    /// Begin an epoch above every known one, whatever the partitions' state.
    pub new_epoch: bool,
    /// A new epoch must exceed this one, which may have begun without the state knowing it.
    pub begun: Option<Epoch>,
    /// The partitions of `chunks` whose records no longer match what was ingested.
    pub uploads_lost: BTreeSet<u32>,
    /// The new epoch starts from a backup or restore point.
    pub is_restore: bool,
    pub data: Arc<DataDir>,
    pub append_time: bool,
    pub volatile: bool,
    /// Sends the epoch to the background services once it is known, which starts ingest.
    pub epoch: Option<oneshot::Sender<Epoch>>,
}

/// The apply loop's local state, which is neither replicated nor checkpointed.
#[derive(Default)]
pub struct State {
    /// Decisions of partition 0, such as quota changes, that their target partition has not applied yet.
    deliveries: BTreeMap<Position, Delivery>,
    /// Whether the undelivered decisions have been loaded from the state machine since this server became active.
    deliveries_known: bool,
    revocations: revocations::Revocations,
    owner_copies: owner_copies::OwnerCopies,
    removed_users: removed_users::RemovedUsers,
    fitness: fitness::Fitness,
    low_disk: history::LowDisk,
    reclaimer: reclaim::Reclaimer,
    expiry_log: history::ExpiryLog,
    raise: Option<upgrade::Raise>,
    opening_sent: bool,
    /// Whether the servers' reported offsets have been checked against the log's end.
    compared: bool,
    /// Whether content is ingested, and downloads and logins are served.
    serving: bool,
    ready: bool,
    skipped: u64,
    skip_logged_at: Option<Instant>,
    /// Pending appends of the records that open this server run. A permanent failure stops the server.
    opening: Vec<(u32, Appended)>,
    /// The epoch in which this server run opens.
    opening_epoch: Epoch,
    /// The time until which [`control_loop`] sleeps.
    wakeup_at: Option<Instant>,
    /// By partition: the highest number among this server run's records that were read back.
    own_read: BTreeMap<u32, u64>,
    /// A clean stop has begun: no more heartbeats or ticks are sent.
    stopping: bool,
    /// The consumer's latest error since it last delivered a record.
    last_read_error: Option<LogError>,
    /// The error that stopped the consumer thread.
    failed: Option<ServerError>,
    /// Once set, no further record is applied.
    has_ended: bool,
}

/// A decision of partition 0 on its way to another partition.
struct Delivery {
    partition: u32,
    record: ServerRecord,
    sent: Instant,
    /// The record number of the latest attempt.
    number: u64,
}

/// The state that the consumer thread and the control thread share.
struct Shared {
    apply: Mutex<Apply>,
    /// Wakes the consumer thread when a checkpoint has finished or the apply loop has ended.
    checkpoint_done: Condvar,
    /// Wakes [`control_loop`] when work is due before its planned wakeup.
    wake: Notify,
}

/// Runs the apply loop until it is halted or fails. A clean stop writes checkpoints. `reports` is the sender of
/// `control`, for the loop's own tasks.
pub async fn run(
    mut apply: Apply,
    consumer: Consumer,
    mut control: mpsc::Receiver<Control>,
    reports: mpsc::Sender<Control>,
    mut halted: watch::Receiver<Halt>,
) -> Result<(), ServerError> {
    apply.register_sessions();
    apply.failover.ingested = apply.packs.ingested()?;
    let shared = Arc::new(Shared { apply: Mutex::new(apply), checkpoint_done: Condvar::new(), wake: Notify::new() });
    let reading = consumer.hand_to("kfs-apply", RecordSink(shared.clone()))?;
    let ended = match control_loop(&shared, &mut control, &reports, &mut halted).await {
        Ok(Halt::Clean) => drain::drain(&shared, &mut control).await.map(|()| Halt::Clean),
        ended => ended,
    };
    shared.lock().state.has_ended = true;
    shared.checkpoint_done.notify_all();
    reading.end();
    // A record that failed during the stop may be half applied, and must not reach a checkpoint.
    let ended = match ended {
        Ok(Halt::Clean) => shared.lock().state.failed.take().map_or(Ok(Halt::Clean), Err),
        ended => ended,
    };
    match ended {
        Ok(Halt::Clean) => finish(&shared, &mut control).await,
        Ok(_) => Ok(()),
        Err(error @ (ServerError::LogChanged { .. } | ServerError::RecordsGone { .. }))
            if !planted(Bug::LostLogUnsaved) =>
        {
            // Kafka has lost records, so this server's memory may hold the only copy of their changes.
            if let Err(unsaved) = checkpoint_all(&shared, &mut control).await {
                tracing::error!("{unsaved}; changes applied since the last checkpoint are lost");
            }
            Err(error)
        }
        Err(error) => Err(error),
    }
}

/// Handles timers and control messages until the server is halted.
async fn control_loop(
    shared: &Shared,
    control: &mut mpsc::Receiver<Control>,
    reports: &mpsc::Sender<Control>,
    halted: &mut watch::Receiver<Halt>,
) -> Result<Halt, ServerError> {
    loop {
        let (due, opening) = {
            let mut apply = shared.lock();
            if let Some(error) = apply.state.failed.take() {
                return Err(error);
            }
            let due = apply.run_due_work(Instant::now())?;
            apply.state.wakeup_at = Some(due);
            (due, std::mem::take(&mut apply.state.opening))
        };
        for (partition, appended) in opening {
            let reports = reports.clone();
            task::spawn(async move {
                let report = match appended.await {
                    Ok(_) => return,
                    // Kafka may have stored the record anyway. The retry does nothing if it is applied by then.
                    Err(LogError::NotAppended { .. } | LogError::Unreachable { .. }) => {
                        tokio::time::sleep(OPEN_RETRY_DELAY).await;
                        Control::RetryOpen(partition)
                    }
                    Err(error) => Control::Failed(error.into()),
                };
                // The receiver is gone if the apply loop has ended.
                let _ = reports.send(report).await;
            });
        }
        tokio::select! {
            biased;
            halt = wait_halt(halted) => return Ok(halt),
            control = control.recv() => match control {
                Some(control) => shared.control(control)?,
                None => return Ok(Halt::Now),
            },
            () = shared.wake.notified() => {}
            () = tokio::time::sleep_until(due) => {}
        }
    }
}

/// Finishes a clean stop: checkpoints everything applied, and sends the replies that waited for that.
async fn finish(shared: &Shared, control: &mut mpsc::Receiver<Control>) -> Result<(), ServerError> {
    shared.lock().publish_epoch_at_shutdown();
    checkpoint_all(shared, control).await?;
    shared.lock().end_epoch()?;
    let latest = shared.lock().replies.latest();
    if let Some(latest) = latest {
        // A stopping server can do nothing about a failed reply.
        let _ = tokio::time::timeout(LAST_REPLY_TIMEOUT, latest).await;
    }
    Ok(())
}

/// Checkpoints all changed partitions and waits until they are durable.
async fn checkpoint_all(shared: &Shared, control: &mut mpsc::Receiver<Control>) -> Result<(), ServerError> {
    while shared.lock().checkpoint_all() {
        match control.recv().await {
            // A lost log makes other tasks fail too. That must not prevent saving the applied changes.
            Some(Control::Failed(error)) => tracing::warn!("{error}"),
            Some(control) => shared.control(control)?,
            None => break,
        }
    }
    Ok(())
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Apply> {
        // A poisoned lock means that applying a record has panicked, so pass the panic on.
        self.apply.lock().expect("applying the log has panicked")
    }

    fn control(&self, control: Control) -> Result<(), ServerError> {
        self.lock().control(control)?;
        self.checkpoint_done.notify_all();
        Ok(())
    }
}

/// Applies records on the thread that reads them.
struct RecordSink(Arc<Shared>);

impl RecordSink {
    fn step(&self, apply: &mut Apply, step: impl FnOnce(&mut Apply) -> Result<(), ServerError>) -> ControlFlow<()> {
        match step(apply) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                apply.state.failed.get_or_insert(error);
                self.0.wake.notify_one();
                ControlFlow::Break(())
            }
        }
    }
}

impl Sink for RecordSink {
    fn take(&mut self, item: Result<Record, LogError>) -> ControlFlow<()> {
        let mut apply = self.0.lock();
        while apply.must_wait_for_checkpoint() && !apply.state.has_ended {
            apply = self.0.checkpoint_done.wait(apply).expect("applying the log has panicked");
        }
        if apply.state.has_ended {
            return ControlFlow::Break(());
        }
        self.step(&mut apply, |apply| apply.on_consumed(item, Instant::now()))
    }

    fn rest(&mut self) -> ControlFlow<()> {
        let mut apply = self.0.lock();
        self.step(&mut apply, |apply| {
            let due = apply.run_due_work(Instant::now())?;
            if apply.state.wakeup_at.is_some_and(|wakeup_at| due < wakeup_at) || !apply.state.opening.is_empty() {
                apply.state.wakeup_at = None;
                self.0.wake.notify_one();
            }
            Ok(())
        })
    }
}

impl Drop for RecordSink {
    fn drop(&mut self) {
        {
            // This may run while a panic unwinds, so accept a poisoned lock.
            let mut apply = lock(&self.0.apply);
            let State { has_ended, last_read_error, failed, .. } = &mut apply.state;
            if !*has_ended {
                // Stop the server. Otherwise its heartbeats would continue without a consumer, and delay the failover.
                let reason = last_read_error.take().map_or_else(|| "unknown reason".into(), |error| error.to_string());
                failed.get_or_insert(ServerError::ReadingEnded { reason });
            }
        }
        self.0.wake.notify_one();
    }
}

impl Apply {
    /// Runs the timed work that is due, while no record is waiting. Returns the next deadline.
    fn run_due_work(&mut self, now: Instant) -> Result<Instant, ServerError> {
        self.open_when_caught_up()?;
        self.publish_epoch();
        self.stop_if_disk_hangs(now)?;
        // Stop as soon as the pack writer has failed. Otherwise this server would look healthy until its next
        // checkpoint.
        self.packs.failure()?;
        if self.metadata_disk.is_measurement_due(now) {
            self.metadata_disk.ensure_undamaged()?;
            self.state.reclaimer.run_if_due(&mut self.partitions, &mut self.metadata_disk, &self.packs, now)?;
            self.measure_disk(now);
            // Simulated disks have no size.
            if self.may_append() && !self.inline {
                self.state.reclaimer.announce(&mut self.partitions, self.metadata_disk.is_exhausted(), &self.own, now);
            }
        }
        self.begin_checkpoints(|partition| partition.checkpoint_due().is_some_and(|due| due <= now));
        let due = self.send_due_records(now);
        Ok(self.replies.flush_if_due(now).map_or(due, |flush_at| flush_at.min(due)))
    }

    /// Whether this server is active, and has not sent its last record.
    pub(super) fn may_append(&self) -> bool {
        self.failover.is_active() && !self.state.stopping
    }

    fn measure_disk(&mut self, now: Instant) {
        let row_bytes = self.partitions.iter().map(|partition| partition.store.changed_bytes() as u64).sum();
        self.metadata_disk.measure(Unsaved { row_bytes, content_bytes: self.packs.buffered_bytes() as u64 }, now);
    }

    /// Stops the server if its disk hangs and a standby can replace it. Downloads would otherwise block while
    /// heartbeats continue.
    fn stop_if_disk_hangs(&self, now: Instant) -> Result<(), ServerError> {
        let Some(waited) = self.packs.hangs_for(now).filter(|_| self.failover.can_be_replaced()) else {
            return Ok(());
        };
        let error = ServerError::DiskHangs { seconds: waited.as_secs() };
        // Log now, because the process cannot exit until the hung I/O returns.
        tracing::error!("{error}");
        Err(error)
    }

    fn on_consumed(&mut self, item: Result<Record, LogError>, now: Instant) -> Result<(), ServerError> {
        match item {
            Ok(record) => {
                if self.state.last_read_error.take().is_some() {
                    tracing::info!("Kafka is reachable again; resuming");
                }
                let _timer = WORK.start("apply");
                let done = self.apply_record(record, now);
                self.replies.end_record(*done.as_ref().unwrap_or(&Urgency::Awaited), now);
                done.map(drop)
            }
            Err(error @ LogError::OutOfRange { .. }) => Err(ServerError::from_consumer_error(Topic::Requests, error)),
            // The consumer retries by itself. If it ends instead, dropping the sink reports this error.
            Err(error) => {
                // Log only new errors, because some repeat several times a second.
                let known = self.state.last_read_error.replace(error.clone());
                if known.is_none_or(|known| known.to_string() != error.to_string()) {
                    tracing::warn!("{error}; waiting for Kafka");
                }
                Ok(())
            }
        }
    }

    /// Whether any partition has too many unsaved changes to continue before its running checkpoint ends.
    fn must_wait_for_checkpoint(&self) -> bool {
        self.partitions.iter().any(Partition::must_wait_for_checkpoint)
    }

    fn apply_record(&mut self, record: Record, now: Instant) -> Result<Urgency, ServerError> {
        // The first frame's header is enough, because servers write one frame per record.
        let header = record.value.first_chunk::<HEADER_BYTES>().and_then(|bytes| Header::decode(bytes).ok());
        let by_server = header.as_ref().is_some_and(|header| header.kind == Kind::Server);
        let own = header.filter(|header| by_server && header.sender == self.own.run_id().0);
        if own.is_some() && self.opening.append_time && record.append_time_ms == 0 {
            // Only this run's records are checked, because the topic may have been fixed since older ones were written.
            return Err(ServerError::NoAppendTime { topic: Topic::Requests.suffix() });
        }
        if let Some(header) = &own {
            let read = self.state.own_read.entry(record.partition).or_default();
            *read = header.number.max(*read);
        }
        if record.partition == 0 && record.offset >= self.partitions[0].existing_end {
            self.compare_with_servers()?;
        }
        let partition = &mut self.partitions[record.partition as usize];
        if partition.is_log_replaced && !partition.opened && own.is_none() {
            // The new epoch starts from this server's state, so skip what others still write in the old epoch.
            partition.skip(&record, now);
            return Ok(Urgency::Awaited);
        }
        let applied = match partition.apply(&record, now, !by_server) {
            // This epoch record is from an interrupted attempt of this same server.
            Err(ServerError::NotApplied(NotApplied::OtherState { by, .. } | NotApplied::Unproven { by, .. }))
                if self.opening.new_epoch && by == self.opening.server =>
            {
                partition.skip(&record, now);
                return Ok(Urgency::Awaited);
            }
            applied => applied?,
        };
        let Some(mut applied) = applied else { return Ok(Urgency::Awaited) };
        if by_server && self.state.ready && applied.skipped == Some(kfs_machine::effect::NOT_AUTHENTIC) {
            self.state.fitness.note_foreign_record(now);
        }
        let traffic = &self.sessions.traffic;
        durability::add_reports(partition, &self.packs, traffic, &record.value, &mut applied, now)?;
        if let Some(header) = header.as_ref().filter(|header| header.kind == Kind::Request && applied.skipped.is_none())
        {
            traffic.add(SessionId(header.sender), Flow::Up, record.value.len(), now);
        }

        let epoch = partition.machine.epoch();
        if self.state.opening_sent && epoch > self.own.epoch(record.partition) {
            return Err(ServerError::EpochOver { epoch });
        }
        self.failover.applied(record.partition, partition.next_offset, partition.machine.state_hash())?;
        if header.as_ref().is_some_and(|header| header.kind == Kind::Open) {
            self.failover.note_activity(now);
        }
        self.handle_notices(record.partition, &mut applied.effects, now)?;
        for effect in applied.effects {
            self.handle_effect(record.partition, record.offset, epoch, effect, now)?;
        }
        match (own, applied.skipped) {
            (Some(header), None) => self.own_record_applied(record.partition, header.number, now),
            (Some(header), Some(reason)) => self.own_record_skipped(record.partition, header.number, reason)?,
            (None, _) => {}
        }
        if let Some(reason) = applied.skipped {
            self.log_skipped(&record, reason, now);
        }
        Ok(applied.urgency)
    }

    /// Carries out one effect of the record at `offset`.
    fn handle_effect(
        &mut self,
        partition: u32,
        offset: u64,
        epoch: Epoch,
        effect: Effect,
        now: Instant,
    ) -> Result<(), ServerError> {
        match effect {
            // Effects on stored data and sessions run on standbys too.
            Effect::Keep { name, content } => {
                self.packs.keep(name, content)?;
                self.packs.notice_full_disk();
            }
            Effect::Unreferenced { name } => self.packs.freed(partition, name),
            Effect::SessionOpened { to } => self.sessions.opened(partition, to),
            Effect::SessionOver { session } => self.sessions.ended(partition, session),
            Effect::Heartbeat { server, incarnation, number, answers, ends } => {
                self.on_heartbeat(server, incarnation, number, (answers, ends), now)?;
            }
            Effect::Deregistered { server } => self.deregistered(server),
            Effect::Deliver { partition, decision, record } => self.deliver(partition, decision, record, now),
            Effect::Decision { attempt, verdict } => {
                self.failover.note_activity(now);
                self.attempts.decided(attempt, verdict);
            }
            Effect::Admin { .. } => {
                self.failover.note_activity(now);
                self.send_or_buffer(partition, offset, epoch, effect, now);
            }
            Effect::Answer { .. } | Effect::Push { .. } | Effect::SessionEnded { .. } => {
                self.send_or_buffer(partition, offset, epoch, effect, now);
            }
        }
        Ok(())
    }

    /// Sends a reply or notification. Ignores all other effects.
    fn send_effect(&mut self, epoch: Epoch, effect: Effect) {
        match effect {
            Effect::Answer { to, number, request, mut answer, payload, .. } => {
                // Free space differs between servers, so the state machine cannot report it.
                if let Ok(Outcome::Statfs { bytes_total, bytes_used, .. }) = &mut answer.result
                    && let Some(usable) = self.packs.usable_bytes()
                {
                    *bytes_total = bytes_used.saturating_add(usable).min(*bytes_total);
                }
                let payload = self.packs.add_spare_bytes(&answer, payload);
                match answer.result {
                    Ok(_) => REPLIES.add("Ok", 1),
                    Err(refusal) => REPLIES.add_variant(refusal),
                }
                let bytes = self.replies.reply(epoch, &to, number, request, &answer, &payload);
                self.sessions.traffic.add(to.session, Flow::Down, bytes, Instant::now());
            }
            Effect::Push { to, number, body } => self.replies.notify(epoch, &to, number, &body),
            Effect::SessionEnded { session, replies_partition, number, request, at } => {
                self.replies.session_ended(session, replies_partition, number, request, at);
            }
            Effect::Admin { to, replies_partition, number, request, answer } => {
                self.replies.admin(epoch, to, replies_partition, number, request, &answer);
            }
            Effect::Keep { .. }
            | Effect::Unreferenced { .. }
            | Effect::Decision { .. }
            | Effect::Deliver { .. }
            | Effect::SessionOpened { .. }
            | Effect::SessionOver { .. }
            | Effect::Heartbeat { .. }
            | Effect::Deregistered { .. } => {}
        }
    }

    fn own_record_applied(&mut self, partition: u32, number: u64, now: Instant) {
        let at = &mut self.partitions[partition as usize];
        if number == 0 {
            at.opened = true;
            // A new epoch must be durable before any position or chunk name uses it.
            at.checkpoint_soon(now);
        }
        if at.tick_in_flight == Some(number) {
            at.tick_in_flight = None;
        }
        let is_delivered =
            |(_, delivery): &(&Position, &Delivery)| delivery.partition == partition && delivery.number == number;
        if let Some(decision) = self.state.deliveries.iter().find(is_delivered).map(|(decision, _)| *decision) {
            self.state.deliveries.remove(&decision);
            drop(self.own.append(0, ServerRecord::Landed { decision }));
        }
        if number == 0 {
            self.join_election_when_open(now);
        }
    }

    fn deliver(&mut self, partition: u32, decision: Position, record: ServerRecord, now: Instant) {
        // A standby loads the undelivered decisions when it becomes active.
        if self.failover.is_active() && !self.state.deliveries.contains_key(&decision) {
            let QueuedRecord { number, .. } = self.own.append(partition, record.clone());
            self.state.deliveries.insert(decision, Delivery { partition, record, sent: now, number });
        }
    }

    fn log_skipped(&mut self, record: &Record, reason: &str, now: Instant) {
        self.state.skipped += 1;
        if self.state.skip_logged_at.is_none_or(|told| now.duration_since(told) >= WARN_EVERY) {
            self.state.skip_logged_at = Some(now);
            let hash = blake3::hash(&record.value).to_hex();
            tracing::warn!(
                "skipped the record at {}/{}@{} (BLAKE3 {}): {reason}; {} skipped since the start",
                Topic::Requests.suffix(),
                record.partition,
                record.offset,
                &hash[..16],
                self.state.skipped,
            );
        }
    }

    fn register_sessions(&self) {
        for partition in &self.partitions {
            for peer in partition.machine.sessions() {
                self.sessions.opened(partition.number, peer);
            }
        }
    }

    /// Appends the heartbeats, ticks, deliveries and other server records that are due. Returns the next deadline.
    fn send_due_records(&mut self, now: Instant) -> Instant {
        let mut next = now + Duration::from_secs(60);
        if self.state.stopping {
            return next;
        }
        next = self.poll_failover(now).map_or(next, |look| next.min(look));
        next = self.raise_version(now).map_or(next, |due| next.min(due));
        self.announce_if_ready();
        let (is_active, disk) = (self.failover.is_active(), self.packs.disk_room());
        let (is_bucket_unwritable, has_standby) =
            (self.packs.is_bucket_unwritable(now), self.failover.can_be_replaced());
        for partition in &mut self.partitions {
            // If the bucket is unwritable, try a failover before refusing writes.
            let lacks_bucket = is_bucket_unwritable && (!has_standby || partition.machine.is_disk_full());
            let refuses_writes = lacks_bucket || self.metadata_disk.is_full();
            let disk = if refuses_writes { DiskSpace::Full } else { disk };
            next = partition.checkpoint_due().map_or(next, |due| next.min(due));
            let is_urgent = disk == DiskSpace::Full && !partition.machine.is_disk_full();
            let interval = if is_urgent { URGENT_TICK_EVERY } else { TICK_EVERY };
            if !is_active || !(is_urgent || partition.needs_ticks(disk)) {
                // The next tick must not count the time in which no ticks were needed.
                partition.ticked = None;
                continue;
            }
            let due = partition.ticked.map_or(now, |ticked| {
                ticked + if partition.tick_in_flight.is_some() { TICK_LOST_AFTER } else { interval }
            });
            if due > now {
                next = next.min(due);
                continue;
            }
            let elapsed_ms = partition.ticked.map_or(0, |ticked| now.duration_since(ticked).as_millis() as u64);
            let QueuedRecord { number, .. } =
                self.own.append(partition.number, ServerRecord::Tick { elapsed_ms, disk });
            partition.ticked = Some(now);
            partition.tick_in_flight = Some(number);
            next = next.min(now + interval);
        }

        for delivery in self.state.deliveries.values_mut() {
            if now.duration_since(delivery.sent) >= DELIVERY_RETRY_DELAY {
                delivery.number = self.own.append(delivery.partition, delivery.record.clone()).number;
                delivery.sent = now;
            }
            next = next.min(delivery.sent + DELIVERY_RETRY_DELAY);
        }
        if is_active && let Some(due) = self.state.revocations.deliver(&mut self.partitions, &self.own, now) {
            next = next.min(due);
        }
        if is_active && let Some(due) = self.state.owner_copies.update(&mut self.partitions, &self.own, now) {
            next = next.min(due);
        }
        if is_active && let Some(due) = self.state.removed_users.erase(&mut self.partitions, &self.own, now) {
            next = next.min(due);
        }
        if is_active && self.state.ready && !disk.is_enough() && self.state.fitness.may_thin() {
            next = next.min(self.state.low_disk.shrink(&mut self.partitions, &self.own, &self.packs, now));
        } else {
            self.state.low_disk.rest();
        }
        self.state.expiry_log.write_if_due(now);
        // Deliver the decisions that were pending when this server became active.
        if is_active && !self.state.deliveries_known {
            self.state.deliveries_known = true;
            let zero = &mut self.partitions[0];
            for effect in zero.machine.deliveries(&mut zero.store) {
                if let Effect::Deliver { partition, decision, record } = effect {
                    self.deliver(partition, decision, record, now);
                }
            }
        }
        next
    }

    fn begin_checkpoints(&mut self, wanted: impl Fn(&Partition) -> bool) {
        if self.partitions.iter().any(&wanted) {
            self.measure_disk(Instant::now());
        }
        for partition in self.partitions.iter_mut().filter(|partition| wanted(partition)) {
            if let Some(begun) = partition.begin_checkpoint() {
                self.packs.cut(begun.boundary, |name| partition.machine.is_waiting(name.position()));
                // The checkpoint writer ends only with the apply loop, or after an error that stops it.
                let _ = self.checkpoints.send(begun);
            }
        }
    }

    fn control(&mut self, control: Control) -> Result<(), ServerError> {
        match control {
            Control::Checkpointed { partition, written, with_uploads } => {
                let partition = &mut self.partitions[partition as usize];
                let epoch = partition.machine.epoch();
                let (replies, boundary) = partition.end_checkpoint(written?, with_uploads);
                for answer in replies {
                    self.send_effect(epoch, answer);
                }
                self.replies.flush();
                // The checkpoint has flushed the packs, so the durable ingest positions have advanced.
                self.failover.ingested = self.packs.ingested()?;
                let now = Instant::now();
                if let Some(boundary) = boundary {
                    self.packs.covered(boundary, now);
                }
                self.join_election_when_open(now);
            }
            Control::Failed(error) => return Err(error),
            Control::RetryOpen(partition) => self.open_partition(partition),
            Control::Serving => {
                self.state.serving = true;
                self.join_election_when_open(Instant::now());
            }
            Control::Query(query) => self.handle_query(query)?,
        }
        Ok(())
    }

    /// Marks a newly started epoch as complete. All partitions must be checkpointed.
    fn end_epoch(&self) -> Result<(), ServerError> {
        if self.opening.new_epoch && self.state.ready {
            self.opening.data.end_epoch()?;
        }
        Ok(())
    }

    /// Begins a checkpoint in each changed partition. Returns whether any checkpoint is in flight.
    fn checkpoint_all(&mut self) -> bool {
        self.begin_checkpoints(|_| true);
        self.partitions.iter().any(|partition| partition.store.is_frozen())
    }
}

async fn wait_halt(halted: &mut watch::Receiver<Halt>) -> Halt {
    // An error means that the `Server` was dropped.
    halted.wait_for(|halt| *halt != Halt::No).await.map_or(Halt::Now, |halt| *halt)
}
