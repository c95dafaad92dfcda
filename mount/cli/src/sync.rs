//! `kfs sync`.

mod desktop;
pub(super) mod folders;
pub(super) mod stopped;
mod turn;
mod waits;

use super::terminal::Terminal;
use crate::location::{Intent, Location, as_url};
use kfs_base::escape::shown;
use kfs_client::connect::{Access, Login};
use kfs_engines::error::{Context, Error, Kind, Result, ensure, message};
use kfs_engines::transfer::flow::Rate;
use kfs_sync::status::commands::Answer;
use kfs_sync::status::outcome::{Goal, judge};
use kfs_sync::status::{self, Monitor};
use kfs_sync::{Decision, Direction, Folder, Options, Pairing, Request, Selection, connect, is_in_mount, prepare};
use kfs_sys::signals::Signals;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use turn::Turn;
use waits::Waits;

/// How long a flush may outlast its timeout to end its session.
const LOGOUT_TIME: Duration = Duration::from_secs(2);

#[derive(clap::Args, Default)]
#[command(group(clap::ArgGroup::new("answer").args(["allow_deletes", "undo_deletes", "allow_uploads"]).multiple(true)))]
pub(super) struct SyncArgs {
    #[command(flatten)]
    access: Access,
    /// Pair DIR with this remote directory; DIR remembers the connection flags. A new pair is merged, deleting nothing.
    #[arg(long, value_name = "REMOTE")]
    init: Option<OsString>,
    /// Confirm that --init pairs a synced folder with another remote directory.
    #[arg(short, long, requires = "init")]
    yes: bool,
    /// Exit when both sides agree, or with 1 if an error or a question remains.
    #[arg(long)]
    once: bool,
    /// Print what would be done, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Apply deletions even if there are suspiciously many.
    #[arg(long, group = "decision")]
    allow_deletes: bool,
    /// Bring back deleted files that the other side still has.
    #[arg(long, group = "decision", conflicts_with = "dry_run")]
    undo_deletes: bool,
    /// Limit --allow-deletes or --undo-deletes, or else --allow-uploads, to this path from `kfs status DIR`; repeat it for more.
    #[arg(long, value_name = "PATH", requires = "answer", conflicts_with = "dry_run")]
    hold: Vec<PathBuf>,
    /// Upload the files that sync has skipped because they may be private, and let new directories join shares.
    #[arg(long)]
    allow_uploads: bool,
    /// Discard the local changes of a receive-only folder or a read-only share, or the remote changes of a send-only one.
    #[arg(long, conflicts_with = "undo_deletes")]
    revert: bool,
    #[command(flatten)]
    choices: ChoiceArgs,
    /// Run this program with a title and a text for each question of a running sync, and when its quota is full; or `none`.
    #[arg(long, value_name = "PROGRAM", env = "KFS_SYNC_NOTIFY", default_value = desktop::DEFAULT_PROGRAM)]
    notify: OsString,
    /// Serve Prometheus metrics on PORT (loopback) or IP:PORT.
    #[arg(long, value_name = "ADDRESS", env = "KFS_SYNC_METRICS", value_parser = kfs_base::metrics::parse_address)]
    metrics: Option<std::net::SocketAddr>,
    /// The local folder.
    dir: PathBuf,
    /// Always refused, with advice.
    #[arg(hide = true, value_name = "REMOTE", value_parser = |_: &str| Err::<String, _>("pair the folder with `kfs sync DIR --init REMOTE`"))]
    _remote: Option<String>,
}

