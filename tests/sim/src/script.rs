//! A simulated cluster that a test drives step by step, for faults that need an exact order.

mod standbys;
mod users;

use super::bus::{Bus, Net, SimLog};
use super::cluster::{START_TIME_MS, client_clock, client_config, fs_config, runtime, wait_limit};
use super::disk::SimDisk;
use super::integrity::SHORT_LIMITS;
use super::plan::{FaultKind, Lost, Plan};
use super::rng::Rng;
use super::servers::{FollowUp, Servers};
use super::template::{Setup, Template, scratch, template};
use super::trace::Trace;
use kfs_client::{Client, ClientConfig, JournalConfig};
use kfs_fs::{Fs, FsConfig};
use kfs_machine::limits::{Limits, limits, set_limits};
use proto::NamespaceId;
use proto::log::{REQUEST_PARTITIONS, Topic};
use proto::simulation::{Node, Simulation};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The partition of the template's only user.
const PARTITION: u32 = 1 % REQUEST_PARTITIONS;

pub struct Script {
    bus: Bus,
    servers: Servers,
    template: &'static Template,
    journals: tempfile::TempDir,
}

/// A mount, which is killed when this is dropped.
pub struct Mount {
    pub fs: Fs,
    node: Node,
    log: Arc<SimLog>,
}

impl Mount {
    /// Cuts the mount's connection for a time from now on.
    pub fn disconnect(&self, time: Duration) {
        self.log.block_sends_for(time.as_micros() as u64);
        self.log.block_receives_for(time.as_micros() as u64, true);
    }

    /// Runs a program's calls, which end when the mount is killed.
    pub fn spawn<T: Send + 'static>(&self, calls: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.node.spawn(&tokio::runtime::Handle::current(), calls)
    }

    /// Kills the mount, and with it the requests that an outage has kept in its producer.
    pub fn kill(&self) {
        self.node.kill();
        self.log.fail_queued(Topic::Requests);
    }

    /// Replaces [`Mount::fs`] with a share.
    pub async fn enter_share(&mut self, share: NamespaceId, journal: Option<JournalConfig>) {
        let home = self.fs.client().clone();
        let config = self.fs.config().clone();
        let opening = self.spawn(async move {
            let client = home.open_share(share, journal).await.expect("opens the share");
            Fs::open_root(client, config, Path::new("/"), &wait_limit()).await.expect("opens its root")
        });
        self.fs = opening.await.expect("mounts");
    }

    /// Suspends the mount's machine, and returns when it wakes.
    pub async fn suspend(&self, time: Duration) {
        self.disconnect(time);
        self.node.pause();
        tokio::time::sleep(time).await;
        self.node.resume();
    }
}

/// A copy of the server's disk.
pub struct Backup(SimDisk);

impl Drop for Mount {
    fn drop(&mut self) {
        self.node.kill();
    }
}

impl Script {
    /// Runs `test` in virtual time. The server checkpoints once a minute, unless a client asks.
    pub fn run<T>(test: impl AsyncFnOnce(&mut Script) -> T) -> T {
        Script::run_with(Setup::Readme, test)
    }

    pub fn run_with<T>(setup: Setup, test: impl AsyncFnOnce(&mut Script) -> T) -> T {
        Script::run_on(template(1, setup), test)
    }

    fn run_on<T>(template: &'static Template, test: impl AsyncFnOnce(&mut Script) -> T) -> T {
        Script::run_configured(template, |_| (), test)
    }

    fn run_configured<T>(
        template: &'static Template,
        configure: impl FnOnce(&mut Servers),
        test: impl AsyncFnOnce(&mut Script) -> T,
    ) -> T {
        let mut plan = Plan::draw(0);
        (plan.servers.count, plan.servers.upkeep_ms) = (1, 30_000);
        let (_simulation, before) = (Simulation::begin(0), limits());
        set_limits(Limits { checkpoint_every: Duration::from_secs(60), ..SHORT_LIMITS });
        let result = runtime(0).block_on(async {
            let (net, now_ms) = (Net { delay_us: 500, ..Net::default() }, (template.ends_us / 1000) as i64);
            let bus = Bus::new(net, Rng::new(0, "net"), START_TIME_MS + now_ms, true, Trace::new(false));
            bus.preload(&template.first_offsets, &template.records);
            tokio::spawn(bus.clone().run());
            let mut servers = Servers::new(bus.clone(), template, &plan);
            configure(&mut servers);
            let mut script = Script { bus, servers, template, journals: scratch() };
            script.recover().await;
            let result = test(&mut script).await;
            script.servers.end();
            result
        });
        set_limits(before);
        result
    }

