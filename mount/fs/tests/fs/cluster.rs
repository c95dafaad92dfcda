//! A cluster in this process: its log, its data, its server, one user.

use crate::logs::{self, Downlink, ReplyLoss};
use kfs_client::{Client, ClientConfig, JournalConfig, Secret, WaitLimit};
use kfs_fs::{Caller, Fs, FsConfig, Owners};
use proto::clock::Clock;
use proto::frame::{Kind, frames};
use proto::log::embedded::EmbeddedBroker;
use proto::log::kafka::{KafkaLog, KafkaSettings};
use proto::log::memory::MemoryLog;
use proto::log::{Layout, Log, Record, Start, Topic};
use proto::message::{Quota, UserName};
use server::admin::Admin;
use server::admin::users::UserSpec;
use server::disk::Disk;
use server::testing::{CheckedDir, TestServer};
use server::{ServerConfig, data};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use zeroize::Zeroizing;

const PASSWORD: &str = "unstretched test password";
const TIMEOUT: Duration = Duration::from_secs(30);

pub const CALLER: Caller = Caller { uid: 0, gid: 0, umask: 0 };

pub const OWNERS: Owners =
    Owners { keep_numbers: true, uid: 1000, gid: 1001, every_uid: false, every_gid: false, umask: 0 };

/// A timeout that covers all calls of one test on a busy machine.
pub fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(300))
}

pub struct TestCluster {
    // Dropped first, because the server's last checkpoint needs the broker.
    _server: TestServer,
    log: Arc<dyn Log>,
    broker: Option<EmbeddedBroker>,
    pub dir: Arc<CheckedDir>,
}

impl TestCluster {
    pub async fn in_memory() -> TestCluster {
        let log = Arc::new(MemoryLog::new());
        TestCluster::with(log.clone(), log, None, ServerConfig::embedded).await
    }

    /// A cluster whose server's replies can be dropped.
    pub async fn with_reply_loss() -> (TestCluster, Arc<ReplyLoss>) {
        let log = Arc::new(MemoryLog::new());
        let reply_loss = Arc::<ReplyLoss>::default();
        (TestCluster::with(log.clone(), reply_loss.log(log), None, ServerConfig::embedded).await, reply_loss)
    }

    /// Treats the in-memory log as durable, so the transfer windows are those for Kafka. Records have no append times.
    pub async fn with_durable_log() -> TestCluster {
        let config = |data| ServerConfig { append_time: false, ..ServerConfig::new(data) };
        let log = Arc::new(MemoryLog::new());
        TestCluster::with(log.clone(), log, None, config).await
    }

    /// A durable log, and a server that supports no later machine version.
    pub async fn at_version(supports: u32) -> TestCluster {
        let config = |data| ServerConfig { append_time: false, supports, ..ServerConfig::new(data) };
        let log = Arc::new(MemoryLog::new());
        TestCluster::with(log.clone(), log, None, config).await
    }

    /// A durable log, and a distant server.
    pub async fn with_downlink() -> (TestCluster, Arc<Downlink>) {
        let config = |data| ServerConfig { append_time: false, ..ServerConfig::new(data) };
        let log = Arc::new(MemoryLog::new());
        let (server_log, link) = Downlink::wrap(log.clone());
        (TestCluster::with(log, server_log, None, config).await, link)
    }

    /// A durable log, and a server that takes `chunk_delay` to read each upload.
    pub async fn with_slow_ingest(chunk_delay: Duration) -> TestCluster {
        let config = |data| ServerConfig { append_time: false, ..ServerConfig::new(data) };
        let log = Arc::new(MemoryLog::new());
        TestCluster::with(log.clone(), logs::slow_reads(log, Topic::Chunks, chunk_delay), None, config).await
    }

    /// A durable log, and a server with this clock.
    pub async fn with_clock(clock: Clock) -> TestCluster {
        let config = |data| ServerConfig { append_time: false, clock, ..ServerConfig::new(data) };
        let log = Arc::new(MemoryLog::new());
        TestCluster::with(log.clone(), log, None, config).await
    }

    /// A durable log, and a server on this disk.
    pub async fn on_disk(disk: Disk) -> TestCluster {
        let config = |data| ServerConfig { append_time: false, disk, ..ServerConfig::new(data) };
        let log = Arc::new(MemoryLog::new());
        TestCluster::with(log.clone(), log, None, config).await
    }

    /// The number of client requests in the log.
    pub fn sent(&self) -> usize {
        let sent = self.records(Topic::Requests).flat_map(|record| frames(record.value).expect("well-formed"));
        sent.filter(|frame| frame.header().kind == Kind::Request).count()
    }

