//! The data directory: its layout, and the lock that limits it to one server.
//!
//! ```text
//! cluster.key    the cluster's secret, 0600 (or elsewhere: `--key-file`)
//! recovery.pub   the public half of the recovery key
//! recovery.fingerprints  the users' keys, for administration commands
//! server.toml    which server and which cluster this is, and its bucket if it has one
//! restored       only between a restore and the first epoch or state copy
//! rekey          only while the cluster key is being replaced
//! salvaged       only after `run --salvage`
//! snapshot       only during a state copy, while state and packs are incomplete
//! epoch          the log's epoch when a server last opened it, for administration commands
//! lock           held by the running server, with its process id
//! kfs-ballast    preallocated space that the server releases on a full disk
//! state/         one database per partition; after a clean stop also its page hashes
//! packs/         content, and the index of each chunk's location
//! ```
//! `server.toml` is written last: a directory without it was never initialised.
//!

mod checksums;
pub(crate) mod key;
pub(crate) mod salvage;

pub use crate::storage::data_error::DataError;

use crate::storage::data_error::{FORMAT, REPAIR_IDENTITY};
use crate::storage::packs;
use crate::storage::reason::Reason;
use crate::storage::s3;
use crate::storage::s3::{Bucket, Location, S3Error};
use crate::text::unhex;
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use proto::keys::{ClusterKey, KeyFileError, KeyPair, PublicKey};
use proto::log::Layout;
use proto::{Epoch, ServerId};
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Marks a directory that was restored from a backup and has not joined a log yet.
pub(crate) const RESTORED: &str = "restored";

const REPAIR_EPOCH: &str = "delete it, and run `kfs-server run` or the interrupted `kfs-server epoch` again";

#[derive(Serialize, Deserialize)]
struct ServerFile {
    checksums: Option<checksums::Checksums>,
    format: u32,
    server: String,
    cluster: String,
    objects: Option<Location>,
}

impl ServerFile {
    fn read(path: &Path) -> Result<ServerFile, DataError> {
        let file = path.join("server.toml");
        match std::fs::read(&file) {
            Ok(text) => toml::from_slice(&text).map_err(|e| damaged_identity(&file, &e.message())),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Err(DataError::NotInitialised { path: path.into() }),
            Err(e) => Err(io("read", &file, &e)),
        }
    }
}

/// A server's id and keys. Reading them takes no lock, so administration commands can do so while the server runs.
#[derive(Clone, Debug)]
pub struct Identity {
    pub server: ServerId,
    pub cluster_key: ClusterKey,
    pub recovery: PublicKey,
}

/// A data directory that this process alone may write into.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    pub identity: Identity,
    /// Unlocked when dropped.
    _lock: File,
}

/// Creates a data directory for the first server of a new cluster, and writes the recovery private key to `recovery`.
/// Overwrites neither.
pub fn init(path: &Path, recovery: &Path) -> Result<Identity, DataError> {
    init_with_layout(path, recovery, Layout::Standard)
}

/// As [`init`], for a cluster with the given partition counts.
pub fn init_with_layout(path: &Path, recovery: &Path, layout: Layout) -> Result<Identity, DataError> {
    init_with_objects(path, recovery, layout, None)
}

pub(crate) fn init_with_objects(
    path: &Path,
    recovery: &Path,
    layout: Layout,
    objects: Option<&Location>,
) -> Result<Identity, DataError> {
    make_empty(path)?;
    let pair = KeyPair::generate();
    // This is the only file outside the directory. Writing it first leaves nothing to clean up if it fails.
    pair.write_recovery(recovery)?;
    let cluster_key = ClusterKey::generate_with_layout(layout);
    let identity = Identity { server: ServerId::random(), cluster_key, recovery: pair.public() };
    fill(path, &identity, objects).inspect_err(|_| drop(std::fs::remove_file(recovery)))?;
    Ok(identity)
}

