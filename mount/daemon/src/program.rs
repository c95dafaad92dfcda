//! `kfs-mount` and the helpers for mount(8) and umount(8): parses the command line and starts the mount's daemon.
//!
//! The order of the steps matters (see [`kfs_sys`]): first all checks that need no broker, then the password prompt
//! while there is a terminal, then the forks, and only then threads, Kafka and the login. The daemon reports readiness
//! once it has read the remote directory and mounted it.

pub mod journal;
pub mod owners;
mod replace;

use crate::mounted::{MountExit, MountMetrics, MountServices, Mounted, Takeover};
use crate::notify::{self, Notifier};
use crate::recovery::{replay_before_mount, replay_periodically};
use anyhow::Context;
use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory, Parser};
use kfs_base::escape::quoted;
use kfs_client::connect::{Login, SavedLogin};
pub use kfs_client::state_dir as journal_dir;
use kfs_client::{CallError, Client, ConnectError, JournalConfig};
use kfs_config::{Config, Options};
use kfs_engines::history::when::{Moment, describe};
use kfs_engines::remote::session::Session;
use kfs_fs::disk_cache::{DiskCache, DiskCacheConfig};
use kfs_fs::error::FsError;
use kfs_fs::{Fs, FsConfig};
use kfs_routing::Volumes;
use kfs_sys::attach;
use kfs_sys::automount;
use kfs_sys::control::waiting::{Note, WaitingMount};
use kfs_sys::daemon::{Readiness, Side, daemonize};
use kfs_sys::dir_list::DirList;
use kfs_sys::helper::{self, Helper, MountCall};
use kfs_sys::mountinfo::MountIdentity;
use kfs_sys::options::{MountOptions, Source, advice};
use kfs_sys::signals::Signals;
use kfs_sys::supervisor::{Role, Supervisor};
use kfs_sys::systemd::{self, Launcher};
use kfs_sys::umount;
use proto::log::LogError;
use proto::message::MarkId;
use replace::OldMount;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// The delay before a background mount retries an unreachable broker or server.
pub const MOUNT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Mount a kfs file tree on a directory. Returns when the mount is usable.
#[derive(Parser)]
#[command(
    name = "kfs-mount",
    version,
    max_term_width = 100,
    override_usage = "kfs-mount [OPTIONS] SOURCE DIR\n       kfs-mount [OPTIONS] DIR"
)]
#[command(after_help = kfs_sys::OPTIONS_HELP)]
pub struct Args {
    /// Stay in the foreground.
    #[arg(short = 'f', long)]
    foreground: bool,
    /// Take the place of the mount that runs on DIR, even if it is busy, and keep its source and options unless others
    /// are given.
    #[arg(long)]
    replace: bool,
    /// Mount options, separated by commas.
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<OsString>,
    /// [USER@]HOST:PORT[,HOST:PORT][/PATH]. After `kfs login`, /PATH is enough, and the default is /.
    source: OsString,
    /// The directory to mount on.
    dir: Option<PathBuf>,
}

/// A mount request from `kfs-mount` or mount(8).
struct MountRequest {
    name: &'static str,
    source: OsString,
    dir: PathBuf,
    options: MountOptions,
    foreground: bool,
    verbose: bool,
    /// The running mount to replace.
    old: Option<OldMount>,
    /// The exit code for anything that fails.
    failure_code: u8,
}

/// Runs the program under whichever name it was called.
pub fn main(args: Vec<OsString>) -> ExitCode {
    match helper::called_as(&args) {
        Some((kind, [flag])) if flag == "--help" || flag == "-h" => {
            let usage = if kind == Helper::Mount { helper::MOUNT_USAGE } else { umount::USAGE };
            report_exit(
                "kfs-mount",
                kfs_base::outln!("Usage: {usage}\nSee mount.kfs(8) and umount.fuse.kfs(8)."),
                helper::USAGE,
            )
        }
        Some((Helper::Mount, rest)) => mount_helper(rest),
        Some((Helper::Umount, rest)) => umount_helper(rest),
        None if matches!(&args[..], [_, flag] if flag == notify::helper::FLAG) => notify::helper::main(),
        None => kfs_mount(args),
    }
}