    pub fn bytes_in(&self, topic: Topic) -> usize {
        self.records(topic).map(|record| record.value.len()).sum()
    }

    fn records(&self, topic: Topic) -> impl Iterator<Item = Record> {
        let first = |number| self.log.bounds(topic, number).expect("is there").0;
        let starts: Vec<_> = (0..topic.partitions()).map(|number| (topic, number, Start::At(first(number)))).collect();
        let mut consumer = self.log.read_from(&starts).expect("is there");
        std::iter::from_fn(move || consumer.try_next()).map(|record| record.expect("is there"))
    }

    pub async fn on_broker() -> TestCluster {
        let broker = EmbeddedBroker::start_long_polling("kfs").expect("a broker starts");
        let (log, server_log) = (kafka(&broker), kafka(&broker));
        TestCluster::with(log, server_log, Some(broker), ServerConfig::embedded).await
    }

    async fn with(
        log: Arc<dyn Log>,
        server_log: Arc<dyn Log>,
        broker: Option<EmbeddedBroker>,
        config: impl FnOnce(PathBuf) -> ServerConfig,
    ) -> TestCluster {
        // Shown when a test fails, or with RUST_LOG.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
        let dir = CheckedDir::create();
        let data = dir.path().join("data");
        data::init_with_layout(&data, &dir.path().join("recovery.key"), Layout::Small).expect("initialises");
        let server = TestServer::start(config(data.clone()), server_log).expect("starts");
        server.ready().await.expect("becomes ready");
        let cluster = TestCluster { dir, log, broker, _server: server };
        let identity = data::Identity::read(&data, None).expect("reads");
        let epoch = data::epoch(&data).expect("known");
        let mut admin = Admin::connect(&identity, epoch, Arc::clone(&cluster.log), TIMEOUT).await.expect("connects");
        let password = Zeroizing::new(PASSWORD.as_bytes().to_vec());
        let spec = UserSpec { name: user(), uid: 1000, gid: 1001, password, device: None };
        admin.user_add(&[spec]).await.expect("adds");
        cluster
    }

    /// Sets the user's quota, which is in force when this returns.
    pub async fn quota(&self, quota: Quota) {
        let data = self.dir.path().join("data");
        let identity = data::Identity::read(&data, None).expect("reads");
        let epoch = data::epoch(&data).expect("known");
        let mut admin = Admin::connect(&identity, epoch, Arc::clone(&self.log), TIMEOUT).await.expect("connects");
        admin.user_quota(&user(), |_| quota).await.expect("sets");
    }

    /// A journal that no other client adopts.
    fn journal(&self) -> JournalConfig {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        JournalConfig::new(self.dir.path().join(format!("journal-{number}")), 64 << 20)
    }

    pub async fn client(&self) -> Client {
        self.client_on(self.broker.as_ref().map_or_else(|| Arc::clone(&self.log), kafka)).await
    }

    async fn client_on(&self, log: Arc<dyn Log>) -> Client {
        self.client_with(log, ticking_clock()).await
    }

    async fn client_with(&self, log: Arc<dyn Log>, clock: Clock) -> Client {
        Client::connect(self.client_config(log, clock)).await.expect("logs in")
    }

    fn client_config(&self, log: Arc<dyn Log>, clock: Clock) -> ClientConfig {
        ClientConfig {
            log,
            brokers: "test".to_owned(),
            prefix: "kfs".to_owned(),
            user: user(),
            secret: Secret::Password(Zeroizing::new(PASSWORD.to_owned())),
            timeout: TIMEOUT,
            hard: false,
            journal: Some(self.journal()),
            clock,
        }
    }

    pub async fn fs(&self) -> Fs {
        self.fs_at("/").await
    }

    pub async fn fs_at(&self, path: &str) -> Fs {
        self.fs_with_options(path, OWNERS, false).await
    }

    /// A filesystem whose reads update atime.
    pub async fn fs_with_relatime(&self) -> Fs {
        self.fs_with_options("/", OWNERS, true).await
    }

    /// A filesystem rooted at `path`, with this owner mapping.
    pub async fn fs_with_owners(&self, path: &str, owners: Owners) -> Fs {
        self.fs_with_options(path, owners, false).await
    }

    /// A filesystem that sends request records one at a time, each after `record_delay`.
    pub async fn fs_slow(&self, record_delay: Duration) -> Fs {
        self.fs_slow_on(Topic::Requests, record_delay).await
    }

    /// Like [`TestCluster::fs_slow`], for any topic.
    pub async fn fs_slow_on(&self, topic: Topic, record_delay: Duration) -> Fs {
        let client = self.client_on(logs::slow(Arc::clone(&self.log), topic, record_delay)).await;
        TestCluster::open_fs(client, "/", OWNERS, true).await
    }

