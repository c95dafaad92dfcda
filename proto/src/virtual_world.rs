//! The random seed, clock and hosts of a simulated thread.
//!
//! This module imports nothing from the crate, so the lowest layers can use it.

use kfs_base::mutex::lock;
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

/// The initial value of the monotonic clock. It is high enough that subtracting a duration does not underflow.
const INITIAL_CLOCK_MS: u64 = 1_000_000;

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
    static STARTED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    static NODE: RefCell<Option<Node>> = const { RefCell::new(None) };
}

/// Restarts the virtual clock and sets the seed. `None` ends the simulation of this thread.
pub(crate) fn reset(seed: Option<u64>) {
    SEED.set(seed);
    STARTED_AT.set(None);
}

/// Whether this thread is simulated.
pub fn is_on() -> bool {
    SEED.get().is_some()
}

/// The virtual time from tokio's paused clock. `None` if this thread is not simulated.
pub(crate) fn monotonic_ms() -> Option<u64> {
    if !is_on() {
        return None;
    }
    let now = Instant::now();
    let started_at = STARTED_AT.get().unwrap_or_else(|| {
        STARTED_AT.set(Some(now));
        now
    });
    Some(INITIAL_CLOCK_MS + (now - started_at).as_millis() as u64)
}

/// Fills `bytes` from the seed; `false` where this thread is not simulated.
pub(crate) fn fill(bytes: &mut [u8]) -> bool {
    let Some(mut state) = SEED.get() else { return false };
    for part in bytes.chunks_mut(8) {
        let drawn = split_mix(&mut state).to_le_bytes();
        part.copy_from_slice(&drawn[..part.len()]);
    }
    SEED.set(Some(state));
    true
}

/// The next number of a SplitMix64 sequence.
pub fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A simulated host. It owns its tasks and all tasks that they spawn. Clones refer to the same host.
#[derive(Clone, Default)]
pub struct Node {
    inner: Arc<NodeInner>,
}

#[derive(Default)]
struct NodeInner {
    is_dead: AtomicBool,
    is_paused: AtomicBool,
    tasks: Mutex<Vec<AbortHandle>>,
    /// Tasks that were woken while the host was paused.
    waiting: Mutex<Vec<Waker>>,
}

impl Node {
    pub fn new() -> Node {
        Node::default()
    }

    /// The host whose task is running.
    pub fn current() -> Option<Node> {
        NODE.with_borrow(Clone::clone)
    }

    /// Spawns a task on this host.
    pub fn spawn<F>(&self, runtime: &Handle, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = runtime.spawn(self.bind(future));
        let mut tasks = lock(&self.inner.tasks);
        if tasks.len() >= 64 && tasks.len().is_power_of_two() {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(task.abort_handle());
        if self.is_dead() {
            task.abort();
        }
        task
    }

    /// Wraps a future so that it makes no progress while this host is paused or dead, whichever task polls it.
    pub(crate) fn bind<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        NodeFuture { node: self.clone(), future: Some(Box::pin(future)) }
    }

    /// Runs `work` with this host as [`Node::current`].
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = NODE.replace(Some(self.clone()));
        let done = work();
        NODE.set(before);
        done
    }

    pub fn is_dead(&self) -> bool {
        self.inner.is_dead.load(Ordering::Relaxed)
    }

    /// Stops all tasks of the host, like `kill -9`. The runtime drops them later.
    pub fn kill(&self) {
        self.inner.is_dead.store(true, Ordering::Relaxed);
        for task in lock(&self.inner.tasks).drain(..) {
            task.abort();
        }
    }

    /// Suspends the host's tasks until [`Node::resume`].
    pub fn pause(&self) {
        self.inner.is_paused.store(true, Ordering::Relaxed);
    }

    pub fn resume(&self) {
        self.inner.is_paused.store(false, Ordering::Relaxed);
        for waker in std::mem::take(&mut *lock(&self.inner.waiting)) {
            waker.wake();
        }
    }
}

/// A future that belongs to a simulated host.
struct NodeFuture<F> {
    node: Node,
    future: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for NodeFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let node = self.node.clone();
        if node.is_dead() {
            // `kill` has aborted the task, and the runtime will drop it.
            return Poll::Pending;
        }
        if node.inner.is_paused.load(Ordering::Relaxed) {
            lock(&node.inner.waiting).push(context.waker().clone());
            return Poll::Pending;
        }
        let future = self.future.as_mut().expect("taken only when dropped");
        node.enter(|| future.as_mut().poll(context))
    }
}

impl<F> Drop for NodeFuture<F> {
    fn drop(&mut self) {
        let future = self.future.take();
        self.node.enter(|| drop(future));
    }
}
