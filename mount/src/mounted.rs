//! A running mount: from a filesystem to a directory that works, and back:
//! drained, detached, its session closed. `kfs-mount` and `kfs dev` differ in
//! what stands before and after it.
//!
//! * SIGINT, SIGTERM and a request over the control socket drain while the mount
//!   goes on serving; then it is detached, lazily if someone still uses it, who
//!   is named.
//! * After a bare umount(2), or `umount -l`, the daemon drains what is left in the
//!   background, and can be asked about it.
//! * A second signal ends at once; what was not sent stays in the journal, and is said.

mod budget;
mod flush;
mod metrics;
mod relay;

pub use metrics::MountMetrics;

use crate::fuse;
use crate::notify::Notifier;
use anyhow::Context;
use budget::UnmountBudget;
use futures_util::future::join_all;
use kfs_client::conflicts::Conflicts;
use kfs_fs::tier::Tier;
use kfs_fs::{Fs, Unsent};
use kfs_routing::Volumes;
use kfs_sys::attach;
use kfs_sys::control::server::{ControlServer, Controlled, Draining, Flushing};
use kfs_sys::control::{Hello, MountUser, Pending, RunDir};
use kfs_sys::detach::{DetachError, How, detach};
use kfs_sys::guardian::Guardian;
use kfs_sys::mountinfo::{Answers, MountIdentity, PROBE_TIMEOUT, probe};
use kfs_sys::options::{ExtraOptions, MountOptions};
use kfs_sys::signals::{Signals, Stop};
use kfs_sys::users_of::{SCAN_TIMEOUT, users_of};
use serde_json::json;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

/// How often a drain tells how much is left.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// For what was written while a mount was being detached there is this much time, however long the rest took.
const MIN_FINAL_DRAIN: Duration = Duration::from_secs(1);
/// How long the kernel's last requests may take after a detach before the daemon ends all the same.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// A mount that serves.
pub struct Mounted {
    volumes: Arc<Volumes>,
    notify: Option<Arc<Notifier>>,
    identity: MountIdentity,
    budget: Arc<UnmountBudget>,
    session_end: oneshot::Receiver<std::io::Result<()>>,
}

/// The parts of a mount that start before it is attached.
pub struct MountServices {
    pub volumes: Arc<Volumes>,
    pub notify: Option<Arc<Notifier>>,
}

/// How a mount ended.
#[derive(Debug, PartialEq, Eq)]
pub enum MountExit {
    /// Nothing is left to be sent.
    Drained,
    /// This was not sent.
    Unsent(Vec<Unsent>),
}

impl Mounted {
    /// Attaches the root of `volumes` to `dir` and serves it. Call it inside the runtime.
    pub fn start(
        volumes: Arc<Volumes>,
        source: &OsStr,
        dir: &Path,
        options: &MountOptions,
        umount_timeout: Duration,
        supervisor: &mut Guardian,
    ) -> anyhow::Result<Mounted> {
        let services = MountServices { volumes, notify: None };
        Mounted::start_with(services, source, dir, options, &ExtraOptions::default(), umount_timeout, supervisor)
    }

    pub(crate) fn start_with(
        MountServices { volumes, notify }: MountServices,
        source: &OsStr,
        dir: &Path,
        options: &MountOptions,
        extra: &ExtraOptions,
        umount_timeout: Duration,
        supervisor: &mut Guardian,
    ) -> anyhow::Result<Mounted> {
        if extra.offline_reads {
            volumes.root().enable_offline_reads();
        }
        volumes.root().ask_statfs_ahead();
        volumes.root().enable_close_reports();
        let attached = attach::attach_with(source, dir, options, &extra.labels)?;
        let identity = attached.identity.clone();
        let undo = |error: anyhow::Error| {
            // What failed is told; a mount that cannot be undone is the guardian's.
            let _ = detach(&identity, How::Lazy);
            error
        };
        supervisor.watch(&identity).context("cannot supervise the mount").map_err(undo)?;
        let serving = fuse::serve_with(volumes.clone(), notify.clone(), attached, extra)
            .context("cannot serve the mount")
            .map_err(undo)?;
        // Under a limit, megabytes of the kernel's read-ahead would compete with reads that programs wait for.
        if !volumes.home().has_bwlimit()
            && let Err(error) = attach::set_read_ahead(&identity)
        {
            // Plain users may not; the mount's own read-ahead carries them.
            tracing::debug!("{error}");
        }
        let (ended, session_end) = oneshot::channel();
        let joining = std::thread::Builder::new()
            .name("kfs-serving".to_owned())
            .spawn(move || drop(ended.send(serving.join())))
            .context("cannot start a thread")
            .map_err(undo)?;
        let budget = Arc::new(UnmountBudget::new(umount_timeout));
        let mounted = Mounted { volumes, notify, identity: identity.clone(), budget, session_end };
        mounted.start_control_sockets(source, options, extra, joining);
        Ok(mounted)
    }