fn kfs_mount(args: Vec<OsString>) -> ExitCode {
    let args = match Args::try_parse_from(args).map_err(with_advice) {
        Ok(args) => args,
        Err(error) => {
            // A closed stdout is not an error.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };
    let mut options = MountOptions::default();
    for text in &args.options {
        if let Err(error) = options.add(text, false) {
            kfs_base::errln!("kfs-mount: {error}");
            return ExitCode::from(2);
        }
    }
    if options.remount {
        return remount("kfs-mount", &args.dir.unwrap_or_else(|| args.source.into()), &options, 1);
    }
    let dir = args.dir.as_deref().unwrap_or(args.source.as_ref());
    let old = match args.replace.then(|| OldMount::find(dir)).transpose() {
        Ok(old) => old.flatten(),
        Err(error) => return report_exit("kfs-mount", Err(error), 1),
    };
    if let Some(old) = &old {
        let combined = old.options(&options.of_daemon()).and_then(|mut options| {
            args.options.iter().try_for_each(|text| options.add(text, false))?;
            // The command must fail, not wait, while the new mount cannot log in.
            options.background = false;
            Ok(options)
        });
        options = match combined {
            Ok(combined) => combined,
            Err(error) => return report_exit("kfs-mount", Err(error), 1),
        };
    }
    let missing = match Source::parse(&args.source) {
        Ok(_) => "the directory to mount on is missing after the source",
        Err(_) => "the source is missing; write USER@HOST:PORT before the directory, or run `kfs login` first",
    };
    let target = match args.dir {
        Some(dir) if Source::parse(&args.source).is_err() && Source::parse(dir.as_os_str()).is_ok() => {
            let (source, dir) = (quoted(dir), quoted(&args.source));
            return report_exit("kfs-mount", Err(format!("the source comes before the directory: {source} {dir}")), 1);
        }
        Some(dir) if remote_path(&args.source).as_bytes().starts_with(b"/") => match saved_source(&options) {
            Ok(login) => login.map(|login| ([&login, remote_path(&args.source)].into_iter().collect(), dir)),
            Err(error) => return report_exit("kfs-mount", Err(error), 1),
        },
        Some(dir) => Some((args.source, dir)),
        None if old.is_some() => old.as_ref().map(|old| (old.entry.source.clone(), args.source.into())),
        None if Source::parse(&args.source).is_ok() => None,
        None => match saved_source(&options) {
            Ok(source) => source.map(|source| (source, args.source.into())),
            Err(error) => return report_exit("kfs-mount", Err(error), 1),
        },
    };
    let Some((source, dir)) = target else {
        let _ = Args::command().error(ErrorKind::MissingRequiredArgument, missing).print();
        return ExitCode::from(2);
    };
    let (foreground, options) = (args.foreground, options.by_hand());
    run(
        MountRequest { name: "kfs-mount", source, dir, options, foreground, verbose: false, old, failure_code: 1 },
        Launcher::Direct,
    )
}

fn remote_path(source: &OsStr) -> &OsStr {
    kfs_engines::remote::strip_scheme(source).unwrap_or(source)
}

/// Replaces clap's tip for an unknown flag, which is to pass it as the source.
fn with_advice(mut error: clap::Error) -> clap::Error {
    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }
    error.remove(ContextKind::Suggested);
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let Some(advice) = advice::for_flag(&flag) else { return error };
    Args::command().error(error.kind(), format!("unexpected argument '{}'; {advice}", kfs_base::escape::shown(flag)))
}

/// The source for the login that `kfs login` saved, or else for a configuration with brokers and a credential.
fn saved_source(options: &MountOptions) -> anyhow::Result<Option<OsString>> {
    let layer = Options { config: options.config.clone(), prefix: options.prefix.clone(), ..Options::default() };
    let source = match SavedLogin::source(&layer)? {
        Some(source) => Some(source),
        None => Config::load(&layer).map(|config| config.credential.and(config.brokers))?,
    };
    Ok(source.map(|source| source.replace(' ', "").into()))
}

fn mount_helper(args: &[OsString]) -> ExitCode {
    // mount(8) unsets HOME, which is needed to find the configuration. Restore it from the user database.
    if std::env::var_os("HOME").is_none()
        && let Some(home) = std::env::home_dir()
    {
        // SAFETY: this is the only thread so far.
        unsafe { std::env::set_var("HOME", home) };
    }
    let call = match helper::parse_mount(args) {
        Ok(call) => call,
        Err(error) => {
            kfs_base::errln!("mount.kfs: {error}");
            return ExitCode::from(helper::USAGE);
        }
    };
    let MountCall { source, dir, options, fake, verbose, namespace } = call;
    for skipped in &options.skipped {
        kfs_base::errln!("mount.kfs: ignoring unknown option `{skipped}` (-s)");
    }
    if let Some(namespace) = namespace
        && let Err(error) = helper::enter_namespace(&namespace)
    {
        kfs_base::errln!("mount.kfs: {error}");
        return ExitCode::from(helper::FAILED);
    }
    if options.remount {
        return match fake {
            true => ExitCode::SUCCESS,
            false => remount("mount.kfs", &dir, &options.by_mount8(), helper::FAILED),
        };
    }
    if fake {
        let checked = Source::parse(&source).map_err(anyhow::Error::from);
        let checked = checked.and_then(|_| attach::preflight(&dir, &options).map_err(anyhow::Error::from));
        let checked = checked.and_then(|_| match &options.credential {
            Some(file) => File::open(file)
                .map(drop)
                .with_context(|| format!("cannot open the credential {}", kfs_base::escape::shown(file))),
            None => Ok(()),
        });
        return report_exit("mount.kfs", checked, helper::FAILED);
    }
    run(
        MountRequest {
            name: "mount.kfs",
            source,
            dir,
            options,
            foreground: false,
            verbose,
            old: None,
            failure_code: helper::FAILED,
        },
        Launcher::Mount8,
    )
}

fn umount_helper(args: &[OsString]) -> ExitCode {
    let call = match umount::parse(args) {
        Ok(call) => call,
        Err(error) => {
            kfs_base::errln!("umount.fuse.kfs: {error}");
            return ExitCode::from(helper::USAGE);
        }
    };
    let verbose = call.verbose;
    let done = umount::umount(&call, |step| {
        if verbose || !matches!(step, umount::Step::Unmounted) {
            kfs_base::errln!("umount.fuse.kfs: {step}");
        }
    });
    report_exit("umount.fuse.kfs", done, helper::FAILED)
}

fn remount(name: &str, dir: &Path, options: &MountOptions, failure_code: u8) -> ExitCode {
    let done = helper::remount(dir, options);
    let unchanged = if done.is_ok() { helper::unchanged(dir, options) } else { Vec::new() };
    if !unchanged.is_empty() {
        kfs_base::errln!(
            "{name}: a remount does not change {}; for that, run `kfs-mount --replace -o OPTIONS {}`",
            unchanged.join(", "),
            kfs_base::escape::quoted(dir)
        );
    }
    report_exit(name, done, failure_code)
}

fn report_exit<E: std::fmt::Display>(name: &str, done: Result<(), E>, failure_code: u8) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            kfs_base::errln!("{name}: {error:#}");
            ExitCode::from(failure_code)
        }
    }
}

