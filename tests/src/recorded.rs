//! A recording is one file with the log and the data directory that a version of kfs wrote. Every later version must
//! replay it to the same state and be able to continue from it.

mod busy;
mod history;
mod stamped;
mod team;

pub use history::History;
pub use team::Team;

use crate::run::Scratch;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kfs_client::{Client, ClientConfig, Secret, WaitLimit};
use kfs_fs::disk_cache::DiskCache;
use kfs_fs::{Caller, CreateHow, Fs, FsConfig, Owners, ROOT, SetAttr};
use kfs_machine::effect::NotApplied;
use kfs_machine::kv::{Kv, MemoryKv};
use kfs_machine::{MACHINE_VERSION, Machine};
use proto::clock::Clock;
use proto::keys::ClusterKey;
use proto::log::memory::MemoryLog;
use proto::log::{Appended, Consumer, Log, LogError, REQUEST_PARTITIONS, Start, Topic};
use proto::login::DeviceCredential;
use proto::message::{FileKind, RenameHow, UserName, XattrHow};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use server::admin::Admin;
use server::admin::users::UserSpec;
use server::storage::data::{Identity, epoch, init, join};
use server::storage::disk::Disk;
use server::storage::store::PartitionStore;
use server::{Server, ServerConfig};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

const USER: &str = "anna";
/// The password of every recorded user.
pub const PASSWORD: &str = "correct horse";

/// The earlier key of a rekeyed cluster, which `record.sh` adds to the data directory.
const REPLACED_KEY_FILE: &str = "replaced.key";

/// The timeout of all requests in a recording.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster's stored data and the expected results of replaying it.
#[derive(Serialize, Deserialize)]
pub struct Recording {
    /// The data directory's files, by relative path. Most servers were killed some time after their last checkpoint.
    files: Vec<(PathBuf, ByteBuf)>,
    /// The records of each topic and partition, from offset 0.
    log: Vec<(Topic, u32, Vec<StoredRecord>)>,
    /// The expected file tree, by path.
    pub tree: BTreeMap<String, Node>,
    /// Each partition's state hash after the last record.
    pub states: Vec<[u8; 32]>,
}

#[derive(Serialize, Deserialize)]
struct StoredRecord {
    append_time_ms: i64,
    #[serde(with = "serde_bytes")]
    value: Vec<u8>,
}

/// One entry of a tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub ino: u64,
    pub kind: FileKind,
    pub mode: u32,
    pub nlink: u32,
    pub size: u64,
    /// The hash of a file's content or a symlink's target.
    pub content: Option<[u8; 32]>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// An in-memory log that never trims and stamps records with the real time.
#[derive(Clone)]
struct Recorder(MemoryLog);

impl Log for Recorder {
    fn append(&self, topic: Topic, partition: u32, value: Bytes) -> Appended {
        self.0.set_time(Clock::default().now_ms());
        self.0.append(topic, partition, value)
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        self.0.read_from(starts)
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        self.0.bounds(topic, partition)
    }

    fn trim(&self, _: Topic, _: u32, _: u64) -> Result<(), LogError> {
        Ok(())
    }
}

impl Recording {
    /// Records a cluster of this version at work.
    pub async fn make(scratch: &Scratch) -> Result<Recording> {
        let data = scratch.path().join("data");
        init(&data, &scratch.path().join("recovery.key"))?;
        let recorder = Arc::new(Recorder(MemoryLog::new()));
        let server = start(&data, &recorder)?;
        admin(&data, &recorder).await?.user_add(&[user_spec(USER, None)?]).await?;

        let (client, fs) = connect(recorder.clone()).await?;
        work(&fs).await?;
        drop(fs);
        client.close().await;
        server.stop()?;
        // The following changes are only in the log, not in a checkpoint, when the server is killed.
        let server = start(&data, &recorder)?;
        let (client, fs) = connect(recorder.clone()).await?;
        more_work(&fs).await?;
        let tree = tree(&fs).await?;
        server.crash();
        // Before the client is dropped, so that its session stays open in the recording.
        let recording = Recording::capture(&data, &recorder.0, tree);
        drop((client, fs));
        recording
    }

    fn capture(data: &Path, log: &MemoryLog, tree: BTreeMap<String, Node>) -> Result<Recording> {
        let mut recording = Recording { files: files(data)?, log: Vec::new(), tree, states: Vec::new() };
        for topic in Topic::ALL.into_iter().filter(|topic| topic.is_durable()) {
            for partition in 0..topic.partitions() {
                let stored = |record: proto::log::Record| StoredRecord {
                    append_time_ms: record.append_time_ms,
                    value: record.value.to_vec(),
                };
                let records = log.records(topic, partition).into_iter().map(stored).collect();
                recording.log.push((topic, partition, records));
            }
        }
        recording.states = recording.replayed(data)?;
        Ok(recording)
    }

