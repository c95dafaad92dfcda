//! Runs one plan: the broker, servers, clients and faults, on one thread and in virtual time.

use super::bus::{Bus, Net, SimLog};
use super::check::{RunFacts, check};
use super::disk::SimDisk;
use super::history::History;
use super::integrity::{GC_TIMEOUT, SHORT_LIMITS};
use super::past;
use super::plan::{FaultKind, Lost, Plan, Step};
use super::rng::Rng;
use super::servers::{self, FollowUp, Servers};
use super::template::{Setup, Template, scratch, template};
use super::trace::Trace;
use super::work::{Pace, StepQueue, Work};
use kfs_base::mutex::lock;
use kfs_client::{Client, ClientConfig, JournalConfig, Secret, WaitLimit};
use kfs_fs::{DirBounds, Fs, FsConfig, MergeFrom, Owners};
use kfs_machine::limits::{Limits, limits, set_limits};
use proto::clock::Clock;
use proto::log::{Log, Topic};
use proto::login::DeviceCredential;
use proto::message::UserName;
use proto::planted::Bug;
use proto::simulation::{Node, Simulation, observe, plant};
use server::ServerConfig;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The initial time of every clock in the template, in Unix milliseconds.
pub const START_TIME_MS: i64 = 1_700_000_000_000;

/// The number of the client that reads the whole tree after the run.
const VERIFIER_CLIENT: usize = 99;

/// The longest that a crash aimed at a busy client waits for the client to become busy.
const BUSY_WITHIN_US: u64 = 5_000_000;

/// Polling intervals for servers and clients. The fast one applies for a period after a fault begins or ends.
const POLL_US: u64 = 250_000;
const FAST_POLL_US: u64 = 20_000;
const FAST_POLL_PERIOD_US: u64 = 2_000_000;

/// Extra time allowed per step under a quota. A step writes up to four times, and each write may twice wait 1.3 s for
/// other clients to return reservations.
const RESERVATION_DELAY_MS: u64 = 10_000;

/// An idle client notices a new epoch and restores what was lost within this time.
const RESTORES_WITHIN: Duration = Duration::from_secs(60);

/// A run that appends more records than this is treated as a livelock.
const MAX_RECORDS: u64 = 30_000;

/// Bytes of uploaded and dirty content that a simulated client may hold.
const DIRTY_BYTES: usize = 4 << 20;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub violation: Option<String>,
    /// The trace's hash and line count. The same plan always gives the same values.
    pub fingerprint: (u64, u64),
    /// Empty unless tracing was enabled.
    pub trace: Vec<String>,
    pub counts: Counts,
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub operations: usize,
    /// Changes that a mount completed locally.
    pub local: usize,
    pub records: u64,
    pub virtual_ms: u64,
}

impl Counts {
    pub fn add(&mut self, other: &Counts) {
        self.operations += other.operations;
        self.local += other.local;
        self.records += other.records;
        self.virtual_ms += other.virtual_ms;
    }
}

/// Runs a plan on this thread. With `is_traced`, the report includes the trace.
pub fn run(plan: &Plan, is_traced: bool) -> Report {
    run_with(plan, is_traced, None)
}

/// [`run`], with a bug planted in the real code.
pub fn run_with(plan: &Plan, is_traced: bool, bug: Option<Bug>) -> Report {
    let template = template(plan.servers.count, plan.setup);
    simulate(plan, is_traced, bug, async |trace: &Trace| World::run(plan, template, trace).await)
}

/// Runs a scenario in virtual time, with a plan's seed and limits.
pub fn simulate(
    plan: &Plan,
    is_traced: bool,
    bug: Option<Bug>,
    scenario: impl AsyncFnOnce(&Trace) -> (Result<(), String>, Counts),
) -> Report {
    record_panics();
    let trace = Trace::new(is_traced);
    let simulation = Simulation::begin(plan.seed);
    if let Some(bug) = bug {
        plant(bug);
    }
    let before = limits();
    let checkpoint_every = Duration::from_millis(plan.servers.checkpoint_ms);
    // Some runs retain file history through all faults.
    let history_ms = if plan.seed % 4 == 3 && !plan.tidies_up { 3_600_000 } else { SHORT_LIMITS.history_ms };
    set_limits(Limits { checkpoint_every, history_ms, window_requests: plan.window, ..SHORT_LIMITS });
    let run = std::panic::AssertUnwindSafe(|| {
        let runtime = runtime(plan.seed);
        let done = runtime.block_on(scenario(&trace));
        drop(runtime);
        done
    });
    let outcome = std::panic::catch_unwind(run);
    drop(simulation);
    set_limits(before);
    let panicked = PANIC.with_borrow_mut(Option::take);
    let (violation, counts) = match outcome {
        Ok((result, counts)) => (result.err(), counts),
        Err(_) => (Some("it panicked".to_owned()), Counts::default()),
    };
    Report {
        seed: plan.seed,
        violation: panicked.or(violation),
        fingerprint: trace.fingerprint(),
        trace: trace.lines(),
        counts,
    }
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a hook that reports a panic in a simulated machine as a violation.
fn record_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if proto::simulation::is_on() {
                PANIC.with_borrow_mut(|noted| noted.get_or_insert(format!("panicked: {panic}")).len());
            } else {
                before(panic);
            }
        }));
    });
}

