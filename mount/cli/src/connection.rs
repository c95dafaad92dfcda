//! Runs a command between login and logout, and handles Ctrl-C.

use super::terminal::Terminal;
use crate::location::spelling::{self, Intent};
use crate::location::{Connecting, Location, from_root, log_in_with, looks_local};
use anyhow::Result;
use futures_util::FutureExt;
use kfs_base::escape::shown;
use kfs_client::LossMark;
use kfs_client::connect::{Access, load_config};
use kfs_config::Config;
use kfs_engines::remote::session::{Cause, SessionError};
use kfs_engines::remote::{Remote, Tree, check_length};
use kfs_engines::transfer::Uploaders;
use kfs_sys::signals::Signals;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;

/// Connects, runs `work` with the user's tree and the arguments' remote paths, and disconnects.
pub fn read(location: Location, work: impl AsyncFnOnce(&Tree, &[OsString]) -> Result<()>) -> Result<()> {
    let work = async |home: &Tree, paths: &[OsString]| {
        home.session.client().read_as_of_loan();
        work(home, paths).await
    };
    with_location(location, work, async || {})
}

/// [`read`] for a command that changes or shares its paths.
pub fn change(location: Location, work: impl AsyncFnOnce(&Tree, &[OsString]) -> Result<()>) -> Result<()> {
    location.warn_if_stopped(&Terminal::default());
    change_with_cleanup(location, work, async || {})
}

/// Like [`change`], but then runs `clean_up`, even after a failure or Ctrl-C. It does not warn of a stopped sync.
pub fn change_with_cleanup(
    location: Location,
    work: impl AsyncFnOnce(&Tree, &[OsString]) -> Result<()>,
    clean_up: impl AsyncFnOnce(),
) -> Result<()> {
    let work = async |home: &Tree, paths: &[OsString]| {
        paths.iter().for_each(|path| print_remote_path(path));
        work(home, paths).await
    };
    with_location(location.writable()?, work, clean_up)
}

/// Runs a command whose `paths` are always remote, and which transfers no content.
pub fn with_paths(
    access: &Access,
    paths: &[OsString],
    intent: Intent,
    work: impl AsyncFnOnce(&Remote) -> Result<()>,
) -> Result<()> {
    with_config(&load_config(&access.options())?.for_metadata_only(), paths, intent, work)
}

/// [`with_paths`] for a command that may transfer content.
pub fn with_config(
    config: &Config,
    paths: &[OsString],
    intent: Intent,
    work: impl AsyncFnOnce(&Remote) -> Result<()>,
) -> Result<()> {
    paths.iter().try_for_each(|path| check_length(path))?;
    let work = async |remote: &Remote, _: &Uploaders| {
        if let Intent::Read = intent {
            remote.session.client().read_as_of_loan();
        }
        check_paths(remote, paths, intent).await?;
        work(remote).await
    };
    with_uploads(config, work).map_err(|error| spelling::explain_missing(error, paths))
}

/// Checks paths with [`spelling::check`]. Before a change, also prints the remote paths that look like local paths.
pub async fn check_paths(home: &Tree, paths: &[OsString], intent: Intent) -> Result<()> {
    spelling::check(home, paths, intent, &Terminal::default()).await?;
    if matches!(intent, Intent::Change | Intent::Create) && looks_local(".".as_ref()) {
        paths.iter().filter(|path| Path::new(path).is_relative()).for_each(|path| print_remote_path(path));
    }
    Ok(())
}

fn print_remote_path(path: &OsStr) {
    kfs_base::errln!("kfs: the remote path is {}", shown(from_root(path)));
}

