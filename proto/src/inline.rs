//! Tasks that resume on the thread that wakes them.
//!
//! A waiting system call is usually woken by the thread that has just read its reply. Passing it to a runtime thread
//! costs two wake-ups, a tenth of the round trip on a small machine. So a [`Task`] that is woken inside [`run_woken`]
//! resumes on that thread, right after the step that woke it. A task that is woken elsewhere resumes in its runtime.

use crate::task::spawn_on;
use kfs_base::mutex::lock;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use tokio::runtime::Handle;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    /// The tasks woken during the current [`run_woken`]; `None` outside of it.
    static WOKEN: RefCell<Option<VecDeque<Arc<Task>>>> = const { RefCell::new(None) };
}

/// A future that is polled by the thread that wakes it.
pub struct Task {
    /// `None` once the future has finished.
    work: Mutex<Option<Work>>,
    runtime: Handle,
    /// The task was woken, and its next poll has not started.
    is_woken: AtomicBool,
}

/// Polls `work` on this thread. If it is pending, it continues as a detached [`Task`].
pub fn start(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    let work: Work = Box::pin(work);
    #[cfg(feature = "simulation")]
    let work: Work = match crate::virtual_world::Node::current() {
        Some(node) => Box::pin(node.bind(work)),
        None => work,
    };
    let task = Task { work: Mutex::new(Some(work)), runtime: runtime.clone(), is_woken: AtomicBool::new(true) };
    Arc::new(task).poll();
}

/// Runs `step`, then polls the tasks that it woke on this thread.
pub fn run_woken<T>(step: impl FnOnce() -> T) -> T {
    let is_outer = WOKEN.with_borrow_mut(|woken| woken.is_none() && woken.replace(VecDeque::new()).is_none());
    let _scope = is_outer.then_some(WakeScope);
    let out = step();
    if is_outer {
        while let Some(task) = WOKEN.with_borrow_mut(|woken| woken.as_mut().and_then(VecDeque::pop_front)) {
            task.poll();
        }
    }
    out
}

/// Stops collecting woken tasks when dropped, even on a panic, and passes the remaining ones to their runtime.
struct WakeScope;

impl Drop for WakeScope {
    fn drop(&mut self) {
        for task in WOKEN.with_borrow_mut(Option::take).into_iter().flatten() {
            task.spawn_on_runtime();
        }
    }
}

impl Task {
    fn poll(self: Arc<Self>) {
        // The future needs the runtime's context to create timers and tasks.
        let _inside = self.runtime.enter();
        // The lock serialises polls from different threads.
        let mut work = lock(&self.work);
        // Cleared before the poll, so that a wake-up during it schedules another.
        self.is_woken.store(false, Ordering::SeqCst);
        let Some(future) = work.as_mut() else { return };
        let waker = Waker::from(Arc::clone(&self));
        let polled =
            std::panic::catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))));
        // A panic ends only this task, and the panic hook has reported it. Dropping the future unblocks its caller.
        if !matches!(polled, Ok(Poll::Pending)) {
            *work = None;
        }
    }

    fn spawn_on_runtime(self: Arc<Self>) {
        let runtime = self.runtime.clone();
        spawn_on(&runtime, async move { self.poll() });
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.is_woken.swap(true, Ordering::SeqCst) {
            return;
        }
        let unqueued = WOKEN.with_borrow_mut(|woken| match woken {
            Some(woken) => {
                woken.push_back(self);
                None
            }
            None => Some(self),
        });
        if let Some(task) = unqueued {
            task.spawn_on_runtime();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::ThreadId;
    use tokio::sync::oneshot;

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    }

    /// Starts a task that waits twice and then reports the thread on which it finished.
    fn start_waiting_task(runtime: &Handle) -> (oneshot::Sender<()>, oneshot::Sender<()>, oneshot::Receiver<ThreadId>) {
        let ((first, a), (second, b), (done, finished)) = (oneshot::channel(), oneshot::channel(), oneshot::channel());
        start(runtime, async move {
            a.await.expect("the first wake");
            b.await.expect("the second wake");
            done.send(std::thread::current().id()).expect("somebody waits");
        });
        (first, second, finished)
    }

    #[test]
    fn a_task_resumes_on_the_waking_thread() {
        let runtime = runtime();
        let (first, second, mut finished) = start_waiting_task(runtime.handle());
        run_woken(|| {
            first.send(()).expect("it waits");
            second.send(()).expect("it waits");
            assert!(finished.try_recv().is_err(), "nothing runs inside the step");
        });
        assert_eq!(finished.try_recv(), Ok(std::thread::current().id()));
    }

    #[test]
    fn a_task_woken_elsewhere_resumes_in_the_runtime() {
        let runtime = runtime();
        let (first, second, finished) = start_waiting_task(runtime.handle());
        run_woken(|| first.send(()).expect("it waits"));
        second.send(()).expect("it waits");
        let thread = runtime.block_on(finished).expect("it ends");
        assert_ne!(thread, std::thread::current().id());
    }

    #[test]
    fn a_panic_ends_only_the_task() {
        let runtime = runtime();
        let (wake, woken) = oneshot::channel::<()>();
        let (done, mut finished) = oneshot::channel::<()>();
        start(runtime.handle(), async move {
            let _done = done;
            let _ = woken.await;
            panic!("as the test wants");
        });
        run_woken(|| wake.send(()).expect("it waits"));
        assert_eq!(finished.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        let (first, second, mut finished) = start_waiting_task(runtime.handle());
        run_woken(|| first.send(()).and_then(|()| second.send(())).expect("it waits"));
        assert!(finished.try_recv().is_ok());
    }
}
