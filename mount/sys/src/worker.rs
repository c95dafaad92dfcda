//! Threads of their own for what may make its caller wait: others only say what is to be done.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// The threads, which end when this is dropped. `T` is what is still to be done, and bounds it.
pub struct Worker<T: Default> {
    queue: Arc<Queue<T>>,
}

/// The end that others write to.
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

impl<T> Queue<T> {
    fn state(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Tasks<T> {
    /// Adds to what is to be done.
    pub fn add(&self, add: impl FnOnce(&mut T)) {
        add(&mut self.queue.state().tasks);
        self.queue.changed.notify_one();
    }
}

impl<T: Default + Send + 'static> Worker<T> {
    /// Does what `next` gives, one after the other.
    pub fn start<Task: 'static>(
        name: &str,
        next: fn(&mut T) -> Option<Task>,
        work: impl FnMut(Task) + Send + 'static,
    ) -> io::Result<(Worker<T>, Tasks<T>)> {
        let (worker, tasks) = Worker::idle();
        worker.add_thread(name, next, work)?;
        Ok((worker, tasks))
    }

    /// One without a thread.
    pub fn idle() -> (Worker<T>, Tasks<T>) {
        let queue = Arc::new(Queue { state: Mutex::new(State::default()), changed: Condvar::new() });
        (Worker { queue: queue.clone() }, Tasks { queue })
    }

    /// One more thread, beside those that there are.
    pub fn add_thread<Task: 'static>(
        &self,
        name: &str,
        next: fn(&mut T) -> Option<Task>,
        mut work: impl FnMut(Task) + Send + 'static,
    ) -> io::Result<()> {
        let waiting = self.queue.clone();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            loop {
                let mut state = waiting.state();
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
        *self.queue.state() = State { tasks: T::default(), is_stopped: true };
        self.queue.changed.notify_all();
    }
}
