//! The simulated servers, each with its own data directory, disk and clock. Injects their faults and restarts them.

mod epoch;
mod stored;

use super::bus::{Bus, SimLog};
use super::cluster::{START_TIME_MS, server_config};
use super::disk::SimDisk;
use super::integrity::check_server;
use super::plan::{ACTIVE_SERVER, FaultKind, Forwarding, Plan};
use super::rng::Rng;
use super::template::{Template, scratch};
use epoch::{NewEpoch, StartAction};
use kfs_base::mutex::lock;
use kfs_machine::MACHINE_VERSION;
use proto::ServerId;
use proto::chunk::ChunkName;
use proto::clock::Clock;
use proto::log::{Log, LogError};
use proto::message::{DiskSpace, Quota, UserName};
use proto::simulation::Node;
use server::admin::{Admin, epoch_of};
use server::services::state_copy::receive::take;
use server::state::replica::ReplicaTiming;
use server::storage::data::{DataError, Identity};
use server::{ServerConfig, ServerError, Tasks};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use stored::{check_equal, is_of_version, read_state};

/// Virtual time within which one server must be active after the last fault.
const SETTLES_WITHIN: Duration = Duration::from_secs(20);

/// Virtual time within which every appended record reaches all servers.
const ARRIVES_WITHIN: Duration = Duration::from_secs(10);
/// A server that ended because of its disk is started again after this long.
const RESTART_DELAY_US: u64 = 1_000_000;

/// Virtual time within which the scrubber reads all packs and repairs damage.
const HEALS_WITHIN: Duration = Duration::from_secs(120);

/// The supervision interval while the simulation only waits.
const IDLE_POLL: Duration = Duration::from_secs(5);

/// Virtual time within which a state copy must succeed, including retries.
const BOOTSTRAPS_WITHIN: Duration = Duration::from_secs(300);

/// The delay before a failed state copy is retried.
const STATE_COPY_RETRY_US: u64 = 1_000_000;

/// A healthy server checkpoints within this time. The deregistration timeout counts from its last checkpoint.
const PROGRESSES_WITHIN_MS: u64 = 65_000;

/// The longest that a mid-write crash waits for a write. It exceeds the checkpoint interval.
const WRITES_WITHIN_MS: u64 = 6_000;

/// The timeout of administrator requests.
const ADMIN_WAIT: Duration = Duration::from_secs(10);

/// Wraps the log of the server with this number.
type Link = Box<dyn Fn(usize, Arc<dyn Log>) -> Arc<dyn Log> + Send + Sync>;

/// All servers of one run.
pub struct Servers {
    bus: Bus,
    rng: Rng,
    append_time: bool,
    rules: ReplicaTiming,
    forwarding: Forwarding,
    link: Link,
    /// The time of every clock at the start of the run.
    base_ms: i64,
    machines: Vec<Machine>,
    has_flipped: bool,
    /// A server may stop or die before it has an upload on its disk.
    may_miss_uploads: bool,
    /// The progress of recovery, after a log loss.
    new_epoch: Option<NewEpoch>,
}

struct Machine {
    data: tempfile::TempDir,
    disk: SimDisk,
    skew_ms: Arc<AtomicI64>,
    process: Option<Process>,
    /// The newest machine version that this server supports.
    supports: u32,
    /// The server has lost its state and has no state copy yet.
    is_lost: bool,
    /// An administrator or the other servers may have deregistered this server.
    may_be_deregistered: bool,
    restart_at_us: Option<u64>,
    /// When the server was last ready with a working disk.
    healthy_at_us: u64,
    /// Whether the server was active at the last poll.
    is_active: bool,
}

/// A server process, from its start until it stops or crashes.
struct Process {
    node: Node,
    log: SimLog,
    activity: Activity,
    /// A clean shutdown was requested.
    is_stopping: bool,
}

enum Activity {
    Serving(Tasks),
    /// Holds the result once the state copy has finished.
    CopyingState(Arc<Mutex<Option<Result<(), String>>>>),
}

