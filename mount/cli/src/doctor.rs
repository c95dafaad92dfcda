//! `kfs doctor`: checks what a mount needs, and names a fix for each problem.

use super::account::attempt::{Attempt, Settings};
use indicatif::BinaryBytes;
use kfs_base::escape::{quoted, shown};
use kfs_base::print::report::Report;
use kfs_client::connect::{Access, Login, load_config, user_of};
use kfs_client::{Client, ConnectError, JournalConfig, Secret};
use kfs_config::{Config, Options};
use kfs_daemon::program::journal_dir;
use kfs_engines::error::Result;
use kfs_kafka::admin::doctor;
use kfs_kafka::settings::acl;
use kfs_sys::attach;
use proto::log::LogError;
use std::path::Path;

const FIX_CONFIG: &str = "correct the configuration file or the command line";
const FIX_RELEASE: &str = "run the same release of kfs here and on the servers";
const FIX_SERVER: &str = "check the prefix, and have the operator run `kfs-server doctor`";
const FIX_CREDENTIAL: &str = "give --user with --password-file, or --credential; `kfs-server user list` shows whether the user is disabled, \
     and otherwise `kfs-server user passwd` issues new ones";

#[derive(clap::Args)]
pub(super) struct DoctorArgs {
    #[command(flatten)]
    access: Access,
    /// Print the findings as JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &DoctorArgs) -> Result<()> {
    let mut report = Report::default();
    let fix = "install fuse3 and make /dev/fuse accessible; a container needs --device /dev/fuse";
    if report.require("fuse", attach::check_fuse(), fix).is_some() {
        // Only a warning, because some installations of fusermount3 open the device as another user.
        match rustix::fs::access("/dev/fuse", rustix::fs::Access::READ_OK | rustix::fs::Access::WRITE_OK) {
            Ok(()) => report.ok("fuse", "FUSE is available"),
            Err(_) => report.warning(
                "fuse",
                "you may not open /dev/fuse",
                "if mounting fails, have root run `chmod 666 /dev/fuse`",
            ),
        }
    }
    if let Some((config, password)) = settings(&args.access, &mut report) {
        config.report_exposed_files(&mut report);
        disks(&config, &mut report);
        cluster(&config, password, &mut report);
    }
    synced_folders(&mut report);
    Ok(report.finish(args.json)?)
}

/// Without connection flags, a login that has just failed takes precedence. Also returns its invitation's password.
fn settings(access: &Access, report: &mut Report) -> Option<(Config, Option<String>)> {
    let is_bare = Access { timeout: None, ..access.clone() }.options() == Options::default();
    let Some(failed) = is_bare.then(|| Attempt::last_failed(access.timeout)).flatten() else {
        return Some((report.require("config", load_config(&access.options()), FIX_CONFIG)?, None));
    };
    report.warning(
        "config",
        "examining the `kfs login` that has just failed",
        "to examine a saved login, add --user NAME",
    );
    let Settings { config, invitation, .. } = report.require("config", failed, FIX_CONFIG)?;
    let password = invitation.and_then(|invitation| invitation.password).filter(|_| config.password_file.is_none());
    Some((config, password))
}

fn synced_folders(report: &mut Report) {
    for (dir, status) in super::sync::folders::reports() {
        let (name, fix) = (shown(&dir), format!("see `kfs status {}`", quoted(&dir)));
        match status {
            Ok(status) if !status.questions.is_empty() => {
                for question in status.questions {
                    report.warning("sync", format!("{name} has a question about {}", question.summary()), &fix);
                }
            }
            Ok(status) if status.problem.is_some() || status.errors.count > 0 || status.held_deletions > 0 => {
                report.warning("sync", format!("{name} is not up to date"), fix);
            }
            Ok(_) => report.ok("sync", format!("{name} has no questions or errors")),
            Err(error) => report.warning("sync", format!("{error:#}"), fix),
        }
    }
}

