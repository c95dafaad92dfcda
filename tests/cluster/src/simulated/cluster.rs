//! One real server on a log in memory. Each run starts from a copy of a cluster that already has users and files.

use super::link::{Gate, Link};
use super::trace::{self, now_ms, sleep_ms};
use super::users::{self, User};
use crate::cluster::{connect_admin, login};
use anyhow::{Result, ensure};
use kfs_base::mutex::{read_lock, write_lock};
use kfs_client::{ClientConfig, Secret};
use kfs_engines::remote::Remote;
use kfs_machine::limits::{Limits, limits, set_limits};
use proto::clock::Clock;
use proto::log::altered::Altered;
use proto::log::memory::MemoryLog;
use proto::log::{Layout, Log, Topic};
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{DiskSpace, Quota, UserName};
use proto::simulation::Simulation;
use server::admin::Admin;
use server::admin::users::UserSpec;
use server::storage::data;
use server::storage::disk::{Databases, Disk};
use server::{ServerConfig, Tasks};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, RwLock};

pub const ROUND_TRIP_MS: i64 = 100;
/// Long enough for the server to forget the sessions that made the template.
const TEMPLATE_AGE_MS: i64 = 200_000;
/// Unoptimised futures are large.
const STACK_BYTES: usize = 64 << 20;

static TEMPLATE: LazyLock<Template> =
    LazyLock::new(|| run_on_thread(u64::MAX, async |dir: &Path| Template::build(dir).await.unwrap()));

/// A new process holds every thread's open files until its exec, which delays their `CLOSE_WRITE` events.
static SPAWNING: RwLock<()> = RwLock::new(());

pub struct Cluster {
    pub log: Arc<dyn Log>,
    server: Tasks,
    config: ServerConfig,
    credentials: [DeviceCredential; 2],
}

struct Template {
    /// Directories have no content, and precede their entries.
    data: Vec<(PathBuf, fs::Permissions, Option<Vec<u8>>)>,
    log: MemoryLog,
    credentials: [DeviceCredential; 2],
}

/// Hides the free space of the real disk, which differs between runs.
struct AmpleDisk;

/// Runs `work` on a new thread with seeded randomness, virtual time and a scratch directory.
pub fn simulate<T: Send>(seed: u64, work: impl AsyncFnOnce(&Path) -> T + Send) -> T {
    let _shared = read_lock(&SPAWNING);
    run_on_thread(seed, work)
}

/// [`simulate`] for work that starts processes.
pub fn simulate_alone<T: Send>(seed: u64, work: impl AsyncFnOnce(&Path) -> T + Send) -> T {
    let _exclusive = write_lock(&SPAWNING);
    run_on_thread(seed, work)
}

/// Passes a client without latency, a distant one and a scratch directory.
pub fn with_cluster(test: impl AsyncFnOnce(&Remote, &Remote, &Path) -> kfs_engines::error::Result<()> + Send) {
    let run = async |dir: &Path| {
        let cluster = Cluster::from_template(dir).await?;
        let link = Link::new(Arc::clone(&cluster.log), Gate::default(), ROUND_TRIP_MS / 2);
        let far = Remote::connect(cluster.login(User::Alice, link.connect())).await?;
        test(&cluster.connect(User::Alice).await?, &far, dir).await
    };
    simulate(0, run).unwrap();
}

fn run_on_thread<T: Send>(seed: u64, work: impl AsyncFnOnce(&Path) -> T + Send) -> T {
    let run = move || {
        // On tmpfs, fsync costs nothing, listings have a fixed order, and inode numbers are not reused.
        let dir = tempfile::tempdir_in("/dev/shm").expect("the simulation needs /dev/shm");
        let _simulation = Simulation::begin(seed);
        // Content stays in the index, because writing a pack needs a thread.
        set_limits(Limits { pack_bytes: 1 << 28, tail_bytes: 1 << 28, ..limits() });
        let mut builder = tokio::runtime::Builder::new_current_thread();
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
        let runtime = builder.enable_time().start_paused(true).build_local(Default::default()).unwrap();
        runtime.block_on(work(dir.path()))
    };
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    std::thread::scope(|scope| thread.spawn_scoped(scope, run).unwrap().join().unwrap())
}