/// The daemon's settings and login, collected before the fork.
struct PreparedMount {
    source: Source,
    dir: PathBuf,
    login: Login,
    config: Config,
    /// The directory for journals and the log file. Optional for a mount without a journal.
    journals: Option<PathBuf>,
    /// The dead mount that this mount replaces.
    dead: Option<MountIdentity>,
    /// Where to move files that are saved in the bare directory during a restart.
    strays_dir: Option<PathBuf>,
    /// The time to show, from the option `at=`.
    at: Option<Moment>,
}

impl PreparedMount {
    /// The login for replaying other mounts' journals. It has a journal, because only such a client adopts others.
    fn recovery_login(&self) -> Login {
        let journal = self.journals.clone().map(|dir| JournalConfig::new(dir, self.config.mount.journal));
        Login { journal, ..self.login.clone() }
    }

    /// Fails if the dead mount that is being restarted was unmounted or replaced meanwhile.
    fn ensure_still_wanted(&self) -> anyhow::Result<()> {
        let is_wanted = self.dead.as_ref().is_none_or(|dead| dead.now().is_some());
        anyhow::ensure!(is_wanted, "not restarting the mount on {}: it was unmounted or replaced", self.dir.display());
        Ok(())
    }
}

fn prepare(call: &MountRequest) -> anyhow::Result<PreparedMount> {
    let source = Source::parse(&call.source)?;
    let dir = attach::preflight_over(&call.dir, &call.options, call.old.as_ref().map(|old| &old.identity))?;
    let mut layer = Options {
        config: call.options.config.clone(),
        brokers: Some(source.brokers.join(",")),
        prefix: call.options.prefix.clone(),
        user: source.user.clone(),
        password_file: call.options.password_file.clone(),
        credential: call.options.credential.clone(),
        ..Options::default()
    };
    layer.mount.timeout = call.options.timeout;
    layer.mount.hard = call.options.hard.then_some(true);
    layer.mount.cache = call.options.cache_bytes;
    layer.mount.cache_dir = call.options.cache_dir.clone();
    layer.mount.cache_dir_size = call.options.cache_dir_bytes;
    layer.mount.journal = call.options.journal_bytes();
    layer.mount.umount_timeout = call.options.umount_timeout;
    let mut config = kfs_client::connect::load_config_offline(&layer)?;
    config.mount.journal = journal::size(&config.mount, journal_dir().as_deref());
    let mut login = Login::from_config(&config)?;
    login.kafka = kfs_client::kafka::for_mount(login.kafka, &dir);
    if config.mount.journal > 0 {
        let journals = journal_dir().context(
            "no directory for the journal; set XDG_STATE_HOME or HOME, or disable the journal with journal=0",
        )?;
        anyhow::ensure!(
            !attach::covers(&dir, &journals),
            "cannot keep the journal in {}: it is inside the mountpoint; set XDG_STATE_HOME to another directory, or \
             disable the journal with journal=0",
            journals.display()
        );
        login.journal = Some(JournalConfig::new(journals, config.mount.journal));
    }
    // Checked before the fork, so that the user sees the error.
    if let Some(cache) = disk_cache_config(&config) {
        cache.is_outside(&dir)?;
        cache.prepare()?;
    }
    let journals = journal_dir().filter(|journals| !attach::covers(&dir, journals));
    // With `nonempty`, the directory's files may be meant to stay there.
    let strays_dir = journals.as_ref().filter(|_| !call.options.nonempty).map(|dir| dir.join("unsaved"));
    Ok(PreparedMount {
        source,
        dir,
        login,
        config,
        journals,
        dead: None,
        strays_dir,
        at: call.options.at.clone().map(Moment::from),
    })
}

