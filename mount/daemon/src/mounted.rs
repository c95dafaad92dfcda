//! The life cycle of a running mount: attach, serve, drain (send pending changes), detach and close the session.
//! `kfs-mount` and `kfs dev` share it.
//!
//! * SIGINT, SIGTERM and a request on the control socket drain the mount while it still serves calls. It is then
//!   detached. If it is busy, its users are reported and the detach is lazy.
//! * After a direct umount(2) or `umount -l`, the daemon drains in the background and still reports its status.
//! * A second signal exits at once. Unsent changes stay in the journal and are reported.

mod budget;
mod flush;
mod losses;
mod metrics;
mod read_ahead;
mod share_space;
mod status;

pub use share_space::ShareSpace;
pub use status::MountStatus;

pub use metrics::MountMetrics;

use crate::fuse;
use crate::notify::Notifier;
use anyhow::Context;
use budget::UnmountBudget;
use futures_util::future::{TryFutureExt, join_all};
use kfs_client::conflicts::Conflicts;
use kfs_client::lending::Host;
use kfs_fs::disk_cache::DiskCache;
use kfs_fs::{Fs, Unsent};
use kfs_routing::Volumes;
use kfs_sys::attach;
use kfs_sys::control::server::{ControlServer, Controlled, Draining, Flushing, Measuring};
use kfs_sys::control::{Hello, MountUser, Pending, RunDir};
use kfs_sys::detach::{DetachError, DetachMode, Detached, detach};
use kfs_sys::mountinfo::{MountIdentity, PROBE_TIMEOUT, ProbeResult, probe};
use kfs_sys::options::{MountOptions, Source};
use kfs_sys::signals::{Signals, Stop};
use kfs_sys::socket::Channel;
use kfs_sys::supervisor::Supervisor;
use kfs_sys::users_of::{SCAN_TIMEOUT, users_of};
use losses::{LossFinder, Strays};
use serde_json::json;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// How often a drain reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long a drain waits for the requests that followed its start.
const BUSY_AFTER: Duration = Duration::from_secs(2);
/// The minimum time for sending changes that were written during the detach, even if the unmount timeout has passed.
const MIN_FINAL_DRAIN: Duration = Duration::from_secs(1);
/// How long the daemon waits for the kernel's last calls around a detach.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a command that borrows the login waits for the mount's buffered writes, and for their checkpoint.
const LEND_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// An attached mount that is serving calls.
pub struct Mounted {
    volumes: Arc<Volumes>,
    notify: Option<Arc<Notifier>>,
    identity: MountIdentity,
    budget: Arc<UnmountBudget>,
    losses: Arc<LossFinder>,
    session_end: oneshot::Receiver<std::io::Result<()>>,
}

/// The parts of a mount that start before it is attached.
pub struct MountServices {
    pub volumes: Arc<Volumes>,
    pub notify: Option<Arc<Notifier>>,
    pub takeover: Takeover,
    pub host: Arc<Host>,
}

/// How a mount follows an earlier one on its directory.
#[derive(Default)]
pub struct Takeover {
    /// The running mount to replace.
    pub old: Option<MountIdentity>,
    /// Where to move files that programs save in the bare directory in between.
    pub strays_dir: Option<PathBuf>,
}

/// How a mount ended.
#[derive(Debug, PartialEq, Eq)]
pub enum MountExit {
    /// All changes were sent.
    Drained,
    /// These changes were not sent.
    Unsent(Vec<Unsent>),
}

impl Mounted {
    /// Attaches the root of `volumes` to `dir` and serves it. Call it inside the runtime.
    pub fn start(
        MountServices { volumes, notify, takeover, host }: MountServices,
        source: &OsStr,
        dir: &Path,
        options: &MountOptions,
        umount_timeout: Duration,
        supervisor: &mut Supervisor,
    ) -> anyhow::Result<Mounted> {
        volumes.root().usage().ask_statfs_ahead();
        let (attached, exposed) = attach::attach_over(source, dir, options, takeover.old.as_ref())?;
        let identity = attached.identity.clone();
        let undo = |error: anyhow::Error| {
            // The caller reports the original error. If the detach fails too, the next mount replaces this one.
            let _ = detach(&identity, DetachMode::Lazy);
            error
        };
        supervisor.watch(&identity).context("cannot supervise the mount").map_err(undo)?;
        let serving = fuse::serve_with(volumes.clone(), notify.clone(), attached, options)
            .context("cannot serve the mount")
            .map_err(undo)?;
        // Under `bwlimit`, do not raise the kernel's read-ahead: it would compete with reads that programs wait for.
        if !volumes.home().content().has_bwlimit()
            && let Err(error) = attach::set_read_ahead(&identity)
        {
            // Unprivileged users may not set it, and rely on the mount's own read-ahead.
            tracing::debug!("{error}");
        }
        let follow_link = std::future::ready(read_ahead::follow_link(&identity, volumes.root().clone())).try_flatten();
        tokio::spawn(follow_link.unwrap_or_else(|error| tracing::debug!("cannot adapt the read-ahead: {error}")));
        let (ended, session_end) = oneshot::channel();
        let joining = std::thread::Builder::new()
            .name("kfs-serving".to_owned())
            .spawn(move || drop(ended.send(serving.join())))
            .context("cannot start a thread")
            .map_err(undo)?;
        let budget = Arc::new(UnmountBudget::new(umount_timeout));
        let strays = exposed.map(|below| Strays::new(below, takeover.strays_dir));
        let losses = LossFinder::start(volumes.clone(), identity.mountpoint(), remote_root(source), strays);
        let mounted = Mounted { volumes, notify, identity: identity.clone(), budget, losses, session_end };
        mounted.start_control_sockets(source, options, host, joining);
        Ok(mounted)
    }