#[derive(clap::Args, Default, PartialEq)]
struct ChoiceArgs {
    /// Sync only this path in DIR; repeat it for more, or give `.` for everything. DIR remembers it.
    #[arg(long, value_name = "PATH")]
    only: Vec<PathBuf>,
    /// Never change the local folder. DIR remembers it.
    #[arg(long, group = "direction")]
    send_only: bool,
    /// Never change the remote directory. DIR remembers it.
    #[arg(long, group = "direction")]
    receive_only: bool,
    /// End --send-only or --receive-only.
    #[arg(long, group = "direction")]
    two_way: bool,
    /// Keep on the server what is deleted in DIR, and do not download it again. DIR remembers it.
    #[arg(long)]
    no_delete: bool,
    /// End --no-delete. Unless DIR only sends, what was deleted in it meanwhile comes back.
    #[arg(long, conflicts_with = "no_delete")]
    pass_deletes: bool,
    /// Obey .gitignore files too, on every machine. It creates .kfsignore-git in DIR and in each project. DIR remembers it.
    #[arg(long)]
    gitignore: bool,
    /// End --gitignore, and delete every .kfsignore-git in DIR. Stop sync on all machines, and then give it on each.
    #[arg(long, conflicts_with_all = ["gitignore", "dry_run"])]
    no_gitignore: bool,
    /// Limit each direction to RATE bytes per second, like 500K or 2M; 0 is no limit. DIR remembers it.
    #[arg(long, value_name = "RATE", value_parser = Rate::parse_flag)]
    bwlimit: Option<Rate>,
}

impl ChoiceArgs {
    fn apply(&self, dir: &Path, pairing: &mut Pairing) -> Result<()> {
        if !self.only.is_empty() {
            pairing.choices.only = Selection::parse(dir, &self.only).context("invalid --only")?;
        }
        let flags = [
            (self.send_only, Direction::SendOnly),
            (self.receive_only, Direction::ReceiveOnly),
            (self.two_way, Direction::TwoWay),
        ];
        pairing.choices.direction = given(flags).next().unwrap_or(pairing.choices.direction);
        pairing.choices.no_delete = (pairing.choices.no_delete || self.no_delete) && !self.pass_deletes;
        pairing.gitignore = (pairing.gitignore || self.gitignore) && !self.no_gitignore;
        pairing.bwlimit = self.bwlimit.unwrap_or(pairing.bwlimit);
        Ok(())
    }
}

pub(super) fn run(args: &SyncArgs) -> Result<()> {
    sync(args, Goal::Complete, None)
}

/// `kfs sync DIR --init REMOTE --once`.
pub(super) fn pair(dir: PathBuf, remote: OsString, yes: bool) -> Result<()> {
    sync(&SyncArgs { dir, init: Some(remote), yes, once: true, ..SyncArgs::default() }, Goal::NothingStuck, None)
}

/// `kfs sync DIR --once`, except that a withheld file is no failure.
pub(super) fn once(dir: PathBuf) -> Result<()> {
    once_until(dir, None)
}

/// With a deadline, the caller has the folder's turn.
fn once_until(dir: PathBuf, deadline: Option<Instant>) -> Result<()> {
    sync(&SyncArgs { dir, once: true, ..SyncArgs::default() }, Goal::NothingStuck, deadline)
}

/// `kfs flush` for a folder. If its sync is not running, this syncs it.
pub(super) fn flush(dir: PathBuf, deadline: Instant) -> Result<()> {
    let mut waits = Waits::default();
    if status::flush::ask(&dir, deadline, |report| waits.tell(report))? {
        return Ok(());
    }
    let _turn = Turn::wait(&dir, Some(deadline))?;
    if status::flush::ask(&dir, deadline, |report| waits.tell(report))? {
        return Ok(());
    }
    sync(&SyncArgs { dir, once: true, ..SyncArgs::default() }, Goal::Flushed, Some(deadline))
}

