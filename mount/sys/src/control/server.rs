//! The daemon's side of the control socket.
//!
//! * Each connection has a task, up to [`CONNECTIONS_MAX`]. A connection without a request for [`IDLE_TIMEOUT`] is
//!   closed.
//! * Flushes and relayed commands last long, so they have their own limit and cannot lock out `kfs status`.
//! * The peer must be the daemon's user, root or the socket's account, whatever the socket's mode says.
//! * Dropping the server removes the socket. The user's next daemon removes the socket of a killed one.

use std::future::Future;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener as StdListener, UnixStream as StdStream};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{Hello, MountUser, OTHER_RELEASE, Pending, RELEASE, Reply, Request, RunDir, SOCKETS_MAX, socket_prefix};

/// Connections served at once, at most; further ones wait.
pub const CONNECTIONS_MAX: usize = 16;
/// Flushes and relayed commands at once; further ones are refused.
const COMMANDS_MAX: usize = 64;
/// How long a connection may stay silent, or take to accept a line.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A request is one short line.
const MAX_REQUEST_BYTES: u64 = 4096;

/// A running drain. Resolves to the amount that could not be sent, or to an error.
pub type Draining = Pin<Box<dyn Future<Output = Result<Pending, String>> + Send>>;

/// A running flush. Resolves once all changes are durable, or to the reason why they are not.
pub type Flushing = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// The operations that a mount offers on its control socket.
pub trait Controlled: Send + Sync + 'static {
    /// See [`Hello::is_served`].
    fn is_served(&self) -> bool;

    /// The state for `kfs status`. It runs on a blocking thread, so it may wait.
    fn status(&self) -> serde_json::Value;

    /// Sends all pending changes while the mount keeps serving. Reports the remainder to `progress` with `try_send`, so
    /// a slow listener misses updates. The future is dropped if the caller hangs up; work that it has started may
    /// continue.
    fn drain(&self, progress: mpsc::Sender<Pending>) -> Draining;

    /// The part of the state that the account of a root mount may see.
    fn account_status(&self) -> serde_json::Value {
        serde_json::Value::Null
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

    /// Takes over the connection of a command that uses the mount's login. The default closes it.
    fn relay(&self, _stream: UnixStream) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async {})
    }
}

/// A bound socket.
#[derive(Debug)]
pub struct ControlServer {
    listener: StdListener,
    path: PathBuf,
    hello: Hello,
    /// The uid that this socket is for, if that is not the daemon's.
    account: Option<u32>,
}