impl Cluster {
    pub async fn from_template(dir: &Path) -> Result<Cluster> {
        for (path, permissions, content) in &TEMPLATE.data {
            let path = dir.join(path);
            content.as_ref().map_or_else(|| fs::create_dir(&path), |content| fs::write(&path, content))?;
            fs::set_permissions(path, permissions.clone())?;
        }
        let log = MemoryLog::new();
        for topic in [Topic::Requests, Topic::Chunks] {
            let (first, _) = TEMPLATE.log.bounds(topic, 0)?;
            for _ in 0..first {
                log.append(topic, 0, bytes::Bytes::new()).await?;
            }
            log.trim(topic, 0, first)?;
            for record in TEMPLATE.log.records(topic, 0) {
                log.set_time(record.append_time_ms);
                log.append(topic, 0, record.value).await?;
            }
        }
        Cluster::start(dir, log, TEMPLATE.credentials.clone(), 0).await
    }

    pub fn login(&self, user: User, log: Arc<dyn Log>) -> ClientConfig {
        let secret = Secret::Device(self.credentials[user as usize].clone());
        login(log, user_name(user), secret, self.config.clock.clone())
    }

    /// A client without latency.
    pub async fn connect(&self, user: User) -> Result<Remote> {
        Ok(Remote::connect(self.login(user, Arc::clone(&self.log))).await?)
    }

    pub async fn set_quota(&self, user: User, free_bytes: Option<u64>) -> Result<()> {
        let (mut admin, name) = (self.admin().await?, user_name(user));
        let (_, usage) = admin.user_quota(&name, |quota| quota).await?;
        admin.user_quota(&name, |_| Quota { bytes: free_bytes.map(|free| usage.bytes + free), inodes: None }).await?;
        Ok(())
    }

    async fn start(dir: &Path, log: MemoryLog, credentials: [DeviceCredential; 2], ago_ms: i64) -> Result<Cluster> {
        let clock = Clock::new(move || i128::from(now_ms() - ago_ms) * 1_000_000);
        let log: Arc<dyn Log> =
            Arc::new(Altered::new(Arc::new(log.clone())).appends(move |_, topic, number, value| {
                trace::note_record(&value);
                log.set_time(now_ms() - ago_ms);
                log.append(topic, number, value)
            }));
        let disk = Disk { databases: Arc::new(AmpleDisk), objects: None, inline: true };
        let config = ServerConfig { clock, disk, cache_bytes: 16 << 20, ..ServerConfig::new(dir.join("data")) };
        let server = Tasks::start(&config, Arc::clone(&log))?;
        while !server.is_ready() {
            ensure!(server.ended().is_none(), "the server has ended: {:?}", server.ended());
            sleep_ms(10).await;
        }
        Ok(Cluster { log, server, config, credentials })
    }

    async fn admin(&self) -> Result<Admin> {
        connect_admin(&self.config.data, Arc::clone(&self.log)).await
    }
}

impl Template {
    async fn build(dir: &Path) -> Result<Template> {
        data::init_with_layout(&dir.join("data"), &dir.join("recovery.key"), Layout::Small)?;
        let (users, log) = ([User::Alice, User::Bob], MemoryLog::new());
        let credentials = users.map(|user| DeviceCredential {
            user: user.name().to_owned(),
            device: "laptop".to_owned(),
            secret: DeviceSecret::random(),
            brokers: None,
        });
        let cluster = Cluster::start(dir, log.clone(), credentials.clone(), 2 * TEMPLATE_AGE_MS).await?;
        for user in users {
            let (password, device) = (b"correct horse".to_vec().into(), Some(credentials[user as usize].clone()));
            let spec = UserSpec { name: user_name(user), uid: 1000, gid: 1000, password, device };
            cluster.admin().await?.user_add(&[spec]).await?;
        }
        users::populate(&cluster.connect(User::Alice).await?, dir).await?;
        sleep_ms(TEMPLATE_AGE_MS).await;
        cluster.server.stop();
        while cluster.server.ended().is_none() {
            sleep_ms(10).await;
        }
        let (mut data, mut left) = (Vec::new(), vec![dir.join("data")]);
        while let Some(path) = left.pop() {
            left.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
            data.push((path.strip_prefix(dir)?.to_owned(), path.metadata()?.permissions(), fs::read(&path).ok()));
        }
        Ok(Template { data, log, credentials })
    }
}

impl Databases for AmpleDisk {
    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
        server::storage::disk::Files.open(path, cache_bytes)
    }

    fn room(&self, _: &Path) -> DiskSpace {
        DiskSpace::Enough
    }
}

pub fn user_name(user: User) -> UserName {
    UserName::new(user.name()).unwrap()
}