    /// Who may ask about the mount is told by the socket's own rules. Without a
    /// place for sockets the mount works all the same, only unasked.
    fn start_control_sockets(
        &self,
        source: &OsStr,
        options: &MountOptions,
        extra: &ExtraOptions,
        serving: JoinHandle<()>,
    ) {
        let hello = Hello::new(&self.identity, source, self.budget.total());
        let hello = Hello { options: extra.of_daemon(options), ..hello };
        let controlled = Arc::new(Control {
            volumes: self.volumes.clone(),
            notify: self.notify.clone(),
            identity: self.identity.clone(),
            budget: self.budget.clone(),
            serving,
        });
        let admits_account = options.allow_other && rustix::process::geteuid().is_root();
        if let Some(uid) = options.uid.filter(|uid| admits_account && *uid != 0) {
            let bind = || anyhow::Ok(ControlServer::bind_for_account(&RunDir::for_accounts()?, hello.clone(), uid)?);
            match bind() {
                Ok(server) => drop(tokio::spawn(server.serve(controlled.clone()))),
                Err(error) => tracing::warn!("{error:#}; the kfs commands of uid {uid} will not find this mount"),
            }
        }
        let bind = || anyhow::Ok(ControlServer::bind(&RunDir::mine()?, hello)?);
        match bind() {
            Ok(server) => drop(tokio::spawn(server.serve(controlled))),
            Err(error) => tracing::warn!("{error:#}; `kfs status` will not find this mount"),
        }
    }

    /// Serves until unmounted or told to stop, then sends what is left; or until `lost`, when
    /// there is nobody left to send it to. `say` is for a person who watches.
    pub async fn run_until_stopped(
        mut self,
        signals: &mut Signals,
        supervisor: &mut Guardian,
        server_lost: impl Future<Output = ()>,
        report: impl Fn(&str),
    ) -> MountExit {
        let limit = tokio::select! {
            () = server_lost => {
                if let Err(error) = detach(&self.identity, How::Lazy) {
                    report(&error.to_string());
                }
                return MountExit::Unsent(self.unsent_now().await);
            }
            ended = &mut self.session_end => {
                if let Ok(Err(error)) = ended {
                    tracing::error!("the mount ended: {error}");
                }
                self.drain_limit()
            }
            stop = signals.next() => {
                let started_at = Instant::now();
                let limit = self.drain_limit();
                if stop == Stop::AtOnce || !self.stop(limit, signals, &report).await {
                    return MountExit::Unsent(self.unsent_now().await);
                }
                // All of it together is what whoever stops it waits for.
                limit.saturating_sub(started_at.elapsed())
            }
        };
        let identity = self.identity.clone();
        let is_dead = move || {
            identity.now().is_some_and(|there| matches!(probe(there.mountpoint(), PROBE_TIMEOUT), Ok(Answers::Dead)))
        };
        // One that was cut off from outside is still there, and to be mounted again.
        if !tokio::task::spawn_blocking(is_dead).await.unwrap_or(false) {
            supervisor.forget();
        }
        self.stop_events().await;
        // Whatever was written until the very end.
        let left = tokio::select! {
            _ = self.drain_unmounted(limit) => {
                self.volumes.save_refused().await;
                self.volumes.unsent()
            }
            () = immediate_stop_signal(signals) => self.unsent_now().await,
        };
        if left.is_empty() {
            self.volumes.close().await;
            return MountExit::Drained;
        }
        MountExit::Unsent(left)
    }

    async fn stop_events(&self) {
        if let Some(notify) = &self.notify {
            notify.stop().await;
        }
    }

    /// The helper's wait counts only if giving up loses nothing.
    fn drain_limit(&self) -> Duration {
        let is_journaled = self.volumes.unsent().iter().all(|unsent| unsent.is_kept);
        if is_journaled { self.budget.remaining(Instant::now()) } else { self.budget.total() }
    }