fn disk_cache_config(config: &Config) -> Option<DiskCacheConfig> {
    let dir = config.mount.cache_dir.clone()?;
    Some(DiskCacheConfig { dir, max_bytes: config.mount.cache_dir_size })
}

fn run(mut call: MountRequest, launcher: Launcher) -> ExitCode {
    if call.options.at.is_some() {
        // This overrides `rw`, which mount(8) passes by default.
        (call.options.read_only, call.options.journal_bytes) = (Some(true), Some(0));
    }
    let triggers_automount = launcher == Launcher::Mount8 && automount::is_waiting(&call.dir);
    let mut prepared = match prepare(&call) {
        Ok(prepared) => prepared,
        Err(error)
            if triggers_automount
                && matches!(error.downcast_ref(), Some(attach::AttachError::AlreadyMounted { .. }))
                && automount::has_mounted(&call.source, &call.dir, &call.options) =>
        {
            return ExitCode::SUCCESS;
        }
        Err(error) => return report_exit(call.name, Err(error), call.failure_code),
    };
    kfs_sys::logs::journald::detect();
    let mut readiness = if call.foreground {
        Readiness::foreground()
    } else {
        match daemonize() {
            Ok(Side::Daemon(readiness)) => readiness,
            Ok(Side::Caller(waiting)) => {
                let outcome = waiting.wait();
                if let Some(message) = outcome.message {
                    kfs_base::errln!("{}: {message}", call.name);
                } else if call.verbose {
                    kfs_base::errln!("{}: {} mounted on {}", call.name, call.source.display(), call.dir.display());
                }
                return ExitCode::from(if outcome.code == 0 { 0 } else { call.failure_code });
            }
            Err(error) => return report_exit(call.name, Err(error), call.failure_code),
        }
    };
    if !call.foreground
        && let Err(error) = systemd::enter_scope(&prepared.dir, launcher)
    {
        kfs_base::errln!(
            "{}: cannot create a systemd scope, so the mount ends with the calling login or service: {error:#}; to \
             avoid that, add it to /etc/fstab and mount it with `systemctl start DIR`",
            call.name
        );
    }
    let supervisor = loop {
        // The supervisor does not restart a foreground mount; that is up to its caller.
        let watched = if call.foreground {
            Supervisor::fork().map(Role::Watched)
        } else {
            Supervisor::fork_successor(prepared.dead.clone())
        };
        match watched {
            Ok(Role::Watched(supervisor)) => break supervisor,
            Ok(Role::Successor(dead)) => {
                if let Ok(Some((_, entry))) = MountIdentity::at(dead.mountpoint()) {
                    call.options.take_flags(&entry);
                }
                dead.mountpoint().clone_into(&mut prepared.dir);
                prepared.dead = Some(dead);
                readiness = readiness.of_successor(log_file(&prepared));
                // The first mount already checked the mountpoint. Files that have appeared since must not prevent the
                // restart.
                call.options.nonempty = true;
                call.options.background = true;
                call.old = None;
            }
            Err(error) => {
                readiness.failed(call.failure_code, &error.to_string());
                return ExitCode::from(call.failure_code);
            }
        }
    };
    kfs_sys::logs::start(Some(prepared.dir.clone()));
    if prepared.dead.is_some() {
        tracing::warn!("the process that served {} was killed; mounting again", prepared.dir.display());
    }
    match serve(&call, prepared, readiness, supervisor) {
        Ok(MountExit::Drained) => ExitCode::SUCCESS,
        Ok(MountExit::Unsent(left)) => {
            for unsent in left {
                tracing::warn!("{unsent}");
            }
            ExitCode::from(call.failure_code)
        }
        Err(()) => ExitCode::from(call.failure_code),
    }
}