/// A single-threaded runtime with virtual time and seeded randomness.
pub fn runtime(seed: u64) -> tokio::runtime::Runtime {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // The seed decides which task a `watch` channel wakes first.
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = runtime.enable_time().start_paused(true).build();
    runtime.expect("a runtime of one thread can be made")
}

/// The state of a client's clock, which survives restarts.
#[derive(Default)]
pub struct ClockState {
    /// The clock's offset from virtual time.
    skew_ms: AtomicI64,
    /// Counts readings to keep timestamps unique: the estimated server time may repeat after a restart.
    readings: AtomicU64,
}

/// A clock whose timestamps are unique and encode the client's number in their sub-millisecond digits.
pub fn client_clock(bus: &Bus, client: u32, state: Arc<ClockState>) -> Clock {
    let bus = bus.clone();
    Clock::new(move || {
        let ms = START_TIME_MS + state.skew_ms.load(Ordering::Relaxed) + (bus.now_us() / 1000) as i64;
        let count = state.readings.fetch_add(1, Ordering::Relaxed) % 10_000;
        i128::from(ms) * 1_000_000 + i128::from(client) * 10_000 + i128::from(count)
    })
}

pub fn client_config(
    log: Arc<dyn Log>,
    credential: &DeviceCredential,
    clock: Clock,
    journal: Option<&Path>,
) -> ClientConfig {
    ClientConfig {
        log,
        brokers: "simulated".to_owned(),
        prefix: "kfs".to_owned(),
        user: UserName::new(&credential.user).expect("the template's user has a name"),
        secret: Secret::Device(credential.clone()),
        timeout: Duration::from_secs(30),
        hard: false,
        journal: journal.map(|dir| JournalConfig { dir: dir.to_owned(), max_bytes: 16 << 20, leaves_bytes: 0 }),
        clock,
    }
}

pub fn fs_config() -> FsConfig {
    let owners = Owners { keep_numbers: true, uid: 1000, gid: 1000, every_uid: false, every_gid: false, umask: 0 };
    FsConfig { cache_bytes: 1 << 20, dirty_bytes: DIRTY_BYTES, ..FsConfig::new(owners) }
}

/// See [`Plan::large_dirs`].
fn large_dirs(names: u8) -> DirBounds {
    let names_bytes = 100 * (1 + usize::from(names));
    DirBounds {
        first_entries: 1,
        large_above: 0,
        names_bytes,
        steps: 1 + u32::from(names > 4),
        misses: 1,
        fingerprints: 2,
    }
}

pub fn server_config(data: &Path, disk: &SimDisk, clock: Clock, append_time: bool) -> ServerConfig {
    ServerConfig { clock, append_time, disk: disk.disk(), cache_bytes: 16 << 20, ..ServerConfig::new(data) }
}

pub fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(60))
}

/// The state of one run.
struct World<'a> {
    plan: &'a Plan,
    template: &'a Template,
    bus: Bus,
    history: History,
    journals: Option<tempfile::TempDir>,
    servers: Servers,
    clients: Vec<ClientNode>,
}

struct ClientNode {
    number: usize,
    todo: Vec<StepQueue>,
    clock: Arc<ClockState>,
    process: Option<ClientProcess>,
}

/// A client process, from its start until it crashes.
struct ClientProcess {
    node: Node,
    log: SimLog,
    client: Arc<Mutex<Option<Client>>>,
    working: JoinHandle<()>,
}

