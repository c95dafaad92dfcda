//! Runs the transfers of one direction. A large file gets a thread, so that its disk I/O and hashing delay no round.

use super::growth::Growth;
use crate::events::Events;
use crate::local::Disk;
use crate::model::{Node, RelPath, Scope, host};
use indicatif::ProgressBar;
use kfs_engines::error::{self, Error, Result, bail};
use kfs_engines::remote::files_in_flight;
use kfs_engines::transfer::flow::{Allowance, Flow, Rate};
use kfs_engines::transfer::{ResumeKey, is_large};
use proto::NamespaceId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep};

/// Files up to this size have their own slots, so that a photo does not wait for a film.
const MEDIUM_BYTES: u64 = 32 << 20;
const MEDIUM_SLOTS: usize = 4;
const HUGE_SLOTS: usize = 2;
/// Bounds the finished transfers that wait for a round.
const MAX_RESULTS: usize = 32;

pub trait Transfer: Send + 'static {
    type Output: Send + 'static;
    /// The time that a cancelled transfer gets to end by itself.
    const GRACE: Duration;

    /// The key for resuming the transfer. Only large files have one.
    fn key(&self) -> Option<ResumeKey>;

    /// Makes the first request of a small file, before that takes a descriptor.
    async fn prepare(&mut self, _flow: &Flow) -> Result<()> {
        Ok(())
    }

    async fn run(self, context: Context<'_>) -> Result<Self::Output>;
}

pub struct Context<'a> {
    pub disk: &'a Disk,
    pub allowance: &'a Allowance<'a>,
    pub progress: &'a ProgressBar,
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// A round's request for the content of one file.
pub struct Order<'a> {
    pub path: &'a RelPath,
    pub subject: Subject,
    pub size: u64,
    /// Whether the file has grown since it was last synced.
    pub has_grown: bool,
    pub disk: &'a Disk,
    pub progress: &'a ProgressBar,
}

/// A transfer restarts if this changes. The source's content may change: the base records the version that arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Upload { ino: u64, mode: u32, to: NamespaceId },
    Download { mode: u32, replaces: Option<Node>, compares: bool },
}

/// Not a failure: a later round completes the action.
fn in_background() -> Error {
    Error::new(error::Kind::InBackground, "its transfer continues in the background")
}

pub struct Queue<T: Transfer> {
    shared: Arc<Shared>,
    jobs: RefCell<BTreeMap<RelPath, Job<T>>>,
    /// The resume key of each path. It outlives a failed job, so that a retry can resume.
    keys: RefCell<BTreeMap<RelPath, ResumeKey>>,
    growth: RefCell<Growth>,
    /// Each task holds a receiver until it ends.
    stopping: watch::Sender<()>,
}

struct Shared {
    flow: Flow,
    small_slots: Semaphore,
    medium_slots: Semaphore,
    huge_slots: Semaphore,
    results: Arc<Semaphore>,
    events: Arc<Events>,
}

struct Job<T: Transfer> {
    subject: Subject,
    finished: oneshot::Receiver<Finished<T>>,
    /// How long the transfer took, once a round has taken its result.
    duration: Option<Duration>,
    /// The current round has asked for it.
    is_wanted: bool,
    /// Dropping it cancels the task.
    _alive: watch::Sender<()>,
}

struct Finished<T: Transfer> {
    result: Result<T::Output>,
    duration: Duration,
    _permit: OwnedSemaphorePermit,
}

struct Task {
    shared: Arc<Shared>,
    root: PathBuf,
    size: u64,
    progress: ProgressBar,
    alive: watch::Receiver<()>,
    stopping: watch::Receiver<()>,
}

impl<T: Transfer> Queue<T> {
    pub(super) fn new(rate: Rate, once: bool, events: Arc<Events>) -> Queue<T> {
        let shared = Shared {
            flow: Flow::new(rate),
            small_slots: Semaphore::new(files_in_flight()),
            medium_slots: Semaphore::new(MEDIUM_SLOTS),
            huge_slots: Semaphore::new(HUGE_SLOTS),
            results: Arc::new(Semaphore::new(MAX_RESULTS)),
            events,
        };
        Queue {
            shared: Arc::new(shared),
            jobs: RefCell::default(),
            keys: RefCell::default(),
            growth: RefCell::new(Growth::new(once)),
            stopping: watch::Sender::new(()),
        }
    }

    /// For a large file, this fails with [`in_background`] until its transfer has ended.
    pub async fn get(&self, order: Order<'_>, new: impl AsyncFnOnce() -> Result<T>) -> Result<T::Output> {
        let Order { path, size, disk, progress, .. } = order;
        let output = if let Some(result) = self.poll(&order) {
            result?
        } else {
            let delay = self.growth.borrow_mut().admit(path, size, Instant::now())?;
            let mut transfer = new().await?;
            if is_large(size) {
                self.spawn(&order, transfer, delay);
                bail!(in_background());
            }
            transfer.prepare(self.flow()).await?;
            let _slot = self.shared.small_slots.acquire().await?;
            let allowance = &self.shared.flow.admit(size).await;
            Box::pin(transfer.run(Context { disk, allowance, progress, is_cancelled: &|| false })).await?
        };
        if order.has_grown {
            self.growth.borrow_mut().record(path, size, Instant::now());
        }
        Ok(output)
    }

