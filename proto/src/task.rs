//! Spawns tasks and blocking work.
//!
//! All concurrent work starts here, so that a simulation can stop all tasks of one host at once, and so that its seed
//! determines the schedule.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

/// Spawns a task on the current runtime.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    spawn_on(&Handle::current(), future)
}

/// Spawns a task on `runtime`, from any thread.
pub fn spawn_on<F>(runtime: &Handle, future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    // Tokio compiles its task code for each type of future. Boxing leaves one copy for each type of result.
    let future: Pin<Box<dyn Future<Output = F::Output> + Send>> = Box::pin(future);
    #[cfg(feature = "simulation")]
    if let Some(node) = crate::virtual_world::Node::current() {
        return node.spawn(runtime, future);
    }
    runtime.spawn(future)
}

/// The future result of [`offload`]. Dropping it does not cancel the work.
pub struct Offloaded<T>(Execution<T>);

enum Execution<T> {
    Thread(JoinHandle<T>),
    /// A simulation has already run the work on the calling thread.
    #[cfg(feature = "simulation")]
    Inline(Option<T>),
}

/// Runs blocking or CPU-heavy `work` on another thread. Must be called inside a runtime.
pub fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Offloaded<T> {
    #[cfg(feature = "simulation")]
    if crate::virtual_world::is_on() {
        return Offloaded(Execution::Inline(Some(work())));
    }
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    Offloaded(Execution::Thread(tokio::task::spawn_blocking(work)))
}

impl<T: Unpin> Future for Offloaded<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Execution::Thread(handle) => Pin::new(handle).poll(context),
            #[cfg(feature = "simulation")]
            Execution::Inline(done) => Poll::Ready(Ok(done.take().expect("not polled after it was ready"))),
        }
    }
}