impl<'a> World<'a> {
    async fn run(plan: &'a Plan, template: &'a Template, trace: &Trace) -> (Result<(), String>, Counts) {
        let clock_ms = START_TIME_MS + (template.ends_us / 1000) as i64;
        trace.decrypt_with(template.cluster.clone());
        let bus = Bus::new(plan.net.clone(), Rng::new(plan.seed, "net"), clock_ms, plan.append_time, trace.clone());
        bus.preload(&template.first_offsets, &template.records);
        if plan.servers.keeps_log {
            bus.keep_all();
        }
        tokio::spawn(bus.clone().run());
        let history = History::traced(bus.clone());
        let observer = history.clone();
        observe(move |seen| observer.observe(seen));
        let servers = Servers::new(bus.clone(), template, plan);
        let clients = plan.clients.iter().enumerate().map(|(number, workers)| {
            let todo = |steps: &Vec<Step>| Arc::new(Mutex::new(steps.iter().cloned().collect()));
            ClientNode { number, todo: workers.iter().map(todo).collect(), clock: Arc::default(), process: None }
        });
        let mut world = World {
            plan,
            template,
            bus,
            history,
            journals: plan.journal.then(scratch),
            servers,
            clients: clients.collect(),
        };
        let result = world.run_plan().await;
        world.end();
        let history = world.history.lock();
        let counts = Counts {
            operations: history.operations.len(),
            local: history.submitted.iter().filter(|submitted| submitted.is_local).count(),
            records: world.bus.appends(),
            virtual_ms: world.bus.now_us() / 1000,
        };
        (result, counts)
    }

    async fn run_plan(&mut self) -> Result<(), String> {
        self.servers.start_all()?;
        for (at_ms, quota) in &self.plan.quotas {
            let user = UserName::new(&self.template.credential.user).expect("the template's user has a name");
            self.servers.set_quota(user, *at_ms, *quota);
        }
        for number in 0..self.clients.len() {
            self.start_client(number);
        }
        let mut due: Vec<(u64, Due)> = self
            .plan
            .faults
            .iter()
            .map(|fault| (fault.at_ms * 1000, Due::Begin(fault.server, fault.what.clone())))
            .collect();
        let (mut deadline_us, mut last_fault_us) = (None, 0);
        loop {
            due.sort_by_key(|(at_us, _)| *at_us);
            let now_us = self.bus.now_us();
            if due.first().is_some_and(|(at_us, _)| *at_us <= now_us) {
                let (_, next) = due.remove(0);
                last_fault_us = now_us;
                if let Some(after) = self.execute(next)? {
                    due.push(after);
                }
                continue;
            }
            self.servers.supervise()?;
            if self.bus.appends() > MAX_RECORDS {
                return Err(format!("more than {MAX_RECORDS} records, and no end: {}", self.waiting()));
            }
            let is_done = self
                .clients
                .iter()
                .all(|client| client.process.as_ref().is_some_and(|process| process.working.is_finished()));
            if is_done && due.is_empty() {
                break;
            }
            if due.is_empty() {
                let (from_us, within) = (now_us.max(self.bus.outage_until_us()), self.plan.converges_within());
                let until_us = *deadline_us.get_or_insert_with(|| from_us + within.as_micros() as u64);
                if now_us > until_us {
                    let waiting = self.waiting();
                    return Err(format!("no end within {} s after the last fault: {waiting}", within.as_secs()));
                }
            }
            let next_us = due.first().map_or(u64::MAX, |(at_us, _)| *at_us);
            let every_us = if now_us < last_fault_us + FAST_POLL_PERIOD_US { FAST_POLL_US } else { POLL_US };
            let wait_us = (next_us - now_us).min(every_us);
            tokio::time::sleep(Duration::from_micros(wait_us.max(1))).await;
        }
        self.verify().await
    }

    fn waiting(&self) -> String {
        let history = self.history.lock();
        let waiting: Vec<_> = history
            .operations
            .iter()
            .filter(|operation| operation.returned.is_none())
            .map(|operation| format!("client {} `{}`", operation.client, operation.text))
            .collect();
        waiting.join(", ")
    }

