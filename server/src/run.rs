//! Starts, connects and stops the parts of a server. `README.md` has a diagram.
//!
//! * [`apply`](self::apply) is the apply loop. It runs on the request log's consumer thread, and a second thread
//!   handles its timers and queries.
//! * One thread each writes checkpoints, ingests `chunks` and writes packs. Logins and downloads are tasks on the
//!   server's own runtime. They send a [`Query`](crate::state::query::Query) to read the state, so only the apply loop touches it.
//! * Only metrics are global, so several servers can run in one process.

mod apply;
mod checkpoints;
mod last_heartbeats;
mod queries;
pub(crate) mod rekey;
mod replies;
pub(crate) mod restored;
mod start;
#[cfg(any(test, feature = "simulation"))]
pub mod tasks;
#[cfg(any(test, feature = "simulation"))]
pub mod testing;

use crate::config::{NewLog, ServerConfig};
use crate::error::ServerError;
use crate::services::download;
use crate::services::ingest;
use crate::services::login;
use crate::services::maintenance;
use crate::services::maintenance::Maintenance;
use crate::services::placement::Placement;
use crate::services::state_copy::send;
use crate::state::health::{Health, Monitor};
use crate::state::live::LiveConsumer;
use crate::state::own_records::OwnRecords;
use crate::state::query::{Control, Probe, QuerySender};
use crate::state::sessions::Sessions;
use crate::storage::data::DataDir;
use crate::storage::disk::metadata::MetadataDisk;
use crate::storage::packs::Packs;
use crate::storage::s3::Bucket;
use crate::text::panic_reason;
use apply::{Apply, Failover, Opening};
use checkpoints::CheckpointWriter;
use kfs_machine::MIN_SERVED_VERSION;
use proto::clock::Clock;
use proto::keys::ClusterKey;
use proto::log::{Consumer, Log, Topic};
use proto::{Epoch, RunId, task};
use replies::ReplySender;
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// The capacity of the apply loop's queue of queries and reports.
const CONTROL_QUEUE: usize = 1024;

/// How long tasks may take to notice that the server has ended.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A server in this process. Dropping it stops it as [`Server::stop`] does.
pub struct Server {
    lifecycle: Arc<Lifecycle>,
    halt: watch::Sender<Halt>,
    loop_thread: Option<JoinHandle<()>>,
    services_thread: Option<JoinHandle<()>>,
    runtime: Option<BackgroundRuntime>,
    probe: Probe,
    access: StateAccess,
    bucket: Option<Arc<Bucket>>,
}

/// Lets another thread read a server's state without keeping its files open.
#[derive(Clone)]
pub(crate) struct StateAccess {
    pub waiter: Waiter,
    pub queries: QuerySender,
    pub packs: Weak<Packs>,
    pub log: Weak<dyn Log>,
}

/// A runtime that can be dropped inside another runtime, where a caller may stop the server. Dropping it ends its tasks
/// and releases their resources.
struct BackgroundRuntime(Option<tokio::runtime::Runtime>);

impl BackgroundRuntime {
    fn start() -> Result<BackgroundRuntime, ServerError> {
        kfs_base::memory::give_back_when_idle();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("kfs-server")
            .enable_all()
            .build()
            .map_err(|e| ServerError::System { tried: "start the runtime", reason: e.to_string() })?;
        Ok(BackgroundRuntime(Some(runtime)))
    }

    fn handle(&self) -> tokio::runtime::Handle {
        self.0.as_ref().expect("it is taken when dropped only").handle().clone()
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            let end = move || runtime.shutdown_timeout(TASK_SHUTDOWN_TIMEOUT);
            if let Ok(thread) = std::thread::Builder::new().spawn(end) {
                // Nothing can be done about a panic during shutdown.
                let _ = thread.join();
            }
        }
    }
}

/// Whether and how the server is to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Halt {
    No,
    /// Stop after checkpointing everything that was applied.
    Clean,
    /// Stop at once without a checkpoint, like a killed process.
    Now,
}