    /// umount(2) does not wait for a FUSE daemon, so a slow drain after it is announced in the log.
    async fn drain_unmounted(&self, limit: Duration) -> Vec<Unsent> {
        if limit <= MIN_FINAL_DRAIN {
            return drain(&self.volumes, MIN_FINAL_DRAIN).await;
        }
        let mut draining = std::pin::pin!(drain(&self.volumes, limit));
        if let Ok(left) = tokio::time::timeout(MIN_FINAL_DRAIN, &mut draining).await {
            return left;
        }
        let unsent = self.volumes.unsent();
        let Some(Unsent { what, .. }) = unsent.first() else { return draining.await };
        tracing::warn!(
            "unmounted with unsent changes, such as: {what}; sending continues in the background for up to {} s; keep \
             this machine running and see `kfs status`",
            limit.as_secs()
        );
        let left = draining.await;
        if left.is_empty() {
            tracing::warn!("the changes that were unsent at the unmount have reached the server");
        }
        left
    }

    /// Undoes a mount that nobody waits for.
    pub async fn abort(self) {
        if let Err(error) = detach(&self.identity, How::Lazy) {
            tracing::error!("{error}");
        }
        self.volumes.close().await;
    }

    /// Drains and detaches. `false` when it was told to end at once instead.
    async fn stop(&mut self, limit: Duration, signals: &mut Signals, report: &impl Fn(&str)) -> bool {
        // Memory-mapped files have only seconds to be written.
        self.volumes.home().set_bwlimit(0);
        let dir = self.identity.mountpoint().display().to_string();
        report(&format!("stopping: sending pending changes in {dir} (press Ctrl-C again to exit immediately)"));
        tokio::select! {
            // Whoever stops a service kills it, and its guardian, soon after.
            left = tokio::time::timeout(limit, drain(&self.volumes, limit)) => {
                for unsent in left.unwrap_or_else(|_| self.volumes.unsent()) {
                    report(&format!("not sent within {} s: {}", self.budget.total().as_secs(), unsent.what));
                }
            }
            () = immediate_stop_signal(signals) => return self.detach_now(),
        }
        self.stop_events().await;
        match detach(&self.identity, How::Idle) {
            Ok(_) => {}
            Err(DetachError::Busy(_)) => {
                let identity = self.identity.clone();
                // Looking at a process can take as long as it waits for a page of the mount.
                let scan = tokio::task::spawn_blocking(move || users_of(&identity));
                let users = tokio::time::timeout(2 * SCAN_TIMEOUT, scan).await.map(Result::unwrap_or_default);
                let users = users.unwrap_or_default();
                for user in &users {
                    report(&format!("{dir} is still in use: {user}"));
                }
                // It may have been moved.
                let now = self.identity.now();
                tokio::select! {
                    written = write_mapped(now.as_ref().unwrap_or(&self.identity).mountpoint()) => if let Err(error) = written {
                        report(&format!("unsynced writes to memory-mapped files in {dir} may be lost: {error}"));
                    },
                    () = immediate_stop_signal(signals) => return self.detach_now(),
                }
                report(&format!("detaching {dir} anyway; programs that use it will get errors"));
                if let Err(error) = detach(&self.identity, How::Lazy) {
                    report(&error.to_string());
                }
            }
            Err(error) => report(&error.to_string()),
        }
        // A busy mount goes on until its last user leaves; nobody waits for that.
        tokio::select! {
            _ = tokio::time::timeout(DETACH_TIMEOUT, &mut self.session_end) => true,
            () = immediate_stop_signal(signals) => false,
        }
    }

    /// Gives what [`Self::stop`] does then.
    fn detach_now(&self) -> bool {
        // Lazily, since nobody waits for anything any more.
        let _ = detach(&self.identity, How::Lazy);
        false
    }

    async fn unsent_now(&self) -> Vec<Unsent> {
        drain(&self.volumes, Duration::ZERO).await
    }
}