    pub fn load(file: &Path) -> Result<Recording> {
        let bytes = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(rmp_serde::from_slice(&zstd::decode_all(bytes.as_slice())?)?)
    }

    pub fn save(&self, file: &Path) -> Result<()> {
        // Pack content is repeated in the log, so long-distance matching compresses it away.
        let mut encoder = zstd::Encoder::new(Vec::new(), 19)?;
        encoder.long_distance_matching(true)?;
        encoder.window_log(27)?;
        encoder.write_all(&rmp_serde::to_vec(self)?)?;
        std::fs::write(file, encoder.finish()?).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Writes the recorded data directory to `data`.
    pub fn unpack(&self, data: &Path) -> Result<()> {
        for (path, content) in &self.files {
            let path = data.join(path);
            let dir = path.parent().context("a file lies in a directory")?;
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            std::fs::write(&path, content)?;
            make_private(&path)?;
        }
        Ok(())
    }

    /// Replays the whole log with the keys in `data` and returns each partition's state hash.
    pub fn replayed(&self, data: &Path) -> Result<Vec<[u8; 32]>> {
        let key = Arc::new(Identity::read(data, None)?.cluster_key);
        let replayed = |partition: u32| {
            let mut kv = MemoryKv::default();
            let (machine, next_offset) = match key.generation() {
                0 => (Machine::new(partition, key.clone()), 0),
                _ => {
                    let (dump, fence) = self.replayed_to_fence(data, partition, &mut kv)?;
                    (Machine::restore(partition, key.clone(), &dump)?, fence + 1)
                }
            };
            self.applied(partition, machine, &mut kv, next_offset)
        };
        (0..REQUEST_PARTITIONS).map(replayed).collect()
    }

    /// Replays the records of the key that a rekey has replaced. Returns the machine's dump and the fence's offset.
    fn replayed_to_fence(&self, data: &Path, partition: u32, kv: &mut dyn Kv) -> Result<(Vec<u8>, u64)> {
        let mut machine = Machine::new(partition, Arc::new(ClusterKey::read(&data.join(REPLACED_KEY_FILE))?));
        for (offset, record) in (0..).zip(self.requests(partition)?) {
            match machine.apply(kv, offset, record.append_time_ms, &Bytes::from(record.value.clone())) {
                Err(NotApplied::NotBegun { .. }) => return Ok((machine.dump(), offset)),
                applied => drop(applied?),
            }
        }
        bail!("partition {partition} has no fence")
    }

    /// Replays the log from the checkpoints in `data` and returns each partition's state hash.
    pub fn replayed_from(&self, data: &Path) -> Result<Vec<[u8; 32]>> {
        let replayed = |partition: u32| {
            let (machine, mut store, next_offset) = checkpoint(data, partition)?;
            self.applied(partition, machine, &mut store, next_offset)
        };
        (0..REQUEST_PARTITIONS).map(replayed).collect()
    }

    fn applied(&self, partition: u32, mut machine: Machine, kv: &mut dyn Kv, from: u64) -> Result<[u8; 32]> {
        for (offset, record) in (0..).zip(self.requests(partition)?).skip(from as usize) {
            machine.apply(kv, offset, record.append_time_ms, &Bytes::from(record.value.clone()))?;
        }
        Ok(machine.state_hash())
    }

    fn requests(&self, partition: u32) -> Result<&[StoredRecord]> {
        let records = self.log.iter().find(|(topic, number, _)| (*topic, *number) == (Topic::Requests, partition));
        let (.., records) = records.context("a partition has no log")?;
        Ok(records)
    }

    async fn restore_log(&self) -> Result<Arc<Recorder>> {
        let log = MemoryLog::new();
        for (topic, partition, records) in &self.log {
            for record in records {
                log.set_time(record.append_time_ms);
                log.append(*topic, *partition, record.value.clone().into()).await?;
            }
        }
        Ok(Arc::new(Recorder(log)))
    }

    /// Checks that the current server raises the version, shows the recorded tree, accepts a write and leaves
    /// consistent data. A standby without a checkpoint is created in `standby_data`, and must reach the same state.
    pub async fn verify_resume(&self, data: &Path, standby_data: &Path) -> Result<()> {
        let recorder = self.restore_log().await?;
        let mut servers = vec![(data, start(data, &recorder)?)];
        // A new server cannot read the records of a replaced key.
        if Identity::read(data, None)?.cluster_key.generation() == 0 {
            join(standby_data, data, None)?;
            servers.push((standby_data, start(standby_data, &recorder)?));
        }
        let (client, fs) = connect(recorder.clone()).await?;
        let found = tree(&fs).await?;
        for path in found.keys().chain(self.tree.keys()) {
            let (found, recorded) = (found.get(path), self.tree.get(path));
            ensure!(found == recorded, "{path} was {recorded:?} and is {found:?}");
        }
        write(&fs, ROOT, "new", &[7; 300_000]).await?;
        drop(fs);
        client.close().await;
        let stopped = servers.into_iter().rev().map(|(dir, server)| server.stop().map(|()| dir));
        let stopped = stopped.collect::<Result<Vec<_>, _>>()?;

        // This replays the longer log from offset 0.
        let resumed = Recording::capture(data, &recorder.0, found)?;
        for dir in stopped {
            ensure!(resumed.replayed_from(dir)? == resumed.states, "{} has other state hashes", dir.display());
            for partition in 0..REQUEST_PARTITIONS {
                let version = checkpoint(dir, partition)?.0.version();
                ensure!(version == MACHINE_VERSION, "partition {partition} is still at version {version}");
            }
        }
        let report = server::state::check::check(data, None, &Disk::default())?;
        ensure!(report.violations().count == 0, "{report}");
        Ok(())
    }
}

/// A partition's state machine, rows and next offset at its checkpoint.
pub fn checkpoint(data: &Path, partition: u32) -> Result<(Machine, PartitionStore, u64)> {
    let cluster = Arc::new(Identity::read(data, None)?.cluster_key);
    let (store, checkpoint) =
        PartitionStore::open(&data.join("state"), partition, cluster.id().0, 1 << 20, &Disk::default())?;
    let checkpoint = checkpoint.context("a partition has no checkpoint")?;
    Ok((Machine::restore(partition, cluster, &checkpoint.machine)?, store, checkpoint.next_offset))
}

async fn admin(data: &Path, log: &Arc<Recorder>) -> Result<Admin> {
    Ok(Admin::connect(&Identity::read(data, None)?, epoch(data)?, log.clone(), TIMEOUT).await?)
}

fn user_spec(name: &str, device: Option<DeviceCredential>) -> Result<UserSpec> {
    Ok(UserSpec { name: UserName::new(name)?, uid: 1000, gid: 1000, password: Zeroizing::new(PASSWORD.into()), device })
}

fn start(data: &Path, log: &Arc<impl Log>) -> Result<Server> {
    let server = Server::start(ServerConfig::new(data), log.clone())?;
    server.ready()?;
    Ok(server)
}

async fn connect(log: Arc<dyn Log>) -> Result<(Client, Fs)> {
    open(client_config(log)?, None).await
}

fn client_config(log: Arc<dyn Log>) -> Result<ClientConfig> {
    Ok(ClientConfig {
        log,
        brokers: "recorded".to_owned(),
        prefix: "kfs".to_owned(),
        user: UserName::new(USER).context("a user's name")?,
        secret: Secret::Password(Zeroizing::new(PASSWORD.to_owned())),
        timeout: TIMEOUT,
        hard: false,
        journal: None,
        clock: Clock::default(),
    })
}

async fn open(config: ClientConfig, tier: Option<Arc<DiskCache>>) -> Result<(Client, Fs)> {
    let client = Client::connect(config).await?;
    Ok((client.clone(), filesystem(client, tier).await?))
}

async fn filesystem(client: Client, tier: Option<Arc<DiskCache>>) -> Result<Fs> {
    let owners = Owners { keep_numbers: true, uid: 1000, gid: 1000, every_uid: false, every_gid: false, umask: 0 };
    Ok(Fs::open_root(client, FsConfig { tier, ..FsConfig::new(owners) }, Path::new("/"), &wait_limit()).await?)
}

fn wait_limit() -> WaitLimit {
    WaitLimit::within(TIMEOUT)
}

const NEW: CreateHow = CreateHow { append: false, may_bypass: false };

const CALLER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };

/// Creates directories, files, links and xattrs through a variety of operations.
async fn work(fs: &Fs) -> Result<()> {
    let p = &wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, b"dir", 0o750, p).await?.ino;
    let deep = fs.names().mkdir(CALLER, dir, b"deep", 0o755, p).await?.ino;
    let small = write(fs, dir, "small", b"a few bytes").await?;
    fs.names().link(small, deep, b"another name", p).await?;
    fs.names().symlink(CALLER, deep, b"symlink", b"../small", p).await?;
    fs.attributes().setxattr(small, b"user.comment", b"kept", XattrHow::Set, p).await?;
    fs.attributes().setattr(small, SetAttr { mode: Some(0o600), ..SetAttr::default() }, p).await?;
    let large = crate::tree::Random::new(1).bytes(530_000);
    let ino = write(fs, dir, "large", &large).await?;
    // Pieces of several chunks, inline ones, and holes.
    let handle = fs.files().open(ino, false, p).await?.handle;
    for (offset, len) in [(1_000_u64, 9_000_usize), (300_000, 80_000), (500_000, 7_000), (2_000_000, 6_000)] {
        fs.files().write(handle, offset, &large[len..2 * len], p).await?;
    }
    fs.files().fsync(handle, p).await?;
    fs.files().release(handle)?;
    for number in 0..50 {
        write(fs, deep, &format!("file{number}"), &large[..number * 100]).await?;
    }
    fs.names().rename((deep, b"file3"), (dir, b"moved"), RenameHow::Replace, p).await?;
    fs.names().rename((deep, b"file4"), (deep, b"file5"), RenameHow::Replace, p).await?;
    fs.names().unlink(deep, b"file6", p).await?;
    Ok(())
}

