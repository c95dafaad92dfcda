//! Has the helper produce events, one at a time, and holds the state from which the mount replies to the helper.

use super::helper::{Helper, UNREACHABLE_ERRNO};
use super::names::{KernelNames, Place};
use super::script::{Event, EventKind, FileEvent, RACE_ERRNO, Script};
use super::usage::{InodeMap, Usage};
use kfs_base::mutex::lock;
use kfs_fs::{Kernel, Stat};
use kfs_sys::mountinfo::{self, MountIdentity};
use proto::message::FileKind;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How often the helper tries a system call, which can race with a local lookup or rename.
const ATTEMPTS: usize = 3;
const UNMOUNT_PAUSE: Duration = Duration::from_secs(2);
const ALIAS_TIMEOUT: Duration = Duration::from_millis(500);
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// The value of `helper_pid` without a helper. It is not 0, because requests from another pid namespace have pid 0.
const NO_PID: u32 = u32::MAX;
const MAX_DEFERRED: usize = 4096;
/// The event must wait until no program uses the inode. The kernel returns this error for a running program.
const IN_USE_ERRNO: Errno = Errno::TXTBSY;

pub struct Emitter {
    /// The replies for the current event. Lock this before `names`.
    script: Mutex<Script>,
    names: Mutex<KernelNames>,
    /// The helper process. Its lock is held throughout each event.
    helper: tokio::sync::Mutex<Option<Helper>>,
    helper_pid: AtomicU32,
    mount: Mutex<Option<MountIdentity>>,
    kernel: OnceLock<Arc<dyn Kernel>>,
    paused_until: Mutex<Instant>,
    usage: OnceLock<Usage>,
    /// The events that wait for an inode in use, with that inode. A later event for the name cancels one.
    deferred: Mutex<BTreeMap<Place, (EventKind, u64)>>,
    is_unreachable: AtomicBool,
}

impl Emitter {
    pub(super) fn new(root: Stat) -> Emitter {
        Emitter {
            script: Mutex::default(),
            names: Mutex::new(KernelNames::new(root)),
            helper: tokio::sync::Mutex::default(),
            helper_pid: AtomicU32::new(NO_PID),
            mount: Mutex::default(),
            kernel: OnceLock::new(),
            paused_until: Mutex::new(Instant::now()),
            usage: OnceLock::new(),
            deferred: Mutex::default(),
            is_unreachable: AtomicBool::new(false),
        }
    }

    /// Starts emitting events on this mount. Earlier events are dropped, because nothing can watch yet.
    pub fn attach(&self, mount: MountIdentity, kernel: Arc<dyn Kernel>, to_fs: InodeMap) {
        self.usage.get_or_init(|| Usage::new(mount.device, to_fs));
        self.kernel.get_or_init(|| kernel);
        *lock(&self.mount) = Some(mount);
    }

    pub fn is_helper(&self, pid: u32) -> bool {
        pid == self.helper_pid.load(Ordering::SeqCst)
    }