/// Makes a data directory for another server of the cluster that `from` belongs to:
/// `from` is that server's data directory, or a copy of its `cluster.key`,
/// `recovery.pub` and `server.toml`. `key_file` stands in for `from`'s `cluster.key`.
pub fn join(path: &Path, from: &Path, key_file: Option<&Path>) -> Result<Identity, DataError> {
    join_with_objects(path, from, key_file, None)
}

pub(crate) fn join_with_objects(
    path: &Path,
    from: &Path,
    key_file: Option<&Path>,
    objects: Option<&Location>,
) -> Result<Identity, DataError> {
    let identity = Identity { server: ServerId::random(), ..Identity::read(from, key_file)? };
    make_empty(path)?;
    fill(path, &identity, objects)?;
    Ok(identity)
}

/// Creates the directory, or checks that it is empty apart from `lost+found`. It must be able to keep the key private.
pub(crate) fn make_empty(path: &Path) -> Result<(), DataError> {
    create_or_expect_empty(path)?;
    ensure_private(&path.join("cluster.key"))
}

fn create_or_expect_empty(path: &Path) -> Result<(), DataError> {
    match std::fs::read_dir(path) {
        Ok(mut entries) => {
            if path.join("server.toml").exists() {
                return Err(DataError::Initialised { path: path.into() });
            }
            if entries.any(is_content) {
                return Err(DataError::NotEmpty { path: path.into() });
            }
            Ok(())
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(|e| io("create", path, &e))
        }
        Err(e) => Err(io("read the directory", path, &e)),
    }
}

/// Whether an entry makes its directory non-empty. `lost+found` does not: `mke2fs` creates it, and only root can read
/// it.
fn is_content(entry: std::io::Result<std::fs::DirEntry>) -> bool {
    !entry.is_ok_and(|entry| entry.file_name() == "lost+found" && entry.path().is_dir())
}

/// Writes the files of a new data directory, and removes them again on failure.
fn fill(path: &Path, identity: &Identity, objects: Option<&Location>) -> Result<(), DataError> {
    if let Some(location) = objects {
        create_bucket_prefix(location, identity.server)?;
    }
    let write = || -> Result<(), DataError> {
        identity.cluster_key.write(&path.join("cluster.key"))?;
        for dir in ["state", "packs"] {
            let dir = path.join(dir);
            std::fs::DirBuilder::new().mode(0o700).create(&dir).map_err(|e| io("create", &dir, &e))?;
        }
        write_new(&path.join("recovery.pub"), &format!("{}\n", identity.recovery))?;
        write_server_file(path, identity.server, &identity.cluster_key, objects)
    };
    write().inspect_err(|_| {
        // Made by this call, and of no use without the rest.
        for file in ["server.toml", "recovery.pub", "cluster.key"] {
            let _ = std::fs::remove_file(path.join(file));
        }
        for dir in ["state", "packs"] {
            let _ = std::fs::remove_dir(path.join(dir));
        }
    })
}

/// Fails if others could read a secret at this unused path. exFAT and SMB mounts give all files the same mode.
fn ensure_private(file: &Path) -> Result<(), DataError> {
    write_new(file, "")?;
    let mode = file.metadata().map(|metadata| metadata.mode() & 0o777);
    let mode = std::fs::remove_file(file).and(mode).map_err(|e| io("examine", file, &e))?;
    if mode & 0o077 == 0 {
        return Ok(());
    }
    let reason = format!(
        "its filesystem gives files the mode {mode:o}, so other users could read the key. Mount it with umask=077 \
         (exFAT) or file_mode=0600,dir_mode=0700 (SMB), or use another disk"
    );
    Err(DataError::Io { tried: "write", path: file.into(), reason: Reason::other(reason) })
}