    pub fn flow(&self) -> &Flow {
        &self.shared.flow
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.borrow().is_empty()
    }

    pub(super) fn paths(&self) -> Vec<RelPath> {
        self.jobs.borrow().keys().cloned().collect()
    }

    pub(super) fn duration(&self, path: &RelPath) -> Option<Duration> {
        self.jobs.borrow().get(path).map(|job| job.duration.unwrap_or_default())
    }

    pub(super) fn end_round(&mut self, scope: &Scope) {
        let jobs = self.jobs.get_mut();
        jobs.retain(|path, job| job.duration.is_none() && (std::mem::take(&mut job.is_wanted) || !scope.covers(path)));
        self.growth.get_mut().expire(Instant::now());
    }

    /// The keys of the transfers that are pending, or that a retry will resume.
    pub(super) fn resumable(&mut self, failed: &BTreeSet<&RelPath>) -> Vec<ResumeKey> {
        let (keys, jobs) = (self.keys.get_mut(), self.jobs.get_mut());
        keys.retain(|path, _| jobs.contains_key(path) || failed.contains(path));
        keys.values().copied().collect()
    }

    pub(super) async fn stop(&mut self) {
        self.jobs.get_mut().clear();
        self.stopping.send_replace(());
        self.stopping.closed().await;
    }

    /// `None` if no job serves the order.
    fn poll(&self, order: &Order) -> Option<Result<T::Output>> {
        let mut jobs = self.jobs.borrow_mut();
        let job = jobs.get_mut(order.path)?;
        if job.subject != order.subject || job.duration.is_some() || !is_large(order.size) {
            jobs.remove(order.path);
            return None;
        }
        job.is_wanted = true;
        let Ok(finished) = job.finished.try_recv() else { return Some(Err(in_background())) };
        job.duration = Some(finished.duration);
        Some(finished.result)
    }

    fn spawn(&self, order: &Order, transfer: T, delay: Duration) {
        let ((sender, finished), (_alive, alive)) = (oneshot::channel(), watch::channel(()));
        let (path, events) = (order.path.clone(), Arc::clone(&self.shared.events));
        let job = Job { subject: order.subject, finished, duration: None, is_wanted: true, _alive };
        self.jobs.borrow_mut().insert(path.clone(), job);
        self.keys.borrow_mut().extend(transfer.key().map(|key| (path.clone(), key)));
        let task = Task {
            shared: Arc::clone(&self.shared),
            root: order.disk.root.clone(),
            size: order.size,
            progress: order.progress.clone(),
            alive,
            stopping: self.stopping.subscribe(),
        };
        tokio::spawn(async move {
            if let Some(finished) = task.schedule(transfer, delay).await {
                drop(sender.send(finished));
                // After a cancellation, that round removes the temporary file.
                events.push(|queue| queue.scope.add_entry(path));
            }
        });
    }
}

impl Task {
    /// `None` if the job is cancelled before its turn.
    async fn schedule<T: Transfer>(mut self, transfer: T, delay: Duration) -> Option<Finished<T>> {
        let shared = Arc::clone(&self.shared);
        let slots = if self.size <= MEDIUM_BYTES { &shared.medium_slots } else { &shared.huge_slots };
        let turn = async {
            sleep(delay).await;
            Some((slots.acquire().await.ok()?, Arc::clone(&shared.results).acquire_owned().await.ok()?))
        };
        let (_slot, _permit) = tokio::select! {
            permits = turn => permits?,
            _ = self.alive.changed() => return None,
        };
        let started = Instant::now();
        let result = host::spawn_blocking(move || self.run(transfer)).await;
        Some(Finished {
            result: result.unwrap_or_else(|panic| Err(panic.into())),
            duration: started.elapsed(),
            _permit,
        })
    }

    async fn run<T: Transfer>(mut self, transfer: T) -> Result<T::Output> {
        let (disk, allowance) = (&Disk::new(&self.root), &self.shared.flow.admit(self.size).await);
        let is_cancelled = &|| self.alive.has_changed().is_err();
        let overdue = async {
            let _ = self.alive.clone().changed().await;
            sleep(T::GRACE).await;
        };
        tokio::select! {
            // The runtime's timers may be gone after a stop.
            biased;
            _ = self.stopping.changed() => {}
            () = overdue => {}
            result = transfer.run(Context { disk, allowance, progress: &self.progress, is_cancelled }) => return result,
        }
        bail!("the transfer was cancelled")
    }
}