    /// Starts the control sockets, which check access themselves. If that fails, the mount works but commands cannot
    /// find it.
    fn start_control_sockets(&self, source: &OsStr, options: &MountOptions, host: Arc<Host>, serving: JoinHandle<()>) {
        let hello = Hello::new(&self.identity, source, self.budget.total());
        let hello = Hello { options: options.of_daemon(), ..hello };
        let controlled = Arc::new(Control {
            volumes: self.volumes.clone(),
            notify: self.notify.clone(),
            identity: self.identity.clone(),
            budget: self.budget.clone(),
            losses: self.losses.clone(),
            host,
            is_account_owner: options.idmap_user == Some(true)
                && options.at.is_none()
                && remote_root(source) == Path::new("/"),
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

    /// Serves until an unmount or a signal, then sends the pending changes. If `server_lost` completes first, detaches
    /// without waiting for them. `report` prints a progress message for the user.
    pub async fn run_until_stopped(
        self,
        signals: &mut Signals,
        supervisor: &mut Supervisor,
        server_lost: impl Future<Output = ()>,
        report: impl Fn(&str),
    ) -> MountExit {
        let losses = self.losses.clone();
        let exit = self.serve_and_drain(signals, supervisor, server_lost, report).await;
        losses.hand_over();
        exit
    }

    async fn serve_and_drain(
        mut self,
        signals: &mut Signals,
        supervisor: &mut Supervisor,
        server_lost: impl Future<Output = ()>,
        report: impl Fn(&str),
    ) -> MountExit {
        let limit = tokio::select! {
            () = server_lost => {
                if let Err(error) = detach(&self.identity, DetachMode::Lazy) {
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
                // The timeout covers the whole shutdown, including the final drain.
                limit.saturating_sub(started_at.elapsed())
            }
        };
        let identity = self.identity.clone();
        let is_dead = move || {
            identity
                .now()
                .is_some_and(|there| matches!(probe(there.mountpoint(), PROBE_TIMEOUT), Ok(ProbeResult::Dead)))
        };
        // A mount whose FUSE connection was aborted is still attached, and the supervisor must restart it.
        if !tokio::task::spawn_blocking(is_dead).await.unwrap_or(false) {
            supervisor.forget();
        }
        self.stop_events().await;
        // Sends the changes that were written just before the detach.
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

    /// The time left for draining. The umount helper's wait is deducted only if all unsent changes are in the journal.
    fn drain_limit(&self) -> Duration {
        let is_journaled = self.volumes.unsent().iter().all(|unsent| unsent.is_kept);
        if is_journaled { self.budget.remaining(Instant::now()) } else { self.budget.total() }
    }

    /// Sends pending changes after the unmount. Warns if that is slow, because umount(2) does not wait for a FUSE
    /// daemon.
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

    /// Detaches a new mount whose caller has exited.
    pub async fn abort(self) {
        if let Err(error) = detach(&self.identity, DetachMode::Lazy) {
            tracing::error!("{error}");
        }
        self.volumes.close().await;
    }

    /// Drains and detaches. Returns `false` if a second signal demands an immediate exit.
    async fn stop(&mut self, limit: Duration, signals: &mut Signals, report: &impl Fn(&str)) -> bool {
        // Lifts the bandwidth limit, because memory-mapped files have only seconds to be written.
        self.volumes.home().content().set_bwlimit(0);
        let dir = self.identity.mountpoint().display().to_string();
        report(&format!("stopping: sending pending changes in {dir} (press Ctrl-C again to exit immediately)"));
        tokio::select! {
            // The limit is strict, because a service manager kills the mount and its supervisor soon after it.
            left = tokio::time::timeout(limit, drain(&self.volumes, limit)) => {
                for unsent in left.unwrap_or_else(|_| self.volumes.unsent()) {
                    report(&format!("not sent within {} s: {}", self.budget.total().as_secs(), unsent.what));
                }
            }
            () = immediate_stop_signal(signals) => return self.detach_now(),
        }
        self.stop_events().await;
        match detach(&self.identity, DetachMode::Idle) {
            Ok(Detached::Done) => {}
            // A replaced mount still serves its open files.
            Ok(Detached::WasGone) => {
                let all = self.volumes.all();
                let written = join_all(all.iter().map(|fs| fs.flusher().write_out_mappings()));
                if tokio::time::timeout(DETACH_TIMEOUT, written).await.is_err() {
                    report(&format!("unsynced writes to memory-mapped files in {dir} may be lost"));
                }
            }
            Err(DetachError::Busy(_)) => {
                let identity = self.identity.clone();
                // Inspecting a process blocks while that process waits for a page of this mount.
                let scan = tokio::task::spawn_blocking(move || users_of(&identity));
                let users = tokio::time::timeout(2 * SCAN_TIMEOUT, scan).await.map(Result::unwrap_or_default);
                let users = users.unwrap_or_default();
                for user in &users {
                    report(&format!("{dir} is still in use: {user}"));
                }
                // The mount may have been moved.
                let now = self.identity.now();
                tokio::select! {
                    written = write_mapped(now.as_ref().unwrap_or(&self.identity).mountpoint()) => if let Err(error) = written {
                        report(&format!("unsynced writes to memory-mapped files in {dir} may be lost: {error}"));
                    },
                    () = immediate_stop_signal(signals) => return self.detach_now(),
                }
                report(&format!("detaching {dir} anyway; programs that use it will get errors"));
                if let Err(error) = detach(&self.identity, DetachMode::Lazy) {
                    report(&error.to_string());
                }
            }
            Err(error) => report(&error.to_string()),
        }
        // A lazily detached mount lives until its last user leaves, so bound the wait.
        tokio::select! {
            _ = tokio::time::timeout(DETACH_TIMEOUT, &mut self.session_end) => true,
            () = immediate_stop_signal(signals) => false,
        }
    }

    /// Detaches without draining. Returns `false`, the result of [`Self::stop`] for this case.
    fn detach_now(&self) -> bool {
        // A lazy detach succeeds even if the mount is busy.
        let _ = detach(&self.identity, DetachMode::Lazy);
        false
    }

    async fn unsent_now(&self) -> Vec<Unsent> {
        drain(&self.volumes, Duration::ZERO).await
    }
}

/// Makes the kernel write out memory-mapped files while the daemon still serves calls. Uses another process, because a
/// thread that is blocked on its own mount could keep the daemon from exiting.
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
    // The `sync` process ends with the mount at the latest.
    Err(io::Error::other(format!("the kernel did not flush them within {} s", DETACH_TIMEOUT.as_secs())))
}

async fn immediate_stop_signal(signals: &mut Signals) {
    while signals.next().await != Stop::AtOnce {}
}

/// Sends all pending changes within `limit`, and returns those that remain unsent.
async fn drain(volumes: &Volumes, limit: Duration) -> Vec<Unsent> {
    join_all(volumes.all().iter().map(|fs| drain_one(fs, limit))).await;
    volumes.unsent()
}

async fn drain_one(fs: &Fs, limit: Duration) {
    let started_at = Instant::now();
    let send = async {
        if let Err(error) = fs.flusher().sync_all(limit).await {
            tracing::debug!("{error}");
        }
        // The queue of a busy mount is never empty, so the changes made until now have to suffice.
        let has_sent_earlier = async {
            fs.flusher().wait_for_replies(&fs.client().patience().without_timeout()).await.ok()?;
            tokio::time::sleep(BUSY_AFTER).await;
            Some(())
        };
        tokio::select! {
            () = fs.client().durability().drain(limit.saturating_sub(started_at.elapsed())) => {}
            Some(()) = has_sent_earlier => {}
        }
    };
    // Reads, releases and access times are not worth waiting for a silent server.
    let offline_without_changes = async {
        let is_silent = || fs.client().health().is_stalled() || fs.client().health().is_offline();
        while !(is_silent() && fs.flusher().dirty_bytes() == 0 && fs.flusher().unsent().is_empty()) {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = send => {}
        () = offline_without_changes => {}
    }
}

/// Lists the saved conflicts. Blocks on disk I/O.
fn conflicts(volumes: &Volumes) -> Option<Conflicts> {
    Some(kfs_client::conflicts::status(volumes.home(), &volumes.shares(), &crate::program::journal_dir()?))
}

fn remote_root(source: &OsStr) -> PathBuf {
    Path::new("/").join(Source::parse(source).map(|source| source.path).unwrap_or_default())
}

/// Handles the requests on the control socket.
struct Control {
    volumes: Arc<Volumes>,
    notify: Option<Arc<Notifier>>,
    identity: MountIdentity,
    budget: Arc<UnmountBudget>,
    losses: Arc<LossFinder>,
    host: Arc<Host>,
    /// The account in `uid=` owns every file of the user's whole home.
    is_account_owner: bool,
    /// This thread ends when the kernel releases the filesystem.
    serving: JoinHandle<()>,
}

impl Control {
    fn status_with(&self, users: &[String], conflicts: Option<Conflicts>) -> serde_json::Value {
        let root = self.volumes.root();
        json!(MountStatus {
            client: root.client().status(),
            shares: self.volumes.status(),
            suspensions: self.volumes.shares().iter().filter_map(kfs_client::suspension).collect(),
            dirty_bytes: self.volumes.all().iter().map(|fs| fs.flusher().dirty_bytes() as u64).sum(),
            pending_bytes: Some(Control::pending(&self.volumes).bytes),
            unsent: self.volumes.unsent(),
            failed_calls: self.volumes.failed_calls(),
            losses: self.losses.all(),
            conflicts,
            disk_cache: root.config().tier.as_deref().map(DiskCache::status),
            memory_cache: root.files().memory_cache_status(),
            used_by: users.to_vec(),
            kafka: kfs_client::kafka::status(),
            speed: Some(root.client().health().speed()),
            bwlimit: kfs_sys::rate::Rate(self.volumes.home().content().bwlimit()),
            offline_reads: root.config().offline_reads,
            serving_stale: root.cached().serves_stale(),
            login_refused: root.client().health().is_login_refused(),
        })
    }

    fn flush_for(&self, caller: flush::Caller, timeout: Duration) -> Flushing {
        let flushing = flush::run(self.volumes.clone(), self.losses.clone(), self.identity.clone(), caller, timeout);
        Box::pin(async { flushing.await.map_err(|error| format!("{error:#}")) })
    }

    fn pending(volumes: &Volumes) -> Pending {
        let mut pending = Pending::default();
        for fs in volumes.all() {
            let status = fs.client().status();
            pending.changes += status.unanswered as u64;
            // Dirty bytes include their uploads, but a journal replay uploads without dirty bytes.
            pending.bytes += status.upload_bytes.max(fs.flusher().dirty_bytes() as u64);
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

    /// The status for the user that `uid=` names on a root mount. Omits the processes, which may be other accounts',
    /// and the paths of conflicts, which may be other mounts'.
    fn account_status(&self) -> serde_json::Value {
        let counted = |all: Conflicts| Conflicts { listed: Vec::new(), unlisted: all.listed.len() + all.unlisted };
        self.status_with(&[], conflicts(&self.volumes).map(counted))
    }

    fn share_space(&self) -> Measuring {
        let volumes = self.volumes.clone();
        Box::pin(async move { json!(share_space::measure(volumes).await) })
    }

    fn user(&self) -> Option<MountUser> {
        let home = self.volumes.home();
        let key = home.account().own_key();
        Some(MountUser::of(&key, home.prefix()))
    }

    fn flush(&self, timeout: Duration) -> Flushing {
        self.flush_for(flush::Caller::Owner, timeout)
    }

    fn account_flush(&self, timeout: Duration) -> Flushing {
        Box::pin(self.flush_for(flush::Caller::Account, timeout))
    }

    fn lends_to_account(&self) -> bool {
        // A remount can make the mount read-only.
        let mounts = kfs_sys::mountinfo::read().unwrap_or_default();
        self.is_account_owner && self.identity.find(&mounts).is_some_and(|entry| !entry.is_read_only())
    }

    fn lend(&self, channel: Channel, is_change: bool) -> std::io::Result<()> {
        let settle = |fs: Fs| async move {
            // The command should see buffered writes. Their errors reach the programs that made them.
            let _ = fs.flusher().sync_all(LEND_FLUSH_TIMEOUT).await;
            // After `kfs leave`, the mount could no longer learn that its last changes are stored.
            if is_change && fs.client().namespace().is_share() {
                let _ = tokio::time::timeout(LEND_FLUSH_TIMEOUT, fs.client().durability().wait_until_durable()).await;
            }
        };
        let settled = futures_util::future::join_all(self.volumes.all().into_iter().map(settle));
        self.host.lend(channel, async { drop(settled.await) })
    }

    fn drain(&self, progress: mpsc::Sender<Pending>) -> Draining {
        let (volumes, budget, started_at) = (self.volumes.clone(), self.budget.clone(), Instant::now());
        let notify = self.notify.clone();
        Box::pin(async move {
            let report_progress = async {
                loop {
                    tokio::time::sleep(PROGRESS_INTERVAL).await;
                    budget.record(started_at..Instant::now());
                    // A slow receiver only misses a progress update.
                    let _ = progress.try_send(Control::pending(&volumes));
                }
            };
            tokio::select! {
                // The requester has its own timeout, and disconnects when it expires.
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
