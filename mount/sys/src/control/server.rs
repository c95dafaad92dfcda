//! The daemon's side of the control socket.
//!
//! * The peer must be the daemon's user, root or the socket's account.
//! * Dropping the server removes the socket. The user's next daemon removes the socket of a killed one.

use std::future::Future;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{Hello, MountUser, OTHER_RELEASE, Pending, RELEASE, Reply, Request, RunDir, socket_prefix, sockets};
use crate::socket::{Channel, IDLE_TIMEOUT, MAX_MESSAGE_BYTES, Server};

/// The account of a root mount sends only short requests.
const MAX_ACCOUNT_REQUEST_BYTES: usize = 4096;

/// A running drain. Resolves to the amount that could not be sent, or to an error.
pub type Draining = Pin<Box<dyn Future<Output = Result<Pending, String>> + Send>>;

/// A running flush. Resolves once all changes are durable, or to the reason why they are not.
pub type Measuring = Pin<Box<dyn Future<Output = serde_json::Value> + Send>>;
pub type Flushing = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// The operations that a mount offers on its control socket.
pub trait Controlled: Send + Sync + 'static {
    /// See [`Hello::is_served`].
    fn is_served(&self) -> bool;

    /// The state for `kfs status`. It may block.
    fn status(&self) -> serde_json::Value;

    /// Sends all pending changes while the mount keeps serving. Reports the remainder to `progress` with `try_send`, so
    /// a slow listener misses updates. The future is dropped if the caller hangs up; work that it has started may
    /// continue.
    fn drain(&self, progress: mpsc::Sender<Pending>) -> Draining;

    /// The part of the state that the account of a root mount may see.
    fn account_status(&self) -> serde_json::Value {
        serde_json::Value::Null
    }

    /// The space that the user's shares have left. Unlike the status, it comes from the server.
    fn share_space(&self) -> Measuring {
        Box::pin(async { serde_json::Value::Null })
    }

    /// Makes all changes durable within the timeout. Dropped if the caller hangs up.
    fn flush(&self, _timeout: Duration) -> Flushing {
        Box::pin(async { Err("this mount cannot be flushed".to_owned()) })
    }

    /// The flush for the account of a root mount, which cannot use the login for checks of its own.
    /// Its errors must not show more than [`Controlled::account_status`].
    fn account_flush(&self, timeout: Duration) -> Flushing {
        self.flush(timeout)
    }

    /// The kfs user of the mount.
    fn user(&self) -> Option<MountUser> {
        None
    }

    /// Whether the account of a root mount may borrow its login.
    fn lends_to_account(&self) -> bool {
        false
    }

    /// Serves a command that borrows the mount's login. The default hangs up.
    fn lend(&self, _channel: Channel, _is_change: bool) -> io::Result<()> {
        Ok(())
    }
}

/// A bound socket.
#[derive(Debug)]
pub struct ControlServer {
    listener: UnixListener,
    path: PathBuf,
    hello: Hello,
    /// The uid that this socket is for, if that is not the daemon's.
    account: Option<u32>,
}

impl ControlServer {
    /// Binds the socket for this mount in `dir`, and removes the sockets of dead daemons.
    pub fn bind(dir: &RunDir, hello: Hello) -> io::Result<Self> {
        remove_dead(&dir.path, "sock");
        let name = format!("{}-{}-{}.sock", socket_prefix(hello.mount.mountpoint()), hello.mount.id, hello.pid);
        let path = dir.path.join(name);
        // The name contains this process's pid, so an existing socket is a dead process's.
        match std::fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let listener = bind_private(&path).map_err(|e| {
            io::Error::new(e.kind(), format!("cannot create the control socket {}: {e}", path.display()))
        })?;
        Ok(Self { listener, path, hello, account: None })
    }

    /// Binds a socket for the local account `uid`, which gets only `at` of the mount's options.
    pub fn bind_for_account(dir: &RunDir, mut hello: Hello, uid: u32) -> io::Result<Self> {
        hello.options.retain(|name, _| name == "at");
        let mut server = Self::bind(dir, hello)?;
        std::os::unix::fs::chown(&server.path, Some(uid), None)?;
        server.account = Some(uid);
        Ok(server)
    }