    /// Verifies the history and the final state, after all faults and steps have ended.
    async fn verify(&mut self) -> Result<(), String> {
        self.bus.trace(format_args!("faults and steps are over"));
        self.bus.set_net(Net { delay_us: 500, ..Net::default() });
        let cut_us = self.bus.outage_until_us().saturating_sub(self.bus.now_us());
        tokio::time::sleep(Duration::from_micros(cut_us)).await;
        self.servers.settle().await?;
        if self.history.lock().log_lost.is_some() {
            self.servers.supervise_for(RESTORES_WITHIN).await?;
        }
        for client in &mut self.clients {
            let Some(process) = &client.process else { continue };
            let connected = lock(&process.client).clone();
            if let Some(connected) = connected {
                connected.durability().drain(Duration::from_secs(120)).await;
                let left = connected.durability().unanswered();
                if !left.is_empty() {
                    return Err(format!("client {} still waits for {left:?}", client.number));
                }
            }
        }
        self.servers.heal().await?;
        self.servers.settle().await?;
        let node = Node::new();
        let log = Arc::new(self.bus.log("fresh", node.clone()));
        let clock = client_clock(&self.bus, VERIFIER_CLIENT as u32, Arc::default());
        let config = client_config(log, &self.template.credential, clock, None);
        let history = self.history.clone();
        let is_damaged = self.servers.may_have_lost();
        let copies_survive = self.plan.copies_survive();
        let lost =
            history.files_with(|chunk| !copies_survive && self.servers.has_lost_uploads() && self.bus.has_lost(chunk));
        let mut looking = node.spawn(&tokio::runtime::Handle::current(), async move {
            let client = Client::connect(config).await.map_err(|error| format!("cannot log in any more: {error}"))?;
            let fs = Fs::open_root(client.clone(), fs_config(), Path::new("/"), &wait_limit()).await;
            let fs = fs.map_err(|error| format!("cannot see the root any more: {error}"))?;
            let work = Work::begin(fs, history, VERIFIER_CLIENT, Pace::default()).await;
            let work = work.map_err(|error| format!("cannot find the first directories: {error}"))?;
            work.verify_tree(|ino| is_damaged || lost.contains(&ino)).await;
            let past = past::read(&client, !is_damaged && lost.is_empty()).await;
            Ok::<_, String>((client, past.map_err(|error| format!("cannot read a mark: {error:#}"))?))
        });
        let mut seconds = 0;
        let looked = loop {
            tokio::select! {
                biased;
                looked = &mut looking => break looked,
                () = tokio::time::sleep(Duration::from_secs(1)) => seconds += 1,
            }
            if seconds > 300 {
                return Err("looking at everything takes for ever".into());
            }
            // A server may notice an earlier disk failure only now, at its next write.
            self.servers.supervise()?;
        };
        let (client, past) = looked.map_err(|error| format!("looking at everything failed: {error}"))??;
        let partition = super::template::layout().partition_of(client.namespace());
        let chunks = self.bus.all_records(Topic::Chunks, partition);
        let known = RunFacts {
            before: &self.template.applied,
            root: client.root(),
            past: &past,
            keys: client.keys(),
            chunks: &chunks,
            fresh: VERIFIER_CLIENT,
            kept: self.servers.epoch_cutoffs(),
            has_tail_loss: self.plan.has_tail_loss(),
            journal: self.plan.journal && !self.plan.power_goes,
            power_goes: self.plan.power_goes,
            // With several servers, none has to be the most advanced in every partition.
            may_lose: self.plan.servers.count > 1
                || self.plan.faults.iter().any(|fault| fault.what.can_lose_unsaved_state()),
            copies_survive,
            is_fault_free: self.plan.is_fault_free(),
            may_lack_content: self.servers.has_flipped() || self.servers.has_lost_uploads(),
            may_lack_space: self.plan.may_lack_space(),
        };
        check(&self.history.lock(), &known)?;
        self.check_failover_pause()?;
        node.kill();
        if self.plan.tidies_up {
            self.kill_clients();
            self.bus.trace(format_args!("everybody has gone"));
            self.servers.supervise_for(GC_TIMEOUT).await?;
        }
        self.kill_clients();
        self.servers.compare().await?;
        self.servers.check(self.plan.tidies_up).await
    }

    /// Checks that no operation took longer than the plan allows for a failover.
    fn check_failover_pause(&self) -> Result<(), String> {
        let Some(mut max_ms) = self.plan.servers.pause_ms else { return Ok(()) };
        if !self.plan.quotas.is_empty() {
            max_ms += RESERVATION_DELAY_MS;
        }
        let history = self.history.lock();
        let (took_us, operation) = history.longest;
        if took_us <= max_ms * 1000 {
            return Ok(());
        }
        let text = &history.operations[operation].text;
        Err(format!("`{text}` took {} ms, and nothing but one server had died", took_us / 1000))
    }