impl Server {
    /// Opens the data directory, compares it with the log and starts applying. Blocks until that comparison is done, at
    /// most a few of the log's timeouts; [`Server::ready`] says when clients are served.
    pub fn start(config: ServerConfig, log: Arc<dyn Log>) -> Result<Server, ServerError> {
        let runtime = BackgroundRuntime::start()?;
        let Parts { data, apply, services, epoch, checkpoints, halt } = Parts::open(&config, &log, runtime.handle())?;
        let lifecycle = services.lifecycle.clone();
        let bucket = services.packs.bucket().cloned();
        let access = StateAccess {
            waiter: Waiter { lifecycle: lifecycle.clone() },
            queries: QuerySender { control: services.control.clone() },
            packs: Arc::downgrade(&services.packs),
            log: Arc::downgrade(&log),
        };
        let probe = Probe::new(services.control.clone());
        let checkpoint_thread = spawn("kfs-checkpoint", {
            let runtime = runtime.handle();
            move || runtime.block_on(checkpoints.write())
        })?;
        let services_thread = spawn("kfs-ingest", move || services.run(epoch))?;
        let loop_thread = spawn("kfs-attend", {
            let (lifecycle, bucket) = (lifecycle.clone(), bucket.clone());
            move || {
                let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| apply.run()));
                if let Some(bucket) = bucket {
                    bucket.stop_retrying_writes();
                }
                // The apply loop has dropped the checkpoint channel, so the checkpoint writer ends too.
                let _ = checkpoint_thread.join();
                drop(data);
                lifecycle.ended(ended.unwrap_or_else(|panic| {
                    Err(ServerError::Bug { during: "applied the log", reason: panic_reason(&*panic) })
                }));
            }
        })?;
        Ok(Server {
            lifecycle,
            halt,
            loop_thread: Some(loop_thread),
            services_thread: Some(services_thread),
            runtime: Some(runtime),
            probe,
            access,
            bucket,
        })
    }

    /// Blocks until the server has replayed the log and knows the active server, or has failed. There is no timeout.
    pub fn ready(&self) -> Result<(), ServerError> {
        self.waiter().ready()
    }

    /// A handle with which one thread can wait for the server while another may stop it.
    pub fn waiter(&self) -> Waiter {
        Waiter { lifecycle: self.lifecycle.clone() }
    }

    pub(crate) fn state_access(&self) -> StateAccess {
        self.access.clone()
    }

    pub(crate) fn probe(&self) -> Probe {
        self.probe.clone()
    }

    /// The error that stopped the server, if any.
    pub fn failure(&self) -> Option<ServerError> {
        self.lifecycle.lock().ended.clone()?.err()
    }

    /// Stops applying records, writes a final checkpoint and ends the server.
    pub fn stop(mut self) -> Result<(), ServerError> {
        self.end(Halt::Clean)
    }

    /// Ends without a checkpoint, as a kill would. For tests.
    pub fn crash(mut self) {
        let _ = self.end(Halt::Now);
    }

    fn end(&mut self, how: Halt) -> Result<(), ServerError> {
        if let Some(bucket) = &self.bucket {
            bucket.stop_retrying_writes();
        }
        // Stop ingest after the apply loop, because the final checkpoints may wait for uploads.
        for (how, thread) in [(how, self.loop_thread.take()), (Halt::Now, self.services_thread.take())] {
            self.halt.send_replace(how);
            if let Some(thread) = thread {
                // A panic has already been reported on its own thread.
                let _ = thread.join();
            }
        }
        self.runtime = None;
        self.lifecycle.lock().ended.clone().unwrap_or(Ok(()))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.loop_thread.is_some()
            && let Err(error) = self.end(Halt::Clean)
        {
            tracing::error!("{error}");
        }
    }
}

/// Waits for a [`Server`] to become ready or to end.
#[derive(Clone)]
pub struct Waiter {
    lifecycle: Arc<Lifecycle>,
}

impl Waiter {
    /// As [`Server::ready`].
    pub fn ready(&self) -> Result<(), ServerError> {
        self.lifecycle.wait(|phase| phase.ready)
    }