/// Has the kernel write what programs have stored through mappings, which it would do when nobody takes it any more. By another
/// process: a thread that waits in the kernel for this very daemon could keep that from ending.
async fn write_mapped(mountpoint: &Path) -> io::Result<()> {
    let mut sync = Command::new("sync");
    let mut sync = sync.arg("-f").arg(mountpoint).stdin(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while Instant::now() < deadline {
        match sync.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(io::Error::other(format!("sync -f failed ({status})"))),
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    // It ends with the mount at the latest.
    Err(io::Error::other(format!("the kernel did not flush them within {} s", DETACH_TIMEOUT.as_secs())))
}

async fn immediate_stop_signal(signals: &mut Signals) {
    while signals.next().await != Stop::AtOnce {}
}

/// Sends everything that is held, within `limit`. Gives what is left.
async fn drain(volumes: &Volumes, limit: Duration) -> Vec<Unsent> {
    join_all(volumes.all().iter().map(|fs| drain_one(fs, limit))).await;
    volumes.unsent()
}

async fn drain_one(fs: &Fs, limit: Duration) {
    let started_at = Instant::now();
    let send = async {
        if let Err(error) = fs.sync_all(limit).await {
            tracing::debug!("{error}");
        }
        fs.client().drain(limit.saturating_sub(started_at.elapsed())).await;
    };
    // Reads, releases and access times are not worth waiting for a silent server.
    let offline_without_changes = async {
        let is_silent = || fs.client().is_stalled() || fs.client().is_offline();
        while !(is_silent() && fs.dirty_bytes() == 0 && fs.unsent().is_empty()) {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = send => {}
        () = offline_without_changes => {}
    }
}

/// Reads the disk.
fn conflicts(volumes: &Volumes) -> Option<Conflicts> {
    Some(kfs_client::conflicts::status(volumes.home(), &volumes.shares(), &crate::program::journal_dir()?))
}

/// What the control socket tells and does.
struct Control {
    volumes: Arc<Volumes>,
    notify: Option<Arc<Notifier>>,
    identity: MountIdentity,
    budget: Arc<UnmountBudget>,
    /// Ends when the kernel has let go of the filesystem.
    serving: JoinHandle<()>,
}

impl Control {
    fn status_with(&self, users: &[String], conflicts: Option<Conflicts>) -> serde_json::Value {
        let client = self.volumes.root().client().status();
        let disk_cache = self.volumes.root().tier().map(Tier::status);
        let (dirty_bytes, unsent) =
            (self.volumes.all().iter().map(Fs::dirty_bytes).sum::<usize>(), self.volumes.unsent());
        json!({ "client": client, "dirty_bytes": dirty_bytes, "unsent": unsent, "tier": disk_cache, "used_by": users,
            "shares": self.volumes.status(), "kafka": kfs_client::kafka::status(), "conflicts": conflicts, "offline_reads": self.volumes.root().has_offline_reads(),
            "failed_calls": self.volumes.failed_calls(),
            "serving_stale": self.volumes.root().serves_stale(), "login_refused": self.volumes.root().client().is_login_refused() })
    }

    fn pending(volumes: &Volumes) -> Pending {
        let mut pending = Pending::default();
        for fs in volumes.all() {
            let status = fs.client().status();
            pending.changes += status.unanswered as u64;
            // Dirty bytes include their uploads, but a journal replay uploads without dirty bytes.
            pending.bytes += status.upload_bytes.max(fs.dirty_bytes() as u64);
        }
        pending
    }
}

impl Controlled for Control {
    fn is_served(&self) -> bool {
        !self.serving.is_finished()
    }

    fn status(&self) -> serde_json::Value {
        let users: Vec<String> = users_of(&self.identity).iter().map(ToString::to_string).collect();
        self.status_with(&users, conflicts(&self.volumes))
    }

    /// Omits the processes, which may be other accounts', and the paths of conflicts, which may be other mounts'.
    fn account_status(&self) -> serde_json::Value {
        let counted = |all: Conflicts| Conflicts { listed: Vec::new(), unlisted: all.listed.len() + all.unlisted };
        self.status_with(&[], conflicts(&self.volumes).map(counted))
    }

    fn user(&self) -> Option<MountUser> {
        let home = self.volumes.home();
        let key = home.own_key();
        Some(MountUser::of(&key, home.prefix()))
    }

    fn flush(&self, timeout: Duration) -> Flushing {
        let flushing = flush::run(self.volumes.clone(), self.identity.clone(), timeout);
        Box::pin(async { flushing.await.map_err(|error| format!("{error:#}")) })
    }

    fn relay(&self, stream: UnixStream) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(kfs_engines::remote::relay::serve(relay::MountHost(self.volumes.clone()), stream))
    }

    fn drain(&self, progress: mpsc::Sender<Pending>) -> Draining {
        let (volumes, budget, started_at) = (self.volumes.clone(), self.budget.clone(), Instant::now());
        let notify = self.notify.clone();
        Box::pin(async move {
            let report_progress = async {
                loop {
                    tokio::time::sleep(PROGRESS_INTERVAL).await;
                    budget.record(started_at..Instant::now());
                    // A listener that is slow misses a line.
                    let _ = progress.try_send(Control::pending(&volumes));
                }
            };
            tokio::select! {
                // The one who asked decides how long to wait, and hangs up.
                left = drain(&volumes, Duration::from_secs(24 * 3600)) => match left.as_slice() {
                    [] => {
                        budget.reset();
                        if let Some(notify) = &notify {
                            notify.emitter.pause().await;
                        }
                        Ok(Pending::default())
                    }
                    _ => Ok(Control::pending(&volumes)),
                },
                () = report_progress => unreachable!("the loop never ends"),
            }
        })
    }
}