/// Runs the daemon until the mount ends. On `Err`, the failure has already been reported.
fn serve(
    call: &MountRequest,
    prepared: PreparedMount,
    mut readiness: Readiness,
    mut supervisor: Supervisor,
) -> Result<MountExit, ()> {
    kfs_base::memory::give_back_when_idle();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            readiness.failed(call.failure_code, &format!("cannot start the runtime: {error}"));
            return Err(());
        }
    };
    let umount_timeout = prepared.config.mount.umount_timeout;
    let ended = runtime.block_on(async {
        let started = async {
            let mut signals = Signals::listen().context("cannot listen for signals")?;
            let serve_metrics = |address| match &call.old {
                Some(old) if old.has_metrics_on(address) => Ok(MountMetrics::serve_when_free(address)),
                _ => MountMetrics::serve(address),
            };
            let metrics = call.options.metrics.map(serve_metrics).transpose()?;
            let (fs, has_waited) = tokio::select! {
                opened = open_with_retries(call, &prepared, &mut readiness) => opened?,
                _ = signals.next() => anyhow::bail!("interrupted"),
            };
            let is_wanted = match call.old.clone() {
                Some(old) => tokio::select! {
                    drained = tokio::task::spawn_blocking(move || old.drain()) => drained?,
                    _ = signals.next() => Err(anyhow::anyhow!("interrupted")),
                },
                None => prepared.ensure_still_wanted(),
            };
            if let Err(error) = is_wanted {
                kfs_routing::close(fs.client()).await;
                return Err(error);
            }
            let client = fs.client().home().clone();
            let volumes = Volumes::start(fs, prepared.recovery_login().journal).await;
            if let Some(at) = &prepared.at {
                volumes.set_moment(at.clone());
            }
            if let Some(metrics) = metrics {
                metrics.attach(&volumes);
            }
            // A mount of the past has no changes to report.
            let notify = match call.options.notify && prepared.at.is_none() {
                true => Some(Notifier::start(volumes.clone()).await),
                false => None,
            };
            let takeover = Takeover {
                old: call.old.as_ref().map(|old| old.identity.clone()),
                strays_dir: prepared
                    .strays_dir
                    .as_ref()
                    .map(|dir| dir.join(format!("{}-{}", client.now().secs, std::process::id()))),
            };
            let host = volumes.host(prepared.journals.clone());
            host.offer(&prepared.login);
            let services = MountServices { volumes, notify, takeover, host };
            let (source, dir) = (&prepared.source.text, &prepared.dir);
            let mut options = call.options.clone();
            if has_waited && !options.nonempty {
                // The caller has already been told of success, so new files must not fail the mount.
                options.nonempty = true;
                if std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
                    services.volumes.root().flusher().note_loss(&format!(
                        "files saved in {} before it was mounted are hidden below the mount; unmount to reach them",
                        kfs_base::escape::shown(dir)
                    ));
                }
            }
            let mounted = Mounted::start(services, source, dir, &options, umount_timeout, &mut supervisor)?;
            if let Some(state) = &prepared.journals {
                DirList::mountpoints(state).add(dir);
            }
            tokio::spawn(replay_periodically(client, prepared.recovery_login()));
            Ok((mounted, signals))
        };
        let (mounted, mut signals) = match started.await {
            Ok(started) => started,
            Err(error) => {
                readiness.failed(call.failure_code, &format!("{error:#}"));
                // A dead mount stays for the next one to replace, without further restarts.
                supervisor.forget();
                return Err(());
            }
        };
        if call.foreground {
            let (source, dir) = (call.source.display(), prepared.dir.display());
            kfs_sys::logs::say(format_args!("{}: {source} mounted on {dir}", call.name));
        }
        if readiness.ready(log_file(&prepared).as_ref().map(AsFd::as_fd)).is_err() && call.old.is_none() {
            // The process that started the mount was interrupted or killed, so undo the mount. A replaced one cannot
            // come back, so its successor stays.
            mounted.abort().await;
            return Err(());
        }
        Ok(mounted
            .run_until_stopped(&mut signals, &mut supervisor, std::future::pending(), |line| {
                kfs_sys::logs::say(format_args!("{}: {line}", call.name))
            })
            .await)
    });
    // Pending FUSE calls can no longer complete, so do not wait for them.
    runtime.shutdown_background();
    ended
}

