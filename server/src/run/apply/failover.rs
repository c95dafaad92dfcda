//! Connects the apply loop to the election in `crate::state::replica`. It sends and handles heartbeats, and lets only the
//! active server reply, tick, deliver decisions and trim.
//!
//! * A standby buffers its replies. It sends them at the record that makes it active, before any later reply.
//! * A heartbeat reports replies as sent only up to the offsets at the previous heartbeat, which gives Kafka a full
//!   interval to acknowledge them.

use super::Apply;
use crate::error::ServerError;
use crate::services::download::Balancer;
use crate::state::health::{Health, explain};
use crate::state::partition::Partition;
use crate::state::replica::hashes::{HashMismatch, Hashes};
use crate::state::replica::reply_buffer::ReplyBuffer;
use crate::state::replica::upkeep::{ClusterState, DueTasks, Upkeep};
use crate::state::replica::{AppliedHeartbeat, Replica, ReplicaTiming, RoleChange};
use crate::storage::packs::IngestPosition;
use kfs_machine::Problem;
use kfs_machine::Registered;
use kfs_machine::effect::Effect;
use proto::log::{REQUEST_PARTITIONS, Topic};
use proto::message::{Heartbeat, Progress, ServerBody, ServerRecord};
use proto::planted::{Bug, planted};
use proto::{Epoch, RunId, ServerId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Heartbeats omit unchanged partitions. One can be lost, so all partitions are reported at least this often.
const FULL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The apply loop's state for heartbeats and failover.
pub struct Failover {
    server: ServerId,
    rules: ReplicaTiming,
    /// The origin of the millisecond times that [`Replica`] gets.
    began: Instant,
    /// `None` until this server run is open in all partitions.
    replica: Option<Replica>,
    reply_buffer: ReplyBuffer<(Epoch, Effect)>,
    hashes: Hashes,
    upkeep: Upkeep,
    /// By partition: the offset before which some server has sent all replies.
    replied_to: Vec<u64>,
    /// By partition: the offset up to which replies were sent at the last heartbeat. `None` if this server was not
    /// active then.
    replied_at_last_heartbeat: Option<Vec<u64>>,
    reported: Vec<Option<Progress>>,
    last_full_heartbeat: Option<Instant>,
    /// How much of `chunks` is on disk.
    pub ingested: BTreeMap<u32, IngestPosition>,
    trimming: Arc<AtomicBool>,
    /// Tells the login and download tasks whether this server is active.
    active_sender: watch::Sender<bool>,
    health: Arc<Health>,
    balancer: Arc<Balancer>,
}

impl Failover {
    pub fn new(
        server: ServerId,
        rules: ReplicaTiming,
        active_sender: watch::Sender<bool>,
        health: Arc<Health>,
        balancer: Arc<Balancer>,
    ) -> Failover {
        Failover {
            server,
            rules,
            began: Instant::now(),
            replica: None,
            reply_buffer: ReplyBuffer::default(),
            hashes: Hashes::default(),
            upkeep: Upkeep::default(),
            replied_to: vec![0; REQUEST_PARTITIONS as usize],
            replied_at_last_heartbeat: None,
            reported: vec![None; REQUEST_PARTITIONS as usize],
            last_full_heartbeat: None,
            ingested: BTreeMap::new(),
            trimming: Arc::default(),
            active_sender,
            health,
            balancer,
        }
    }

    fn ms(&self, now: Instant) -> u64 {
        now.duration_since(self.began).as_millis() as u64
    }

    /// See [`Replica::can_be_replaced`].
    pub fn can_be_replaced(&self) -> bool {
        self.replica.as_ref().is_some_and(Replica::can_be_replaced)
    }

    pub fn is_active(&self) -> bool {
        self.replica.as_ref().is_some_and(Replica::is_answering)
    }

    /// Records a request, which makes heartbeats frequent for a while.
    pub fn note_activity(&mut self, now: Instant) {
        let ms = self.ms(now);
        if let Some(replica) = &mut self.replica {
            replica.active(ms);
        }
    }

    /// Records a partition's state hash at offset `next`. Fails if the active server reported a different one.
    pub fn applied(&mut self, partition: u32, next: u64, hash: [u8; 32]) -> Result<(), ServerError> {
        self.hashes.applied(partition, next, hash).map_err(|mismatch| self.mismatch(mismatch, None))
    }

    fn mismatch(&self, mismatch: HashMismatch, by: Option<ServerId>) -> ServerError {
        let HashMismatch { partition, at, here, there } = mismatch;
        let by = by.or_else(|| self.replica.as_ref()?.answering_other()).unwrap_or_default();
        ServerError::Differs { partition, at, here, there, by }
    }

    /// Records how far a heartbeat reports replies as sent, and drops those from the reply buffer.
    fn note_replied_offsets(&mut self, progress: &BTreeMap<u32, Progress>) {
        for (partition, progress) in progress {
            let known = &mut self.replied_to[*partition as usize];
            *known = (*known).max(progress.answered);
            self.reply_buffer.answered(*partition, *known);
        }
    }

    fn heartbeat(
        &mut self,
        partitions: &[Partition],
        servers: &BTreeMap<ServerId, Registered>,
        (answers, ends): (bool, bool),
        now: Instant,
    ) -> Heartbeat {
        if self.is_active() {
            let applied = partitions.iter().map(Partition::replied_to).collect();
            if let Some(replied_at_last_heartbeat) = self.replied_at_last_heartbeat.replace(applied) {
                self.replied_to = replied_at_last_heartbeat;
            }
        } else {
            servers.values().for_each(|known| self.note_replied_offsets(&known.progress));
        }
        let is_full = self.last_full_heartbeat.is_none_or(|last| now.duration_since(last) >= FULL_HEARTBEAT_INTERVAL);
        if is_full {
            self.last_full_heartbeat = Some(now);
        }
        let mut report = Vec::new();
        for partition in partitions {
            let number = partition.number;
            let (hash_at, hash) = self.hashes.report(number);
            let ingested = self.ingested.get(&number).filter(|reached| reached.epoch == partition.machine.epoch());
            let progress = Progress {
                partition: number,
                applied: partition.next_offset,
                answered: self.replied_to[number as usize],
                checkpointed: partition.checkpointed_offset(),
                ingested: ingested.map_or(0, |reached| reached.next_offset),
                hash_at,
                hash,
                agreed: self.hashes.agreed(number),
                activity: partition.machine.activity(),
            };
            let before = self.reported[number as usize].replace(progress.clone());
            if is_full || before.as_ref() != Some(&progress) {
                report.push(progress);
            }
        }
        Heartbeat { answers, ends, partitions: report }
    }
}

impl Apply {
    /// Sends a reply or notification of the record at `offset`, or buffers it on a standby.
    pub(super) fn send_or_buffer(&mut self, partition: u32, offset: u64, epoch: Epoch, effect: Effect, now: Instant) {
        if self.failover.is_active() {
            self.send_when_durable(partition, epoch, effect, now);
        } else {
            self.failover.reply_buffer.keep(partition, offset, effect.weight(), (epoch, effect));
        }
    }

    fn send_when_durable(&mut self, partition: u32, epoch: Epoch, effect: Effect, now: Instant) {
        let waits = match &effect {
            Effect::Answer { after_checkpoint, .. } => after_checkpoint.is_some() || self.lacks_content(partition),
            // On a volatile log, a new user must be durable before the reply. A user who is added again after a crash
            // gets other keys, and could not decrypt the earlier files.
            Effect::Admin { .. } => self.opening.volatile,
            _ => false,
        };
        if waits {
            self.partitions[partition as usize].await_checkpoint(effect, now);
        } else {
            self.send_effect(epoch, effect);
        }
    }

    /// Whether referenced chunks are still only in a volatile log. Replies wait then, because a reply lets its client
    /// upload more.
    fn lacks_content(&self, partition: u32) -> bool {
        let (epoch, next_offset) = self.partitions[partition as usize].machine.quoted();
        self.opening.volatile && next_offset > 0 && !self.packs.has_ingested(partition, epoch, next_offset)
    }

    /// Joins the election once this server run is open in every partition.
    ///
    /// A new epoch must be checkpointed first, so that no reply uses an epoch that a restart would forget. Ingest must
    /// be running, because replies let clients upload more and the embedded broker drops old records.
    pub(super) fn join_election_when_open(&mut self, now: Instant) {
        let is_open = self.partitions.iter().all(|partition| partition.opened && partition.can_restart_on_this_log());
        if !is_open || !self.state.serving || self.failover.replica.is_some() {
            return;
        }
        let failover = &mut self.failover;
        let servers = self.partitions[0].machine.servers();
        let (ms, incarnation) = (failover.ms(now), self.own.run_id());
        failover.replica = Some(Replica::new(failover.server, incarnation, failover.rules, servers, ms));
    }

    /// Handles an applied heartbeat, which may be this server's own.
    pub(super) fn on_heartbeat(
        &mut self,
        server: ServerId,
        incarnation: RunId,
        number: u64,
        (answers, ends): (bool, bool),
        now: Instant,
    ) -> Result<(), ServerError> {
        if self.failover.replica.is_some() {
            self.update_fitness(self.failover.ms(now))?;
        }
        let known = self.partitions[0].machine.servers().get(&server);
        let failover = &mut self.failover;
        let ms = failover.ms(now);
        if answers && let Some(known) = known {
            failover.note_replied_offsets(&known.progress);
            // Heartbeats from before this run opened may use the offsets of an earlier epoch. Skipping them misses
            // nothing, because state hashes are chained.
            if self.partitions[0].opened && server != failover.server && !failover.is_active() {
                for progress in known.progress.values() {
                    let comparison = failover.hashes.told(progress.partition, progress.hash_at, progress.hash);
                    comparison.map_err(|mismatch| failover.mismatch(mismatch, Some(server)))?;
                }
            }
        }
        let Some(replica) = failover.replica.as_mut().filter(|_| !self.state.stopping) else { return Ok(()) };
        let own = self.partitions[0].machine.servers().get(&failover.server);
        let [there, mut here] = [known, own].map(|report| report.map(Registered::applied).unwrap_or_default());
        here[0] = Some(self.partitions[0].next_offset);
        let change = replica.heard(ms, AppliedHeartbeat { server, incarnation, number, answers, there, here });
        if ends {
            replica.ended(server);
        }
        if server != failover.server {
            failover.balancer.heartbeat(server, replica.is_current_standby(server), now);
        }
        match change {
            Some(RoleChange::Begin) => self.become_active(now),
            Some(RoleChange::End { to }) => {
                tracing::info!("the server {to} is now active");
                self.become_standby();
            }
            None if incarnation == self.own.run_id() => self.resign_if_impaired(now),
            None => {}
        }
        self.announce_if_ready();
        Ok(())
    }

    pub(super) fn announce_if_ready(&mut self) {
        let is_settled = self.failover.replica.as_ref().is_some_and(Replica::is_settled);
        if !self.state.ready && is_settled && self.settled_version().is_some() {
            self.state.ready = true;
            self.lifecycle.ready();
        }
    }

    pub(super) fn deregistered(&mut self, server: ServerId) {
        if server == self.failover.server {
            tracing::warn!("this server was deregistered; its next heartbeat registers it again");
        } else {
            tracing::info!("the server {server} was deregistered: the log is no longer retained for it");
        }
        if let Some(replica) = &mut self.failover.replica {
            replica.ended(server);
        }
    }

    fn become_active(&mut self, now: Instant) {
        let failover = &mut self.failover;
        let servers = self.partitions[0].machine.servers();
        servers.values().for_each(|known| failover.note_replied_offsets(&known.progress));
        failover.replied_at_last_heartbeat = None;
        tracing::info!(
            "this server is now active; resending {} buffered replies ({} were dropped from the buffer)",
            failover.reply_buffer.len(),
            failover.reply_buffer.dropped(),
        );
        while let Some((partition, (epoch, effect))) = self.failover.reply_buffer.pop() {
            if !planted(Bug::TakeoverSaysNothing) {
                self.send_when_durable(partition, epoch, effect, now);
            }
        }
        // Reload the undelivered decisions from the state machine.
        self.state.deliveries_known = false;
        self.failover.active_sender.send_replace(true);
    }

    /// Leaves the active role to a standby if this server is full, lags, or cannot use a topic or its bucket.
    fn resign_if_impaired(&mut self, now: Instant) {
        let condition = self.condition(now);
        let Some(replica) = self.failover.replica.as_mut().filter(|replica| replica.can_be_replaced()) else { return };
        let in_use = self.partitions.iter().filter(|partition| partition.machine.sessions().next().is_some());
        let fault = self.failover.health.check(in_use.map(|partition| partition.number).collect(), now);
        // A bucket outage also stops the consumer of `chunks`.
        let has_outage = self.packs.bucket().is_some_and(|bucket| bucket.has_outage());
        if self.packs.is_bucket_stalled(now) || (has_outage && fault.is_some()) {
            tracing::error!("this server cannot use its bucket and fails over to a standby; check the object store");
        } else if fault.is_some() && condition.has(Problem::DiskHangs) {
            let (description, fix) = explain(Problem::DiskHangs);
            tracing::error!("this server {description}, and fails over to a standby; {fix}");
        } else if let Some(fault) = fault {
            tracing::error!(
                "this server {fault} and fails over to a standby; check its ACLs and its broker connections"
            );
        } else if !condition.can_serve() && replica.can_be_replaced_by(|other| self.state.fitness.can_serve(other)) {
            let problem = if condition.has(Problem::Full) { Problem::Full } else { Problem::Lagging };
            let (description, fix) = explain(problem);
            tracing::error!("this server {description}, and fails over to a standby; {fix}");
        } else {
            return;
        }
        replica.resign();
        self.become_standby();
    }

    fn become_standby(&mut self) {
        self.failover.replied_at_last_heartbeat = None;
        self.failover.active_sender.send_replace(false);
        self.state.deliveries.clear();
        for partition in &mut self.partitions {
            (partition.ticked, partition.tick_in_flight) = (None, None);
        }
    }

    /// Sends a heartbeat if one is due, and runs the active server's upkeep. Returns when to poll again.
    pub(super) fn poll_failover(&mut self, now: Instant) -> Option<Instant> {
        let busy = self.partitions.iter().any(|partition| partition.machine.needs_ticks());
        let ms = self.failover.ms(now);
        let replica = self.failover.replica.as_mut()?;
        let poll = replica.look(ms, busy);
        if let Some(answers) = poll.heartbeat {
            // The other servers stop waiting for one whose heartbeat has `ends`.
            let ends = replica.has_resigned();
            self.send_heartbeat(answers, ends, now);
        }
        let mut next_ms = poll.next_ms;
        if self.failover.is_active() {
            self.run_upkeep(ms);
            next_ms = next_ms.min(self.failover.upkeep.due_ms(&self.failover.rules));
        }
        Some(self.failover.began + Duration::from_millis(next_ms))
    }

    fn send_heartbeat(&mut self, answers: bool, ends: bool, now: Instant) {
        // Send batched replies first, because the heartbeat counts them as sent.
        self.replies.flush();
        let servers = self.partitions[0].machine.servers();
        let heartbeat = self.failover.heartbeat(&self.partitions, servers, (answers, ends), now);
        let (body, report) = (ServerBody { record: ServerRecord::Heartbeat(heartbeat) }, self.condition(now).payload());
        let sent = self.own.append_with_payload(0, &body, &report);
        if let Some(replica) = &mut self.failover.replica {
            replica.sent(sent.number);
        }
    }

    /// Announces that this server is stopping, so that the failover needs no timeout.
    pub(super) fn send_final_heartbeat(&mut self) {
        self.state.stopping = true;
        if self.failover.replica.is_some() {
            self.send_heartbeat(false, true, Instant::now());
            self.failover.active_sender.send_replace(false);
        }
    }

    fn run_upkeep(&mut self, ms: u64) {
        let zero = &self.partitions[0].machine;
        let me = self.failover.server;
        let known = ClusterState {
            me,
            servers: zero.servers(),
            time_ms: zero.servers().get(&me).map_or(0, |own| own.heard_ms),
            trims: zero.append_time() && !zero.volatile() && !self.failover.trimming.load(Ordering::Acquire),
        };
        let DueTasks { trims, deregister, warn } = self.failover.upkeep.due(ms, &self.failover.rules, &known);
        for (server, left_ms) in warn {
            tracing::warn!(
                "the server {server} has no recent checkpoint, which prevents log trimming; start it, or run \
                 `kfs-server deregister {server}`; in {} min it will be deregistered and need a snapshot",
                left_ms / 60_000
            );
        }
        for server in deregister {
            tracing::warn!(
                "the server {server} has written no checkpoint for {} h; deregistering it; it needs `kfs-server \
                 bootstrap` to rejoin",
                self.failover.rules.deregister_after_ms / 3_600_000
            );
            drop(self.own.append(0, ServerRecord::Deregister { server }));
        }
        if !trims.is_empty() {
            self.trim(trims);
        }
    }

    /// Trims the log on a separate thread, because Kafka may be slow.
    fn trim(&self, trims: Vec<(Topic, u32, u64)>) {
        let (log, trimming) = (self.own.log(), self.failover.trimming.clone());
        trimming.store(true, Ordering::Release);
        let work = move || {
            for (topic, partition, before) in trims {
                match log.trim(topic, partition, before) {
                    Ok(()) => tracing::debug!("trimmed {}/{partition} before {before}", topic.suffix()),
                    Err(error) => tracing::warn!("cannot trim {}/{partition}: {error}", topic.suffix()),
                }
            }
            trimming.store(false, Ordering::Release);
        };
        if self.inline {
            work();
        } else if let Err(error) = std::thread::Builder::new().name("kfs-trim".into()).spawn(work) {
            self.failover.trimming.store(false, Ordering::Release);
            tracing::warn!("cannot trim the log: {error}");
        }
    }
}
