//! Servers for in-process tests. Inside [`simulate`] they run in virtual time, and elsewhere on their real threads.

use super::tasks::Tasks;
use super::{Lifecycle, Parts, Server};
use crate::config::ServerConfig;
use crate::error::ServerError;
use crate::storage::disk::Disk;
use proto::log::Log;
use proto::simulation::{self, Node, Simulation};
use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(1);
const SERVER_TIMEOUT: Duration = Duration::from_secs(120);
const TEST_TIMEOUT: Duration = Duration::from_secs(1800);

thread_local! {
    /// Dropped servers, which need the runtime to stop.
    static STOPPING: RefCell<Vec<JoinHandle<()>>> = const { RefCell::new(Vec::new()) };
    /// Kept until those servers have released their files.
    static DIRS: RefCell<Vec<Arc<CheckedDir>>> = const { RefCell::new(Vec::new()) };
}

/// Runs a test on this thread, with seeded randomness and a clock that advances only while all tasks wait.
pub fn simulate(test: impl Future<Output = ()>) {
    run(Box::pin(test));
}

fn run(test: std::pin::Pin<Box<dyn Future<Output = ()> + '_>>) {
    struct ReleaseDirs;
    impl Drop for ReleaseDirs {
        fn drop(&mut self) {
            DIRS.take();
        }
    }
    let _dirs = ReleaseDirs;
    let _simulation = Simulation::begin(1);
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&[1]));
    builder.enable_time().start_paused(true).build().expect("the runtime starts").block_on(async {
        timeout(TEST_TIMEOUT, test).await.expect("the test ends");
        for stopping in STOPPING.take() {
            stopping.await.expect("the server stops");
        }
    });
}

/// A temporary directory. The data directories in it must pass `kfs-server check` at the end.
pub struct CheckedDir(tempfile::TempDir);

impl CheckedDir {
    pub fn create() -> Arc<CheckedDir> {
        // On tmpfs, fsync costs nothing. A container's is often too small.
        const TMPFS: &str = "/dev/shm";
        let has_room = rustix::fs::statvfs(TMPFS).is_ok_and(|space| space.f_bavail * space.f_frsize > 2 << 30);
        let dir = if has_room { tempfile::tempdir_in(TMPFS) } else { tempfile::tempdir() };
        let dir = Arc::new(CheckedDir(dir.expect("the temporary directory is writable")));
        if simulation::is_on() {
            DIRS.with_borrow_mut(|dirs| dirs.push(dir.clone()));
        }
        dir
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for CheckedDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        for entry in std::fs::read_dir(self.path()).expect("a directory") {
            let data = entry.expect("an entry").path();
            if data.join("server.toml").exists() {
                let report = crate::state::check::check(&data, None, &Disk::default()).expect("its server has ended");
                assert_eq!(report.violations().told, Vec::<String>::new(), "{}", data.display());
            }
        }
    }
}

/// [`Server`] with asynchronous waits.
pub struct TestServer {
    running: Option<Running>,
    lifecycle: Arc<Lifecycle>,
    #[cfg(test)]
    pub(crate) packs: Arc<crate::storage::packs::Packs>,
    #[cfg(test)]
    pub(crate) queries: super::QuerySender,
}

enum Running {
    Threads(Box<Server>),
    Tasks(Tasks, Node),
}

impl TestServer {
    pub fn start(mut config: ServerConfig, log: Arc<dyn Log>) -> Result<TestServer, ServerError> {
        if !simulation::is_on() {
            let server = Server::start(config, log)?;
            return Ok(TestServer {
                lifecycle: server.lifecycle.clone(),
                #[cfg(test)]
                packs: server.access.packs.upgrade().ok_or_else(|| server.waiter().failed())?,
                #[cfg(test)]
                queries: server.access.queries.clone(),
                running: Some(Running::Threads(Box::new(server))),
            });
        }
        config.disk.inline = true;
        let node = Node::new();
        let parts = node.enter(|| Parts::open(&config, &log, Handle::current()))?;
        Ok(TestServer {
            lifecycle: parts.services.lifecycle.clone(),
            #[cfg(test)]
            packs: parts.services.packs.clone(),
            #[cfg(test)]
            queries: super::QuerySender { control: parts.services.control.clone() },
            running: Some(Running::Tasks(node.enter(|| Tasks::spawn(parts)), node)),
        })
    }

    pub async fn ready(&self) -> Result<(), ServerError> {
        let ready = until(|| self.failure().map(Err).or_else(|| self.lifecycle.lock().ready.then_some(Ok(())))).await;
        // The caller may start the next server on these files at once.
        if let (Err(_), Some(Running::Tasks(_, node))) = (&ready, &self.running) {
            kill(node).await;
        }
        ready
    }

    pub fn failure(&self) -> Option<ServerError> {
        self.lifecycle.lock().ended.clone()?.err()
    }

    pub async fn failed(&self) -> ServerError {
        until(|| self.failure()).await
    }

    pub async fn stop(mut self) -> Result<(), ServerError> {
        self.running.take().expect("it runs until it is consumed").stop().await
    }

    pub async fn crash(mut self) {
        match self.running.take().expect("it runs until it is consumed") {
            Running::Threads(server) => server.crash(),
            Running::Tasks(_, node) => kill(&node).await,
        }
    }

    #[cfg(test)]
    pub(crate) async fn progress(&self) -> Option<crate::state::query::Progress> {
        let probe = super::Probe::new(self.queries.control.clone());
        tokio::task::spawn_blocking(move || probe.progress()).await.expect("does not panic")
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if let Some(running @ Running::Tasks(..)) = self.running.take()
            && !std::thread::panicking()
        {
            STOPPING.with_borrow_mut(|all| all.push(tokio::spawn(async { drop(running.stop().await) })));
        }
    }
}

impl Running {
    async fn stop(self) -> Result<(), ServerError> {
        match self {
            Running::Threads(server) => server.stop(),
            Running::Tasks(tasks, node) => {
                tasks.stop();
                let ended = until(|| tasks.ended()).await;
                kill(&node).await;
                ended
            }
        }
    }
}

async fn kill(node: &Node) {
    node.kill();
    // The clock advances only after the runtime has dropped the aborted tasks.
    sleep(POLL_INTERVAL).await;
}

async fn until<T>(poll: impl Fn() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + SERVER_TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(tokio::time::Instant::now() < deadline, "the server has not reached the expected state");
        sleep(POLL_INTERVAL).await;
    }
}