    /// Like [`TestCluster::fs_slow`], with a switch that holds back requests.
    pub async fn fs_slow_and_held(&self, record_delay: Duration) -> (Fs, watch::Sender<bool>) {
        let (held, is_held) = watch::channel(false);
        let slow = logs::slow(Arc::clone(&self.log), Topic::Requests, record_delay);
        let client = self.client_on(logs::held(slow, Topic::Requests, is_held)).await;
        (TestCluster::open_fs(client, "/", OWNERS, true).await, held)
    }

    /// A filesystem whose client uses this clock.
    pub async fn fs_with_clock(&self, clock: Clock) -> Fs {
        let client = self.client_with(Arc::clone(&self.log), clock).await;
        TestCluster::open_fs(client, "/", OWNERS, false).await
    }

    /// A filesystem, and a switch that holds back its records on `topic`.
    pub async fn fs_held(&self, topic: Topic) -> (Fs, watch::Sender<bool>) {
        self.fs_held_with(topic, |_| ()).await
    }

    pub async fn fs_held_with(&self, topic: Topic, change: impl FnOnce(&mut FsConfig)) -> (Fs, watch::Sender<bool>) {
        let (held, is_held) = watch::channel(false);
        let client = self.client_on(logs::held(Arc::clone(&self.log), topic, is_held)).await;
        (TestCluster::configured(client, change).await, held)
    }

    /// Like [`TestCluster::fs_held`], with a journal of this size.
    pub async fn fs_held_with_journal(&self, topic: Topic, journal_bytes: u64) -> (Fs, watch::Sender<bool>) {
        let (held, is_held) = watch::channel(false);
        let mut config = self.client_config(logs::held(Arc::clone(&self.log), topic, is_held), ticking_clock());
        config.journal.as_mut().expect("has one").max_bytes = journal_bytes;
        (TestCluster::configured(Client::connect(config).await.expect("logs in"), |_| ()).await, held)
    }

    /// A filesystem whose appends to `topic` are all rejected.
    pub async fn fs_refused(&self, topic: Topic) -> Fs {
        let client = self.client_on(logs::refusing(Arc::clone(&self.log), topic)).await;
        TestCluster::open_fs(client, "/", OWNERS, false).await
    }

    /// A filesystem with a modified configuration.
    pub async fn fs_with(&self, change: impl FnOnce(&mut FsConfig)) -> Fs {
        TestCluster::configured(self.client().await, change).await
    }

    async fn configured(client: Client, change: impl FnOnce(&mut FsConfig)) -> Fs {
        let mut config = FsConfig::new(OWNERS);
        change(&mut config);
        Fs::open_root(client, config, Path::new("/"), &wait_limit()).await.expect("opens")
    }

    async fn fs_with_options(&self, path: &str, owners: Owners, relatime: bool) -> Fs {
        TestCluster::open_fs(self.client().await, path, owners, relatime).await
    }

    async fn open_fs(client: Client, path: &str, owners: Owners, relatime: bool) -> Fs {
        let wait_limit = client.patience();
        let config = FsConfig { relatime, ..FsConfig::new(owners) };
        Fs::open_root(client, config, Path::new(path), &wait_limit).await.expect("opens")
    }
}

/// Every name in a directory, including `.` and `..`.
pub async fn all_names(fs: &Fs, dir: u64) -> Vec<Vec<u8>> {
    let (handle, wait_limit) = (fs.opendir(dir), wait_limit());
    let (mut names, mut offset) = (Vec::new(), 0);
    loop {
        let entries = fs.readdir(handle, offset, true, &wait_limit).await.expect("lists");
        let Some(last) = entries.last() else { break };
        offset = last.offset;
        names.extend(entries.into_iter().map(|entry| entry.name));
    }
    fs.releasedir(handle).expect("it is open");
    names
}

/// Virtual time stands still between two calls, but their timestamps must differ.
pub fn ticking_clock() -> Clock {
    if !proto::simulation::is_on() {
        return Clock::default();
    }
    thread_local!(static LAST: Cell<i128> = const { Cell::new(0) });
    Clock::new(|| {
        LAST.set(Clock::default().nanos().max(LAST.get() + 1));
        LAST.get()
    })
}

fn kafka(broker: &EmbeddedBroker) -> Arc<dyn Log> {
    Arc::new(KafkaLog::connect(KafkaSettings::new(broker.bootstrap_servers(), "kfs")).expect("connects"))
}

fn user() -> UserName {
    UserName::new("anna").expect("a name")
}