impl ControlServer {
    /// Binds the socket for this mount in `dir`, and removes the sockets of dead daemons.
    pub fn bind(dir: &RunDir, hello: Hello) -> io::Result<Self> {
        remove_dead(&dir.path);
        let name = format!("{}-{}-{}.sock", socket_prefix(hello.mount.mountpoint()), hello.mount.id, hello.pid);
        let path = dir.path.join(name);
        // The name contains this process's pid, so an existing socket is a dead process's.
        match std::fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let listener = StdListener::bind(&path).map_err(|e| {
            io::Error::new(e.kind(), format!("cannot create the control socket {}: {e}", path.display()))
        })?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, path, hello, account: None })
    }

    /// Binds a socket for the local account `uid`, which gets neither the mount's login nor its options.
    pub fn bind_for_account(dir: &RunDir, mut hello: Hello, uid: u32) -> io::Result<Self> {
        hello.options.clear();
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
        let listener = UnixListener::from_std(self.listener.try_clone()?)?;
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let commands = Arc::new(Semaphore::new(COMMANDS_MAX));
        loop {
            let permit = permits.clone().acquire_owned().await.expect("never closed");
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(e) => {
                    // The process is probably out of descriptors until some are closed.
                    tracing::warn!("cannot accept on the control socket: {e}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let hello = line(&Hello { is_served: controlled.is_served(), ..self.hello.clone() })?;
            let (controlled, account, commands) = (controlled.clone(), self.account, commands.clone());
            tokio::spawn(async move {
                if let Err(e) = serve_connection(stream, &hello, account, &controlled, permit, &commands).await {
                    tracing::debug!("a control connection ended: {e}");
                }
            });
        }
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

fn line(value: &impl serde::Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

async fn serve_connection(
    stream: UnixStream,
    hello: &[u8],
    account: Option<u32>,
    controlled: &Arc<dyn Controlled>,
    mut permit: OwnedSemaphorePermit,
    commands: &Arc<Semaphore>,
) -> io::Result<()> {
    let peer = stream.peer_cred()?.uid();
    if peer != 0 && peer != account.unwrap_or(rustix::process::geteuid().as_raw()) {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("permission denied for uid {peer}")));
    }
    let mut stream = BufReader::new(stream);
    send(&mut stream, hello).await?;
    loop {
        let mut text = Vec::new();
        let mut limited = (&mut stream).take(MAX_REQUEST_BYTES);
        tokio::time::timeout(IDLE_TIMEOUT, limited.read_until(b'\n', &mut text)).await??;
        if text.is_empty() {
            return Ok(());
        }
        let request = serde_json::from_slice::<Request>(&text);
        if matches!(request, Ok(Request::Flush { .. } | Request::Relay { .. }))
            && !Arc::ptr_eq(permit.semaphore(), commands)
        {
            let Ok(free) = commands.clone().try_acquire_owned() else {
                let refusal = format!("{COMMANDS_MAX} commands are using this mount; wait for one to end");
                let is_flush = matches!(request, Ok(Request::Flush { .. }));
                let refusal = if is_flush { Reply::Flushed(Err(refusal)) } else { Reply::Error(refusal) };
                return send_reply(&mut stream, &refusal).await;
            };
            permit = free;
        }
        match request {
            Ok(Request::Status) => {
                let controlled = controlled.clone();
                let status = move || if account.is_some() { controlled.account_status() } else { controlled.status() };
                let status = tokio::task::spawn_blocking(status).await?;
                send_reply(&mut stream, &Reply::Status(status)).await?;
            }
            Ok(Request::Flush { timeout }) => {
                let flushing =
                    if account.is_some() { controlled.account_flush(timeout) } else { controlled.flush(timeout) };
                let result = tokio::select! {
                    result = flushing => result,
                    _ = stream.fill_buf() => return Ok(()),
                };
                send_reply(&mut stream, &Reply::Flushed(result)).await?;
            }
            Ok(Request::User) => send_reply(&mut stream, &Reply::User(controlled.user())).await?,
            Ok(Request::Relay { .. } | Request::Drain) if account.is_some() => {
                let refusal = "only root may unmount it or use its login".to_owned();
                return send_reply(&mut stream, &Reply::Error(refusal)).await;
            }
            Ok(Request::Relay { release }) if release != RELEASE => {
                return send_reply(&mut stream, &Reply::Error(OTHER_RELEASE.to_owned())).await;
            }
            Ok(Request::Relay { .. }) => {
                send_reply(&mut stream, &Reply::Relaying).await?;
                controlled.relay(stream.into_inner()).await;
                return Ok(());
            }
            Ok(Request::Drain) => drain(&mut stream, controlled.as_ref()).await?,
            Err(e) => {
                send_reply(&mut stream, &Reply::Error(format!("invalid request: {e}"))).await?;
                return Ok(());
            }
        }
    }
}

async fn drain(stream: &mut BufReader<UnixStream>, controlled: &dyn Controlled) -> io::Result<()> {
    let (sender, mut progress) = mpsc::channel(16);
    let mut draining = controlled.drain(sender);
    loop {
        tokio::select! {
            biased;
            Some(pending) = progress.recv() => send_reply(stream, &Reply::Progress(pending)).await?,
            done = &mut draining => {
                return match done {
                    Ok(left) => send_reply(stream, &Reply::Drained(left)).await,
                    Err(why) => send_reply(stream, &Reply::Error(why)).await,
                };
            }
        }
    }
}

async fn send_reply(stream: &mut BufReader<UnixStream>, reply: &Reply) -> io::Result<()> {
    send(stream, &line(reply)?).await
}

async fn send(stream: &mut BufReader<UnixStream>, line: &[u8]) -> io::Result<()> {
    tokio::time::timeout(IDLE_TIMEOUT, stream.write_all(line)).await??;
    Ok(())
}

/// Removes sockets that nobody listens on.
fn remove_dead(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for path in entries.flatten().take(SOCKETS_MAX).map(|entry| entry.path()) {
        let is_socket = path.extension().is_some_and(|e| e == "sock");
        let refused = |e: io::Error| e.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && StdStream::connect(&path).is_err_and(refused) {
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

        fn relay(&self, _: UnixStream) -> Pin<Box<dyn Future<Output = ()> + Send>> {
            Box::pin(std::future::pending())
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
        let _commands = Vec::from_iter((0..COMMANDS_MAX).map(|_| connect().into_relay().unwrap()));
        assert!(connect().into_relay().unwrap_err().to_string().contains("wait for one to end"));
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
        assert!(connection.into_relay().unwrap_err().to_string().contains("kfs-mount --replace"));

        let mut connection = connect_responsive([path].into_iter(), uid).remove(0);
        connection.send(&serde_json::from_str(r#"{"ask":"relay"}"#).unwrap()).unwrap();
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
        assert!(matches!(connection.into_relay(), Err(ControlError::Refused { .. })));
    }
}
