//! The Unix socket through which commands get a mount's status, flush it, or drain it before an unmount.
//!
//! * Each mount has a socket in a directory of its user. Only that user and root may connect, which both the mode bits
//!   and the peer's credentials enforce.
//! * A mount that root makes for another account (`uid=`) has a second socket for that account. It lends the login only
//!   if the account can change the user's whole home through the mount anyway.
//! * The daemon first sends a [`Hello`]. Then each request gets one or more replies.
//! * The socket lasts as long as the daemon, so a detached mount that still drains can be reached.
//! * The daemon's side is [`server::ControlServer`]. The client's side, in this file, needs no runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{DirBuilder, DirEntry, File, Metadata, TryLockError};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::mountinfo::{MountEntry, MountIdentity, at, read, resolve};
use super::socket::{Channel, MAX_CONNECTIONS, Peer};
use kfs_base::escape::shown;

pub mod logins;
pub mod server;
pub mod waiting;

/// The longest line either side accepts, in bytes.
pub const LINE_BYTES_MAX: usize = 1 << 20;
const BUSY_POLL: Duration = Duration::from_millis(200);

/// How long a client waits for the daemon's first line, or for a status.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a mount waits for this user's concurrent mounts.
const MOUNT_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between attempts to take a file lock.
const LOCK_POLL: Duration = Duration::from_millis(10);
/// The limit on entries read from one socket directory.
const SOCKETS_MAX: usize = 1024;
const ACCOUNT_DIRS: [&str; 2] = ["/run/kfs-accounts", "/tmp/kfs-accounts"];
/// The protocol version. Raise it only for a change that older clients cannot parse.
const VERSION: u32 = 1;
/// This program's release. A mount or sync lends its login only to commands of the same one. Between releases, raise
/// the last number with each change to the messages of a loan.
pub const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), "+3");
const OTHER_RELEASE: &str = "it runs another release of kfs; use that release, or run `kfs-mount --replace` on its directory with the newer one";

/// The daemon's first line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The version of the control protocol.
    pub version: u32,
    /// The daemon's [`RELEASE`]. Releases up to 0.1.5 name none.
    #[serde(default)]
    pub release: String,
    /// The mountpoint for display; `mount` has the exact bytes.
    pub mountpoint: String,
    /// The source for display.
    pub source: String,
    /// The daemon's process id, in its own pid namespace.
    pub pid: u32,
    /// How long an unmount may wait for this daemon, in milliseconds.
    pub umount_timeout_ms: u64,
    pub mount: MountIdentity,
    /// The mount's options, from [`MountOptions::of_daemon`](super::options::MountOptions::of_daemon).
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// Whether the kernel still has the filesystem, at `mount` or a bind mount. Afterwards it reuses the device number.
    #[serde(default)]
    pub is_served: bool,
}

impl Hello {
    /// The greeting of this process, with no mount options.
    pub fn new(mount: &MountIdentity, source: &OsStr, umount_timeout: Duration) -> Self {
        Self {
            version: VERSION,
            release: RELEASE.to_owned(),
            mountpoint: mount.mountpoint().to_string_lossy().into_owned(),
            source: source.to_string_lossy().into_owned(),
            pid: std::process::id(),
            umount_timeout_ms: u64::try_from(umount_timeout.as_millis()).unwrap_or(u64::MAX),
            mount: mount.clone(),
            options: BTreeMap::new(),
            is_served: true,
        }
    }

    pub fn is_this_release(&self) -> bool {
        self.release == RELEASE
    }

    /// Whether this daemon serves `entry`, which may be a bind mount.
    pub fn serves(&self, entry: &MountEntry) -> bool {
        self.is_served && entry.device == self.mount.device
    }
}

/// The kfs user that a mount is logged in as. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountUser {
    pub name: String,
    /// The cluster's topic prefix.
    pub prefix: String,
    /// The fingerprint of the user's key, which tells clusters apart.
    pub fingerprint: String,
}

impl MountUser {
    pub fn of(key: &proto::message::UserKey, prefix: &str) -> MountUser {
        MountUser { name: key.name.to_string(), prefix: prefix.to_owned(), fingerprint: key.fingerprint() }
    }
}

/// The amount of unsent work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Changes that the server has not applied yet.
    pub changes: u64,
    /// Bytes of content in those changes.
    pub bytes: u64,
}

