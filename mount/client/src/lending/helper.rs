//! `kfs serve-login`: a background process that keeps a login for the next commands.
//!
//! The command that starts it has created its socket already, so later commands wait there for its login.

use super::host::{Host, Listening, serve};
use super::key_of;
use crate::connect::Login;
use crate::{Client, ConnectError, Secret, Start};
use anyhow::ensure;
use kfs_base::mutex::lock;
use kfs_kafka::settings::properties::{METADATA_ONLY, UPLOAD_BYTES};
use kfs_kafka::{KafkaLog, KafkaSettings};
use kfs_sys::control::RELEASE;
use kfs_sys::control::logins::{self, Turn};
use kfs_sys::signals::Signals;
use kfs_sys::socket::{Channel, IDLE_TIMEOUT};
use proto::login::DeviceCredential;
use proto::message::UserName;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::SetOnce;

pub const COMMAND: &str = "serve-login";
const DEFAULT_LINGER: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The result of the helper's login.
type Ready = SetOnce<Result<Arc<Host>, Arc<ConnectError>>>;

/// A helper reads these from its standard output, which is a socket. Arguments would be visible to every user.
#[derive(Serialize, Deserialize)]
struct Settings {
    kafka: KafkaSettings,
    credential: PathBuf,
    socket: PathBuf,
    linger: Duration,
}

/// Connects to a new helper, or to the hosts that have appeared meanwhile. Also returns whether it has started one.
pub(super) fn start(login: &Login, key: &str, linger: Duration) -> (Vec<Channel>, bool) {
    // A credential from a pipe cannot be read again.
    let credential = login.credential.as_ref().and_then(|file| file.canonicalize().ok()).filter(|file| file.is_file());
    let Some(credential) = credential.filter(|_| !linger.is_zero()) else { return (Vec::new(), false) };
    let try_start = || -> io::Result<(Vec<Channel>, bool)> {
        let turn = Turn::take()?;
        let hosts = Vec::from_iter(logins::connect_all(key));
        if !hosts.is_empty() {
            return Ok((hosts, false));
        }
        let (listener, socket) = turn.bind(key)?;
        let channel = logins::connect(&socket);
        drop(turn);
        let settings = Settings { kafka: login.kafka.clone(), credential, socket, linger };
        spawn(listener, &settings).inspect_err(|_| drop(std::fs::remove_file(&settings.socket)))?;
        Ok((Vec::from_iter(channel), true))
    };
    try_start().inspect_err(|error| tracing::debug!("cannot start a helper: {error}")).unwrap_or_default()
}

/// Runs the helper. `args` follow the command's name.
pub fn run(args: &[OsString]) -> anyhow::Result<()> {
    ensure!(
        args == [RELEASE],
        "commands of this release start this helper to keep their login; KFS_LINGER=0 prevents that"
    );
    let channel = Channel::new(io::stdout().as_fd().try_clone_to_owned()?.into());
    let Settings { mut kafka, credential, socket, linger } = channel.receive(IDLE_TIMEOUT)?;
    drop(channel);
    let device = DeviceCredential::read(&credential)?;
    kafka.properties.insert(METADATA_ONLY.to_owned(), true.to_string());
    kafka.properties.remove(UPLOAD_BYTES);
    let (user, timeout) = (UserName::new(&device.user)?, kafka.timeout);
    let login =
        Login { kafka, user, secret: Secret::Device(device), credential: None, timeout, hard: false, journal: None };
    let name = socket.file_name().unwrap_or_default().to_string_lossy();
    ensure!(key_of(&login).is_some_and(|key| name.starts_with(&key)), "the credential has changed");

    let listener = UnixListener::from(kfs_sys::daemon::detach()?);
    // Guests then see this process as their peer, instead of the command.
    rustix::net::listen(&listener, libc::SOMAXCONN)?;
    kfs_base::memory::give_back_when_idle();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    // Each guest holds a clone of `last_use`.
    let (host, last_use) = (Arc::new(Ready::new()), Arc::new(Mutex::new(Instant::now())));
    let answer = {
        let (host, last_use, handle) = (Arc::clone(&host), Arc::downgrade(&last_use), runtime.handle().clone());
        move |channel| {
            let (host, last_use) = (Arc::clone(&host), last_use.upgrade());
            let served = serve(channel, &handle, async move { host.wait().await.clone()?.quick_loan().await });
            last_use.inspect(|last_use| *lock(last_use) = Instant::now());
            served
        }
    };
    let listening = Listening::start(listener, socket, answer)?;
    let is_busy = || Arc::strong_count(&last_use) > 1;
    let work = async {
        let _ = host.set(log_in(login).await);
        let Some(Ok(host)) = host.get() else { return };
        let is_valid = || credential.exists() && !host.client.health().is_login_refused();
        while is_valid() && (is_busy() || lock(&last_use).elapsed() < linger) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    runtime.block_on(async {
        let mut signals = Signals::listen()?;
        tokio::select! {
            () = work => {}
            _ = signals.next() => {}
        }
        drop(listening);
        match host.get() {
            Some(Ok(host)) => host.client.clone().close().await,
            // The waiting guests get the error.
            _ => tokio::time::sleep(CHECK_INTERVAL).await,
        }
        anyhow::Ok(())
    })?;
    runtime.shutdown_background();
    Ok(())
}

async fn log_in(login: Login) -> Result<Arc<Host>, Arc<ConnectError>> {
    let kafka = login.kafka.clone();
    let log = tokio::task::spawn_blocking(|| KafkaLog::connect_for_login(kafka)).await;
    let log = log.map_err(|error| super::lost(&error.to_string()))?.map_err(ConnectError::Log)?;
    let start = Start { config: login.with_log(Arc::new(log)), loan: None, is_eager: true };
    // Each guest checks the keys against its own pins.
    let client = Client::connect_with_state(start, None).await.map_err(crate::kafka::root_cause)?;
    let host = Host::new(client, None, Default::default);
    host.prepare().await.map(|()| host)
}

/// Returns once the helper has left this process's session.
fn spawn(listener: UnixListener, settings: &Settings) -> io::Result<()> {
    let is_kfs = |program: &PathBuf| program.file_name().is_some_and(|name| name == "kfs" || name == "kfs-mount");
    let program = std::env::current_exe().ok().filter(is_kfs).unwrap_or_else(|| "kfs".into());
    // A running program keeps its filesystem busy.
    if program.is_absolute() && rustix::fs::statfs(&program)?.f_type == libc::FUSE_SUPER_MAGIC as rustix::fs::FsWord {
        return Err(io::Error::other("this program is on a FUSE mount"));
    }
    let (near, far) = UnixStream::pair()?;
    let mut command = Command::new(program);
    command.arg0("kfs").args([COMMAND, RELEASE]).stderr(Stdio::null());
    let mut child = command.stdin(OwnedFd::from(listener)).stdout(OwnedFd::from(far)).spawn()?;
    drop(command);
    let sent = Channel::new(near).send(settings);
    // A program that ignores SIGCHLD gets no status.
    match child.wait() {
        Ok(status) if !status.success() => Err(io::Error::other(format!("it ended with {status}"))),
        _ => sent,
    }
}

/// How long an idle helper stays. Zero means that none starts.
pub(super) fn linger() -> Result<Duration, ConnectError> {
    match std::env::var("KFS_LINGER").unwrap_or_default().trim() {
        "" => Ok(DEFAULT_LINGER),
        "0" | "0s" => Ok(Duration::ZERO),
        text => kfs_config::parse_duration(text)
            .map_err(|why| ConnectError::Settings { reason: format!("environment variable KFS_LINGER: {why}") }),
    }
}
