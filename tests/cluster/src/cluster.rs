//! A cluster in this process: its log, its data, and usually a server and one user.

use crate::logs::{self, Downlink, ReplyLoss};
use kfs_client::{Client, ClientConfig, JournalConfig, Secret};
use kfs_kafka::embedded::EmbeddedBroker;
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::clock::Clock;
use proto::frame::{Kind, frames};
use proto::keys::KeyPair;
use proto::log::memory::MemoryLog;
use proto::log::{Layout, Log, Record, Start, Topic};
use proto::message::{Quota, UserName};
use server::admin::Admin;
use server::admin::users::UserSpec;
use server::storage::data;
use server::storage::disk::Disk;
use server::testing::{CheckedDir, TestServer};
use server::{NewLog, ServerConfig};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use zeroize::Zeroizing;

pub const PASSWORD: &str = "unstretched test password";
const TIMEOUT: Duration = Duration::from_secs(30);
/// The user of a cluster that starts with a server.
const USER: &str = "anna";
const JOURNAL_BYTES: u64 = 64 << 20;

pub struct TestCluster {
    // Dropped first, because the server's last checkpoint needs the broker.
    _server: Option<TestServer>,
    pub log: Arc<dyn Log>,
    pub broker: Option<EmbeddedBroker>,
    pub dir: Arc<CheckedDir>,
}

impl TestCluster {
    /// A cluster without a server or users, for tests that start and stop their own.
    pub fn empty() -> TestCluster {
        TestCluster::init(Arc::new(MemoryLog::new()), None, Layout::Standard)
    }

    pub fn empty_on_broker() -> TestCluster {
        let broker = EmbeddedBroker::start("kfs").expect("a broker starts");
        TestCluster::init(kafka(&broker), Some(broker), Layout::Standard)
    }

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

    pub async fn on_broker() -> TestCluster {
        let broker = EmbeddedBroker::start_long_polling("kfs").expect("a broker starts");
        let (log, server_log) = (kafka(&broker), kafka(&broker));
        TestCluster::with(log, server_log, Some(broker), ServerConfig::embedded).await
    }

    fn init(log: Arc<dyn Log>, broker: Option<EmbeddedBroker>, layout: Layout) -> TestCluster {
        // Shown when a test fails, or with RUST_LOG.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
        let cluster = TestCluster { _server: None, log, broker, dir: CheckedDir::create() };
        data::init_with_layout(&cluster.data(), &cluster.recovery_key(), layout).expect("initialises");
        cluster
    }

    async fn with(
        log: Arc<dyn Log>,
        server_log: Arc<dyn Log>,
        broker: Option<EmbeddedBroker>,
        config: impl FnOnce(PathBuf) -> ServerConfig,
    ) -> TestCluster {
        let mut cluster = TestCluster::init(log, broker, Layout::Small);
        cluster._server = Some(start_server(config(cluster.data()), server_log).await);
        cluster.add_user(USER).await;
        cluster
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn recovery_key(&self) -> PathBuf {
        self.dir.path().join("recovery.key")
    }

    /// A separate connection to the log, as another process would have.
    pub fn another_log(&self) -> Arc<dyn Log> {
        self.broker.as_ref().map_or_else(|| Arc::clone(&self.log), kafka)
    }

    /// Starts the server of an [empty](TestCluster::empty) cluster.
    pub async fn server(&self) -> TestServer {
        let config = ServerConfig { on_new_log: NewLog::Refuse, ..ServerConfig::embedded(self.data()) };
        start_server(config, self.another_log()).await
    }

    pub async fn admin(&self) -> Admin {
        connect_admin(&self.data(), Arc::clone(&self.log)).await.expect("connects")
    }

    pub async fn add_user(&self, name: &str) {
        let password = Zeroizing::new(PASSWORD.as_bytes().to_vec());
        let spec = UserSpec { name: user(name), uid: 1000, gid: 1001, password, device: None };
        self.admin().await.user_add(&[spec]).await.expect("adds");
    }

    /// Resets the password to the same value, which ends the user's sessions and replaces the key pair.
    pub async fn set_password(&self, name: &str) {
        let recovery = KeyPair::read_recovery(&self.recovery_key()).expect("reads");
        self.admin().await.user_passwd(&user(name), PASSWORD.as_bytes(), &recovery).await.expect("sets");
    }

    /// Sets the user's quota, which is in force when this returns.
    pub async fn quota(&self, quota: Quota) {
        self.admin().await.user_quota(&user(USER), |_| quota).await.expect("sets");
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

    /// A login without a journal.
    pub fn config(&self, name: &str) -> ClientConfig {
        login(self.another_log(), user(name), password(), Clock::default())
    }

    /// A login whose journal the next such login adopts.
    pub fn journaled(&self, name: &str) -> ClientConfig {
        ClientConfig { journal: Some(self.journal("journal")), ..self.config(name) }
    }

    fn journal(&self, name: &str) -> JournalConfig {
        JournalConfig::new(self.dir.path().join(name), JOURNAL_BYTES)
    }

    pub async fn client(&self) -> Client {
        self.client_on(self.another_log()).await
    }

    pub(crate) async fn client_on(&self, log: Arc<dyn Log>) -> Client {
        self.client_with(log, ticking_clock()).await
    }

    pub(crate) async fn client_with(&self, log: Arc<dyn Log>, clock: Clock) -> Client {
        Client::connect(self.client_config(log, clock)).await.expect("logs in")
    }

    /// A login with a journal that no other client adopts.
    pub(crate) fn client_config(&self, log: Arc<dyn Log>, clock: Clock) -> ClientConfig {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let journal = self.journal(&format!("journal-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        ClientConfig { journal: Some(journal), ..login(log, user(USER), password(), clock) }
    }
}

async fn start_server(config: ServerConfig, log: Arc<dyn Log>) -> TestServer {
    let server = TestServer::start(config, log).expect("starts");
    server.ready().await.expect("becomes ready");
    server
}

pub(crate) async fn connect_admin(data: &Path, log: Arc<dyn Log>) -> anyhow::Result<Admin> {
    let identity = data::Identity::read(data, None)?;
    Ok(Admin::connect(&identity, data::epoch(data)?, log, TIMEOUT).await?)
}

pub(crate) fn login(log: Arc<dyn Log>, user: UserName, secret: Secret, clock: Clock) -> ClientConfig {
    ClientConfig {
        log,
        brokers: "test".to_owned(),
        prefix: "kfs".to_owned(),
        user,
        secret,
        timeout: TIMEOUT,
        hard: false,
        journal: None,
        clock,
    }
}

fn password() -> Secret {
    Secret::Password(Zeroizing::new(PASSWORD.to_owned()))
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

pub fn user(name: &str) -> UserName {
    UserName::new(name).expect("a name")
}
