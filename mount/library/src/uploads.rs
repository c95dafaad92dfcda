//! Runs the uploads of all open writers on one thread. Their futures cannot move between threads.

use futures_util::future::LocalBoxFuture;
use kfs_base::mutex::lock;
use kfs_engines::error::{Result, message};
use std::sync::{Mutex, mpsc};
use std::{io, thread};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};

type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// The thread ends when this is dropped. Its queue holds at most one job for each open writer.
pub struct Uploads(UnboundedSender<Job>);

/// A running upload. Dropping it waits for its end.
pub struct Upload(Mutex<mpsc::Receiver<Result<()>>>);

impl Uploads {
    pub fn new(runtime: Handle) -> io::Result<Uploads> {
        let (jobs, mut queue) = unbounded_channel::<Job>();
        let run = async move {
            while let Some(job) = queue.recv().await {
                spawn_local(job());
            }
        };
        let thread = thread::Builder::new().name("kfs-uploads".to_owned());
        thread.spawn(move || runtime.block_on(LocalSet::new().run_until(run)))?;
        Ok(Uploads(jobs))
    }

    pub fn start(&self, work: impl AsyncFnOnce() -> Result<()> + Send + 'static) -> Upload {
        let (done, result) = mpsc::channel();
        // If the thread has ended, `done` is dropped, which the upload reports.
        let _ = self.0.send(Box::new(move || Box::pin(async move { drop(done.send(work().await)) })));
        Upload(Mutex::new(result))
    }
}

impl Upload {
    /// Only the first call gets the result.
    pub fn wait(&self) -> Result<()> {
        lock(&self.0).recv().unwrap_or_else(|_| Err(message!("the upload has panicked")))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = self.wait();
    }
}