    /// Mounts on machine `number`, whose journal outlives the mount.
    pub async fn mount(&self, number: u32, configure: impl FnOnce(&mut ClientConfig)) -> Mount {
        self.mount_at(number, Duration::ZERO, configure).await
    }

    /// Like [`Script::mount`], with `distance` added to each round trip.
    pub async fn mount_at(&self, number: u32, distance: Duration, configure: impl FnOnce(&mut ClientConfig)) -> Mount {
        self.mount_with(number, distance, configure, |_| ()).await
    }

    /// Like [`Script::mount_at`], with other settings of the filesystem.
    pub async fn mount_with(
        &self,
        number: u32,
        distance: Duration,
        configure: impl FnOnce(&mut ClientConfig),
        configure_fs: impl FnOnce(&mut FsConfig),
    ) -> Mount {
        let mut fs_config = FsConfig { guard_saves: true, ..fs_config() };
        configure_fs(&mut fs_config);
        let node = Node::new();
        let log = Arc::new(self.bus.log(&format!("client{number}"), node.clone()));
        if !distance.is_zero() {
            log.slow_for(u64::MAX / 2, distance.as_micros() as u64 / 2);
        }
        let clock = client_clock(&self.bus, number, Arc::default());
        let mut config = client_config(log.clone(), &self.template.credential, clock, Some(&self.journal_dir(number)));
        configure(&mut config);
        let mounting = node.spawn(&tokio::runtime::Handle::current(), async {
            let client = Client::connect(config).await.expect("logs in");
            Fs::open_root(client, fs_config, Path::new("/"), &wait_limit()).await.expect("opens the root")
        });
        Mount { fs: mounting.await.expect("mounts"), node, log }
    }

    pub fn journal_dir(&self, number: u32) -> PathBuf {
        self.journals.path().join(number.to_string())
    }

    /// Begins a server fault. A server that it stops stays down until [`Script::recover`].
    pub fn fault(&mut self, what: &FaultKind) {
        self.servers.begin(0, what);
    }

    pub fn stop_broker(&self, time: Duration) {
        self.bus.down_for(time.as_micros() as u64);
    }

    pub fn backup(&mut self) -> Backup {
        Backup(self.servers.disk(0).copy())
    }

    /// Stops the server and replaces its disk.
    pub fn restore(&mut self, backup: Backup) {
        self.servers.end();
        *self.servers.disk(0) = backup.0;
    }

    pub fn lose(&mut self, lost: Lost) {
        self.bus.lose(|topic| lost.takes(topic), lost.is_expiry());
        self.servers.log_is_lost(lost);
    }

    /// Loses all of `chunks`, and no administrator reacts.
    pub fn lose_uploads_unnoticed(&self) {
        self.bus.lose(|topic| topic == Topic::Chunks, false);
    }

    /// The end of the user's partition of `requests`.
    pub fn end(&self) -> u64 {
        self.bus.end(Topic::Requests, PARTITION)
    }

    /// Loses the requests from offset `end` on.
    pub fn truncate(&mut self, end: u64) {
        let count = (self.end() - end) as usize;
        self.bus.lose_tails(|place| if place == (Topic::Requests, PARTITION) { count } else { 0 });
        self.servers.log_is_lost(Lost::Ends);
    }

    /// Brings the server back, in a new epoch if the log has lost records.
    pub async fn recover(&mut self) {
        // Lets the tasks of a killed server release its files.
        tokio::time::sleep(Duration::from_millis(10)).await;
        for number in 0..self.template.servers.len() {
            self.servers.execute(number, FollowUp::Start).expect("the server starts");
        }
        self.servers.settle().await.expect("the server becomes ready");
    }
}
