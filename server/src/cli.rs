//! The command line of `kfs-server`: reads flags and configuration, and hands over to the library.
//!
//! Exit codes: 0 done, 1 failed with a reason on stderr, 2 wrong usage. Secrets come
//! from a terminal or a file, never from an argument, and are never logged.

mod accounts;
mod backup;
mod check;
mod compact;
pub mod devices;
mod doctor;
mod history;
mod invite;
mod layout;
mod log;
pub mod manuals;
mod quota;
mod rekey;
mod remove;
mod renewals;
mod restore_points;
mod secret_files;
mod serve;
mod servers;
mod shares;
mod topic_guard;
mod topics;
pub mod trace;
mod usage;
mod user_status;

use crate::admin::users::UserSpec;
use crate::admin::{self, Admin, AdminError, account_list};
use crate::services::metrics::{CountMessages, ServerMetrics};
use crate::storage::data;
use crate::storage::data::{DataError, Identity};
use crate::storage::disk::Disk;
use crate::storage::s3::Location;
use crate::{NewLog, Server, ServerConfig};
use accounts::Accounts;
use anyhow::{Context, bail, ensure};
use clap::{Args, CommandFactory, Parser, Subcommand};
use kfs_base::print::PrintError;
use kfs_base::{errln, outln, text};
use kfs_config::{Config, Options, Properties, ServerOptions, check_brokers, check_prefix, parse_duration};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::keys::KeyPair;
use proto::log::{Layout, Log, LogError};
use proto::login::{DeviceCredential, DeviceSecret, MAX_PASSWORD_BYTES};
use proto::message::UserName;
use proto::{Epoch, ServerId};
use std::ffi::OsString;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing_subscriber::prelude::*;
use zeroize::Zeroizing;

/// The shortest new password that a prompt accepts.
const MIN_TYPED_PASSWORD_CHARS: usize = 8;