/// Calls [`open`]. With `bg` or on a restart, retries while the broker or server is unavailable. Also returns whether
/// it retried, in which case it has already reported readiness to the caller.
async fn open_with_retries(
    call: &MountRequest,
    prepared: &PreparedMount,
    readiness: &mut Readiness,
) -> anyhow::Result<(Fs, bool)> {
    let (mut has_waited, mut last, mut note) = (false, String::new(), None);
    loop {
        prepared.ensure_still_wanted()?;
        let error = match open(prepared, &call.options).await {
            Err(error) if call.options.background && is_transient(&error, has_waited || prepared.dead.is_some()) => {
                error
            }
            done => return Ok((done?, has_waited)),
        };
        let warn = || {
            tracing::warn!("{error:#}; trying again in the background until {} is mounted", prepared.dir.display());
        };
        if !std::mem::replace(&mut has_waited, true) && !call.foreground {
            // This warning still reaches the caller's stderr. Later ones go to the log.
            warn();
        }
        let waited = std::mem::replace(readiness, Readiness::foreground());
        waited.ready(log_file(prepared).as_ref().map(AsFd::as_fd))?;
        let why = format!("{error:#}");
        let reason = kfs_client::without_numbers(&why);
        // The note is optional: it only shows the waiting mount in `kfs status`.
        if note.is_none() {
            note = Note::begin().ok();
        }
        if let Some(note) = &note {
            let (source, mountpoint) = (call.source.to_string_lossy().into_owned(), prepared.dir.clone());
            let _ = note.say(&WaitingMount { source, mountpoint, pid: std::process::id(), why });
        }
        if std::mem::replace(&mut last, reason.clone()) != reason {
            warn();
        }
        tokio::time::sleep(MOUNT_RETRY_INTERVAL).await;
    }
}

