//! The initial cluster that every run copies: keys, data directories, server disks, and a log with one user and a few
//! directories. It is built once per process.

use super::bus::{Bus, Net};
use super::cluster::{START_TIME_MS, client_config, fs_config, runtime, server_config, wait_limit};
use super::disk::SimDisk;
use super::history::{Applied, History};
use super::plan::DIRS;
use super::rng::Rng;
use super::trace::Trace;
use super::work::dir_name;
use kfs_client::{Client, ClientConfig, Secret};
use kfs_fs::{Caller, Fs, ROOT};
use proto::Position;
use proto::clock::Clock;
use proto::keys::ClusterKey;
use proto::log::{Layout, Record, Topic};
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{Quota, UserName};
use proto::simulation::{Node, Simulation, observe};
use serde::{Deserialize, Serialize};
use server::Tasks;
use server::admin::Admin;
use server::admin::users::UserSpec;
use server::storage::data::{Identity, epoch, init_with_layout, join};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How users and mounts are set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setup {
    /// As in the README: a quota that no run reaches, protected history, and mounts that guard saves.
    Readme,
    /// None of those. The recorded seeds depend on that.
    Bare,
}

const README_QUOTA: Quota = Quota { bytes: Some(100 << 30), inodes: None };
/// About the same part of the simulation's retention as 7 days are of 30.
const PROTECT_MS: u64 = 2_500;

pub struct Template {
    pub servers: Vec<ServerImage>,
    /// The first offset of each request partition.
    pub first_offsets: Vec<u64>,
    pub records: Vec<Record>,
    /// The template's requests, with their results.
    pub applied: Vec<(Position, Applied)>,
    pub credential: DeviceCredential,
    /// Each user's device credentials. The very first is `credential`.
    pub devices: Vec<Vec<DeviceCredential>>,
    pub cluster: ClusterKey,
    /// The virtual time at which the template was finished.
    pub ends_us: u64,
}

/// One server's initial files and disk.
pub struct ServerImage {
    /// The names and contents of the files in the data directory.
    files: Vec<(PathBuf, Vec<u8>)>,
    pub disk: SimDisk,
}

pub const PASSWORD: &str = "correct horse";

/// The maximum number of servers in a run.
const MAX_SERVERS: usize = 3;

static LAYOUT: OnceLock<Layout> = OnceLock::new();

/// Selects the layout of all clusters in this process. Call it before the first run.
pub fn set_layout(layout: Layout) {
    LAYOUT.set(layout).expect("no run has started");
}

pub fn layout() -> Layout {
    *LAYOUT.get_or_init(Layout::default)
}

/// The cached template for a server count and setup. It is identical in every process.
pub fn template(servers: u8, setup: Setup) -> &'static Template {
    static TEMPLATES: [[OnceLock<Template>; 2]; MAX_SERVERS] = [const { [const { OnceLock::new() }; 2] }; MAX_SERVERS];
    let servers = usize::from(servers);
    TEMPLATES[servers - 1][setup as usize].get_or_init(|| build(servers, setup, false))
}

/// A template with three users, who have two devices each.
pub fn users_template(servers: u8) -> &'static Template {
    static TEMPLATES: [OnceLock<Template>; MAX_SERVERS] = [const { OnceLock::new() }; MAX_SERVERS];
    TEMPLATES[usize::from(servers) - 1].get_or_init(|| build(servers.into(), Setup::Readme, true))
}

fn build(servers: usize, setup: Setup, has_more_users: bool) -> Template {
    // Use a new thread, because the caller's may already be running a simulation.
    let made = std::thread::spawn(move || {
        let _simulation = Simulation::begin(1);
        kfs_machine::limits::set_limits(super::integrity::SHORT_LIMITS);
        runtime(0).block_on(make(servers, setup, has_more_users))
    });
    made.join().expect("a cluster without faults can be made")
}

impl ServerImage {
    /// Writes the data directory's files.
    pub fn write(&self, dir: &Path) {
        for (name, content) in &self.files {
            std::fs::write(dir.join(name), content).expect("a temporary directory can be written");
        }
        set_private(&dir.join("cluster.key"));
    }
}

fn set_private(file: &Path) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600)).expect("one's own file");
}