impl Process {
    fn tasks(&self) -> Option<&Tasks> {
        match &self.activity {
            Activity::Serving(tasks) => Some(tasks),
            Activity::CopyingState(_) => None,
        }
    }
}

impl Machine {
    fn tasks(&self) -> Option<&Tasks> {
        self.process.as_ref()?.tasks()
    }

    fn is_active(&self) -> bool {
        self.tasks().is_some_and(Tasks::is_answering)
    }

    fn is_ready(&self) -> bool {
        self.tasks().is_some_and(Tasks::is_ready)
    }

    /// Whether the server is copying state or waiting for a restart.
    fn is_behind(&self) -> bool {
        self.restart_at_us.is_some() || self.process.as_ref().is_some_and(|process| process.tasks().is_none())
    }

    /// Whether the server is able to write checkpoints.
    fn is_healthy(&self) -> bool {
        self.is_ready() && !self.disk.has_fault()
    }
}

/// The action that ends a fault.
#[derive(Clone, Copy, Debug)]
pub enum FollowUp {
    Start,
    /// Restarts the server once its clean shutdown has finished.
    Replace,
    Resume,
    /// Clears the disk's faults.
    DiskWell,
    /// Makes the disk report free space again.
    DiskRoom,
    /// Cancels a mid-write crash that has not happened.
    Spare,
}

/// A follow-up action and its delay in milliseconds.
pub type Due = Option<(u64, FollowUp)>;

impl Servers {
    /// Creates the servers without starting them.
    pub fn new(bus: Bus, template: &Template, plan: &Plan) -> Servers {
        let mut short = Rng::new(plan.seed, "short disks");
        let machines = template.servers.iter().map(|home| {
            let (data, disk) = (scratch(), home.disk.copy());
            home.write(data.path());
            disk.set_free_space(if short.chance(200) { DiskSpace::Short } else { DiskSpace::Enough });
            Machine {
                data,
                disk,
                skew_ms: Arc::default(),
                process: None,
                supports: MACHINE_VERSION,
                is_lost: false,
                may_be_deregistered: false,
                restart_at_us: None,
                healthy_at_us: 0,
                is_active: false,
            }
        });
        Servers {
            bus,
            rng: Rng::new(plan.seed, "faults"),
            append_time: plan.append_time,
            rules: plan.servers.rules(),
            forwarding: plan.servers.forwarding,
            link: Box::new(|_, log| log),
            base_ms: START_TIME_MS + (template.ends_us / 1000) as i64,
            machines: machines.collect(),
            has_flipped: false,
            may_miss_uploads: plan.faults.iter().any(|fault| {
                fault.what.can_lose_unsaved_state() || matches!(fault.what, FaultKind::ServerRestart { .. })
            }),
            new_epoch: None,
        }
    }

    /// Applies to the servers that start from now on.
    pub fn configure(&mut self, forwarding: Forwarding, link: Link) {
        (self.forwarding, self.link) = (forwarding, link);
    }

    pub fn start_all(&mut self) -> Result<(), String> {
        (0..self.machines.len()).try_for_each(|number| self.start(number))
    }

    fn config(&self, number: usize) -> ServerConfig {
        let machine = &self.machines[number];
        let (bus, skew_ms, base_ms) = (self.bus.clone(), machine.skew_ms.clone(), self.base_ms);
        let clock = Clock::new(move || {
            let ms = base_ms + skew_ms.load(Ordering::Relaxed) + (bus.now_us() / 1000) as i64;
            i128::from(ms) * 1_000_000
        });
        let config = server_config(machine.data.path(), &machine.disk, clock, self.append_time);
        ServerConfig { rules: self.rules, supports: machine.supports, ..config }
    }

    /// Formats an error without the temporary directory's path, so that traces repeat.
    fn describe_error(&self, number: usize, error: &dyn std::fmt::Display) -> String {
        let path = self.machines[number].data.path().display().to_string();
        error.to_string().replace(&path, &format!("data-{number}"))
    }