impl std::fmt::Display for Pending {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} changes, {} bytes", self.changes, self.bytes)
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
enum Request {
    Status,
    ShareSpace,
    Drain,
    Flush {
        timeout: Duration,
    },
    User,
    /// The command's [`RELEASE`] must be the daemon's.
    Borrow {
        release: String,
        is_change: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Status(serde_json::Value),
    Progress(Pending),
    Drained(Pending),
    Flushed(Result<(), String>),
    User(Option<MountUser>),
    Lending,
    Error(String),
}

/// Why a request to a running mount failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("no kfs mount of yours runs on {}; list your mounts with `kfs status`", .0.display())]
    NoDaemon(PathBuf),
    #[error("the mount on {} {}", shown(.0), why_unresponsive(.0))]
    Mute(PathBuf),
    #[error("the mount on {} is paused, or busy with {MAX_CONNECTIONS} commands; continue its process, or try again later", shown(.0))]
    Busy(PathBuf),
    #[error("cannot use {} for control sockets: {why}", .dir.display())]
    Dir { dir: PathBuf, why: String },
    #[error("the mount on {mountpoint} (pid {pid}) did not respond within {waited:?}")]
    Silent { mountpoint: String, pid: u32, waited: Duration },
    #[error("the mount on {mountpoint} (pid {pid}) reports: {said}")]
    Refused { mountpoint: String, pid: u32, said: String },
    #[error("cannot talk to the mount on {mountpoint} (pid {pid}): {why}")]
    Broken { mountpoint: String, pid: u32, why: io::Error },
    #[error("cannot read the mount table: {0}")]
    Mounts(io::Error),
}

fn why_unresponsive(mountpoint: &Path) -> String {
    let me = rustix::process::geteuid();
    let owner = read().ok().and_then(|mounts| at(&mounts, mountpoint)?.user_id());
    match owner.filter(|owner| !me.is_root() && *owner != me.as_raw()) {
        Some(0) => "belongs to root and does not answer this account; use sudo, or have root mount it again with \
                    this account as uid="
            .to_owned(),
        Some(owner) => format!("belongs to uid {owner}; run this command as that user, or use sudo"),
        None => "does not respond: its process has ended, or its socket is hidden here; mount again, or run the command outside the sandbox".to_owned(),
    }
}

/// The directory for one user's sockets.
#[derive(Clone, Debug)]
pub struct RunDir {
    path: PathBuf,
}

impl RunDir {
    /// This user's directory: `/run/kfs` for root, else `$XDG_RUNTIME_DIR/kfs`, else `/tmp/kfs-UID`. It is created if
    /// missing, and refused if another user could have put a socket there.
    pub fn mine() -> Result<Self, ControlError> {
        let uid = rustix::process::geteuid().as_raw();
        let mut refused = None;
        for path in candidate_dirs(uid) {
            match Self::at(&path) {
                Ok(dir) => return Ok(dir),
                Err(e) => refused = Some(e),
            }
        }
        Err(refused.expect("there is always one place"))
    }

    /// Root's directory for the sockets of other accounts. Anyone may list it, but each socket admits one account.
    pub fn for_accounts() -> Result<Self, ControlError> {
        let [usual, fallback] = ACCOUNT_DIRS.map(Path::new);
        let dir = Self::at(usual).or_else(|_| Self::at(fallback))?;
        match std::fs::set_permissions(&dir.path, std::fs::Permissions::from_mode(0o755)) {
            Ok(()) => Ok(dir),
            Err(error) => Err(ControlError::Dir { dir: dir.path, why: error.to_string() }),
        }
    }

    /// Uses `path`, with the checks of [`RunDir::mine`]. Its parent must exist.
    pub fn at(path: &Path) -> Result<Self, ControlError> {
        let refused = |why: String| ControlError::Dir { dir: path.to_owned(), why };
        match DirBuilder::new().mode(0o700).create(path) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(refused(e.to_string())),
            _ => {}
        }
        let meta = std::fs::symlink_metadata(path).map_err(|e| refused(e.to_string()))?;
        if !is_owned_by(&meta, rustix::process::geteuid().as_raw()) {
            return Err(refused("it must be a directory of yours that others cannot write to; remove it".to_owned()));
        }
        Ok(Self { path: path.to_owned() })
    }
}