fn disks(config: &Config, report: &mut Report) {
    let size = kfs_daemon::program::journal::size(&config.mount, journal_dir().as_deref());
    match journal_dir().map(|dir| JournalConfig::new(dir, size)) {
        _ if size == 0 => report.skip("disk", "the journal is disabled"),
        Some(journal) => disk(&journal.dir, "XDG_STATE_HOME", journal.leaves_bytes, journal.max_bytes, report),
        None => report.problem("disk", "the journal has no directory", "set XDG_STATE_HOME or HOME"),
    }
    if let Some(dir) = &config.mount.cache_dir {
        disk(dir, "cache_dir", 0, config.mount.cache_dir_size, report);
    }
}

/// `option` moves the directory. kfs stores up to `max_bytes` there and leaves `reserve_bytes` free.
fn disk(dir: &Path, option: &str, reserve_bytes: u64, max_bytes: u64, report: &mut Report) {
    // The first mount creates the directory.
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir).join(".");
    let stat =
        rustix::fs::access(&existing, rustix::fs::Access::WRITE_OK).and_then(|()| rustix::fs::statvfs(&existing));
    let stat = stat.map_err(|error| format!("cannot write to {}: {error}", dir.display()));
    let Some(stat) = report.require("disk", stat, &format!("set {option} to a writable directory")) else { return };
    let free_bytes = stat.f_bavail.saturating_mul(stat.f_frsize);
    let free = format!("{} has {} free", dir.display(), BinaryBytes(free_bytes));
    let fix = format!("free space on that disk, or set {option} to another one");
    match free_bytes.saturating_sub(reserve_bytes) {
        0 => report.problem("disk", format!("{free}, too little for kfs to use it"), fix),
        usable if usable < max_bytes => {
            report.warning("disk", format!("{free}, and kfs may store {} there", BinaryBytes(max_bytes)), fix);
        }
        _ => report.ok("disk", free),
    }
}

fn cluster(config: &Config, password: Option<String>, report: &mut Report) {
    let read_login = || match &password {
        Some(password) => Login::with_secret(config, user_of(config)?, Secret::Password(password.clone().into())),
        None => Login::from_config(config),
    };
    // A credential can name the brokers. A prompt waits until Kafka works.
    let login = (config.credential.is_some() || config.password_file.is_some()).then(read_login);
    let kafka = match &login {
        Some(Ok(login)) => Ok(login.kafka.clone()),
        _ => config.kafka_settings().map(|kafka| kafka.with_client_name("kfs-cli")),
    };
    let kafka = report.require("config", kafka, "run `kfs login` with your invitation, or give --brokers");
    let kafka_works = kafka.is_some_and(|kafka| doctor::examine(&kafka, acl::Role::Client, report));
    let login = login.or_else(|| kafka_works.then(read_login));
    let Some(login) =
        login.and_then(|login| report.require("credential", login, FIX_CREDENTIAL)).filter(|_| kafka_works)
    else {
        return report.skip("server", "fix the problems above first");
    };
    let user = login.user.clone();
    let Some(result) = report.require("server", log_in(login), FIX_SERVER) else { return };
    match result {
        Err(error) if !is_rejection(&error) => {
            let fix = match error {
                ConnectError::Log(LogError::Unreachable { .. }) => doctor::FIX_BROKERS,
                ConnectError::OldServers { .. } | ConnectError::OldClient => FIX_RELEASE,
                _ => FIX_SERVER,
            };
            report.problem("server", format!("{error:#}"), fix);
            report.skip("credential", "needs a server");
        }
        result => {
            report.ok("server", "the active server replies");
            if let Some(shares) = report.require("credential", result, FIX_CREDENTIAL) {
                report.ok("credential", format!("logged in as {user}"));
                for suspension in shares.iter().filter_map(kfs_client::suspension) {
                    report.warning("shares", suspension, "see `kfs shares`");
                }
            }
        }
    }
}

/// Returns the user's shares.
fn log_in(login: Login) -> std::io::Result<Result<Vec<proto::message::ShareInfo>, ConnectError>> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let config = login.connect();
    Ok(runtime.block_on(async {
        let client = Client::connect_with_state(config?, journal_dir()).await?;
        let shares = client.account().shares().await.unwrap_or_default();
        client.close().await;
        Ok(shares)
    }))
}

fn is_rejection(error: &ConnectError) -> bool {
    use ConnectError::{Keys, SlowDown, WrongLogin};
    matches!(error, WrongLogin { .. } | SlowDown { .. } | Keys { .. })
}