    /// Blocks until the server has ended, and says why: [`ServerError::Stopped`] if it was told to.
    pub fn failed(&self) -> ServerError {
        match self.lifecycle.wait(|_| false) {
            Err(error) => error,
            Ok(()) => ServerError::Stopped,
        }
    }
}

/// The parts of a server, opened and checked against the log but not yet running.
struct Parts {
    data: Arc<DataDir>,
    apply: ApplyParts,
    services: Services,
    epoch: oneshot::Receiver<Epoch>,
    checkpoints: CheckpointWriter,
    halt: watch::Sender<Halt>,
}

impl Parts {
    fn open(config: &ServerConfig, log: &Arc<dyn Log>, runtime: tokio::runtime::Handle) -> Result<Parts, ServerError> {
        let metadata_disk = MetadataDisk::open(&config.data, &config.disk);
        let data = Arc::new(DataDir::open(&config.data, config.key_file.as_deref())?);
        let cluster = Arc::new(data.identity.cluster_key.clone());
        let server = data.identity.server;
        data.expect_content()?;
        let packs = Arc::new(open_packs(&data, config, runtime.clone())?);
        let plan = start::plan(&data, config, &cluster, &packs, log.as_ref())?;
        data.add_checksums();
        let waiting = plan.partitions.iter().flat_map(|partition| partition.machine.waiting_frames()).collect();
        packs.recover(&plan.checkpoints, &waiting)?;
        packs.make_room(Instant::now())?;

        let lifecycle = Arc::new(Lifecycle::default());
        let sessions = Arc::new(Sessions::default());
        let attempts = Arc::new(login::Attempts::default());
        let health = Arc::new(Health::default());
        let balancer = Arc::new(download::Balancer::default());
        let (halt, halted) = watch::channel(Halt::No);
        let (control, controlled) = mpsc::channel(CONTROL_QUEUE);
        let (epoch, epoch_known) = oneshot::channel();
        let (active_sender, is_active) = watch::channel(false);
        let own = Arc::new(OwnRecords::new(log.clone(), cluster.clone(), RunId::random()));
        let (checkpoints, pending_checkpoints) = mpsc::unbounded_channel();
        let uploads_lost = plan.uploads.partitions.clone();
        let services = Services {
            data: data.clone(),
            log: log.clone(),
            cluster: cluster.clone(),
            packs: packs.clone(),
            sessions: sessions.clone(),
            attempts: attempts.clone(),
            health: health.clone(),
            balancer: balancer.clone(),
            busy_bytes: download::BUSY_BYTES,
            lifecycle: lifecycle.clone(),
            control: control.clone(),
            own: own.clone(),
            halted: halted.clone(),
            begins_epoch: plan.new_epoch,
            uploads_changed: plan.uploads,
            clock: config.clock.clone(),
            is_active,
            runtime,
        };
        let written = CheckpointWriter {
            packs: packs.clone(),
            pending: pending_checkpoints,
            control: control.clone(),
            volatile: config.volatile.then(|| log.clone()),
            in_simulation: config.disk.is_inline(),
        };
        let start::StartupPlan { partitions, consumer, new_epoch, begun, .. } = plan;
        // Recovery must not raise a version that the operator has held back, unless it is too old to serve.
        let is_recovery = matches!(config.on_new_log, NewLog::NewEpochOnly | NewLog::NewEpochAnyway);
        let current = partitions.iter().map(|partition| partition.machine.version()).max();
        let supports = current.filter(|_| is_recovery).unwrap_or(config.supports).max(MIN_SERVED_VERSION);
        let apply = Apply {
            partitions,
            checkpoints,
            own,
            replies: ReplySender::new(log.clone(), cluster, health.clone()),
            packs: packs.clone(),
            metadata_disk,
            sessions,
            attempts,
            lifecycle,
            opening: Opening {
                server,
                supports,
                new_epoch,
                begun,
                uploads_lost,
                // A cluster that is held at an older version may have servers that would ignore the suspensions.
                is_restore: data.is_restored() && config.supports > MIN_SERVED_VERSION,
                data: data.clone(),
                append_time: config.append_time,
                volatile: config.volatile,
                epoch: Some(epoch),
            },
            failover: Failover::new(server, config.rules, active_sender, health, balancer),
            inline: config.disk.is_inline(),
            state: apply::State::default(),
        };
        let apply = ApplyParts { apply, consumer, control: controlled, reports: control, halted };
        Ok(Parts { data, apply, services, epoch: epoch_known, checkpoints: written, halt })
    }
}