/// Whether a retry may succeed. `is_retry` is set for a restarted mount, or after an earlier attempt has failed. The
/// broker may then be starting, and not know its topics yet.
fn is_transient(error: &anyhow::Error, is_retry: bool) -> bool {
    let is_transient_log_error = |error: &LogError| match error {
        LogError::Unreachable { .. } | LogError::NotAppended { .. } => true,
        // A certificate may also not be valid yet, and a broken connection can look like a refusal.
        LogError::NoTopic { .. } | LogError::Refused { .. } => is_retry,
        _ => false,
    };
    match error.downcast_ref::<ConnectError>() {
        // Someone else's password guesses can throttle a valid login.
        Some(ConnectError::NoServer { .. } | ConnectError::Left { .. } | ConnectError::SlowDown { .. }) => true,
        // After an outage, the first server may reply before the others have been upgraded.
        Some(ConnectError::OldServers { .. }) => is_retry,
        Some(ConnectError::Log(error)) => is_transient_log_error(error),
        _ => {
            error.downcast_ref::<LogError>().is_some_and(is_transient_log_error)
                || matches!(error.downcast_ref::<FsError>(), Some(FsError::Call(CallError::TimedOut { .. })))
        }
    }
}

/// Logs in and opens the remote directory to mount.
async fn open(prepared: &PreparedMount, options: &MountOptions) -> anyhow::Result<Fs> {
    let (config, source, login) = (&prepared.config, &prepared.source, prepared.login.clone());
    let client_config = tokio::task::spawn_blocking(move || login.connect()).await??;
    let client = Client::connect_with_state(client_config, prepared.journals.clone())
        .await
        .map_err(kfs_client::kafka::root_cause)?;
    if prepared.login.journal.is_none()
        && let Err(error) = replay_before_mount(&client, prepared.recovery_login()).await
    {
        client.close().await;
        return Err(error);
    }
    let unmountable = || format!("cannot mount {} of the remote tree", source.path.display());
    let journal = prepared.recovery_login().journal;
    let (client, path) = match kfs_routing::enter(&client, Path::new(&source.path), journal.as_ref()).await {
        Ok(entered) => entered,
        Err(error) => {
            client.close().await;
            return Err(error).with_context(unmountable);
        }
    };
    if let Some(at) = &prepared.at
        && let Err(error) = pin(&client, at).await
    {
        kfs_routing::close(&client).await;
        return Err(error);
    }
    client.content().set_bwlimit(options.bwlimit.bytes_per_second());
    let fs_config = FsConfig {
        cache_bytes: usize::try_from(config.mount.cache).unwrap_or(usize::MAX),
        close_timeout: config.mount.timeout,
        merge_from: (!options.is_read_only() && !client.content().has_bwlimit()).then(Default::default),
        tier: disk_cache_config(config).map(|cache| DiskCache::start(&cache)).transpose()?.map(Arc::new),
        ..owners::config(options, client.owner_ids())
    };
    let fs_config =
        if client.namespace().is_share() { kfs_routing::share_config(&fs_config, &client) } else { fs_config };
    // `hard` applies only after mounting. The mount command itself must time out.
    let wait_limit = client.patience().bounded(client.timeout());
    match Fs::open_root(client.clone(), fs_config, &path, &wait_limit).await {
        Ok(fs) => Ok(fs),
        Err(error) => {
            kfs_routing::close(&client).await;
            Err(error).with_context(unmountable)
        }
    }
}