/// Writes `server.toml`, which marks a new data directory as complete.
pub(crate) fn write_server_file(
    path: &Path,
    server: ServerId,
    key: &ClusterKey,
    objects: Option<&Location>,
) -> Result<(), DataError> {
    let identity = Identity { server, cluster_key: key.clone(), recovery: read_recovery(path)? };
    let file = ServerFile {
        checksums: Some(checksums::compute(&identity, objects.is_some())),
        // A program that assumes the standard layout and local packs must refuse anything else.
        format: if key.layout() == Layout::Standard && objects.is_none() { 1 } else { FORMAT },
        server: server.to_string(),
        cluster: key.id().to_string(),
        objects: objects.cloned(),
    };
    let text = toml::to_string(&file).map_err(|e| damaged(path, &e))?;
    write_new(&path.join("server.toml"), &text)?;
    File::open(path).and_then(|dir| dir.sync_all()).map_err(|e| io("make durable", path, &e))
}

pub(crate) fn create_bucket_prefix(location: &Location, server: ServerId) -> Result<Bucket, DataError> {
    connect(location, server, |bucket| s3::block_on(bucket.initialise()))
}

/// Connects to the directory's bucket. `None` if its packs are local.
pub(crate) fn bucket(path: &Path, server: ServerId) -> Result<Option<Arc<Bucket>>, DataError> {
    let Some(location) = ServerFile::read(path)?.objects else { return Ok(None) };
    Ok(Some(Arc::new(connect(&location, server, |bucket| s3::block_on(bucket.verify()))?)))
}

/// Whether the server keeps its content in S3. Opening the data directory reports an unreadable one.
pub(crate) fn has_bucket(path: &Path) -> bool {
    ServerFile::read(path).is_ok_and(|file| file.objects.is_some())
}

fn connect(
    location: &Location,
    server: ServerId,
    test: fn(&Bucket) -> Result<(), S3Error>,
) -> Result<Bucket, DataError> {
    let unusable =
        |reason| DataError::Io { tried: "use", path: location.url.to_string().into(), reason: Reason::other(reason) };
    let bucket = Bucket::connect(location, server).map_err(|e| unusable(e.to_string()))?;
    test(&bucket).map_err(|e| match e.names_setting() {
        true => unusable(e.to_string()),
        false => unusable(format!("{e}; check the bucket, its permissions and the AWS_* variables")),
    })?;
    Ok(bucket)
}

fn io(tried: &'static str, path: &Path, e: &std::io::Error) -> DataError {
    DataError::Io { tried, path: path.into(), reason: Reason::of(e) }
}

impl Identity {
    /// Reads which server and cluster a data directory belongs to. `key_file`
    /// stands in for its `cluster.key`.
    pub fn read(path: &Path, key_file: Option<&Path>) -> Result<Identity, DataError> {
        let file = path.join("server.toml");
        let stored = ServerFile::read(path)?;
        if !(1..=FORMAT).contains(&stored.format) {
            return Err(DataError::Format { path: path.into(), format: stored.format });
        }
        let server = unhex(&stored.server).ok_or_else(|| damaged_identity(&file, &"`server` is not 32 hex digits"))?;

        let key_file = key_file.map_or_else(|| path.join("cluster.key"), Path::to_path_buf);
        let cluster_key = ClusterKey::read(&key_file).map_err(|error| match error {
            KeyFileError::Format { title, reason, .. } => {
                damaged_identity(&key_file, &format!("it is not a {title}: {reason}"))
            }
            KeyFileError::Io { why, .. } if why.kind() == std::io::ErrorKind::InvalidData => {
                damaged_identity(&key_file, &why)
            }
            error => error.into(),
        })?;
        if cluster_key.id().to_string() != stored.cluster {
            let other = cluster_key.id();
            return Err(DataError::OtherCluster { path: path.into(), here: stored.cluster, key_file, other });
        }

        let identity = Identity { server: ServerId(server), cluster_key, recovery: read_recovery(path)? };
        checksums::verify(path, &key_file, &stored, &identity)?;
        Ok(identity)
    }
}