fn open_packs(data: &DataDir, config: &ServerConfig, runtime: tokio::runtime::Handle) -> Result<Packs, ServerError> {
    let cluster = data.identity.cluster_key.id().0;
    let bucket = data.bucket()?;
    #[cfg(test)]
    let bucket = config.bucket.clone().or(bucket);
    let packs = Packs::open_with_bucket(&data.packs(), cluster, &config.disk, bucket, runtime)?;
    packs.expect_no_newer_packs()?;
    if let Some(bucket) = packs.bucket() {
        // Retry through any outage, because Kafka keeps the data that is not written yet.
        bucket.retry_for(Duration::MAX);
    }
    Ok(packs.with_volatile_log(config.volatile))
}

/// The apply loop's state, consumer and control channels.
struct ApplyParts {
    apply: Apply,
    consumer: Consumer,
    control: mpsc::Receiver<Control>,
    reports: mpsc::Sender<Control>,
    halted: watch::Receiver<Halt>,
}

impl ApplyParts {
    fn run(self) -> Result<(), ServerError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .map_err(|e| ServerError::System { tried: "start the apply loop", reason: e.to_string() })?;
        runtime.block_on(self.control_loop())
    }

    async fn control_loop(self) -> Result<(), ServerError> {
        apply::run(self.apply, self.consumer, self.control, self.reports, self.halted).await
    }
}

/// The shared state of the tasks outside the apply loop: ingest, logins, downloads and maintenance.
struct Services {
    data: Arc<DataDir>,
    log: Arc<dyn Log>,
    cluster: Arc<ClusterKey>,
    packs: Arc<Packs>,
    sessions: Arc<Sessions>,
    attempts: Arc<login::Attempts>,
    health: Arc<Health>,
    balancer: Arc<download::Balancer>,
    busy_bytes: usize,
    lifecycle: Arc<Lifecycle>,
    control: mpsc::Sender<Control>,
    own: Arc<OwnRecords>,
    halted: watch::Receiver<Halt>,
    begins_epoch: bool,
    uploads_changed: ingest::ChangedPartitions,
    clock: Clock,
    /// Whether this server is active.
    is_active: watch::Receiver<bool>,
    runtime: tokio::runtime::Handle,
}

impl Services {
    /// Starts logins and downloads as soon as the epoch is known; then ingests, on this thread.
    fn run(self, epoch: oneshot::Receiver<Epoch>) {
        let runtime = self.runtime.clone();
        runtime.block_on(self.serve(epoch));
    }