async fn make(servers: usize, setup: Setup, has_more_users: bool) -> Template {
    let (scratch, history) = (scratch(), History::default());
    let observer = history.clone();
    observe(move |seen| observer.observe(seen));
    let data = scratch.path().join("data");
    init_with_layout(&data, &scratch.path().join("recovery.key"), layout()).expect("initialises");
    let mut places = vec![data.clone()];
    for number in 1..servers {
        let joined = scratch.path().join(format!("data-{number}"));
        join(&joined, &data, None).expect("joins");
        places.push(joined);
    }

    let bus = Bus::new(Net::default(), Rng::new(1, "template"), START_TIME_MS, true, Trace::new(false));
    tokio::spawn(bus.clone().run());
    let mut running = Vec::new();
    for place in &places {
        let (node, disk) = (Node::new(), SimDisk::new());
        let log = Arc::new(bus.log("server", node.clone()));
        let config = server_config(place, &disk, Clock::new(|| i128::from(START_TIME_MS) * 1_000_000), true);
        let server = node.enter(|| Tasks::start(&config, log.clone())).expect("starts");
        while !server.is_ready() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        running.push((node, disk, server, log));
    }

    let credential = device("anna", "sim");
    let identity = Identity::read(&data, None).expect("reads");
    let epoch = epoch(&data).expect("the server has noted it");
    let mut admin =
        Admin::connect(&identity, epoch, running[0].3.clone(), Duration::from_secs(30)).await.expect("connects");
    add_user(&mut admin, &credential).await;
    let mut devices = vec![vec![credential.clone()]];
    if has_more_users {
        for first in ["bob", "carol"].map(|user| device(user, "sim")) {
            add_user(&mut admin, &first).await;
            devices.push(vec![first]);
        }
        for devices in &mut devices {
            devices.push(add_spare_device(&bus, &devices[0].user).await);
        }
    }

    for devices in devices.iter().filter(|_| setup == Setup::Readme) {
        let user = UserName::new(&devices[0].user).expect("a name");
        admin.user_quota(&user, |_| README_QUOTA).await.expect("sets the quota");
        admin.protect_history(&user, PROTECT_MS).await.expect("protects");
    }

    let log = Arc::new(bus.log("first", Node::new()));
    let clock = super::cluster::client_clock(&bus, 98, Arc::default());
    let client = Client::connect(client_config(log, &credential, clock, None)).await.expect("logs in");
    let fs = Fs::open_root(client.clone(), fs_config(), Path::new("/"), &wait_limit()).await.expect("opens");
    for number in 1..DIRS {
        let who = Caller { uid: 1000, gid: 1000, umask: 0 };
        fs.names().mkdir(who, ROOT, &dir_name(number), 0o755, &wait_limit()).await.expect("makes");
    }
    drop(fs);
    client.close().await;
    // Wait until the session has expired, timers have stopped and everything is checkpointed.
    tokio::time::sleep(Duration::from_secs(200)).await;
    for (node, _, server, _) in &running {
        server.stop();
        while server.ended().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        node.kill();
    }
    let homes = places.iter().zip(running).map(|(place, (_, disk, ..))| {
        let file = |name: &str| (PathBuf::from(name), std::fs::read(place.join(name)).expect("init has made it"));
        ServerImage { files: ["cluster.key", "recovery.pub", "server.toml"].map(file).into(), disk: disk.copy() }
    });
    let first_offsets =
        (0..layout().request_partitions()).map(|partition| bus.first(Topic::Requests, partition)).collect();
    let records =
        (0..layout().request_partitions()).flat_map(|partition| bus.records(Topic::Requests, partition)).collect();
    let applied = std::mem::take(&mut history.lock().applied).into_iter().collect();
    Template {
        servers: homes.collect(),
        first_offsets,
        applied,
        records,
        credential,
        devices,
        cluster: identity.cluster_key.clone(),
        ends_us: bus.now_us(),
    }
}

fn device(user: &str, name: &str) -> DeviceCredential {
    DeviceCredential { user: user.to_owned(), device: name.to_owned(), secret: DeviceSecret::random(), brokers: None }
}

async fn add_user(admin: &mut Admin, device: &DeviceCredential) {
    let (name, password) = (UserName::new(&device.user).expect("a name"), PASSWORD.as_bytes().to_vec().into());
    let spec = UserSpec { name, uid: 1000, gid: 1000, password, device: Some(device.clone()) };
    admin.user_add(&[spec]).await.expect("adds");
}

async fn add_spare_device(bus: &Bus, user: &str) -> DeviceCredential {
    let (spare, clock) = (device(user, "spare"), super::cluster::client_clock(bus, 97, Arc::default()));
    let config = client_config(Arc::new(bus.log(user, Node::new())), &spare, clock, None);
    let config = ClientConfig { secret: Secret::Password(PASSWORD.to_owned().into()), ..config };
    let client = Client::connect(config).await.expect("logs in");
    client.account().add_device(&spare).await.expect("registers");
    client.close().await;
    spare
}

/// A temporary directory, in `/dev/shm` if possible.
pub fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.or_else(|_| tempfile::tempdir()).expect("a temporary directory")
}