fn read_recovery(path: &Path) -> Result<PublicKey, DataError> {
    let file = path.join("recovery.pub");
    let text = std::fs::read(&file).map_err(|e| io("read", &file, &e))?;
    let key = unhex(String::from_utf8_lossy(&text).trim());
    key.map(PublicKey).ok_or_else(|| damaged_identity(&file, &"it is not 64 hex digits"))
}

/// The log's epoch when a server last opened it with this data directory.
pub fn epoch(path: &Path) -> Result<Epoch, DataError> {
    epoch_in(&path.join("epoch"))?.ok_or_else(|| DataError::NoEpoch { path: path.into() })
}

fn epoch_in(file: &Path) -> Result<Option<Epoch>, DataError> {
    match std::fs::read(file) {
        Ok(text) => String::from_utf8_lossy(&text)
            .trim()
            .parse()
            .map(|epoch| Some(Epoch(epoch)))
            .map_err(|e| damaged(file, &format!("{e}; {REPAIR_EPOCH}"))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io("read", file, &e)),
    }
}

impl DataDir {
    /// Opens the directory and locks it until the result is dropped.
    pub fn open(path: &Path, key_file: Option<&Path>) -> Result<DataDir, DataError> {
        let data = DataDir::open_unfinished(path, key_file)?;
        if path.join("snapshot").exists() {
            return Err(DataError::HalfASnapshot { path: path.into() });
        }
        Ok(data)
    }

    /// Like [`DataDir::open`], but accepts a directory with an incomplete state copy.
    pub(crate) fn open_unfinished(path: &Path, key_file: Option<&Path>) -> Result<DataDir, DataError> {
        let identity = Identity::read(path, key_file)?;
        let lock = lock(path)?;
        for dir in ["state", "packs"] {
            let dir = path.join(dir);
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(|e| DataError::Io {
                tried: "create",
                path: dir.clone(),
                reason: match dir.read_link() {
                    Ok(target) => {
                        Reason::other(format!("it is a link to {target:?}, which is missing; mount that disk"))
                    }
                    Err(_) => Reason::of(&e),
                },
            })?;
        }
        Ok(DataDir { path: path.into(), identity, _lock: lock })
    }

    /// Marks the directory as incomplete, so that no server starts in it until [`DataDir::end_state_copy`].
    pub(crate) fn begin_state_copy(&self) -> Result<(), DataError> {
        let marker = self.path.join("snapshot");
        if !marker.exists() {
            write_new(&marker, "")?;
        }
        self.make_durable()
    }

    /// Marks the state copy as complete.
    pub(crate) fn end_state_copy(&self) -> Result<(), DataError> {
        salvage::clear(self)?;
        key::unmark(self)?;
        self.remove_marker("snapshot")
    }

    /// The epoch that was started from this directory, if that start may have been interrupted.
    pub(crate) fn unfinished_epoch(&self) -> Result<Option<Epoch>, DataError> {
        epoch_in(&self.path.join("epoch.begun"))
    }

    /// Records that a new epoch is starting. Until [`DataDir::end_epoch`], the directory can only be used to start an
    /// epoch.
    pub(crate) fn begin_epoch(&self, epoch: Epoch) -> Result<(), DataError> {
        let marker = self.path.join("epoch.begun");
        small_file::replace(&marker, &marker.with_added_extension("new"), format!("{}\n", epoch.0), Survives::OldOrNew)
            .map_err(|e| io("write", &marker, &e))?;
        self.make_durable()
    }

    /// Records that all partitions have checkpointed the new epoch.
    pub(crate) fn end_epoch(&self) -> Result<(), DataError> {
        if self.is_restored() {
            self.remove_marker(RESTORED)?;
        }
        self.remove_marker("epoch.begun")?;
        key::unmark(self)
    }

    fn remove_marker(&self, name: &str) -> Result<(), DataError> {
        let marker = self.path.join(name);
        std::fs::remove_file(&marker).map_err(|e| io("remove", &marker, &e))?;
        self.make_durable()
    }