    async fn serve(self, epoch: oneshot::Receiver<Epoch>) {
        // If the apply loop ends before the epoch is known, it reports the error itself.
        let Ok(epoch) = epoch.await else { return };
        let ended = match self.begin(epoch) {
            Ok(chunks) => {
                // The apply loop may have ended already.
                let _ = self.control.send(Control::Serving).await;
                self.ingest(chunks, epoch).await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            // The apply loop may have ended already.
            let _ = self.control.send(Control::Failed(error)).await;
        }
    }

    /// Spawns the background tasks, and returns the consumer for ingest.
    fn begin(&self, epoch: Epoch) -> Result<ingest::Uploads, ServerError> {
        let queries = QuerySender { control: self.control.clone() };
        let layout = self.cluster.layout();
        let reads = LiveConsumer::open(self.log.clone(), layout, Topic::Reads, self.health.clone())?;
        let auth = LiveConsumer::open(self.log.clone(), layout, Topic::Auth, self.health.clone())?;
        let chunks =
            ingest::start(self.log.as_ref(), layout, &self.packs, epoch, self.begins_epoch, &self.uploads_changed)?;
        let (pulls, pulled) = mpsc::channel(send::MAX_QUEUED_PULLS);
        let maintenance = Maintenance {
            log: self.log.clone(),
            packs: self.packs.clone(),
            cluster: self.cluster.clone(),
            queries: queries.clone(),
        };
        let source = send::CopySource {
            server: self.data.identity.server,
            epoch,
            maintenance: maintenance.clone(),
            data: self.data.path().into(),
        };
        task::spawn_on(&self.runtime, send::serve(source, pulled));
        let placement = Placement::new(self.log.clone(), layout, self.sessions.clone());
        task::spawn_on(&self.runtime, placement.clone().discover());
        let downloads = download::serve(download::Downloads {
            placement: placement.clone(),
            server: self.data.identity.server,
            balancer: self.balancer.clone(),
            busy_bytes: self.busy_bytes,
            log: self.log.clone(),
            packs: self.packs.clone(),
            sessions: self.sessions.clone(),
            queries: queries.clone(),
            epoch,
            maintenance: maintenance.clone(),
            requests: reads,
            health: self.health.clone(),
            pulls,
            is_active: self.is_active.clone(),
        });
        task::spawn_on(&self.runtime, downloads);
        let logins = login::serve(login::Logins {
            placement,
            log: self.log.clone(),
            cluster: self.cluster.clone(),
            own: self.own.clone(),
            queries,
            attempts: self.attempts.clone(),
            epoch,
            requests: auth,
            health: self.health.clone(),
            is_active: self.is_active.clone(),
            clock: self.clock.clone(),
        });
        task::spawn_on(&self.runtime, logins);
        task::spawn_on(&self.runtime, maintenance::run(maintenance, self.clock.clone()));
        task::spawn_on(&self.runtime, Monitor::new(self.health.clone(), self.log.clone(), self.packs.clone()).run());
        self.data.note_epoch(epoch)?;
        Ok(chunks)
    }

    async fn ingest(&self, chunks: ingest::Uploads, epoch: Epoch) -> Result<(), ServerError> {
        let mut halted = self.halted.clone();
        let stop = async move {
            // An error means that the server is gone.
            let _ = halted.wait_for(|halt| *halt == Halt::Now).await;
        };
        let chunks = chunks.keeping_reserve().counted_in(self.sessions.traffic.clone());
        ingest::run(chunks, &self.packs, &self.cluster, epoch, stop).await
    }
}

fn spawn(name: &'static str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, ServerError> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .map_err(|e| ServerError::System { tried: "start a thread", reason: e.to_string() })
}

/// Whether the server is ready or has ended, for threads that wait for either.
#[derive(Default)]
pub(crate) struct Lifecycle {
    phase: Mutex<LifecycleState>,
    changed: Condvar,
}

#[derive(Default)]
struct LifecycleState {
    ready: bool,
    ended: Option<Result<(), ServerError>>,
}

impl Lifecycle {
    fn ready(&self) {
        self.lock().ready = true;
        self.changed.notify_all();
    }

    /// Records how the server ended. Only the first call counts.
    fn ended(&self, how: Result<(), ServerError>) {
        self.lock().ended.get_or_insert(how);
        self.changed.notify_all();
    }

    fn wait(&self, until: impl Fn(&LifecycleState) -> bool) -> Result<(), ServerError> {
        let mut phase = self.lock();
        loop {
            match &phase.ended {
                Some(Err(error)) => return Err(error.clone()),
                Some(Ok(())) => return Err(ServerError::Stopped),
                None if until(&phase) => return Ok(()),
                None => phase = self.changed.wait(phase).expect("nobody panics while holding it"),
            }
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, LifecycleState> {
        self.phase.lock().expect("nobody panics while holding it")
    }
}

#[cfg(test)]
mod tests;