/// Excludes this user's concurrent mounts until the file is dropped; waits at most [`MOUNT_LOCK_TIMEOUT`]. A process
/// finds its new mount by path, so two concurrent ones could each take the other's mount for their own.
pub(super) fn lock_mounting() -> io::Result<File> {
    let dir = File::open(RunDir::mine().map_err(io::Error::other)?.path)?;
    lock_within(&dir, MOUNT_LOCK_TIMEOUT)?;
    Ok(dir)
}

/// A file in which one mount of `mountpoint` leaves a note for the next. It lasts until a reboot at most.
pub fn note_file(mountpoint: &Path, kind: &str) -> io::Result<PathBuf> {
    let dir = RunDir::mine().and_then(|dir| RunDir::at(&dir.path.join("notes"))).map_err(io::Error::other)?;
    Ok(dir.path.join(format!("{}.{kind}", socket_prefix(mountpoint))))
}

/// Locks a file or directory that other processes lock only briefly.
pub(super) fn lock_within(file: &File, limit: Duration) -> io::Result<()> {
    let begun = Instant::now();
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if begun.elapsed() < limit => std::thread::sleep(LOCK_POLL),
            done => return Ok(done?),
        }
    }
}

fn candidate_dirs(uid: u32) -> Vec<PathBuf> {
    if uid == 0 && !rustix::process::geteuid().is_root() {
        return ACCOUNT_DIRS.map(PathBuf::from).into();
    }
    if uid == 0 {
        return vec![PathBuf::from("/run/kfs"), PathBuf::from("/tmp/kfs-0")];
    }
    let mut candidate_dirs = Vec::new();
    if uid == rustix::process::geteuid().as_raw()
        && let Some(dir) = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|dir| dir.is_absolute())
    {
        candidate_dirs.push(dir.join("kfs"));
    }
    let usual = PathBuf::from(format!("/run/user/{uid}/kfs"));
    if !candidate_dirs.contains(&usual) {
        candidate_dirs.push(usual);
    }
    candidate_dirs.push(PathBuf::from(format!("/tmp/kfs-{uid}")));
    candidate_dirs
}

/// The user's socket directories that exist and that no other user can write to.
fn run_dirs(uid: u32) -> impl Iterator<Item = PathBuf> {
    let is_safe = move |dir: &PathBuf| std::fs::symlink_metadata(dir).is_ok_and(|meta| is_owned_by(&meta, uid));
    candidate_dirs(uid).into_iter().filter(is_safe)
}

fn is_owned_by(meta: &Metadata, uid: u32) -> bool {
    meta.is_dir() && meta.uid() == uid && meta.mode() & 0o022 == 0
}

fn socket_prefix(mountpoint: &Path) -> String {
    blake3::hash(mountpoint.as_os_str().as_bytes()).to_hex()[..16].to_owned()
}

/// A control connection to one daemon.
#[derive(Debug)]
pub struct Connection {
    channel: Channel,
    hello: Hello,
    socket: PathBuf,
    process: Option<OwnedFd>,
}

/// Connects to the daemon of the mount on `dir`, which may be a bind mount. Without a kfs mount there, connects to a
/// detached one that still drains. Never accesses the mount itself.
pub fn connect_for(dir: &Path) -> Result<Connection, ControlError> {
    let mounts = read().map_err(ControlError::Mounts)?;
    // A directory that is gone can still have a daemon that drains.
    let (path, entry) = resolve(dir, &mounts).unwrap_or_else(|_| (dir.to_owned(), None));
    let mut owners = vec![rustix::process::geteuid().as_raw()];
    if let Some(owner) = entry.as_ref().and_then(|entry| entry.user_id()).filter(|owner| !owners.contains(owner)) {
        owners.push(owner);
    }
    let found = |at| owners.iter().flat_map(move |uid| connect_for_uid(*uid, at));
    let entry = entry.filter(MountEntry::is_kfs);
    let is_current =
        |connection: &Connection| entry.as_ref().is_some_and(|entry| connection.hello.mount.is_entry(entry));
    let by_path = found(Some(&path)).filter(|connection| connection.hello.mount.mountpoint() == path);
    // Prefer the current mount, then the newest.
    let best = by_path.max_by_key(|connection| (is_current(connection), connection.hello.mount.unique));
    if entry.is_none() {
        return best.ok_or_else(|| ControlError::NoDaemon(dir.to_owned()));
    }
    match best {
        Some(connection) if is_current(&connection) => Ok(connection),
        // The filesystem may have been mounted elsewhere, and moved or bound here.
        other => found(None)
            .find(|connection| entry.as_ref().is_some_and(|entry| connection.hello.serves(entry)))
            .or(other)
            .ok_or_else(|| unresponsive(path, &owners)),
    }
}