    /// Schedules a restart if an injected disk fault or broker outage explains the error. Other errors are violations.
    fn failed(&mut self, number: usize, error: &ServerError, what: &str) -> Result<(), String> {
        let had_fault = self.machines[number].disk.take_had_fault();
        let is_expected = match error {
            ServerError::Store(_) | ServerError::Packs(_) => had_fault,
            ServerError::Log(LogError::Unreachable { .. }) => true,
            _ => false,
        };
        if !is_expected {
            return Err(format!("server {number} {what}: {}", self.describe_error(number, error)));
        }
        self.bus.trace(format_args!("server {number} {what}: {}", self.describe_error(number, error)));
        self.kill(number);
        self.machines[number].restart_at_us = Some(self.bus.now_us() + RESTART_DELAY_US);
        Ok(())
    }

    /// Starts a server, or a state copy if a fault explains why records that it needs are gone.
    fn start(&mut self, number: usize) -> Result<(), String> {
        self.start_from(number, false)
    }

    fn start_from(&mut self, number: usize, snapshot: bool) -> Result<(), String> {
        self.machines[number].restart_at_us = None;
        match self.start_action(number) {
            StartAction::Nothing => {}
            StartAction::BeginEpoch => return self.begin_epoch(number),
            StartAction::Wait => return Ok(()),
        }
        let node = Node::new();
        let log = self.bus.log(&format!("server{number}"), node.clone());
        if snapshot {
            self.copy_state(number, node, log);
            return Ok(());
        }
        self.bus.trace(format_args!("server {number} starts"));
        let config = self.config(number);
        let link = (self.link)(number, Arc::new(log.clone()));
        let started = node.enter(|| match self.forwarding {
            Forwarding::WhenBusy => Tasks::start(&config, link),
            Forwarding::Always => Tasks::start_forwarding(&config, link),
        });
        match started {
            Ok(tasks) => {
                let activity = Activity::Serving(tasks);
                self.machines[number].process = Some(Process { node, log, activity, is_stopping: false });
                Ok(())
            }
            Err(error) if self.needs_state_copy(number, &error) => {
                // The error is not traced, because it can contain a temporary path.
                self.copy_state(number, node, log);
                Ok(())
            }
            Err(error) => {
                node.kill();
                self.failed(number, &error, "does not start")
            }
        }
    }

    /// Whether the error calls for a state copy, and an injected fault explains that.
    fn needs_state_copy(&self, number: usize, error: &ServerError) -> bool {
        let lacks = match error {
            ServerError::RecordsGone { .. } | ServerError::New { .. } => true,
            ServerError::Data(error) => matches!(**error, DataError::HalfASnapshot { .. }),
            error => self.is_about_lost_log(error),
        };
        lacks && self.may_lack(number)
    }

    /// Whether records that this server needs may have gone.
    fn may_lack(&self, number: usize) -> bool {
        let machine = &self.machines[number];
        let unhealthy_ms = (self.bus.now_us() - machine.healthy_at_us) / 1000;
        machine.is_lost
            || machine.may_be_deregistered
            || unhealthy_ms + PROGRESSES_WITHIN_MS > self.rules.deregister_after_ms
    }

    fn copy_state(&mut self, number: usize, node: Node, log: SimLog) {
        self.bus.trace(format_args!("server {number} takes a snapshot"));
        // The state copy replaces all of the server's data.
        self.machines[number].disk = SimDisk::new();
        let (config, outcome) = (self.config(number), Arc::new(Mutex::new(None)));
        let runtime = tokio::runtime::Handle::current();
        node.spawn(&runtime.clone(), {
            let (log, outcome) = (log.clone(), outcome.clone());
            async move {
                let taken = take(&config, Arc::new(log), runtime, |_| {}).await;
                let taken = taken.map(|_| ()).map_err(|error| error.to_string());
                *lock(&outcome) = Some(taken);
            }
        });
        let activity = Activity::CopyingState(outcome);
        self.machines[number].process = Some(Process { node, log, activity, is_stopping: false });
    }