/// `goal` is what `--once` has to reach.
fn sync(args: &SyncArgs, goal: Goal, flush_deadline: Option<Instant>) -> Result<()> {
    let decision = given([(args.allow_deletes, Decision::Allow), (args.undo_deletes, Decision::Undo)]).next();
    let requests = given([
        (args.allow_deletes && args.hold.is_empty(), Request::AllowDeletes),
        (args.undo_deletes && args.hold.is_empty(), Request::UndoDeletes),
        (args.allow_uploads && (args.hold.is_empty() || decision.is_some()), Request::AllowUploads),
        (args.revert, Request::Revert),
    ]);
    let requests = Vec::from_iter(requests);
    let dir = resolve(&args.dir)?;
    ensure!(!is_in_mount(&dir), "{} is in a kfs mount; sync a folder on a local disk", shown(&dir));
    let stored = Pairing::load(&dir)?;
    let is_paired = stored.is_some();
    let is_only_request = args.init.is_none() && !args.dry_run && args.choices == ChoiceArgs::default();
    let answer = Answer::parse(&dir, &args.hold, decision.unwrap_or(Decision::Upload)).context("invalid --hold")?;
    let is_answered = is_only_request && !args.hold.is_empty() && answer.send(&dir)?;
    if is_only_request && status::send_requests(&dir, &requests)? || is_answered {
        kfs_base::errln!("kfs: passed the decision to the running sync of {}", shown(&dir));
        return Ok(());
    }
    // In `sync NAME --init NAME`, the remote directory cannot mean the folder itself.
    let is_named_alike = |remote: &OsString| *remote == args.dir && args.dir.file_name().is_some();
    let remote = args.init.as_ref().map(|remote| if is_named_alike(remote) { as_url(remote) } else { remote.clone() });
    let location = Location::resolve(&args.access, remote.as_slice(), Intent::Select)?;
    let init = location.paths().first().cloned();
    let mut pairing = Pairing::update(stored, init.as_deref(), &args.access).with_context(|| {
        format!("{} is not a synced folder; mount its disk, or pair it with --init REMOTE", shown(&dir))
    })?;
    args.choices.apply(&dir, &mut pairing)?;
    let monitor = Arc::new(Monitor::new(&dir, &pairing, Arc::new(Terminal::default().with_yes(args.yes))));
    monitor.events.push(|queue| queue.requests.extend(&requests));
    answer.enqueue(&monitor);
    let turn = flush_deadline.is_none().then(|| Turn::wait(&dir, None)).transpose()?;
    // A new folder is created only after the login has succeeded.
    let mut folder = is_paired.then(|| Folder::open(&dir, &monitor)).transpose()?;
    drop(turn);
    if let Some(address) = args.metrics {
        status::metrics::serve(address, &dir, monitor.clone())?;
    }
    let config = kfs_client::connect::load_config(&pairing.access(&args.access).options())?;
    let first_files = super::own_files::list(Some(&config));
    kfs_config::ticket_cache::disable();
    // A configuration that came from a pipe cannot be read again.
    let flags = config.files.iter().all(|file| file.is_file()).then(|| pairing.access(&args.access).options());
    let own_files = Box::new(move || {
        let config = flags.as_ref().and_then(|flags| kfs_config::Config::load(flags).ok());
        let mut files = super::own_files::list(config.as_ref());
        files.0.extend(first_files.0.iter().cloned());
        files
    });
    let options = &Options {
        init,
        once: args.once,
        dry_run: args.dry_run,
        ends_gitignore: args.choices.no_gitignore,
        requests,
        own_files,
        config_files: config.files.clone(),
    };
    if options.keeps_running() {
        kfs_sys::logs::start_for_kafka();
    }
    let mut login = Login::from_config(&config)?;
    // An upload that times out may still take effect, and would then conflict with the file's next edit.
    login.hard |= options.keeps_running();
    kfs_base::memory::give_back_when_idle();

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(async {
        let mut signals = Signals::listen()?;
        tokio::spawn(super::connection::end_if_stuck(Signals::listen()?));
        let connecting = async {
            let attempts = connect(login.clone(), &monitor, is_paired && options.keeps_running());
            if is_paired && !args.dry_run { monitor.lookout.during(attempts).await } else { attempts.await }
        };
        let remote = tokio::select! {
            remote = connecting => remote?,
            _ = signals.next() => return interrupted(options),
            error = expire(flush_deadline) => return Err(error),
        };
        if options.keeps_running() {
            let host = kfs_client::lending::Host::new(remote.client.clone(), kfs_client::state_dir(), Default::default);
            host.offer(&login);
            monitor.set_host(host);
            tokio::spawn(desktop::announce_questions(args.notify.clone(), dir.clone(), monitor.clone()));
        } else {
            tokio::spawn(waits::tell_regularly(dir.clone(), monitor.clone()));
        }
        let mut syncer = None;
        let work = async {
            location.check(&remote).await?;
            loop {
                let preparing = prepare(options, &dir, pairing.clone(), &remote, &mut folder, &monitor);
                let prepared =
                    if is_paired && !args.dry_run { monitor.lookout.during(preparing).await } else { preparing.await };
                let started = syncer.insert(prepared?);
                let result = if args.dry_run {
                    started.dry_run(|line| Ok(kfs_base::outln!("{line}")?)).await
                } else {
                    folders::register(&dir);
                    started.run().await
                };
                if !result.as_ref().is_err_and(|error| error.kind() == Kind::RootShared) {
                    return result;
                }
                syncer = None;
                // The selection and the remote path may have followed a rename.
                if let Some(stored) = Pairing::load(&dir)?.filter(|_| !args.dry_run) {
                    (pairing.choices, pairing.remote) = (stored.choices, stored.remote);
                    pairing.gitignore = stored.gitignore;
                }
            }
        };
        let result = tokio::select! {
            result = work => result,
            _ = signals.next() => interrupted(options),
            error = expire(flush_deadline) => Err(waits::explain(error, &dir, &monitor)),
        };
        if let Some(syncer) = syncer.filter(|_| !args.dry_run) {
            syncer.stop(result.as_ref().err()).await;
        }
        tokio::select! {
            () = remote.close() => {}
            _ = expire(flush_deadline.map(|deadline| deadline + LOGOUT_TIME)) => {}
        }
        result
    });
    runtime.shutdown_background();
    monitor.stop_serving();
    result?;
    if args.once && !args.dry_run {
        judge(&monitor, goal)?;
    }
    Ok(())
}