/// Why the mount does not answer. `owners` are the users whose daemon may serve it.
pub fn unresponsive(mountpoint: PathBuf, owners: &[u32]) -> ControlError {
    let prefix = socket_prefix(&mountpoint);
    let is_served =
        |uid: &u32| run_dirs(*uid).flat_map(|dir| sockets(&dir, &prefix, "sock")).any(|path| is_listening(&path, *uid));
    if owners.iter().any(is_served) { ControlError::Busy(mountpoint) } else { ControlError::Mute(mountpoint) }
}

/// Whether a process accepts connections there, now or once it is less busy.
fn is_listening(socket: &Path, uid: u32) -> bool {
    Connecting::connect(socket, uid).err().is_none_or(|error| error.kind() == io::ErrorKind::WouldBlock)
}

fn stops_listening(socket: &Path, deadline: Instant) -> bool {
    while is_listening(socket, rustix::process::geteuid().as_raw()) {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(BUSY_POLL);
    }
    true
}

/// [`connect_to`] that waits about `timeout` for a paused or busy daemon.
pub fn connect_within(mount: &MountEntry, timeout: Duration) -> Result<Connection, ControlError> {
    let started = Instant::now();
    loop {
        match connect_to(mount) {
            Err(ControlError::Busy(_)) if started.elapsed() < timeout => std::thread::sleep(BUSY_POLL),
            connected => return connected,
        }
    }
}

/// [`connect_for`], but never to an earlier mount on the same directory that still drains.
pub fn connect_to(mount: &MountEntry) -> Result<Connection, ControlError> {
    let connection = connect_for(&mount.mountpoint)?;
    let is_current = connection.hello.mount.is_entry(mount) || connection.hello.serves(mount);
    if is_current { Ok(connection) } else { Err(ControlError::Mute(mount.mountpoint.clone())) }
}

/// Connects to all of this user's daemons, including detached ones that still drain and those that root runs for the
/// user.
pub fn connect_all() -> Vec<Connection> {
    connect_own(None)
}

/// [`connect_all`] for one mountpoint.
pub fn connect_at(mountpoint: &Path) -> Vec<Connection> {
    connect_own(Some(mountpoint))
}

/// Connects to the earlier daemons of `current`'s directory that are detached, but still serve files that were open.
pub fn connect_replaced(current: &Hello) -> Vec<Connection> {
    let (mut all, mounts) = (connect_at(current.mount.mountpoint()), read().unwrap_or_default());
    all.retain(|Connection { hello, .. }| {
        hello.pid != current.pid && hello.is_served && hello.mount.find(&mounts).is_none()
    });
    all
}

fn connect_own(at: Option<&Path>) -> Vec<Connection> {
    let owners = BTreeSet::from([0, rustix::process::geteuid().as_raw()]);
    owners.into_iter().flat_map(|uid| connect_for_uid(uid, at)).collect()
}

/// This user's mounts that none of `connections` serves, because their daemons are stopped or dead.
pub fn mute(connections: &[Connection]) -> Result<Vec<PathBuf>, ControlError> {
    let uid = rustix::process::geteuid().as_raw();
    let mounts = read().map_err(ControlError::Mounts)?;
    let is_unresponsive = |entry: &&MountEntry| {
        let serves = |connection: &Connection| connection.hello.mount.is_entry(entry) || connection.hello.serves(entry);
        entry.is_kfs() && entry.user_id() == Some(uid) && !connections.iter().any(serves)
    };
    Ok(mounts.iter().filter(is_unresponsive).map(|entry| entry.mountpoint.clone()).collect())
}

/// The daemon's current mountpoint: that of its own mount, or else of a bind mount.
pub fn mounted_at(connection: &Connection) -> Result<Option<PathBuf>, ControlError> {
    let mounts = read().map_err(ControlError::Mounts)?;
    let bound = || mounts.iter().find(|entry| connection.hello.serves(entry));
    Ok(connection.hello.mount.find(&mounts).or_else(bound).map(|entry| entry.mountpoint.clone()))
}

