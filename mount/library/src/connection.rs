//! The runtime and the sessions that a handle shares with its streams.

use super::appends::Appends;
use super::uploads::Uploads;
use super::{Error, ErrorKind, Result};
use crate::error::{error_at, located};
use kfs_base::mutex::lock;
use kfs_client::LossMark;
use kfs_client::connect::{Access, Login, load_config};
use kfs_client::content::ChunkCache;
use kfs_client::lending::borrow_or_connect;
use kfs_engines::error::{self as engines, Kind, ensure, message};
use kfs_engines::moves::Crossings;
use kfs_engines::remote::session::SessionError;
use kfs_engines::remote::{Remote, Tree};
use kfs_engines::transfer::Uploaders;
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::upload::Uploader;
use proto::message::{Op, Refusal, View};
use proto::{NamespaceId, SessionId};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::sync::{Arc, Mutex, Once};
use std::thread::{self, JoinHandle};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;

/// The memory that all open files share for the chunks that they have read in part.
const CACHE_BYTES: usize = 64 << 20;

pub struct Connection {
    home: Remote,
    login: Login,
    /// All uploads share them, because each takes the temporary files that it does not know for leftovers.
    pub uploaders: Uploaders,
    pub uploads: Uploads,
    pub appends: Appends,
    pub chunks: Arc<ChunkCache>,
    pub crossings: Crossings,
    namespaces: Mutex<BTreeMap<NamespaceId, Arc<Namespace>>>,
    logout: Once,
    closing: watch::Sender<()>,
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

/// How many handles the process may have. That decides how a handle tags its temporary files.
#[derive(Clone, Copy)]
pub enum Handles {
    /// The host's usual tag lets a later process remove the leftovers at once if this one is killed.
    One,
    /// The tag is random. With the usual one, a handle would mistake another's running uploads for leftovers.
    Many,
}

/// The state for changing the home or one share.
pub struct Namespace {
    pub uploader: Uploader,
    pub flow: Flow,
}

/// The thread that downloads a stream between its owner's calls. Dropping it waits for the thread.
pub struct Transfer {
    thread: Option<JoinHandle<Result<()>>>,
    result: Result<()>,
}

impl Connection {
    pub fn open(access: &Access, handles: Handles) -> Result<Connection> {
        let login = read_login(access).map_err(|error| Error::of(&error.with_kind(Kind::Config)))?;
        let login = Login { hard: false, ..login };
        let start = borrow_or_connect(login.clone());
        super::exit::register_handler();
        let start = start.map_err(Error::from_engine)?;
        let runtime = Builder::new_multi_thread().worker_threads(2).thread_name("kfs").enable_all().build()?;
        let connection = Connection {
            home: runtime.block_on(Box::pin(Remote::connect(start))).map_err(Error::from_engine)?,
            login,
            uploaders: match handles {
                Handles::One => Uploaders::default(),
                Handles::Many => Uploaders::tagged(format!("{:.16}-", SessionId::random().to_string())),
            },
            uploads: Uploads::new(runtime.handle().clone())?,
            appends: Appends::default(),
            chunks: ChunkCache::new(CACHE_BYTES),
            crossings: Crossings::default(),
            namespaces: Mutex::default(),
            logout: Once::new(),
            closing: watch::Sender::new(()),
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        };
        // A session opens with its first request. Python connects only for a call, which checks the login as well.
        if let Handles::Many = handles {
            connection.check_login().map_err(Error::from_engine)?;
        }
        Ok(connection)
    }

    /// Runs `work` on the caller's thread, and adds `path` to errors that have no path.
    pub fn run<T>(&self, path: &OsStr, work: impl AsyncFnOnce(&Tree) -> engines::Result<T>) -> Result<T> {
        self.handle.block_on(Box::pin(work(&self.home))).map_err(|error| self.explain(path, error))
    }