    fn start_client(&mut self, number: usize) {
        self.bus.trace(format_args!("client {number} starts"));
        self.history.client_started(number);
        let node = Node::new();
        let log = self.bus.log(&format!("client{number}"), node.clone());
        let journal = self.journals.as_ref().map(|dir| dir.path().join(number.to_string()));
        let state = &mut self.clients[number];
        let clock = client_clock(&self.bus, number as u32, state.clock.clone());
        let config = client_config(Arc::new(log.clone()), &self.template.credential, clock, journal.as_deref());
        let fs_config = FsConfig {
            dirs: self.plan.large_dirs.map(large_dirs).unwrap_or_default(),
            merge_from: self.plan.merges.then_some(MergeFrom { in_a_row: 2, in_all: 2 }),
            inline_bytes: self.plan.inline_bytes,
            bursts: self.plan.announces_bursts(number),
            guard_saves: self.plan.setup == Setup::Readme,
            ..fs_config()
        };
        let Plan { pace_ms, holds_ms, reads_back, .. } = *self.plan;
        let (client, pace) = (Arc::new(Mutex::new(None)), Pace { pace_ms, holds_ms, reads_back });
        let working = node.spawn(
            &tokio::runtime::Handle::current(),
            run_client((config, fs_config), client.clone(), self.history.clone(), number, (state.todo.clone(), pace)),
        );
        state.process = Some(ClientProcess { node, log, client, working });
    }

    /// Executes a scheduled event. Returns its follow-up event and that event's time, if any.
    fn execute(&mut self, due: Due) -> Result<Option<(u64, Due)>, String> {
        let now_us = self.bus.now_us();
        if !matches!(due, Due::CrashBusy { .. }) {
            self.bus.trace(format_args!("{due:?}"));
        }
        let after = |ms: u64, due: Due| Ok(Some((now_us + ms * 1000, due)));
        let of_server = |number: usize, due: servers::Due| {
            Ok(due.map(|(ms, later)| (now_us + ms * 1000, Due::Server(number, later))))
        };
        match due {
            Due::Begin(
                number,
                ref what @ (FaultKind::ServerCrash { .. }
                | FaultKind::ServerCrashWriting { .. }
                | FaultKind::ServerSlow { .. }
                | FaultKind::ServerRestart { .. }
                | FaultKind::ServerPause { .. }
                | FaultKind::ServerCut { .. }
                | FaultKind::ServerDeaf { .. }
                | FaultKind::ServerClock { .. }
                | FaultKind::ServerLost { .. }
                | FaultKind::ServerGivenUp { .. }
                | FaultKind::ServerUpgrade { .. }
                | FaultKind::ServerLongDead { .. }
                | FaultKind::DiskFull { .. }
                | FaultKind::DiskRunsFull { .. }
                | FaultKind::DiskFails { .. }
                | FaultKind::BitFlips { .. }),
            ) => {
                let number = self.servers.resolve_target(number);
                let due = self.servers.begin(number, what);
                of_server(number, due)
            }
            Due::Server(number, later) => {
                let due = self.servers.execute(number, later)?;
                of_server(number, due)
            }
            Due::Begin(_, FaultKind::BrokerDown { for_ms }) => {
                self.bus.down_for(for_ms * 1000);
                Ok(None)
            }
            Due::Begin(_, FaultKind::LogLost { lost }) => {
                let ends = match lost {
                    Lost::Ends => {
                        let mut rng = Rng::new(self.plan.seed, "lost");
                        let most = *rng.pick(&[3, 10, 40]);
                        self.bus.lose_tails(|(topic, _)| {
                            let loses = lost.takes(topic) && rng.chance(500);
                            if loses { rng.range(1, most) as usize } else { 0 }
                        })
                    }
                    _ => {
                        self.bus.lose(|topic| lost.takes(topic), lost.is_expiry());
                        BTreeMap::new()
                    }
                };
                // A tail loss may have removed no record at all.
                if lost != Lost::Ends || !ends.is_empty() {
                    self.history.log_is_lost(&ends);
                    self.servers.log_is_lost(lost);
                }
                Ok(None)
            }
            Due::Begin(_, FaultKind::BrokerClock { by_ms }) => {
                self.bus.jump_clock(by_ms);
                Ok(None)
            }
            Due::Begin(_, FaultKind::ClientCrash { client, for_ms, busy: true }) => {
                let until_us = now_us + BUSY_WITHIN_US;
                Ok(Some((now_us, Due::CrashBusy { client, for_ms, until_us })))
            }
            Due::CrashBusy { client, for_ms, until_us } => {
                let power_goes = self.plan.power_goes;
                if self.history.is_busy(client.into(), power_goes) || now_us >= until_us {
                    // Crash before the pending request is sent, or before its reply arrives.
                    let mut rng = Rng::new(self.plan.seed ^ now_us, "busy");
                    let max_us = if power_goes { 500 } else { 4 * self.plan.net.delay_us + 2000 };
                    let after_us = rng.range(0, max_us);
                    return Ok(Some((
                        now_us + after_us,
                        Due::Begin(0, FaultKind::ClientCrash { client, for_ms, busy: false }),
                    )));
                }
                Ok(Some((now_us + 500, Due::CrashBusy { client, for_ms, until_us })))
            }
            Due::Begin(_, FaultKind::ClientCrash { client, for_ms, busy: false }) => {
                let number = usize::from(client);
                let Some(process) = self.clients.get_mut(number).and_then(|client| client.process.take()) else {
                    return Ok(None);
                };
                process.node.kill();
                if let Some(journals) = self.journals.as_ref().filter(|_| self.plan.power_goes) {
                    // The journal may not exist yet.
                    let _ = std::fs::remove_dir_all(journals.path().join(number.to_string()));
                }
                after(for_ms, Due::StartClient(number))
            }
            Due::Begin(_, FaultKind::ClientPause { client, for_ms }) => match self.process(client) {
                Some(process) => {
                    process.node.pause();
                    after(for_ms, Due::ResumeClient(client))
                }
                None => Ok(None),
            },
            Due::Begin(_, FaultKind::ClientCut { client, for_ms, forgetful }) => {
                if let Some(process) = self.process(client) {
                    process.log.block_sends_for(for_ms * 1000);
                    process.log.block_receives_for(for_ms * 1000, forgetful);
                }
                Ok(None)
            }
            Due::Begin(_, FaultKind::ClientMute { client, for_ms }) => {
                if let Some(process) = self.process(client) {
                    process.log.block_sends_for(for_ms * 1000);
                }
                Ok(None)
            }
            Due::Begin(_, FaultKind::ClientDeaf { client, for_ms, forgetful }) => {
                if let Some(process) = self.process(client) {
                    process.log.block_receives_for(for_ms * 1000, forgetful);
                }
                Ok(None)
            }
            Due::Begin(_, FaultKind::ClientClock { client, by_ms }) => {
                if let Some(client) = self.clients.get(usize::from(client)) {
                    client.clock.skew_ms.fetch_add(by_ms, Ordering::Relaxed);
                }
                Ok(None)
            }
            Due::StartClient(number) => {
                self.start_client(number);
                Ok(None)
            }
            Due::ResumeClient(client) => {
                if let Some(process) = self.process(client) {
                    process.node.resume();
                }
                Ok(None)
            }
        }
    }

