//! Has the helper produce events, one at a time, and holds the state from which the mount replies to the helper.

use super::helper::{Helper, UNREACHABLE_ERRNO};
use super::lock;
use super::names::KernelNames;
use super::script::{Event, EventKind, RACE_ERRNO, Script};
use kfs_fs::{Kernel, Stat};
use kfs_sys::mountinfo::MountIdentity;
use proto::message::FileKind;
use rustix::io::Errno;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How often the helper tries a system call, which can race with a local lookup or rename.
const ATTEMPTS: usize = 3;
const UNMOUNT_PAUSE: Duration = Duration::from_secs(2);
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// The value of `helper_pid` without a helper. It is not 0, because requests from another pid namespace have pid 0.
const NO_PID: u32 = u32::MAX;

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
        }
    }

    /// Starts emitting events on this mount. Earlier events are dropped, because nothing can watch yet.
    pub fn attach(&self, mount: MountIdentity, kernel: Arc<dyn Kernel>) {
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

    async fn emit_one(&self, mut event: Event) {
        let mut helper = loop {
            let helper = self.helper.lock().await;
            let paused_until = *lock(&self.paused_until);
            if paused_until <= Instant::now() {
                break helper;
            }
            drop(helper);
            sleep_until(paused_until).await;
        };
        while let Err(errno) = self.call(&mut helper, &event).await {
            tracing::debug!(?event, %errno, "cannot produce an event");
            let Some(kind) = fallback(&event.kind, errno) else { return };
            event.kind = kind;
        }
    }

    async fn call(&self, slot: &mut Option<Helper>, event: &Event) -> Result<(), Errno> {
        let mut result = Err(UNREACHABLE_ERRNO);
        for _ in 0..ATTEMPTS {
            let mount = lock(&self.mount).clone().ok_or(UNREACHABLE_ERRNO)?;
            let call = self.script().prepare(event, &self.names()).ok_or(Errno::BUSY)?;
            let mut helper = match slot.take() {
                Some(helper) => helper,
                None => self.spawn_helper().await,
            };
            match helper.call(mount.mountpoint(), call).await {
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
                // The mount may have been moved.
                let moved = tokio::task::spawn_blocking(move || mount.now()).await.ok().flatten();
                *lock(&self.mount) = Some(moved.ok_or(UNREACHABLE_ERRNO)?);
            } else if result != Err(RACE_ERRNO) {
                break;
            }
        }
        result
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

/// The next best event after a failed call.
fn fallback(kind: &EventKind, errno: Errno) -> Option<EventKind> {
    match (kind, errno) {
        // A pipe opens for writing even on a read-only mount.
        (EventKind::Close, Errno::ROFS) => Some(EventKind::ClosePlaceholder(FileKind::Fifo)),
        (EventKind::Close, Errno::ACCESS | Errno::TXTBSY | Errno::AGAIN) => {
            Some(EventKind::ClosePlaceholder(FileKind::File))
        }
        (EventKind::Touch, _) | (_, Errno::ROFS | UNREACHABLE_ERRNO) => None,
        _ => Some(EventKind::Touch),
    }
}