async fn more_work(fs: &Fs) -> Result<()> {
    let p = &wait_limit();
    let dir = fs.names().lookup(ROOT, b"dir", p).await?.ino;
    let large = fs.names().lookup(dir, b"large", p).await?.ino;
    fs.attributes().setattr(large, SetAttr { size: Some(510_000), ..SetAttr::default() }, p).await?;
    let later = write(fs, dir, "later", &crate::tree::Random::new(2).bytes(90_000)).await?;
    // These handles are never released, so the recording includes an unlinked open file.
    fs.files().open(later, false, p).await?;
    fs.names().link(later, dir, b"kept", p).await?;
    fs.names().unlink(dir, b"later", p).await?;
    let (unlinked, _) = fs.files().create(CALLER, dir, b"nameless", 0o644, NEW, p).await?;
    fs.names().unlink(dir, b"nameless", p).await?;
    fs.attributes().getattr(unlinked.ino, p).await?;
    let handle = fs.directories().opendir(dir);
    fs.directories().fsyncdir(handle, p).await?;
    fs.directories().releasedir(handle)?;
    Ok(())
}

async fn write(fs: &Fs, dir: u64, name: &str, content: &[u8]) -> Result<u64> {
    let p = &wait_limit();
    let (stat, opened) = fs.files().create(CALLER, dir, name.as_bytes(), 0o644, NEW, p).await?;
    fs.files().write(opened.handle, 0, content, p).await?;
    fs.files().fsync(opened.handle, p).await?;
    fs.files().release(opened.handle)?;
    Ok(stat.ino)
}

/// Everything below the root.
async fn tree(fs: &Fs) -> Result<BTreeMap<String, Node>> {
    let p = &wait_limit();
    let (mut found, mut todo) = (BTreeMap::new(), vec![(String::new(), ROOT)]);
    while let Some((path, dir)) = todo.pop() {
        let handle = fs.directories().opendir(dir);
        let mut offset = 0;
        loop {
            let entries = fs.directories().readdir(handle, offset, true, p).await?;
            let Some(last) = entries.last() else { break };
            offset = last.offset;
            for entry in entries.iter().filter(|entry| !matches!(&entry.name[..], b"." | b"..")) {
                let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                if entry.kind == FileKind::Dir {
                    todo.push((path.clone(), entry.ino));
                }
                found.insert(path, node(fs, entry.ino).await?);
            }
        }
        fs.directories().releasedir(handle)?;
    }
    Ok(found)
}

async fn node(fs: &Fs, ino: u64) -> Result<Node> {
    let p = &wait_limit();
    let stat = fs.attributes().getattr(ino, p).await?;
    let content = match stat.kind {
        FileKind::File => {
            let handle = fs.files().open(ino, false, p).await?.handle;
            let content = fs.files().read(handle, 0, stat.size as u32, p).await?;
            ensure!(content.len() as u64 == stat.size, "{} bytes were read of {}", content.len(), stat.size);
            fs.files().release(handle)?;
            Some(content)
        }
        FileKind::Symlink => Some(fs.names().readlink(ino, p).await?),
        _ => None,
    };
    let mut xattrs = BTreeMap::new();
    for name in fs.attributes().listxattr(ino, true, p).await?.split(|byte| *byte == 0).filter(|name| !name.is_empty())
    {
        xattrs.insert(name.to_vec(), fs.attributes().getxattr(ino, name, p).await?.to_vec());
    }
    let content = content.map(|content| *blake3::hash(&content).as_bytes());
    Ok(Node { ino, kind: stat.kind, mode: stat.mode, nlink: stat.nlink, size: stat.size, content, xattrs })
}

/// All files below a directory.
fn files(dir: &Path) -> Result<Vec<(PathBuf, ByteBuf)>> {
    let (mut found, mut todo) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(next) = todo.pop() {
        for entry in std::fs::read_dir(&next)? {
            let path = entry?.path();
            if path.is_dir() {
                todo.push(path);
            } else {
                found.push((path.strip_prefix(dir)?.to_owned(), std::fs::read(&path)?.into()));
            }
        }
    }
    found.sort();
    Ok(found)
}

fn make_private(file: &Path) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    Ok(std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600))?)
}