/// The kfs storage server. It serves clients through Apache Kafka.
#[derive(Parser)]
#[command(name = "kfs-server", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a data directory for a new cluster, or for another server of an existing cluster.
    Init {
        /// The data directory; it must be empty or new.
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Write the recovery private key to this file. Move it offline: it can decrypt every user's content.
        #[arg(long, value_name = "FILE", default_value = "kfs-recovery.key", conflicts_with = "join")]
        recovery: PathBuf,
        /// How many Kafka partitions the new cluster uses: `standard` (177) or `small` (12). It cannot change later.
        #[arg(long, default_value_t, conflicts_with = "join")]
        layout: Layout,
        /// Join the cluster of this data directory, or of a copy of its cluster.key, recovery.pub and server.toml.
        #[arg(long, value_name = "DIR")]
        join: Option<PathBuf>,
        /// The cluster key, if it is not in the directory to join.
        #[arg(long, value_name = "FILE", requires = "join")]
        key_file: Option<PathBuf>,
        #[command(flatten)]
        storage: backup::Storage,
    },
    /// Serve until SIGTERM or Ctrl-C. SIGHUP is ignored.
    Run(serve::Args),
    /// Add, change, remove and list users, through a running server.
    #[command(subcommand)]
    User(User),
    /// List, transfer and delete shared folders, through a running server.
    #[command(subcommand)]
    Share(shares::Command),
    /// Show each server's role, lag and last checkpoint, and the cluster's sessions, locks and quota reservations.
    Status {
        /// Print JSON, with details for each partition.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// List the connected users, with each session's device, version, locks and traffic of the last five minutes.
    Sessions(usage::SessionArgs),
    /// Back up the running cluster to a directory, and verify the copy.
    Backup(backup::BackupArgs),
    /// Create a data directory from a backup or a restore point. Later changes and revocations are undone.
    Restore(backup::RestoreArgs),
    /// Continue from one server's state after Kafka lost records, or after restoring a backup.
    ///
    /// Changes that this server lacks are discarded. Afterwards, run `bootstrap` on every other server.
    Epoch {
        /// The data directory of the server with the newest state; it must not be running.
        #[arg(long, value_name = "DIR")]
        from: PathBuf,
        /// Proceed even if the log looks intact or a server had newer data. Needed to restore onto used topics.
        #[arg(long)]
        anyway: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Replace the cluster key, as after a leaked backup. Stop all servers first; clients can keep running.
    ///
    /// Run it on one server and start that. On every other server, run it with --join, and then `bootstrap`. Passwords
    /// and devices keep working, so have them renewed too. If the command is interrupted, run it again.
    Rekey(rekey::Args),
    /// Replace this data directory's state with a copy from a running server.
    ///
    /// Use it for a server that is new (`init --join`), damaged, or too far behind to catch up from the log. Intact
    /// local content is kept, so running it again resumes an interrupted transfer.
    Bootstrap {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Remove a retired server from the cluster, so that the log can be trimmed.
    ///
    /// A running server registers itself again. A server that returns later needs `bootstrap`.
    Deregister {
        /// The server's id, as shown by `status`.
        #[arg(value_parser = servers::server_id)]
        server: ServerId,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Verify a stopped server's data directory; exit with 1 if it is damaged.
    Check(check::Args),
    /// Return the unused space in a stopped server's databases to the filesystem.
    Compact(check::Directory),
    /// Show which topics are missing, create them, or print the commands that do.
    Topics(topics::Args),
    /// Check the keys, disk space, Kafka, ACLs, topic settings and servers. Exits with 1 on a problem.
    Doctor {
        /// Print the findings as JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Inspect the request log.
    #[command(subcommand)]
    Log(log::LogCommand),
}

#[derive(Subcommand)]
enum User {
    /// Add a user with an empty tree.
    Add {
        /// The user's name.
        name: String,
        /// The owner that root mounts show for files created by unprivileged mounts
        /// [default: the local account of the same name, else your uid].
        #[arg(long)]
        uid: Option<u32>,
        /// The group of those files [default: chosen like --uid].
        #[arg(long)]
        gid: Option<u32>,
        /// Limit the user's content, such as 100G. `user quota` changes it later [default: none].
        #[arg(long, value_name = "SIZE", value_parser = quota::bytes)]
        quota: Option<quota::Limit>,
        /// Also write a device credential, for logins without a password.
        #[arg(long, value_name = "FILE")]
        credential: Option<PathBuf>,
        /// Write an invitation for `kfs login FILE`. It has the user's first password, by default a random one.
        #[arg(long, value_name = "FILE")]
        invite: Option<PathBuf>,
        /// The clients' brokers and Kafka settings for the invitation, as a configuration file or Java properties.
        #[arg(long, value_name = "FILE", requires = "invite")]
        client_config: Option<PathBuf>,
        #[command(flatten)]
        record: Record,
        #[command(flatten)]
        password: Password,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Write an invitation for an existing user. It has the Kafka settings, but no kfs password.
    Invite(invite::Args),
    /// Reset a user's password with the recovery key.
    ///
    /// This ends the user's sessions and revokes all device credentials. Unsent changes stay in each mount's journal
    /// for the next mount. Other users must share their folders with the user again.
    Passwd {
        /// The user's name.
        name: String,
        /// The recovery private key that `init` wrote.
        #[arg(long, value_name = "FILE")]
        recovery: PathBuf,
        #[command(flatten)]
        choice: renewals::Choice,
        /// Also write a new device credential, for logins without a password.
        #[arg(long, value_name = "FILE")]
        credential: Option<PathBuf>,
        #[command(flatten)]
        password: Password,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Remove a user. The user's files become permanently unreadable, except for shares that have members.
    ///
    /// To lock a user out and keep the files, use `disable`.
    Remove {
        /// The user's name.
        name: String,
        /// Do not ask for confirmation. Required without a terminal.
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// End a user's sessions and refuse new logins. Nothing is deleted.
    ///
    /// Members keep their access to the user's shares. Unsent changes stay in each mount's journal.
    Disable(user_status::UserArgs),
    /// Let a disabled user log in again, with the same password and devices.
    Enable(user_status::UserArgs),
    /// List a user's devices, or revoke one.
    Devices {
        /// The user's name.
        name: String,
        #[command(flatten)]
        args: devices::DeviceArgs,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show or set a user's quota.
    ///
    /// Lowering a quota deletes nothing. Earlier versions of files do not count.
    Quota {
        /// The user's name.
        name: String,
        /// Bytes of content, such as 500M or 10G; `none` for no limit.
        #[arg(long, value_name = "SIZE", value_parser = quota::bytes)]
        bytes: Option<quota::Limit>,
        /// Files, directories and symlinks together; `none` for no limit.
        #[arg(long, value_name = "N", value_parser = quota::inodes)]
        inodes: Option<quota::Limit>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show or set the limit and the protection of a user's history.
    ///
    /// Both also cover the shares that the user owns. Lowering the limit thins history at once, after a question on a
    /// terminal.
    History(history::HistoryArgs),
    /// List all users with their files, history, snapshots, quota and last use, the largest first.
    List(usage::ListArgs),
    /// Add users from a file of `name:password` lines. One invalid line rejects the whole file.
    Import {
        /// The list of users, or `-` for standard input.
        file: PathBuf,
        /// The uid for all imported users; see `user add`.
        #[arg(long)]
        uid: Option<u32>,
        /// The gid for all imported users; see `user add`.
        #[arg(long)]
        gid: Option<u32>,
        #[command(flatten)]
        record: Record,
        #[command(flatten)]
        cluster: Cluster,
    },
}

#[derive(Args)]
struct Record {
    /// Record the new keys' fingerprints beside this recovery key too, and not only in the data directory.
    #[arg(long, value_name = "FILE")]
    recovery: Option<PathBuf>,
}

impl Record {
    fn apply(&self, admin: &mut Admin) -> anyhow::Result<()> {
        let Some(file) = &self.recovery else { return Ok(()) };
        admin.keep_fingerprints_beside(file);
        admin.expect_recovery(&KeyPair::read_recovery(file)?)
    }
}

#[derive(Args)]
struct Password {
    /// Read the password from this file's first line, `-` for standard input. Default: prompt.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// Where the cluster is, for every command but `init`.
#[derive(Args)]
struct Cluster {
    /// Kafka, as HOST:PORT[,HOST:PORT...]. [env: KFS_BROKERS]
    #[arg(long, help_heading = "Connection", value_parser = checked(check_brokers))]
    brokers: Option<String>,
    /// The data directory.
    #[arg(long, help_heading = "Connection", value_name = "DIR")]
    data: Option<PathBuf>,
    /// Read this file instead of /etc/kfs/config.toml and ~/.config/kfs/config.toml.
    #[arg(long, help_heading = "Connection", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The topics are named PREFIX.requests and so on. Default: kfs.
    #[arg(long, help_heading = "Connection", value_parser = checked(check_prefix))]
    prefix: Option<String>,
    /// The cluster key, if it is not in the data directory.
    #[arg(long, help_heading = "Connection", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// How long to wait for Kafka and for a server, such as 30s or 2m.
    #[arg(long, help_heading = "Connection", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

/// Adapts a validation function to a clap value parser.
fn checked<E: std::fmt::Display>(
    check: fn(&str) -> Result<(), E>,
) -> impl Fn(&str) -> Result<String, String> + Clone + Send + Sync {
    move |text| check(text).map(|()| text.to_owned()).map_err(|e| e.to_string())
}

/// Runs `kfs-server` with these arguments, the program's name first. Ends the
/// process by itself on wrong usage and after `--help`.
pub fn main(args: Vec<OsString>) -> ExitCode {
    if let Some(code) = manuals::generate_if_requested(&args, &[Cli::command]) {
        return code;
    }
    // SAFETY: every command loads its configuration before it starts a thread that calls a C library.
    unsafe { kfs_config::ticket_cache::enable() };
    let cli = Cli::parse_from(args);
    let level = if matches!(cli.command, Command::Run(_)) { "info" } else { "warn" };
    let filter = tracing_subscriber::EnvFilter::try_from_env("KFS_LOG").unwrap_or_else(|_| level.into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        // If stderr is a file on a full disk, drop the log line instead of panicking.
        .log_internal_errors(false)
        .finish()
        .with(CountMessages)
        .init();
    match run(cli.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if matches!(error.downcast_ref(), Some(PrintError::Closed)) => ExitCode::SUCCESS,
        Err(error) => {
            kfs_base::errln!("kfs-server: {error:#}");
            backup::failure_status(&error)
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Init { data, recovery, layout, join: None, storage, .. } => {
            init(&data, &recovery, layout, storage.location().as_ref())
        }
        Command::Init { data, join: Some(from), key_file, storage, .. } => {
            servers::join(&data, &from, key_file.as_deref(), storage.location().as_ref())
        }
        Command::Backup(args) => backup::backup(&args),
        Command::Restore(args) => backup::restore(&args),
        Command::Run(args) => serve::run(args),
        Command::Sessions(args) => usage::list_sessions(&args),
        Command::Compact(args) => compact::run(&args),
        Command::Check(args) => check::run(&args),
        Command::Topics(args) => topics::run(args),
        Command::Doctor { json, cluster } => doctor::run(json, &cluster),
        Command::User(user) => users(user),
        Command::Share(command) => shares::run(command),
        Command::Log(command) => log::run(command),
        Command::Epoch { from, anyway, cluster } => servers::epoch(from, anyway, cluster),
        Command::Rekey(args) => rekey::run(&args),
        Command::Bootstrap { cluster } => servers::bootstrap(&cluster),
        Command::Status { json, cluster } => servers::status(json, &cluster),
        Command::Deregister { server, cluster } => servers::deregister(server, &cluster),
    }
}

fn init(data: &Path, recovery: &Path, layout: Layout, objects: Option<&Location>) -> anyhow::Result<()> {
    secret_files::check_recovery_key(recovery, data)?;
    data::init_with_objects(data, recovery, layout, objects)?;
    Ok(outln!("initialised {}; move {} offline, because it can decrypt all files", data.display(), recovery.display())?)
}

/// A command's settings, merged from flags, configuration files and the environment.
struct Setting {
    kafka: KafkaSettings,
    data: PathBuf,
    key_file: Option<PathBuf>,
    metrics_address: Option<SocketAddr>,
    /// The metrics endpoint, which only `kfs-server run` opens.
    metrics: Option<Arc<ServerMetrics>>,
    disk: Disk,
}

impl Cluster {
    fn config(&self) -> anyhow::Result<Config> {
        let options = Options {
            config: self.config.clone(),
            brokers: self.brokers.clone(),
            prefix: self.prefix.clone(),
            kafka: Properties::default(),
            server: ServerOptions { data: self.data.clone(), key_file: self.key_file.clone(), metrics: None },
            ..Options::default()
        };
        Ok(Config::load(&options)?)
    }

    fn kafka(&self, config: &Config) -> anyhow::Result<KafkaSettings> {
        let mut kafka = config.kafka_settings()?.with_client_name("kfs-admin");
        if let Some(timeout) = self.timeout {
            kafka.timeout = timeout;
        }
        Ok(kafka)
    }

    fn setting(&self) -> anyhow::Result<Setting> {
        let config = self.config()?;
        let kafka = self.kafka(&config)?;
        let metrics_address = config.server.metrics;
        let Some(data) = config.server.data else {
            bail!("no data directory is given; set one with --data DIR, or `data` in [server] of the configuration");
        };
        // Each command reports an unreadable data directory itself, after it has checked its arguments.
        let identity = Identity::read(&data, config.server.key_file.as_deref());
        let kafka = kafka.with_layout(identity.map(|identity| identity.cluster_key.layout()).unwrap_or_default());
        Ok(Setting {
            kafka,
            data,
            key_file: config.server.key_file,
            metrics_address,
            metrics: None,
            disk: Disk::default(),
        })
    }
}

fn start(setting: &Setting, on_new_log: NewLog, machine_version: u32) -> anyhow::Result<Server> {
    // Read the data directory before connecting, so that local errors are reported at once.
    let identity = Identity::read(&setting.data, setting.key_file.as_deref())?;
    let kafka = setting.kafka.clone().with_client_name(&format!("kfs-server-{:.8}", identity.server.to_string()));
    topics::ensure(&kafka)?;
    let log = KafkaLog::connect(kafka.clone())?;
    let embedded = log.is_embedded();
    if !embedded {
        topic_guard::admit(setting, &identity, &log)?;
        // The monitor would outlive a server that only starts an epoch.
        if on_new_log == NewLog::Refuse {
            topic_guard::monitor(kafka.clone())?;
        }
    }
    let mut config = ServerConfig::new(&setting.data);
    config.key_file = setting.key_file.clone();
    config.disk = setting.disk.clone();
    config.on_new_log = on_new_log;
    config.supports = machine_version;
    config.volatile = embedded;
    config.append_time = !embedded;
    let log: Arc<dyn Log> = Arc::new(log);
    let server = Server::start(config, log.clone())?;
    if let Some(metrics) = &setting.metrics {
        metrics.attach(server.probe(), &log, kafka)?;
    }
    Ok(server)
}

fn users(user: User) -> anyhow::Result<()> {
    match user {
        User::Add { name, uid, gid, quota, credential, invite, client_config, record, password, cluster } => {
            let setting = cluster.setting()?;
            let name = UserName::new(&name)?;
            let accounts = Accounts::of([name.as_str()].into_iter(), uid, gid);
            let (uid, gid) = accounts.owner(&name);
            let invitation = invite.as_ref().map(|_| invite::tested(&name, &setting.kafka, client_config.as_deref()));
            let invitation = invitation.transpose()?;
            let password = match password.password_file.as_deref() {
                None if invite.is_some() => invite::random_password(),
                file => read_password("kfs-server", file, &format!("New password for {name}"))?,
            };
            let device = credential.as_ref().map(|_| new_device(&name, &setting.kafka.brokers));
            let spec = UserSpec { name: name.clone(), uid, gid, password, device };
            connected(&setting, async |mut admin| {
                record.apply(&mut admin)?;
                // Write the files first, so that a secret that cannot be saved is never registered.
                if let (Some(file), Some(invitation)) = (&invite, invitation) {
                    let password =
                        String::from_utf8(spec.password.to_vec()).ok().context("the password is not UTF-8")?;
                    invitation.with_password(password).write(file)?;
                }
                if let (Some(file), Some(device)) = (&credential, &spec.device) {
                    device.write(file).inspect_err(|_| drop(invite.as_ref().map(std::fs::remove_file)))?;
                }
                let added = admin.user_add(std::slice::from_ref(&spec)).await;
                remove_if_rejected(added, &[("device credential", &credential), ("invitation", &invite)])?;
                accounts::warn_of_similar_names(&mut admin, [name.as_str()]).await;
                Ok(())
            })?;
            if quota.is_some() {
                quota::set(&name, quota, None, &setting)
                    .with_context(|| format!("{name} was added, but may have no quota; set it with `user quota`"))?;
            }
            match invite {
                Some(file) => outln!("added the user {name}; send the invitation {} privately", file.display())?,
                None => outln!("added the user {name}")?,
            }
            Ok(())
        }
        User::Invite(args) => invite::run(&args),
        User::Passwd { name, recovery: key_file, choice, credential, password, cluster } => {
            let setting = cluster.setting()?;
            let name = UserName::new(&name)?;
            let recovery = KeyPair::read_recovery(&key_file)?;
            let password =
                read_password("kfs-server", password.password_file.as_deref(), &format!("New password for {name}"))?;
            let device = credential.as_ref().map(|_| new_device(&name, &setting.kafka.brokers));
            let received = renewals::choose(&setting, &name, &choice, &recovery, &key_file)?;
            connected(&setting, async |mut admin| {
                admin.keep_fingerprints_beside(&key_file);
                if let (Some(file), Some(device)) = (&credential, &device) {
                    device.write(file)?;
                }
                let pair = admin.user_passwd(&name, &password, &recovery).await.inspect_err(|_| {
                    // The credential was not sent, even if the password change still takes effect.
                    let _ = credential.as_ref().map(std::fs::remove_file);
                })?;
                renewals::renew(&mut admin, &received, &pair, &recovery).await;
                user_status::warn_of_lost_shares(&mut admin, &name).await;
                let Some(device) = &device else { return Ok(()) };
                let added = remove_if_rejected(
                    admin.device_add(&name, device, &pair).await,
                    &[("device credential", &credential)],
                );
                added.map_err(|error| {
                    error.context(
                        "the password was changed and earlier credentials were revoked, but the new credential was \
                         not confirmed",
                    )
                })
            })?;
            Ok(outln!("changed the password of {name}, and revoked the earlier devices")?)
        }
        User::Remove { name, yes, cluster } => remove::run(&name, yes, &cluster),
        User::Devices { name, args, cluster } => devices::run(&name, &args, &cluster),
        User::Disable(args) => user_status::disable(&args),
        User::Enable(args) => user_status::enable(&args),
        User::List(args) => usage::list_users(&args),
        User::Quota { name, bytes, inodes, cluster } => quota::run(&name, bytes, inodes, &cluster.setting()?),
        User::History(args) => history::run(&args),
        User::Import { file, uid, gid, record, cluster } => {
            let text = text::open_or_stdin(&file)
                .and_then(|input| text::read(input, account_list::MAX_BYTES))
                .with_context(|| format!("cannot read {}", file.display()))?;
            account_list::warnings(&text).for_each(|warning| errln!("kfs-server: {warning}"));
            let names = account_list::rows(&text).map(|row| row.name);
            let accounts = Accounts::of(names, uid, gid);
            let owner = |name: &UserName| accounts.owner(name);
            let name = file.display().to_string();
            let setting = cluster.setting()?;
            let added = connected(&setting, async |mut admin| {
                record.apply(&mut admin)?;
                let added = admin.user_import(&name, &text, owner).await?;
                accounts::warn_of_similar_names(&mut admin, account_list::rows(&text).map(|row| row.name)).await;
                Ok(added)
            })?;
            outln!("added {added} users")?;
            Ok(())
        }
    }
}

/// Runs a command with a connection to the active server.
fn connected<T>(setting: &Setting, command: impl AsyncFnOnce(Admin) -> anyhow::Result<T>) -> anyhow::Result<T> {
    connected_by(setting, Arc::new(KafkaLog::connect(setting.kafka.clone())?), command)
}

fn connected_by<T>(
    setting: &Setting,
    log: Arc<KafkaLog>,
    command: impl AsyncFnOnce(Admin) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let identity = Identity::read(&setting.data, setting.key_file.as_deref())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let epoch = epoch_of(setting, &identity, log.as_ref()).await?;
        let mut admin = Admin::connect(&identity, epoch, log.clone(), setting.kafka.timeout).await?;
        admin.keep_fingerprints_beside(&setting.data.join("recovery.pub"));
        command(admin).await
    });
    result.map_err(|error| runtime.block_on(rekey::explain_silence(error, setting, &identity, log.as_ref())))
}

/// Finds the cluster's epoch. The log comes first, so that a copy of the keys is enough; the data directory's `epoch`
/// file is the fallback. Retries, because a starting server may be about to write both.
async fn epoch_of(setting: &Setting, identity: &Identity, log: &KafkaLog) -> anyhow::Result<Epoch> {
    const POLL_INTERVAL: Duration = Duration::from_millis(200);
    let deadline = Instant::now() + setting.kafka.timeout;
    loop {
        match admin::epoch_of(&identity.cluster_key, log).await {
            // A starting server may be about to create the topics.
            Err(LogError::NoTopic { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            known => {
                if let Some(epoch) = known? {
                    return Ok(epoch);
                }
            }
        }
        match data::epoch(&setting.data) {
            Err(DataError::NoEpoch { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            known => return Ok(known?),
        }
    }
}

/// Deletes the files with new secrets if their registration failed. If the result is unknown the files stay, because
/// they may be the only way to decrypt the user's files.
fn remove_if_rejected(done: Result<(), AdminError>, files: &[(&str, &Option<PathBuf>)]) -> anyhow::Result<()> {
    let Err(error) = done else { return Ok(()) };
    let is_unknown = matches!(error, AdminError::NoServer { change: true, .. });
    let mut error = anyhow::Error::from(error);
    for (what, file) in files.iter().filter_map(|(what, file)| Some((what, file.as_ref()?))) {
        if is_unknown {
            error = error.context(format!("the {what} stays in {}, in case the change takes effect", file.display()));
        } else {
            let _ = std::fs::remove_file(file);
        }
    }
    Err(error)
}

fn new_device(name: &UserName, brokers: &str) -> DeviceCredential {
    // A random name avoids collisions between a user's devices. The credential file records the name.
    let id: [u8; 4] = proto::seal::random();
    let device = format!("device-{:08x}", u32::from_le_bytes(id));
    DeviceCredential {
        user: name.as_str().to_owned(),
        device,
        secret: DeviceSecret::random(),
        brokers: Some(brokers.to_owned()),
    }
}

/// A new password from a file's first line, or asked for twice on the terminal. Only a typed one has a minimum length.
pub fn read_password(program: &str, file: Option<&Path>, prompt: &str) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    let password = match file {
        Some(file) => {
            let line = text::open_or_stdin(file).and_then(text::read_password_line);
            text::password_of(&line.with_context(|| format!("cannot read the password from {}", file.display()))?)
        }
        None => {
            let ask = |prompt: &str| rpassword::prompt_password(prompt).map(Zeroizing::new);
            let first = ask(&format!("{prompt}: "))
                .context("cannot ask for the password; give it with --password-file FILE, or - for standard input")?;
            ensure_long_enough(&first)?;
            ensure!(*first == *ask("Again: ")?, "the two passwords differ");
            Zeroizing::new(first.as_bytes().to_vec())
        }
    };
    ensure!(!password.is_empty(), "the password is empty");
    ensure!(password.len() <= MAX_PASSWORD_BYTES, "a password has at most {MAX_PASSWORD_BYTES} bytes");
    if let Some(warning) = text::password_warning(&password) {
        errln!("{program}: the password {warning}");
    }
    Ok(password)
}

fn ensure_long_enough(typed: &str) -> anyhow::Result<()> {
    ensure!(
        typed.chars().count() >= MIN_TYPED_PASSWORD_CHARS,
        "the password is too short; choose one of at least {MIN_TYPED_PASSWORD_CHARS} characters"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typed_password_needs_eight_characters() {
        for short in ["", "1234567", "äöüäöüä"] {
            let error = ensure_long_enough(short).expect_err("is too short").to_string();
            assert!(error.contains("at least 8 characters"), "{error}");
        }
        ensure_long_enough("12345678").expect("is long enough");
    }

    #[test]
    fn a_password_from_a_file_may_be_short() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "abc\n").expect("is written");
        let password = read_password("kfs-server", Some(file.path()), "unused").expect("is accepted");
        assert_eq!(password.as_slice(), b"abc");
    }
}