    fn make_durable(&self) -> Result<(), DataError> {
        let path = &self.path;
        File::open(path).and_then(|dir| dir.sync_all()).map_err(|e| io("make durable", path, &e))
    }

    /// Adds missing checksums to `server.toml`. A failure is only logged, so that a server on a full disk can start.
    pub(crate) fn add_checksums(&self) {
        if let Err(error) = checksums::add_if_missing(&self.path, &self.identity) {
            tracing::warn!("{error}; the next start tries again");
        }
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.path.join(RESTORED).exists()
    }

    /// Writes the `epoch` file for administration commands. The file is replaced atomically.
    pub(crate) fn note_epoch(&self, epoch: Epoch) -> Result<(), DataError> {
        // If the start of an epoch is interrupted, the next attempt must still know of the restore.
        if self.unfinished_epoch()?.is_none() && self.is_restored() {
            self.remove_marker(RESTORED)?;
        }
        let file = self.path.join("epoch");
        // A full disk may have no space for another file.
        if epoch_in(&file).is_ok_and(|noted| noted == Some(epoch)) {
            return Ok(());
        }
        small_file::replace(&file, &file.with_extension("new"), format!("{}\n", epoch.0), Survives::Nothing)
            .map_err(|e| DataError::Io { tried: "write", path: file, reason: Reason::of(&e) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    pub fn packs(&self) -> PathBuf {
        self.path.join("packs")
    }

    pub(crate) fn bucket(&self) -> Result<Option<Arc<Bucket>>, DataError> {
        bucket(&self.path, self.identity.server)
    }

    /// Fails if there are rows but no pack index. The index is always created first, so it was lost or is not mounted,
    /// and a new one would hide that.
    pub(crate) fn expect_content(&self) -> Result<(), DataError> {
        let has_rows = std::fs::read_dir(self.state()).is_ok_and(|mut entries| entries.any(is_content));
        match has_rows && !self.packs().join(packs::INDEX_FILE).exists() {
            true => Err(DataError::NoContent { path: self.packs() }),
            false => Ok(()),
        }
    }
}

fn lock(path: &Path) -> Result<File, DataError> {
    let file = path.join("lock");
    let io = |tried, e: std::io::Error| DataError::Io { tried, path: file.clone(), reason: Reason::of(&e) };
    let mut options = OpenOptions::new();
    let mut lock = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&file)
        .map_err(|e| io("open", e))?;
    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut pid = String::new();
            // Only for the message; the lock itself says that it is in use.
            let _ = (&lock).take(32).read_to_string(&mut pid);
            let pid = Some(pid.trim().to_owned()).filter(|pid| !pid.is_empty());
            return Err(DataError::InUse { path: path.into(), pid });
        }
        Err(e) => return Err(io("lock", e.into())),
    }
    lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id())).map_err(|e| io("write", e))?;
    Ok(lock)
}

fn write_new(path: &Path, text: &str) -> Result<(), DataError> {
    let write = || -> std::io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().map_err(|e| DataError::Io { tried: "write", path: path.into(), reason: Reason::of(&e) })
}

fn damaged(path: &Path, reason: &dyn std::fmt::Display) -> DataError {
    DataError::Damaged { path: path.into(), reason: reason.to_string() }
}

fn damaged_identity(path: &Path, reason: &dyn std::fmt::Display) -> DataError {
    damaged(path, &format!("{reason}; {REPAIR_IDENTITY}"))
}

/// Decodes exactly `N * 2` hex digits.
#[cfg(test)]
mod tests {
    use super::*;