async fn expire(deadline: Option<Instant>) -> Error {
    let Some(deadline) = deadline else { return std::future::pending().await };
    tokio::time::sleep_until(deadline.into()).await;
    message!("timed out, and no sync is running; repeat the command with a longer --timeout")
}

fn given<T>(flags: impl IntoIterator<Item = (bool, T)>) -> impl Iterator<Item = T> {
    flags.into_iter().filter_map(|(is_given, value)| is_given.then_some(value))
}

/// Follows the symlinks that lead to a folder, even if it does not exist yet.
pub(super) fn resolve(dir: &Path) -> Result<PathBuf> {
    let dir = std::path::absolute(dir)?;
    let real = |above: &Path| Some(above.canonicalize().ok()?.iter().chain(dir.strip_prefix(above).ok()?).collect());
    Ok(dir.ancestors().find_map(real).unwrap_or_else(|| dir.clone()))
}

/// Makes a path in the folder relative to it. It follows no symlink that is its last name, or leads out of the folder.
pub(super) fn path_in(dir: &Path, path: &Path) -> Result<PathBuf> {
    let dir = resolve(dir)?;
    let path = std::path::absolute(path)?;
    let mut real = resolve(&path)?;
    for above in path.ancestors().skip(1).take_while(|_| path.file_name().is_some()) {
        let rest = path.strip_prefix(above)?;
        let above = resolve(above)?;
        if above.starts_with(&dir) && !rest.iter().any(|name| name == "..") {
            real = above.join(rest);
            break;
        }
    }
    Ok(real.strip_prefix(&dir).unwrap_or(Path::new("")).to_owned())
}

fn interrupted(options: &Options) -> Result<()> {
    if options.keeps_running() { Ok(()) } else { Err(Error::new(Kind::Interrupted, "interrupted")) }
}