fn connect_for_uid(uid: u32, mountpoint: Option<&Path>) -> Vec<Connection> {
    let prefix = mountpoint.map(socket_prefix).unwrap_or_default();
    connect_responsive(run_dirs(uid).flat_map(|dir| sockets(&dir, &prefix, "sock")), uid)
}

fn sockets(dir: &Path, prefix: &str, suffix: &str) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let is_ours = |entry: &DirEntry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        name.starts_with(prefix) && name.ends_with(suffix)
    };
    entries.flatten().take(SOCKETS_MAX).filter(is_ours).map(|entry| entry.path()).collect()
}

/// Connects to the daemons that send a greeting. They share one [`ANSWER_TIMEOUT`], so that many silent sockets cannot
/// delay root's `umount`.
fn connect_responsive(sockets: impl Iterator<Item = PathBuf>, uid: u32) -> Vec<Connection> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let connecting: Vec<Connecting> = sockets.filter_map(|path| Connecting::connect(&path, uid).ok()).collect();
    connecting.into_iter().filter_map(|connecting| connecting.hello(deadline).ok()).collect()
}

/// A connection whose greeting has not been read yet.
struct Connecting {
    stream: UnixStream,
    socket: PathBuf,
    pid: Option<rustix::process::Pid>,
    process: Option<OwnedFd>,
}

impl Connecting {
    /// Connects to the socket at `path`, which must belong to a process of `uid` or root. Fails at once if its backlog
    /// is full.
    fn connect(path: &Path, uid: u32) -> io::Result<Self> {
        use rustix::net::sockopt::{Timeout, set_socket_timeout};
        use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        connect(&socket, &SocketAddrUnix::new(path)?)?;
        set_socket_timeout(&socket, Timeout::Send, Some(ANSWER_TIMEOUT))?;
        let peer = Peer::of(&socket)?;
        if peer.uid != uid && peer.uid != 0 {
            return Err(io::Error::from(io::ErrorKind::PermissionDenied));
        }
        // Open the pidfd while the daemon is known to run, before its pid can be reused.
        let process =
            peer.pid.and_then(|pid| rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).ok());
        let stream = UnixStream::from(socket);
        stream.set_nonblocking(false)?;
        Ok(Self { stream, socket: path.to_owned(), pid: peer.pid, process })
    }

    fn hello(self, deadline: Instant) -> io::Result<Connection> {
        let channel = Channel::new(self.stream).with_limit(LINE_BYTES_MAX);
        let hello: Hello = channel.receive(deadline.saturating_duration_since(Instant::now()))?;
        if hello.version != VERSION {
            return Err(io::Error::other(format!("unsupported control protocol version {}", hello.version)));
        }
        Ok(Connection { channel, hello, socket: self.socket, process: self.process })
    }
}

impl Connection {
    /// The daemon's greeting.
    pub fn hello(&self) -> &Hello {
        &self.hello
    }

    /// Asks for the status. Waits at most [`ANSWER_TIMEOUT`].
    pub fn status(&mut self) -> Result<serde_json::Value, ControlError> {
        self.ask_status(&Request::Status)
    }

    /// See [`server::Controlled::share_space`].
    pub fn share_space(&mut self) -> Result<serde_json::Value, ControlError> {
        self.ask_status(&Request::ShareSpace)
    }