/// Makes the client show the tree at a past moment.
async fn pin(client: &Client, at: &Moment) -> anyhow::Result<()> {
    // A mount that restarts must show the same tree.
    let mark = at.clone().fixed().for_client(client).resolve(&Session(client.clone())).await?;
    anyhow::ensure!(
        mark.id != MarkId::LEGACY,
        "a version from before the upgrade cannot be mounted; use `kfs get --at`"
    );
    kfs_sys::logs::say(format_args!("kfs-mount: showing version {}", describe(&mark)));
    client.requests().pin(mark);
    Ok(())
}

/// Opens the file beside the journals that replaces the daemon's stderr.
fn log_file(prepared: &PreparedMount) -> Option<File> {
    open_log(prepared.journals.as_ref()?)
}

/// Opens `mount.log` in `dir`, and empties it if it exceeds 1 MiB. It contains file names, so only the user may read
/// it.
fn open_log(dir: &Path) -> Option<File> {
    const MAX_BYTES: u64 = 1 << 20;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).ok()?;
    // Append mode, because other mounts write to the same file.
    let log = std::fs::OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join("mount.log")).ok()?;
    if log.metadata().is_ok_and(|meta| meta.len() > MAX_BYTES) {
        log.set_len(0).ok()?;
    }
    Some(log)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn help_explains_every_mount_option() {
        let help = Args::command().render_long_help().to_string();
        let first_column = help.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
        let explained: Vec<&str> =
            first_column.flat_map(|names| names.split(", ")).filter_map(|name| name.split('=').next()).collect();
        for option in kfs_sys::options::KNOWN.split(", ") {
            assert!(explained.contains(&option.trim_end_matches('=')), "--help does not explain {option}");
        }
    }

    #[test]
    fn the_log_is_private_and_truncated_when_large() {
        let above = tempfile::tempdir().expect("a temporary directory");
        let dir = above.path().join("state/kfs");
        let mut one = open_log(&dir).expect("opens");
        let mode = |path: &Path| std::fs::metadata(path).expect("is there").permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&dir.join("mount.log"))), (0o700, 0o600));
        one.write_all(&vec![b'x'; (1 << 20) + 1]).expect("writes");
        let other = open_log(&dir).expect("opens");
        // Both handles append, even after one of them truncated the file.
        for (mut log, line) in [(&other, "1\n"), (&one, "2\n"), (&other, "3\n")] {
            log.write_all(line.as_bytes()).expect("writes");
        }
        assert_eq!(std::fs::read_to_string(dir.join("mount.log")).expect("reads"), "1\n2\n3\n");
    }

    #[test]
    fn transient_errors_are_retried_in_the_background() {
        let late = FsError::Call(CallError::TimedOut { waited: MOUNT_RETRY_INTERVAL });
        let late = Err::<(), _>(late).context("cannot mount / of the remote tree").expect_err("an error");
        assert!(is_transient(&late, false));
        let no_topic = || LogError::NoTopic { topic: "kfs.requests".to_owned(), partitions: 16 };
        let of_new_broker = anyhow::Error::from(ConnectError::Log(no_topic()));
        assert!(is_transient(&of_new_broker, true));
        let old_servers = anyhow::Error::from(ConnectError::OldServers { needed: 8 });
        assert!(is_transient(&old_servers, true) && !is_transient(&old_servers, false));
        assert!(!is_transient(&of_new_broker, false), "the prefix may be misspelt");
        let refused = LogError::Refused { tried: "let us in".to_owned(), reason: "broken off".to_owned() };
        let refused = anyhow::Error::from(ConnectError::Log(refused));
        assert!(is_transient(&refused, true) && !is_transient(&refused, false));
        let user = proto::message::UserName::new("anna").expect("a name");
        assert!(!is_transient(&ConnectError::WrongLogin { user }.into(), true));
    }
}