    pub fn script(&self) -> MutexGuard<'_, Script> {
        lock(&self.script)
    }

    pub fn names(&self) -> MutexGuard<'_, KernelNames> {
        lock(&self.names)
    }

    /// Makes the kernel ignore the attributes in the reply to a request that it has already sent.
    pub fn discard_attributes(&self, ino: u64) {
        if let Some(kernel) = self.kernel.get() {
            kernel.attributes_changed(ino);
        }
    }

    /// Delays a lookup's reply while the directory is under its alias. A lookup that holds the parent's lock blocks the
    /// helper and times out, but then its own reply moves the entry back.
    pub(super) async fn wait_for_real_name(&self, dir: u64) {
        if self.script().has_moved(dir) {
            let _ = timeout(ALIAS_TIMEOUT, self.helper.lock()).await;
        }
    }

    /// Delays events briefly, because the helper's calls would make an unmount fail as busy.
    pub async fn pause(&self) {
        *lock(&self.paused_until) = Instant::now() + UNMOUNT_PAUSE;
        let _ = timeout(UNMOUNT_PAUSE / 2, self.helper.lock()).await;
    }

    /// Emits the events in a separate task, so that a cancelled caller leaves no call half done.
    pub(super) async fn emit(self: &Arc<Self>, events: Vec<Event>) {
        let emitter = self.clone();
        let emit_all = async move {
            for event in events {
                emitter.emit_one(event).await;
            }
        };
        let _ = tokio::spawn(emit_all).await;
    }

    pub(super) async fn retry_deferred(&self) {
        let places = Vec::from_iter(lock(&self.deferred).keys().cloned());
        for place in places {
            let mut helper = self.lock_helper().await;
            let Some((kind, ino)) = lock(&self.deferred).remove(&place) else { continue };
            if self.held(&place).is_none_or(|held| held == ino) {
                self.call_or_defer(&mut helper, Event { kind, place, outdated: None }).await;
            }
        }
    }

    async fn emit_one(&self, event: Event) {
        let mut helper = self.lock_helper().await;
        lock(&self.deferred).remove(&event.place);
        if let Some(kind) = self.call_or_defer(&mut helper, event.clone()).await {
            self.call_or_defer(&mut helper, Event { kind, ..event }).await;
        } else if let EventKind::OnFile(ino, _) = event.kind {
            self.names().remove(&event.place, ino);
        }
    }

    async fn lock_helper(&self) -> tokio::sync::MutexGuard<'_, Option<Helper>> {
        loop {
            let helper = self.helper.lock().await;
            let paused_until = *lock(&self.paused_until);
            if paused_until <= Instant::now() {
                return helper;
            }
            drop(helper);
            sleep_until(paused_until).await;
        }
    }

    /// Produces the event or its fallback. Returns a further event for the watches that this did not reach.
    async fn call_or_defer(&self, helper: &mut Option<Helper>, mut event: Event) -> Option<EventKind> {
        while let Err(errno) = self.call(helper, &event).await {
            tracing::debug!(?event, %errno, "cannot produce an event");
            let held = self.held(&event.place);
            if let (IN_USE_ERRNO | RACE_ERRNO | Errno::AGAIN, Some(ino)) = (errno, held)
                && let Some(interim) = interim(&event.kind)
                && lock(&self.deferred).len() < MAX_DEFERRED
            {
                lock(&self.deferred).insert(event.place, (event.kind, ino));
                return Some(interim);
            }
            event.kind = fallback(&event.kind, errno, held)?;
        }
        let held = self.held(&event.place).filter(|_| event.kind == EventKind::ClosePlaceholder(FileKind::File));
        held.map(|ino| EventKind::OnFile(ino, FileEvent::Modify))
    }

    fn held(&self, (dir, name): &Place) -> Option<u64> {
        self.names().get(*dir, name).map(|held| held.ino)
    }

    async fn call(&self, slot: &mut Option<Helper>, event: &Event) -> Result<(), Errno> {
        let mut result = Err(UNREACHABLE_ERRNO);
        for _ in 0..ATTEMPTS {
            let mount = lock(&self.mount).clone().ok_or(UNREACHABLE_ERRNO)?;
            let call = self.script().prepare(event, &self.names()).ok_or(Errno::BUSY)?;
            self.check_displaced(&event.kind).await?;
            let mut helper = match slot.take() {
                Some(helper) => helper,
                None => self.spawn_helper().await,
            };
            match helper.call(mount.mountpoint(), call).await {
                Ok(Err(Errno::EXIST)) => (*slot, result) = (Some(helper), Err(RACE_ERRNO)),
                Ok(reply) => (*slot, result) = (Some(helper), reply),
                Err(error) => {
                    tracing::warn!("the helper process for events has ended: {error}; starting another");
                    helper.kill().await;
                    self.helper_pid.store(NO_PID, Ordering::SeqCst);
                    sleep(RESTART_INTERVAL).await;
                    continue;
                }
            }
            if result == Err(UNREACHABLE_ERRNO) {
                let moved = tokio::task::spawn_blocking(move || find_mount(&mount)).await.ok().flatten();
                if !self.is_unreachable.swap(moved.is_none(), Ordering::Relaxed) && moved.is_none() {
                    tracing::warn!(
                        "inotify events have stopped, because the mountpoint is unmounted or covered; mount again"
                    );
                }
                *lock(&self.mount) = Some(moved.ok_or(UNREACHABLE_ERRNO)?);
            } else if result != Err(RACE_ERRNO) {
                break;
            }
        }
        result
    }

    /// Fails if a program could notice that the prepared call moves or drops an entry.
    async fn check_displaced(&self, kind: &EventKind) -> Result<(), Errno> {
        let displaced = self.script().displaced();
        let (Some((ino, looked_up)), Some(usage)) = (displaced, self.usage.get()) else { return Ok(()) };
        if usage.misses_other_users() && *kind == EventKind::Create(FileKind::Dir) {
            return Err(Errno::BUSY);
        }
        if usage.is_in_use(ino, looked_up, &self.names).await { Err(IN_USE_ERRNO) } else { Ok(()) }
    }

    async fn spawn_helper(&self) -> Helper {
        let mut is_logged = false;
        loop {
            match Helper::spawn() {
                Ok(helper) => {
                    self.helper_pid.store(helper.pid(), Ordering::SeqCst);
                    return helper;
                }
                Err(_) if is_logged => {}
                Err(error) => tracing::warn!("cannot start the helper process for events: {error}; trying again"),
            }
            is_logged = true;
            sleep(RESTART_INTERVAL).await;
        }
    }
}

/// The mount at its current path, or else a bind mount of its root.
fn find_mount(mount: &MountIdentity) -> Option<MountIdentity> {
    mount.now().or_else(|| {
        let mounts = mountinfo::read().ok()?;
        let mut binds = mounts.iter().filter(|bind| bind.device == mount.device && bind.root == Path::new("/"));
        binds.find_map(|bind| MountIdentity::of(bind).ok())
    })
}

/// The event to give while this one is deferred. `None` if it cannot be deferred.
fn interim(kind: &EventKind) -> Option<EventKind> {
    match kind {
        EventKind::Create(FileKind::Dir) => Some(EventKind::Touch),
        EventKind::Close | EventKind::ClosePlaceholder(_) => Some(EventKind::Modify),
        _ => None,
    }
}

/// The next best event after a failed call. `held` is the inode under the event's name.
fn fallback(kind: &EventKind, errno: Errno, held: Option<u64>) -> Option<EventKind> {
    match (kind, errno) {
        // A pipe opens for writing even on a read-only mount.
        (EventKind::Close, Errno::ROFS) => Some(EventKind::ClosePlaceholder(FileKind::Fifo)),
        (EventKind::Close, Errno::ACCESS) => Some(EventKind::ClosePlaceholder(FileKind::File)),
        // Only a file's owner may set one of its times.
        (EventKind::Modify | EventKind::OnFile(_, FileEvent::Modify), Errno::PERM) => {
            Some(EventKind::OnFile(held?, FileEvent::Attributes))
        }
        (EventKind::Touch | EventKind::Modify | EventKind::OnFile(..), _) | (_, Errno::ROFS | UNREACHABLE_ERRNO) => {
            None
        }
        _ => Some(EventKind::Touch),
    }
}