    fn ask_status(&mut self, request: &Request) -> Result<serde_json::Value, ControlError> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        match self.send(request).and_then(|()| self.read_reply(deadline)) {
            Ok(Reply::Status(status)) => Ok(status),
            other => Err(self.failed(other, ANSWER_TIMEOUT)),
        }
    }

    /// Has the daemon send all pending changes, and reports the remainder to `progress`. Returns the amount that is
    /// still unsent after `timeout`.
    pub fn drain(&mut self, timeout: Duration, mut progress: impl FnMut(Pending)) -> Result<Pending, ControlError> {
        let deadline = Instant::now() + timeout;
        let mut reply = self.send(&Request::Drain).and_then(|()| self.read_reply(deadline));
        let mut last = None;
        while let Ok(Reply::Progress(pending)) = reply {
            last = Some(pending);
            progress(pending);
            reply = self.read_reply(deadline);
        }
        match (reply, last) {
            (Ok(Reply::Drained(left)), _) => Ok(left),
            // The daemon responds, but the server does not.
            (Err(e), Some(left)) if e.kind() == io::ErrorKind::TimedOut => Ok(left),
            (other, _) => Err(self.failed(other, timeout)),
        }
    }

    /// Waits until all changes of the mount are durable. The inner error says why they are not.
    pub fn flush(&mut self, timeout: Duration) -> Result<Result<(), String>, ControlError> {
        let limit = timeout + ANSWER_TIMEOUT;
        match self.send(&Request::Flush { timeout }).and_then(|()| self.read_reply(Instant::now() + limit)) {
            Ok(Reply::Flushed(result)) => Ok(result),
            other => Err(self.failed(other, limit)),
        }
    }

    /// Asks which kfs user the mount is logged in as.
    pub fn user(mut self) -> Result<MountUser, ControlError> {
        match self.send(&Request::User).and_then(|()| self.read_reply(Instant::now() + ANSWER_TIMEOUT)) {
            Ok(Reply::User(Some(user))) => Ok(user),
            other => Err(self.failed(other, ANSWER_TIMEOUT)),
        }
    }

    /// Hands the connection to [`server::Controlled::lend`]. Fails for a mount of another release.
    pub fn into_loan(mut self, is_change: bool) -> Result<Channel, ControlError> {
        if !self.hello.is_this_release() {
            return Err(self.failed(Ok(Reply::Error(OTHER_RELEASE.to_owned())), ANSWER_TIMEOUT));
        }
        let request = Request::Borrow { release: RELEASE.to_owned(), is_change };
        match self.send(&request).and_then(|()| self.read_reply(Instant::now() + ANSWER_TIMEOUT)) {
            Ok(Reply::Lending) => Ok(self.channel),
            other => Err(self.failed(other, ANSWER_TIMEOUT)),
        }
    }

    /// Waits at most `timeout` for the daemon to exit, and returns whether it has.
    pub fn wait_for_end(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        // Without a pidfd, the daemon had already exited or is in another pid namespace.
        let Some(process) = &self.process else { return stops_listening(&self.socket, deadline) };
        loop {
            let left = deadline.saturating_duration_since(Instant::now()).as_millis();
            let mut poll = libc::pollfd { fd: process.as_fd().as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer refers to one valid `pollfd`.
            match unsafe { libc::poll(&mut poll, 1, i32::try_from(left).unwrap_or(i32::MAX)) } {
                1.. => return true,
                0 if Instant::now() >= deadline => return false,
                _ => {}
            }
        }
    }

    fn send(&mut self, request: &Request) -> io::Result<()> {
        self.channel.send(request)
    }

    fn read_reply(&mut self, deadline: Instant) -> io::Result<Reply> {
        self.channel.receive(deadline.saturating_duration_since(Instant::now()))
    }

    fn failed(&self, reply: io::Result<Reply>, waited: Duration) -> ControlError {
        let (mountpoint, pid) = (self.hello.mountpoint.clone(), self.hello.pid);
        match reply {
            Ok(Reply::Error(said)) => ControlError::Refused { mountpoint, pid, said },
            Ok(_) => ControlError::Broken { mountpoint, pid, why: io::Error::other("unexpected reply") },
            Err(e) if e.kind() == io::ErrorKind::TimedOut => ControlError::Silent { mountpoint, pid, waited },
            Err(why) => ControlError::Broken { mountpoint, pid, why },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn silent_sockets_share_one_timeout() {
        let dir = tempfile::tempdir().expect("makes a directory");
        let listen = |name: &str| UnixListener::bind(dir.path().join(name)).expect("binds");
        let _silent: Vec<UnixListener> = (0..10).map(|number| listen(&format!("m-{number}.sock"))).collect();
        let daemon = listen("m-daemon.sock");
        let mounts = read().expect("there are mounts");
        let mount = MountIdentity::of(&mounts[0]).expect("it is there");
        let hello = Hello::new(&mount, OsStr::new("kfs"), Duration::ZERO);
        let daemon_thread = std::thread::spawn(move || {
            Channel::new(daemon.accept().expect("is called").0).send(&hello).expect("says who it is");
        });
        let begun = Instant::now();
        let found =
            connect_responsive(sockets(dir.path(), "m", "sock").into_iter(), rustix::process::geteuid().as_raw());
        assert_eq!(found.len(), 1);
        assert!(begun.elapsed() < ANSWER_TIMEOUT * 5, "each was waited for");
        daemon_thread.join().expect("answers");
    }
}
