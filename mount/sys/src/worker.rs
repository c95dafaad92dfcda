//! Worker threads for blocking tasks, so that callers only have to queue them.

use kfs_base::mutex::lock;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// Dropping the worker ends its threads. `T` is the task queue, which must bound its own size.
pub struct Worker<T: Default> {
    queue: Arc<Queue<T>>,
}

/// A handle that queues tasks.
pub struct Tasks<T> {
    queue: Arc<Queue<T>>,
}

impl<T> Clone for Tasks<T> {
    fn clone(&self) -> Tasks<T> {
        Tasks { queue: Arc::clone(&self.queue) }
    }
}

struct Queue<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

#[derive(Default)]
struct State<T> {
    tasks: T,
    is_stopped: bool,
}

impl<T> Queue<T> {}

impl<T> Tasks<T> {
    /// Changes the queue and wakes a thread.
    pub fn add(&self, add: impl FnOnce(&mut T)) {
        add(&mut lock(&self.queue.state).tasks);
        self.queue.changed.notify_one();
    }
}

impl<T: Default + Send + 'static> Worker<T> {
    /// Starts one thread, which runs `work` on each task that `next` takes from the queue.
    pub fn start<Task: 'static>(
        name: &str,
        next: fn(&mut T) -> Option<Task>,
        work: impl FnMut(Task) + Send + 'static,
    ) -> io::Result<(Worker<T>, Tasks<T>)> {
        let (worker, tasks) = Worker::idle();
        worker.add_thread(name, next, work)?;
        Ok((worker, tasks))
    }

    /// A worker that has no thread yet.
    pub fn idle() -> (Worker<T>, Tasks<T>) {
        let queue = Arc::new(Queue { state: Mutex::new(State::default()), changed: Condvar::new() });
        (Worker { queue: queue.clone() }, Tasks { queue })
    }

    /// Starts another thread on the same queue.
    pub fn add_thread<Task: 'static>(
        &self,
        name: &str,
        next: fn(&mut T) -> Option<Task>,
        mut work: impl FnMut(Task) + Send + 'static,
    ) -> io::Result<()> {
        let waiting = self.queue.clone();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            loop {
                let mut state = lock(&waiting.state);
                let task = loop {
                    match next(&mut state.tasks) {
                        Some(task) => break task,
                        None if state.is_stopped => return,
                        None => state = waiting.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                    }
                };
                drop(state);
                work(task);
            }
        })?;
        Ok(())
    }
}

impl<T: Default> Drop for Worker<T> {
    fn drop(&mut self) {
        *lock(&self.queue.state) = State { tasks: T::default(), is_stopped: true };
        self.queue.changed.notify_all();
    }
}
