//! `kfs sync`: keeps a local folder equal to a remote directory.
//!
//! The base records the last state in which both sides agreed. Each round scans the paths that events have named, plans
//! from the base and both sides, acts, flushes, and only then updates the base. After a crash the base is therefore
//! behind at worst, and the next round compares contents.

mod apply;
mod disk;
mod events;
mod folder;
mod guard;
mod ledger;
mod node;
mod path;
mod plan;
mod retry;
mod rules;
mod scan;
mod state;
pub(super) mod status;
mod syncer;
mod trash;

use super::remote::{Remote, RemoteError, umask};
use super::transfer::shown;
use crate::client::ConnectError;
use crate::connect::{Access, Login};
use crate::sys::signals::Signals;
use anyhow::{Context, Result, bail, ensure};
use folder::{Folder, Pairing};
use guard::Decision;
use status::Monitor;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use syncer::Syncer;

const RECONNECT_DELAY: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(super) struct SyncArgs {
    #[command(flatten)]
    access: Access,
    /// Pair DIR with this remote directory; DIR remembers the connection flags. A new pair is merged, deleting nothing.
    #[arg(long, value_name = "REMOTE")]
    init: Option<OsString>,
    /// Exit when both sides agree.
    #[arg(long)]
    once: bool,
    /// Print what would be done, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Apply deletions even if there are suspiciously many.
    #[arg(long)]
    allow_deletes: bool,
    /// Bring back deleted files that the other side still has.
    #[arg(long, conflicts_with_all = ["allow_deletes", "dry_run"])]
    undo_deletes: bool,
    /// Serve Prometheus metrics on PORT (loopback) or IP:PORT.
    #[arg(long, value_name = "ADDRESS", env = "KFS_SYNC_METRICS", value_parser = proto::metrics::parse_address)]
    metrics: Option<std::net::SocketAddr>,
    /// The local folder.
    dir: PathBuf,
}

/// An error that retrying cannot fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Fatal(String);

impl SyncArgs {
    fn decision(&self) -> Option<Decision> {
        self.allow_deletes.then_some(Decision::Allow).or(self.undo_deletes.then_some(Decision::Undo))
    }

    fn keeps_running(&self) -> bool {
        !self.once && !self.dry_run
    }
}

pub(super) fn run(args: &SyncArgs) -> Result<()> {
    let dir = args.dir.canonicalize().or_else(|_| std::path::absolute(&args.dir))?;
    ensure!(!folder::is_in_mount(&dir), "{} is in a kfs mount; sync a folder on a local disk", shown(&dir));
    let stored = Pairing::load(&dir)?;
    let is_paired = stored.is_some();
    if let Some(decision) = args.decision().filter(|_| args.init.is_none() && !args.dry_run)
        && status::send_decision(&dir, decision).is_ok()
    {
        proto::errln!("kfs: passed the decision on held deletions to the running sync of {}", shown(&dir));
        return Ok(());
    }
    let pairing = Pairing::update(stored, args.init.as_deref(), &args.access).with_context(|| {
        format!("{} is not a synced folder; mount its disk, or pair it with --init REMOTE", shown(&dir))
    })?;
    let monitor = Arc::new(Monitor::new(&dir, &pairing.remote));
    // A new folder is created only after the login has succeeded.
    let mut folder = is_paired.then(|| Folder::open(&dir, &monitor)).transpose()?;
    if let Some(address) = args.metrics {
        status::metrics::serve(address, &dir, monitor.clone())?;
    }
    let mut login = Login::from_config(&crate::connect::load_config(&pairing.access(&args.access).options())?)?;
    // An upload that times out may still take effect, and would then conflict with the file's next edit.
    login.hard |= args.keeps_running();
    proto::memory::give_back_when_idle();

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(async {
        let mut signals = Signals::listen()?;
        tokio::spawn(super::end_if_stuck(Signals::listen()?));
        let remote = tokio::select! {
            remote = connect(login, &monitor, is_paired && args.keeps_running()) => remote?,
            _ = signals.next() => return interrupted(args),
        };
        let (entered, mut syncer) = (std::cell::OnceCell::new(), None);
        let work = async {
            let remote = remote.enter(&pairing.remote).await?;
            let remote = entered.get_or_init(|| remote);
            let syncer = syncer.insert(prepare(args, &dir, &pairing, remote, &mut folder, &monitor).await?);
            if args.dry_run { syncer.print_plan().await } else { syncer.run().await }
        };
        let result = tokio::select! {
            result = work => result,
            _ = signals.next() => interrupted(args),
        };
        if let Some(syncer) = syncer.filter(|_| !args.dry_run) {
            syncer.stop(result.as_ref().err()).await;
        }
        remote.close().await;
        result
    });
    runtime.shutdown_background();
    result
}

fn interrupted(args: &SyncArgs) -> Result<()> {
    if args.keeps_running() { Ok(()) } else { bail!("interrupted") }
}

async fn connect(login: Login, monitor: &Monitor, retries: bool) -> Result<Remote> {
    loop {
        let login = login.clone();
        let attempt =
            async { anyhow::Ok(Remote::connect(tokio::task::spawn_blocking(|| login.connect()).await??).await?) };
        let error = match attempt.await {
            Ok(remote) => return Ok(remote),
            Err(error) => error,
        };
        let is_outage = match error.downcast_ref() {
            Some(RemoteError::Connect(error)) => matches!(error, ConnectError::NoServer { .. } | ConnectError::Log(_)),
            _ => true,
        };
        ensure!(retries && is_outage, error);
        monitor.set_problem(Some(format!("{error:#}")));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Creates what `--init` needs, unless this is a dry run.
async fn prepare<'a>(
    args: &'a SyncArgs,
    dir: &Path,
    pairing: &'a Pairing,
    remote: &'a Remote,
    folder: &mut Option<Folder>,
    monitor: &Arc<Monitor>,
) -> Result<Syncer<'a>> {
    // An old cluster fails here, before anything is created.
    let (cursor, _) = remote.client.feed_head().await?;
    let is_new = folder.is_none();
    let mut root = remote.find(&pairing.remote).await?;
    let is_dir = root.as_ref().is_none_or(|attr| attr.kind == proto::message::FileKind::Dir);
    ensure!(is_dir || args.init.is_none(), "{}: not a directory", shown(&pairing.remote));
    if args.init.is_some() && !args.dry_run {
        if folder.is_none() {
            *folder = Some(Folder::create(dir, monitor)?);
        }
        if root.is_none() {
            remote.mkdir(&pairing.remote, true, 0o777 & !umask()).await?;
            root = remote.find(&pairing.remote).await?;
        }
    }
    let root = root.map(|attr| attr.ino);
    let mut state = state::State::open(folder.as_ref().map(Folder::state_file))?;
    if is_new || state.meta().root != root && (args.init.is_some() || state.meta().root.is_none()) {
        if args.dry_run {
            state = state::State::open(None)?;
        }
        state.reset(root)?;
    } else if args.init.is_some() {
        proto::errln!("kfs: {} is already paired with this directory, so deletions are synced too", shown(dir));
    }
    if args.init.is_some() && !args.dry_run {
        pairing.save(dir)?;
    }
    Syncer::new(args, disk::Disk::new(dir), pairing, remote, state, cursor, Arc::clone(monitor))
}