    /// The socket's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Serves requests until dropped. Needs a tokio runtime with I/O and time.
    pub async fn serve(self, controlled: Arc<dyn Controlled>) -> io::Result<()> {
        let (hello, account, runtime) = (self.hello.clone(), self.account, Handle::current());
        let uid = account.unwrap_or(rustix::process::geteuid().as_raw());
        let _server = Server::start(self.listener.try_clone()?, uid, move |channel| {
            let _context = runtime.enter();
            channel.send(&Hello { is_served: controlled.is_served(), ..hello.clone() })?;
            let channel = if account.is_some() { channel.with_limit(MAX_ACCOUNT_REQUEST_BYTES) } else { channel };
            answer(channel, account.is_some(), controlled.as_ref(), &runtime)
        })?;
        std::future::pending().await
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

fn answer(channel: Channel, is_account: bool, controlled: &dyn Controlled, runtime: &Handle) -> io::Result<()> {
    let refuse = |why: &str| channel.send(&Reply::Error(why.to_owned()));
    loop {
        let request = match channel.receive(IDLE_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return refuse(OTHER_RELEASE),
            request => request?,
        };
        let reply = match request {
            Request::Status if is_account => Reply::Status(controlled.account_status()),
            Request::Status => Reply::Status(controlled.status()),
            Request::ShareSpace => Reply::Status(channel.wait_for(runtime, controlled.share_space(), || {})?),
            Request::Flush { timeout } => {
                let flushing = if is_account { controlled.account_flush(timeout) } else { controlled.flush(timeout) };
                Reply::Flushed(channel.wait_for(runtime, flushing, || {})?)
            }
            Request::User => Reply::User(controlled.user()),
            Request::Drain if is_account => return refuse("only root may unmount it"),
            Request::Borrow { .. } if is_account && !controlled.lends_to_account() => {
                return refuse("only root may use its login");
            }
            Request::Borrow { release, .. } if release != RELEASE => return refuse(OTHER_RELEASE),
            Request::Borrow { is_change, .. } => {
                channel.send(&Reply::Lending)?;
                return controlled.lend(channel.with_limit(MAX_MESSAGE_BYTES), is_change);
            }
            Request::Drain => {
                let (sender, mut progress) = mpsc::channel(16);
                let mut report = || {
                    while let Ok(pending) = progress.try_recv() {
                        // After a failure, the wait ends.
                        let _ = channel.send(&Reply::Progress(pending));
                    }
                };
                let drained = channel.wait_for(runtime, controlled.drain(sender), &mut report)?;
                report();
                drained.map_or_else(Reply::Error, Reply::Drained)
            }
        };
        channel.send(&reply)?;
    }
}

pub(super) fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Removes sockets that nobody listens on.
pub(super) fn remove_dead(dir: &Path, suffix: &str) {
    for path in sockets(dir, "", suffix) {
        if UnixStream::connect(&path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            let _ = std::fs::remove_file(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{ControlError, connect_responsive};
    use crate::mountinfo::{self, MountIdentity};

    struct Idle;

    impl Controlled for Idle {
        fn is_served(&self) -> bool {
            true
        }

        fn status(&self) -> serde_json::Value {
            "for root".into()
        }

        fn drain(&self, _: mpsc::Sender<Pending>) -> Draining {
            Box::pin(async { Ok(Pending::default()) })
        }

        fn lend(&self, channel: Channel, _: bool) -> io::Result<()> {
            channel.receive_with::<()>(None).map(drop)
        }
    }

    #[test]
    fn running_commands_do_not_lock_out_the_status() {
        let (dir, runtime) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
        let mount = MountIdentity::of(&mountinfo::read().unwrap()[0]).unwrap();
        let run_dir = RunDir::at(&dir.path().join("run")).unwrap();
        let server = ControlServer::bind(&run_dir, Hello::new(&mount, "kfs".as_ref(), Duration::ZERO)).unwrap();
        let (path, uid) = (server.path().to_owned(), rustix::process::geteuid().as_raw());
        runtime.spawn(server.serve(Arc::new(Idle)));
        let connect = || connect_responsive([path.clone()].into_iter(), uid).remove(0);
        let _commands = Vec::from_iter((0..100).map(|_| connect().into_loan(false).unwrap()));
        assert_eq!(connect().status().unwrap(), "for root");
    }

    #[test]
    fn only_a_command_of_the_same_release_gets_the_login() {
        let (dir, runtime) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
        let mount = MountIdentity::of(&mountinfo::read().unwrap()[0]).unwrap();
        let run_dir = RunDir::at(&dir.path().join("run")).unwrap();
        let hello = Hello { release: String::new(), ..Hello::new(&mount, "kfs".as_ref(), Duration::ZERO) };
        let server = ControlServer::bind(&run_dir, hello).unwrap();
        let (path, uid) = (server.path().to_owned(), rustix::process::geteuid().as_raw());
        runtime.spawn(server.serve(Arc::new(Idle)));
        let mut connection = connect_responsive([path.clone()].into_iter(), uid).remove(0);
        assert_eq!(connection.status().unwrap(), "for root");
        assert!(connection.into_loan(false).unwrap_err().to_string().contains("kfs-mount --replace"));

        let mut connection = connect_responsive([path].into_iter(), uid).remove(0);
        connection.channel.send(&serde_json::json!({ "ask": "relay" })).unwrap();
        let reply = connection.read_reply(std::time::Instant::now() + IDLE_TIMEOUT).unwrap();
        assert!(matches!(reply, Reply::Error(said) if said == OTHER_RELEASE));
    }

    #[test]
    fn an_account_gets_neither_the_login_nor_the_options() {
        let (dir, uid) = (tempfile::tempdir().unwrap(), rustix::process::geteuid().as_raw());
        let mount = MountIdentity::of(&mountinfo::read().unwrap()[0]).unwrap();
        let mut hello = Hello::new(&mount, "kfs".as_ref(), Duration::ZERO);
        hello.options.insert("credential".to_owned(), "file".to_owned());
        let run_dir = RunDir::at(&dir.path().join("run")).unwrap();
        let server = ControlServer::bind_for_account(&run_dir, hello, uid).unwrap();
        let (path, runtime) = (server.path().to_owned(), tokio::runtime::Runtime::new().unwrap());
        runtime.spawn(server.serve(Arc::new(Idle)));
        let mut connection = connect_responsive([path].into_iter(), uid).remove(0);
        assert!(connection.hello().options.is_empty());
        assert!(connection.status().unwrap().is_null());
        assert!(connection.flush(Duration::ZERO).unwrap().is_err());
        assert!(matches!(connection.into_loan(false), Err(ControlError::Refused { .. })));
    }
}