    fn fresh() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (data, recovery) = (dir.path().join("data"), dir.path().join("kfs-recovery.key"));
        (dir, data, recovery)
    }

    #[test]
    fn a_data_directory_has_one_user_at_a_time() {
        let (_dir, data, recovery) = fresh();
        let made = init(&data, &recovery).expect("initialises");
        let open = DataDir::open(&data, None).expect("opens");
        assert_eq!(open.identity.server, made.server);
        assert_eq!(open.identity.recovery, KeyPair::read_recovery(&recovery).expect("reads").public());
        let error = DataDir::open(&data, None).expect_err("in use").to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(open);
        DataDir::open(&data, None).expect("free again");
    }

    #[test]
    fn another_server_joins_with_the_same_keys_and_an_id_of_its_own() {
        let (dir, data, recovery) = fresh();
        let first = init(&data, &recovery).expect("initialises");
        let second = dir.path().join("second");
        let joined = join(&second, &data, None).expect("joins");
        let read = Identity::read(&second, None).expect("reads");
        assert_eq!(read.server, joined.server);
        assert_ne!(read.server, first.server);
        assert_eq!((read.cluster_key.id(), read.recovery), (first.cluster_key.id(), first.recovery));
        assert!(matches!(join(&second, &data, None), Err(DataError::Initialised { .. })));
        let third = dir.path().join("third");
        assert!(matches!(join(&third, dir.path(), None), Err(DataError::NotInitialised { .. })));
        assert!(!third.exists());
    }

    #[test]
    fn only_the_small_layout_needs_format_2() {
        for (layout, format) in [(Layout::Standard, "format = 1"), (Layout::Small, "format = 2")] {
            let (dir, data, recovery) = fresh();
            init_with_layout(&data, &recovery, layout).expect("initialises");
            let joined = dir.path().join("joined");
            join(&joined, &data, None).expect("joins");
            for path in [data, joined] {
                assert_eq!(Identity::read(&path, None).expect("reads").cluster_key.layout(), layout);
                assert!(std::fs::read_to_string(path.join("server.toml")).expect("reads").contains(format));
            }
        }
    }

    #[test]
    fn a_key_with_an_edited_layout_is_refused() {
        let (_dir, data, recovery) = fresh();
        init_with_layout(&data, &recovery, Layout::Small).expect("initialises");
        let key = data.join("cluster.key");
        let edited = std::fs::read_to_string(&key).expect("reads").replace("layout = small", "layout = standard");
        std::fs::write(&key, edited).expect("writes");
        assert!(matches!(Identity::read(&data, None), Err(DataError::OtherCluster { .. })));
    }

    #[test]
    fn the_root_of_a_new_filesystem_counts_as_empty() {
        let (_dir, data, recovery) = fresh();
        std::fs::create_dir_all(data.join("lost+found")).expect("creates");
        init(&data, &recovery).expect("initialises");
        std::fs::create_dir(data.join("state/lost+found")).expect("creates");
        DataDir::open(&data, None).expect("opens").expect_content().expect("there are no rows yet");
        assert!(data.join("lost+found").is_dir());
    }

    #[test]
    fn init_overwrites_nothing() {
        let (dir, data, recovery) = fresh();
        init(&data, &recovery).expect("initialises");
        let elsewhere = dir.path().join("other.key");
        assert!(matches!(init(&data, &elsewhere), Err(DataError::Initialised { .. })));
        assert!(!elsewhere.exists());
        let second = dir.path().join("second");
        assert!(matches!(init(&second, &recovery), Err(DataError::Key(_))));
        assert!(matches!(DataDir::open(&second, None), Err(DataError::NotInitialised { .. })));
        let stats = dir.path().join("taken");
        std::fs::create_dir(&stats).expect("a directory");
        std::fs::write(stats.join("file"), "mine").expect("writes");
        assert!(matches!(init(&stats, &elsewhere), Err(DataError::NotEmpty { .. })));
    }

    #[test]
    fn a_key_of_another_cluster_is_refused() {
        let (dir, data, recovery) = fresh();
        init(&data, &recovery).expect("initialises");
        let other = dir.path().join("other.key");
        ClusterKey::generate().write(&other).expect("writes");
        assert!(matches!(Identity::read(&data, Some(&other)), Err(DataError::OtherCluster { .. })));
    }
}