    /// Converts the error of a call on `path`. It may block for a request.
    pub fn explain(&self, path: &OsStr, error: engines::Error) -> Error {
        match Error::of(&located(path, error)) {
            // A share has its own session. If the home's login still works, only the access to that share has ended.
            error if error.kind() == ErrorKind::LoginRefused && self.check_login().is_ok() => {
                let kind = Kind::Refused(Refusal::NotPermitted);
                Error::of(&error_at(path, kind, "you no longer have access to this share; ask its owner"))
            }
            error => error,
        }
    }

    /// A receiver that is notified when the handle closes. The logout then waits until the receiver is dropped.
    pub fn closing(&self) -> watch::Receiver<()> {
        self.closing.subscribe()
    }

    pub fn namespace(&self, tree: &Tree) -> Arc<Namespace> {
        let new = || Arc::new(Namespace { uploader: self.uploaders.of(tree), flow: Flow::new(Rate::default()) });
        Arc::clone(lock(&self.namespaces).entry(tree.root.namespace()).or_insert_with(new))
    }

    /// Opens another session, which the caller closes.
    pub async fn log_in(&self) -> engines::Result<Remote> {
        let login = self.login.clone();
        Ok(Remote::connect(tokio::task::spawn_blocking(|| borrow_or_connect(login)).await??).await?)
    }

    pub fn close(&self) -> Result<()> {
        self.logout.call_once(|| self.log_out());
        let namespaces = lock(&self.namespaces);
        namespaces
            .values()
            .try_for_each(|namespace| namespace.ensure_no_loss(LossMark::LOGIN))
            .map_err(Error::from_engine)
    }

    fn check_login(&self) -> Result<(), SessionError> {
        self.handle.block_on(Box::pin(self.home.session.request(Op::View(View::Statfs), None))).map(drop)
    }

    /// Logs out on another thread, because the handle may be dropped in an async task, which must not call `block_on`.
    fn log_out(&self) {
        self.closing.send_replace(());
        let log_out = async || {
            // Open writers need the session to remove their uploads.
            let _ = tokio::time::timeout(self.login.timeout, self.closing.closed()).await;
            self.home.close().await;
        };
        thread::scope(|scope| {
            // Without a thread, the session expires instead.
            let _ = thread::Builder::new().spawn_scoped(scope, || self.handle.block_on(log_out()));
        });
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!("{error}");
        }
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Namespace {
    /// Makes a change and waits like `fsync`.
    pub async fn durably<T, E: Into<engines::Error>>(
        &self,
        change: impl Future<Output = Result<T, E>>,
    ) -> engines::Result<()> {
        let since = self.uploader.client.durability().mark();
        change.await.map_err(Into::<engines::Error>::into)?;
        self.confirm(since).await
    }

    /// Waits like `fsync` for the changes that were made since the mark.
    pub async fn confirm(&self, since: LossMark) -> engines::Result<()> {
        let client = &self.uploader.client;
        Ok(client.durability().confirm(since, &client.patience()).await?)
    }

    pub fn ensure_no_loss(&self, since: LossMark) -> engines::Result<()> {
        Ok(self.uploader.client.durability().check(since)?)
    }
}

impl Transfer {
    pub fn start(work: impl FnOnce() -> Result<()> + Send + 'static) -> Result<Transfer> {
        let thread = thread::Builder::new().name("kfs-transfer".to_owned()).spawn(work)?;
        Ok(Transfer { thread: Some(thread), result: Err(Error::of(&message!("the transfer has panicked"))) })
    }

    /// Waits for the transfer to end. Every call returns the same result, so a retry cannot mistake a failure for the
    /// end.
    pub fn wait(&mut self) -> Result<()> {
        if let Some(Ok(result)) = self.thread.take().map(JoinHandle::join) {
            self.result = result;
        }
        self.result.clone()
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let _ = self.wait();
    }
}

fn read_login(access: &Access) -> engines::Result<Login> {
    let config = load_config(&access.options())?;
    ensure!(
        config.credential.is_some() || config.password_file.is_some(),
        "no saved login matches; run `kfs login`, or set a credential or a password file"
    );
    Ok(Login::from_config(&config)?)
}