    fn process(&self, client: u8) -> Option<&ClientProcess> {
        self.clients.get(usize::from(client))?.process.as_ref()
    }

    fn kill_clients(&mut self) {
        for process in self.clients.iter_mut().filter_map(|client| client.process.take()) {
            process.node.kill();
        }
    }

    /// Kills all clients and servers.
    fn end(&mut self) {
        self.kill_clients();
        self.servers.end();
    }
}

#[derive(Debug)]
enum Due {
    /// Starts a fault. The number selects the server, for server faults.
    Begin(u8, FaultKind),
    CrashBusy {
        client: u8,
        for_ms: u64,
        until_us: u64,
    },
    Server(usize, FollowUp),
    StartClient(usize),
    ResumeClient(u8),
}

/// Runs a mount from login until its workers have finished.
async fn run_client(
    (config, fs_config): (ClientConfig, FsConfig),
    place: Arc<Mutex<Option<Client>>>,
    history: History,
    number: usize,
    (todo, pace): (Vec<StepQueue>, Pace),
) {
    loop {
        let client = match Client::connect(config.clone()).await {
            Ok(client) => client,
            Err(_) => {
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };
        *lock(&place) = Some(client.clone());
        let work = loop {
            let Ok(fs) = Fs::open_root(client.clone(), fs_config.clone(), Path::new("/"), &wait_limit()).await else {
                continue;
            };
            if let Ok(work) = Work::begin(fs, history.clone(), number, pace).await {
                break work;
            }
        };
        let workers: Vec<_> = todo.iter().map(|todo| proto::task::spawn(work.clone().run(todo.clone()))).collect();
        for worker in workers {
            // The panic hook has already recorded any panic.
            let _ = worker.await;
        }
        return;
    }
}