fn with_location(
    location: Location,
    work: impl AsyncFnOnce(&Tree, &[OsString]) -> Result<()>,
    clean_up: impl AsyncFnOnce(),
) -> Result<()> {
    let _mount = location.hold_mount();
    let Connecting { tree, lost } = location.connect()?;
    let lost = lost.map(Rc::new).shared();
    let work = async |home: &Tree| {
        let run = async {
            let paths = location.remote_paths(home, &Terminal::default()).await?;
            explained(home, work(home, &paths).await).await
        };
        tokio::select! {
            done = run => done,
            error = lost.clone() => Err(SessionError::caused(Cause::Transient, error).into()),
        }
    };
    let close = async |home: Tree| {
        tokio::select! {
            () = clean_up().then(|()| home.close()) => {}
            _ = lost.clone() => {}
        }
    };
    with_connection(tree, work, close).map_err(|error| location.explain(error))
}

/// Applies [`Tree::explain_refusal`] to a command's result.
pub async fn explained(home: &Tree, result: Result<()>) -> Result<()> {
    let Err(error) = result else { return Ok(()) };
    Err(Box::pin(home.explain_refusal(error)).await)
}

/// Exits the process 5 s after a signal, because a command that is blocked on a pipe or a local disk cannot handle it.
pub async fn end_if_stuck(mut signals: Signals) {
    const GRACE_PERIOD: std::time::Duration = std::time::Duration::from_secs(5);
    signals.next().await;
    tokio::time::sleep(GRACE_PERIOD).await;
    kfs_base::exit::now(ExitCode::FAILURE);
}

/// Logs in, runs `work` and logs out, so that other clients need not wait for the session to expire. The first Ctrl-C
/// cancels `work`; the second skips the logout.
pub fn with_remote(access: Access, work: impl AsyncFnOnce(&Remote) -> Result<()>) -> Result<()> {
    with_uploads(&load_config(&access.options())?, async |remote, _| work(remote).await)
}

/// [`with_remote`] for commands that upload.
pub fn with_uploads(config: &Config, work: impl AsyncFnOnce(&Remote, &Uploaders) -> Result<()>) -> Result<()> {
    let (uploaders, mut has_lost_changes) = (Uploaders::default(), false);
    let close = async |remote: Remote| {
        let clients = uploaders.clients();
        if let kept @ 1.. = uploaders.clean_up().await {
            let kept = indicatif::BinaryBytes(kept);
            kfs_base::errln!("kfs: {kept} of incomplete uploads stay on the server; repeat the command to resume");
        }
        remote.close().await;
        has_lost_changes = clients.iter().any(|client| client.durability().check(LossMark::LOGIN).is_err());
    };
    with_connection(
        log_in_with(config)?,
        async |remote: &Remote| explained(remote, work(remote, &uploaders).await).await,
        close,
    )?;
    anyhow::ensure!(!has_lost_changes, "Kafka lost a part of the upload, and its replay failed; repeat the command");
    Ok(())
}

/// [`with_remote`] for any kind of connection.
pub fn with_connection<C>(
    connect: impl Future<Output = Result<C>>,
    work: impl AsyncFnOnce(&C) -> Result<()>,
    close: impl AsyncFnOnce(C),
) -> Result<()> {
    // Otherwise jemalloc returns each large fetch buffer to the kernel at once.
    kfs_base::memory::give_back_when_idle();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let done = runtime.block_on(async {
        let mut signals = Signals::listen()?;
        let remote = tokio::select! {
            connected = connect => connected?,
            _ = signals.next() => anyhow::bail!("interrupted"),
        };
        let stuck = tokio::spawn(end_if_stuck(Signals::listen()?));
        let done = tokio::select! {
            done = work(&remote) => done,
            _ = signals.next() => Err(anyhow::anyhow!("interrupted")),
        };
        stuck.abort();
        tokio::select! {
            () = close(remote) => {}
            _ = signals.next() => {}
        }
        done
    });
    // Do not wait for tasks: `kfs shell` may still be blocked on stdin.
    runtime.shutdown_background();
    // Print Kafka's faults, because a timeout error does not say why the server was silent.
    if let Err(error) = &done
        && !format!("{error:#}").contains("Kafka is degraded")
    {
        for fault in kfs_client::kafka::blocking_faults() {
            kfs_base::errln!("kfs: Kafka is degraded: {fault}");
        }
    }
    done
}