    /// Restarts servers as systemd or an administrator would. An exit that no fault explains is a violation.
    pub fn supervise(&mut self) -> Result<(), String> {
        (0..self.machines.len()).for_each(|number| self.handle_write_crash(number));
        self.supervise_epoch()?;
        for number in 0..self.machines.len() {
            self.trace_role_change(number);
            if self.machines[number].is_healthy() {
                self.machines[number].healthy_at_us = self.bus.now_us();
            }
            if self.machines[number].restart_at_us.is_some_and(|at_us| at_us <= self.bus.now_us()) {
                self.start(number)?;
            }
            let Some(process) = &self.machines[number].process else { continue };
            match &process.activity {
                Activity::Serving(tasks) => {
                    if let Some(Err(error)) = tasks.ended() {
                        self.ended(number, &error)?;
                    }
                }
                Activity::CopyingState(outcome) => {
                    let outcome = lock(outcome).take();
                    if let Some(taken) = outcome {
                        self.state_copy_finished(number, taken)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn ended(&mut self, number: usize, error: &ServerError) -> Result<(), String> {
        let goes_on = match error {
            // A delayed record of the killed process arrived after the restart, and looks like a second process.
            ServerError::Superseded { .. } => true,
            error if self.is_about_lost_log(error) => true,
            error => self.needs_state_copy(number, error),
        };
        if !goes_on {
            return self.failed(number, error, "has stopped");
        }
        self.bus.trace(format_args!("server {number}: {}", self.describe_error(number, error)));
        self.kill(number);
        // If the log holds the whole epoch, a plain restart would succeed and then fail at the same record.
        self.start_from(number, epoch::is_of_another_state(error) && self.needs_state_copy(number, error))
    }

    fn state_copy_finished(&mut self, number: usize, taken: Result<(), String>) -> Result<(), String> {
        self.kill(number);
        match taken {
            Ok(()) => {
                self.bus.trace(format_args!("server {number} has taken a snapshot"));
                self.machines[number].is_lost = false;
                self.start(number)
            }
            Err(error) => {
                self.bus
                    .trace(format_args!("server {number} has no snapshot: {}", self.describe_error(number, &error)));
                self.machines[number].restart_at_us = Some(self.bus.now_us() + STATE_COPY_RETRY_US);
                Ok(())
            }
        }
    }

    fn trace_role_change(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        let is_active = machine.is_active();
        if is_active != std::mem::replace(&mut machine.is_active, is_active) {
            let word = if is_active { "answers" } else { "answers no longer" };
            self.bus.trace(format_args!("server {number} {word}"));
        }
    }

    /// Kills the server. Returns whether it was running.
    fn kill(&mut self, number: usize) -> bool {
        let process = self.machines[number].process.take();
        process.inspect(|process| process.node.kill()).is_some()
    }

    /// The server that a fault's number stands for.
    pub fn resolve_target(&self, number: u8) -> usize {
        match number {
            ACTIVE_SERVER => self.machines.iter().position(Machine::is_active).unwrap_or(0),
            number => usize::from(number),
        }
    }

    /// Injects a fault into the server, if it exists.
    pub fn begin(&mut self, number: usize, what: &FaultKind) -> Due {
        if number >= self.machines.len() {
            return None;
        }
        self.handle_write_crash(number);
        match *what {
            FaultKind::ServerCrashWriting { steps } => self.crash_writing(number, steps),
            FaultKind::ServerSlow { by_ms, for_ms } => {
                self.machines[number].process.as_ref()?.log.slow_for(for_ms * 1000, by_ms * 1000);
                None
            }
            FaultKind::ServerCrash { for_ms } => self.crash(number, for_ms),
            FaultKind::ServerRestart { for_ms } => self.restart(number, for_ms),
            FaultKind::ServerUpgrade { for_ms } => {
                self.machines[number].supports = MACHINE_VERSION + 1;
                self.restart(number, for_ms)
            }
            FaultKind::ServerPause { for_ms } => self.pause(number, for_ms),
            FaultKind::ServerCut { for_ms } => self.cut(number, for_ms),
            FaultKind::ServerDeaf { unread, for_ms } => {
                self.machines[number].process.as_ref()?.log.stall_partitions_for(for_ms * 1000, unread);
                None
            }
            FaultKind::ServerLost { for_ms } => {
                let due = self.crash(number, for_ms);
                self.machines[number].disk = SimDisk::new();
                self.machines[number].is_lost = true;
                due
            }
            FaultKind::ServerGivenUp { for_ms } => {
                let due = self.crash(number, for_ms);
                self.machines[number].may_be_deregistered = true;
                self.deregister(number);
                due
            }
            FaultKind::ServerLongDead { for_ms } => {
                self.machines[number].may_be_deregistered = true;
                self.crash(number, for_ms)
            }
            FaultKind::DiskFull { for_ms } => self.fill_disk(number, for_ms),
            FaultKind::DiskRunsFull { for_ms } => {
                self.machines[number].disk.set_free_space(DiskSpace::Full);
                Some((for_ms, FollowUp::DiskRoom))
            }
            FaultKind::DiskFails { for_ms, often } => self.fail_disk(number, for_ms, often),
            FaultKind::BitFlips { count } => {
                self.flip_bits(number, count);
                None
            }
            FaultKind::ServerClock { by_ms } => {
                self.machines[number].skew_ms.fetch_add(by_ms, Ordering::Relaxed);
                None
            }
            _ => None,
        }
    }

    /// Deregisters the server as an administrator, retrying until that succeeds.
    fn deregister(&self, number: usize) {
        let identity = Identity::read(self.machines[number].data.path(), None).expect("the template has written it");
        let node = Node::new();
        let log: Arc<dyn Log> = Arc::new(self.bus.log("admin", node.clone()));
        node.spawn(&tokio::runtime::Handle::current(), async move {
            while deregister(&identity, &log, identity.server).await.is_none() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    /// Sets a user's quota as an administrator after `at_ms`.
    pub fn set_quota(&self, user: UserName, at_ms: u64, quota: Quota) {
        let identity = Identity::read(self.machines[0].data.path(), None).expect("the template has written it");
        let node = Node::new();
        let log: Arc<dyn Log> = Arc::new(self.bus.log("admin", node.clone()));
        node.spawn(&tokio::runtime::Handle::current(), async move {
            tokio::time::sleep(Duration::from_millis(at_ms)).await;
            while set_quota(&identity, &log, &user, quota).await.is_none() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    pub async fn admin(&self, log: Arc<dyn Log>) -> Option<Admin> {
        connect_admin(&Identity::read(self.machines[0].data.path(), None).ok()?, &log).await
    }

    fn crash(&mut self, number: usize, for_ms: u64) -> Due {
        if !self.kill(number) {
            return None;
        }
        self.machines[number].disk.crash(&mut self.rng);
        Some((for_ms, FollowUp::Start))
    }

    /// Schedules a mid-write crash, but only for a ready server: startup writes files outside the simulated disk.
    fn crash_writing(&mut self, number: usize, steps: u32) -> Due {
        let machine = &self.machines[number];
        let node = machine.process.as_ref().filter(|_| machine.is_ready())?.node.clone();
        machine.disk.crash_after(steps, node, Rng::new(self.rng.next(), "writing"));
        Some((WRITES_WITHIN_MS, FollowUp::Spare))
    }

    /// Completes a mid-write crash, if one has happened. Call it before any other action on the server.
    fn handle_write_crash(&mut self, number: usize) {
        let Some(after_crash) = self.machines[number].disk.after_crash() else { return };
        self.bus.trace(format_args!("server {number} has crashed while it wrote"));
        self.kill(number);
        self.machines[number].disk = after_crash;
        self.machines[number].restart_at_us = Some(self.bus.now_us() + RESTART_DELAY_US);
    }

    fn restart(&mut self, number: usize, for_ms: u64) -> Due {
        let process = self.machines[number].process.as_mut().filter(|process| !process.is_stopping)?;
        process.tasks()?.stop();
        process.is_stopping = true;
        Some((for_ms + 100, FollowUp::Replace))
    }

    fn pause(&mut self, number: usize, for_ms: u64) -> Due {
        self.machines[number].process.as_ref()?.node.pause();
        Some((for_ms, FollowUp::Resume))
    }

    fn cut(&mut self, number: usize, for_ms: u64) -> Due {
        let log = &self.machines[number].process.as_ref()?.log;
        log.block_sends_for(for_ms * 1000);
        log.block_receives_for(for_ms * 1000, false);
        None
    }

    fn fill_disk(&mut self, number: usize, for_ms: u64) -> Due {
        self.machines[number].disk.set_full(true);
        Some((for_ms, FollowUp::DiskWell))
    }

    fn fail_disk(&mut self, number: usize, for_ms: u64, often: u32) -> Due {
        let rng = Rng::new(self.rng.next(), "failing");
        self.machines[number].disk.set_failing(often, rng);
        Some((for_ms, FollowUp::DiskWell))
    }

    fn flip_bits(&mut self, number: usize, count: u8) {
        for _ in 0..count {
            self.has_flipped |= self.machines[number].disk.flip(&mut self.rng);
        }
    }

    pub fn disk(&mut self, number: usize) -> &mut SimDisk {
        &mut self.machines[number].disk
    }

    pub fn has_flipped(&self) -> bool {
        self.has_flipped
    }

    /// Whether content may have been damaged and be in no log any more.
    pub fn may_have_lost(&self) -> bool {
        self.has_flipped && self.bus.has_lost_content()
    }

    /// Gives the scrubber time to repair flipped bits from the log.
    pub async fn heal(&mut self) -> Result<(), String> {
        self.supervise_for(if self.has_flipped { HEALS_WITHIN } else { Duration::ZERO }).await
    }

    /// Waits for `time`, restarting servers that exit because of a delayed record or an earlier disk error.
    pub async fn supervise_for(&mut self, time: Duration) -> Result<(), String> {
        for _ in 0..time.as_secs() / IDLE_POLL.as_secs() {
            tokio::time::sleep(IDLE_POLL).await;
            self.supervise()?;
        }
        Ok(())
    }

    pub fn execute(&mut self, number: usize, later: FollowUp) -> Result<Due, String> {
        self.handle_write_crash(number);
        let process = &self.machines[number].process;
        match later {
            FollowUp::Spare => self.machines[number].disk.cancel_crash(),
            FollowUp::Start if process.is_none() && self.machines[number].restart_at_us.is_none() => {
                self.start(number)?
            }
            FollowUp::Start => {}
            FollowUp::Replace => {
                let Some(process) = process.as_ref().filter(|process| process.is_stopping) else { return Ok(None) };
                if process.tasks().is_some_and(|tasks| tasks.ended().is_none()) {
                    return Ok(Some((100, FollowUp::Replace)));
                }
                self.kill(number);
                self.start(number)?;
            }
            FollowUp::DiskWell => {
                self.machines[number].disk.set_full(false);
                self.machines[number].disk.set_failing(0, self.rng.clone());
            }
            FollowUp::DiskRoom => self.machines[number].disk.set_free_space(DiskSpace::Enough),
            FollowUp::Resume => {
                if let Some(process) = process {
                    process.node.resume();
                }
            }
        }
        Ok(None)
    }

    /// Waits until all servers are ready and exactly one is active. All faults must have ended.
    pub async fn settle(&mut self) -> Result<(), String> {
        let begun_us = self.bus.now_us();
        let mut behind_us = begun_us;
        loop {
            self.supervise()?;
            let now_us = self.bus.now_us();
            let active = self.machines.iter().filter(|machine| machine.is_active()).count();
            if active == 1 && !self.is_epoch_due() && self.machines.iter().all(Machine::is_ready) {
                return Ok(());
            }
            if self.is_epoch_due() || self.machines.iter().any(Machine::is_behind) {
                behind_us = now_us;
            }
            if now_us > behind_us + SETTLES_WITHIN.as_micros() as u64
                || now_us > begun_us + BOOTSTRAPS_WITHIN.as_micros() as u64
            {
                let ready: Vec<bool> = self.machines.iter().map(Machine::is_ready).collect();
                let within = (now_us - begun_us) / 1_000_000;
                return Err(format!("{within} s after the last fault {active} servers answer; ready are {ready:?}"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Stops all servers at the same log position and compares their stored state.
    pub async fn compare(&mut self) -> Result<(), String> {
        if self.machines.len() == 1 {
            return Ok(());
        }
        loop {
            // Records sent while the network was slow delay those after them.
            let arrives_us = self.bus.arrived_by_us().saturating_sub(self.bus.now_us());
            tokio::time::sleep(Duration::from_micros(arrives_us)).await;
            // The machine version is raised within a few maintenance intervals.
            tokio::time::sleep(4 * Duration::from_millis(self.rules.upkeep_every_ms.min(1_000))).await;
            let has_ended = |machine: &Machine| machine.tasks().is_none_or(|tasks| tasks.ended().is_some());
            if !self.machines.iter().any(has_ended) {
                break;
            }
            self.supervise()?;
            self.settle().await?;
        }
        self.bus.freeze();
        for _ in 0..2 {
            // A server that has exited must restart and catch up before all are stopped.
            tokio::time::sleep(ARRIVES_WITHIN).await;
            self.supervise()?;
        }
        for tasks in self.machines.iter().filter_map(Machine::tasks) {
            tasks.stop();
        }
        let mut first = None;
        for number in 0..self.machines.len() {
            while let Some(tasks) = self.machines[number].tasks() {
                match tasks.ended() {
                    Some(Ok(())) => drop(self.kill(number)),
                    Some(Err(error)) => {
                        return Err(format!(
                            "server {number} does not stop cleanly: {}",
                            self.describe_error(number, &error)
                        ));
                    }
                    None => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
            let machine = &self.machines[number];
            let kept = read_state(machine.data.path(), &machine.disk)?;
            let version = self.machines.iter().map(|machine| machine.supports).min().unwrap_or(0);
            is_of_version(&kept, version).map_err(|how| format!("server {number}: {how}"))?;
            match &first {
                None => first = Some(kept),
                Some(first) => {
                    check_equal(first, &kept).map_err(|how| format!("servers 0 and {number} differ: {how}"))?
                }
            }
        }
        Ok(())
    }

    /// Kills all servers and checks the integrity of their data. With `settled`, no garbage may remain either.
    pub async fn check(&mut self, settled: bool) -> Result<(), String> {
        self.end();
        // Lets the runtime drop the killed tasks, which closes their databases.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let may_have_lost = self.may_have_lost();
        // A chunk may be missing or damaged if the log lost it before it was ingested or repaired.
        let is_excused = |name: &ChunkName| may_have_lost || self.bus.has_lost(name);
        self.machines
            .iter()
            .try_for_each(|machine| check_server(machine.data.path(), &machine.disk, settled, is_excused))
    }

    /// Kills all servers.
    pub fn end(&mut self) {
        for number in 0..self.machines.len() {
            self.kill(number);
        }
    }
}

/// Returns `None` if the request failed or its outcome is unknown.
async fn deregister(identity: &Identity, log: &Arc<dyn Log>, server: ServerId) -> Option<bool> {
    connect_admin(identity, log).await?.deregister(server).await.ok()
}

/// Returns `None` if the request failed or its outcome is unknown.
async fn set_quota(identity: &Identity, log: &Arc<dyn Log>, user: &UserName, quota: Quota) -> Option<()> {
    connect_admin(identity, log).await?.user_quota(user, |_| quota).await.ok().map(drop)
}

async fn connect_admin(identity: &Identity, log: &Arc<dyn Log>) -> Option<Admin> {
    let epoch = epoch_of(&identity.cluster_key, log.as_ref()).await.ok()??;
    Admin::connect(identity, epoch, log.clone(), ADMIN_WAIT).await.ok()
}
