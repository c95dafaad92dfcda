//! Runs a command between login and logout, and handles Ctrl-C.

use super::terminal::Terminal;
use crate::location::{Connecting, Intent, Location};
use futures_util::FutureExt;
use kfs_client::LossMark;
use kfs_engines::error::{Result, bail, ensure, message};
use kfs_engines::remote::session::{Cause, SessionError};
use kfs_engines::remote::{Remote, Tree};
use kfs_engines::transfer::Uploaders;
use kfs_sys::signals::Signals;
use std::ffi::OsString;
use std::process::ExitCode;
use std::rc::Rc;

/// Connects, runs `work` with the user's tree and the arguments' remote paths, and disconnects.
pub fn read(location: Location, work: impl AsyncFnOnce(&Remote, &[OsString]) -> Result<()>) -> Result<()> {
    let work = async |home: &Remote, paths: &[OsString]| {
        home.session.client().read_as_of_loan();
        work(home, paths).await
    };
    with_cleanup(location, work, async || {})
}

/// [`read`] for a command that changes or shares its paths. In a synced folder, it first waits for their sync.
pub fn change(location: Location, work: impl AsyncFnOnce(&Remote, &[OsString]) -> Result<()>) -> Result<()> {
    let location = if location.intent().is_change() { location } else { location.changing(Intent::Change)? };
    upload(location, async |home, _, paths| work(home, paths).await)
}

/// Runs a command that may upload. In a synced folder, it first waits for the sync of its paths.
pub fn upload(
    location: Location,
    work: impl AsyncFnOnce(&Remote, &Uploaders, &[OsString]) -> Result<()>,
) -> Result<()> {
    let sync = crate::sync::stopped::catch_up(location.folder_sync(), &location)?;
    let uploaders = Uploaders::default();
    let mut clients = Vec::new();
    let work = async |home: &Remote, paths: &[OsString]| {
        sync.before_reading(paths, &Terminal::default()).await?;
        work(home, &uploaders, paths).await
    };
    let clean_up = async || {
        clients.extend(uploaders.clients());
        if let kept @ 1.. = uploaders.clean_up().await {
            let kept = indicatif::BinaryBytes(kept);
            kfs_base::errln!("kfs: {kept} of incomplete uploads stay on the server; repeat the command to resume");
        }
    };
    with_cleanup(location, work, clean_up)?;
    ensure!(
        clients.iter().all(|client| client.durability().check(LossMark::LOGIN).is_ok()),
        "Kafka lost a part of the upload, and its replay failed; repeat the command"
    );
    Ok(())
}

/// Runs `work`, and then `clean_up`, even after a failure or Ctrl-C.
pub fn with_cleanup(
    location: Location,
    work: impl AsyncFnOnce(&Remote, &[OsString]) -> Result<()>,
    clean_up: impl AsyncFnOnce(),
) -> Result<()> {
    let _mount = location.hold_mount();
    let Connecting { remote, lost } = location.connect()?;
    let lost = lost.map(Rc::new).shared();
    let work = async |home: &Remote| {
        let run = async {
            location.check(home).await?;
            explained(home, work(home, location.paths()).await).await
        };
        tokio::select! {
            done = run => done,
            error = lost.clone() => Err(SessionError::caused(Cause::Transient, error).into()),
        }
    };
    let close = async |home: Remote| {
        tokio::select! {
            () = clean_up().then(|()| home.close()) => {}
            _ = lost.clone() => {}
        }
    };
    with_connection(remote, work, close).map_err(|error| location.explain(error))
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
            _ = signals.next() => bail!("interrupted"),
        };
        let stuck = tokio::spawn(end_if_stuck(Signals::listen()?));
        let done = tokio::select! {
            done = work(&remote) => done,
            _ = signals.next() => Err(message!("interrupted")),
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
