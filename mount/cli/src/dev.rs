//! `kfs dev`: an embedded broker, a server and a mount in one process, for evaluation. No other module of this crate
//! runs a server.
//!
//! * Files and keys persist in the data directory. The broker's log is in memory, so each start begins a new epoch.
//! * The first start adds a user with the caller's name and a guest, each with a device credential. A later start adds
//!   them again if the process was killed before its first checkpoint.
//! * On exit, the mount drains and detaches, and then the server writes a checkpoint. If the server fails first, for
//!   example on a disk error, the command reports that and exits.

mod data;
mod shell;

use data::DataDir;
use kfs_client::{Client, ClientConfig, JournalConfig, Secret};
use kfs_daemon::mounted::{MountExit, MountServices, Mounted};
use kfs_daemon::program::owners;
use kfs_engines::error::{self, Context, Error, Result, bail, ensure, message};
use kfs_fs::{Fs, FsConfig};
use kfs_kafka::embedded::EmbeddedBroker;
use kfs_kafka::{KafkaLog, KafkaSettings};
use kfs_routing::Volumes;
use kfs_sys::attach::{self, AttachError};
use kfs_sys::options::{MountOptions, UMOUNT_TIMEOUT_DEFAULT};
use kfs_sys::signals::Signals;
use kfs_sys::supervisor::Supervisor;
use proto::log::Log;
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::UserName;
use server::admin::Admin;
use server::admin::users::UserSpec;
use server::{Server, ServerConfig};
use shell::Shell;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// The topics' prefix on the embedded broker, which `kfs` and `kfs-mount` take when none is given.
const PREFIX: &str = "kfs";
/// All components are local, so a longer wait means a failure.
const TIMEOUT: Duration = Duration::from_secs(30);
const JOURNAL_BYTES: u64 = 256 << 20;

#[derive(clap::Args)]
pub struct DevArgs {
    /// The mountpoint: an empty directory, created if missing.
    #[arg(default_value = "kfs-dev")]
    dir: PathBuf,
    /// The directory for files and keys [default: $XDG_DATA_HOME/kfs/dev].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Ignored. Scripts for 0.1 pass it.
    #[arg(long = "share-dirs", hide = true)]
    _share_dirs: bool,
}

/// Runs until Ctrl-C, SIGTERM or an unmount. Call it before any thread exists.
pub fn run(args: DevArgs) -> Result<()> {
    let dir = std::path::absolute(&args.dir)?;
    let data_dir = data::resolve_dir(args.data)?;
    let (real, real_data_dir) = (resolve_symlinks(&dir), resolve_symlinks(&data_dir));
    // Checked before either directory is created.
    ensure!(
        !real_data_dir.starts_with(&real) && !real.starts_with(&real_data_dir),
        "the mountpoint {} and the data directory {} must not contain each other",
        dir.display(),
        data_dir.display()
    );
    let data = DataDir::open(data_dir)?;
    let options = MountOptions::default();
    let dir = prepare(&dir, &options)?;
    if !data.server().join("server.toml").exists() {
        server::storage::data::init(&data.server(), &data.recovery_key()).map_err(Error::wrap)?;
    }
    let mut supervisor = Supervisor::fork()?;
    kfs_sys::logs::start(None);

    let broker = EmbeddedBroker::start_long_polling(PREFIX)?;
    let brokers = broker.bootstrap_servers().to_owned();
    let server = Server::start(ServerConfig::embedded(data.server()), connect(&brokers)?).map_err(Error::wrap)?;
    server.ready().map_err(Error::wrap)?;
    let (failure_sender, server_failed) = tokio::sync::oneshot::channel();
    let waiter = server.waiter();
    std::thread::Builder::new().name("kfs-watch".into()).spawn(move || failure_sender.send(waiter.failed()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let mut signals = Signals::listen().context("cannot listen for signals")?;
        let opening = async {
            let [credential, guest] = ensure_users(&data, connect(&brokers)?).await?;
            let shell = Shell {
                data: &data,
                dir: &dir,
                brokers: &brokers,
                user: credential.user.clone(),
                guest: guest.user.clone(),
            };
            shell.write_files()?;
            let fs = open(&data, &brokers, credential, &options).await?;
            let journals = fs.client().recovery().journal_config().cloned();
            error::ok((shell, Volumes::start(fs, journals).await))
        };
        // After a crash, this waits until the leases of earlier mounts have expired.
        let (shell, volumes) = tokio::select! {
            opened = opening => opened?,
            _ = signals.next() => return Ok(MountExit::Drained),
        };
        let source = OsString::from(shell.source());
        let host = volumes.host(kfs_client::state_dir());
        let services = MountServices { volumes, notify: None, takeover: Default::default(), host };
        let mounted = Mounted::start(services, &source, &dir, &options, UMOUNT_TIMEOUT_DEFAULT, &mut supervisor)?;
        // A closed stdout must not stop the mount.
        let _ = kfs_base::outln!("{}", shell.greeting(std::io::stdout().is_terminal()));
        let report = |line: &str| kfs_sys::logs::say(format_args!("kfs dev: {line}"));
        let server_lost = async {
            if let Ok(error) = server_failed.await {
                report(&format!("the server stopped: {error}"));
            }
        };
        error::ok(mounted.run_until_stopped(&mut signals, &mut supervisor, server_lost, report).await)
    });
    // Pending FUSE calls can no longer complete, so do not wait for them.
    runtime.shutdown_background();
    let stopped = server.stop();
    if let MountExit::Unsent(left) = ended? {
        for unsent in &left {
            kfs_sys::logs::say(format_args!("kfs dev: {unsent}"));
        }
        bail!("stopped with unsent changes; the journal is in {}", data.journal().display());
    }
    stopped.map_err(Error::wrap)
}

/// Resolves the symlinks in the part of `path` that exists.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let real = |there: &Path| Some(there.canonicalize().ok()?.join(path.strip_prefix(there).ok()?));
    path.ancestors().find_map(real).unwrap_or_else(|| path.to_owned())
}

/// Creates the mountpoint if it is missing, and checks that it is usable.
fn prepare(dir: &Path, options: &MountOptions) -> Result<PathBuf> {
    match std::fs::symlink_metadata(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
        }
        // `preflight` reports other problems, and accepts a dead kfs mount.
        _ => {}
    }
    attach::preflight(dir, options).map_err(|error| match error {
        AttachError::NotEmpty(dir) => {
            message!("{} is not empty; choose an empty or new directory", dir.display())
        }
        error => error.into(),
    })
}

fn connect(brokers: &str) -> Result<Arc<dyn Log>> {
    Ok(Arc::new(KafkaLog::connect(KafkaSettings::new(brokers, PREFIX))?))
}

/// `$USER` if it is a valid kfs user name, or else `dev`.
fn user_name() -> UserName {
    let own = std::env::var("USER").ok().and_then(|name| UserName::new(&name).ok());
    own.unwrap_or_else(|| UserName::new("dev").expect("a constant and a valid name"))
}

/// Adds the caller's user and the guest if they are missing, and returns their credentials.
async fn ensure_users(data: &DataDir, log: Arc<dyn Log>) -> Result<[DeviceCredential; 2]> {
    let own = ensure_credential(&data.credential(), user_name().as_str())?;
    let guest = ensure_credential(&data.guest_credential(), if own.user == "guest" { "guest2" } else { "guest" })?;
    let identity = server::storage::data::Identity::read(&data.server(), None).map_err(Error::wrap)?;
    let epoch = server::storage::data::epoch(&data.server()).map_err(Error::wrap)?;
    let mut admin = Admin::connect(&identity, epoch, log, TIMEOUT).await.map_err(Error::wrap)?;
    let (known, mut missing) = (admin.user_list().await.map_err(Error::wrap)?, Vec::new());
    let (uid, gid) = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    for device in [&own, &guest].into_iter().filter(|device| known.iter().all(|user| user.name.as_str() != device.user))
    {
        // The password is never used, because these users log in with device credentials.
        let password = Zeroizing::new(DeviceSecret::random().as_password().to_vec());
        missing.push(UserSpec {
            name: UserName::new(&device.user).map_err(Error::wrap)?,
            uid,
            gid,
            password,
            device: Some(device.clone()),
        });
    }
    if !missing.is_empty() {
        admin.user_add(&missing).await.map_err(Error::wrap)?;
    }
    Ok([own, guest])
}

fn ensure_credential(file: &Path, user: &str) -> Result<DeviceCredential> {
    if !file.exists() {
        DeviceCredential {
            user: user.to_owned(),
            device: "dev".to_owned(),
            secret: DeviceSecret::random(),
            brokers: None,
        }
        .write(file)?;
    }
    let credential = DeviceCredential::read(file)?;
    UserName::new(&credential.user)
        .map_err(Error::wrap)
        .with_context(|| format!("{} has no valid user name", file.display()))?;
    Ok(credential)
}

async fn open(data: &DataDir, brokers: &str, credential: DeviceCredential, options: &MountOptions) -> Result<Fs> {
    let config = ClientConfig {
        log: connect(brokers)?,
        brokers: brokers.to_owned(),
        prefix: PREFIX.to_owned(),
        user: UserName::new(&credential.user).map_err(Error::wrap)?,
        secret: Secret::Device(credential),
        timeout: TIMEOUT,
        hard: false,
        journal: Some(JournalConfig::new(data.journal(), JOURNAL_BYTES)),
        clock: proto::clock::Clock::default(),
    };
    let client = Client::connect(config).await?;
    let merge_from = (!options.is_read_only()).then(Default::default);
    let fs_config = FsConfig { merge_from, ..owners::config(options, client.owner_ids()) };
    let wait_limit = client.patience();
    Fs::open_root(client, fs_config, Path::new("/"), &wait_limit).await.map_err(Error::wrap)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_mountpoint_and_data_directory_are_rejected() {
        let above = tempfile::tempdir().expect("a temporary directory");
        let at = |name: &str| above.path().join(name);
        std::fs::create_dir(at("real")).expect("makes");
        std::os::unix::fs::symlink("real", at("link")).expect("makes");
        for (dir, data) in [("x", "x/data"), ("x/dir", "x"), ("x", "x"), ("real", "link/data")] {
            let refused = run(DevArgs { dir: at(dir), data: Some(at(data)), _share_dirs: false })
                .expect_err("refused")
                .to_string();
            assert!(refused.contains("must not contain each other"), "{refused}");
        }
        assert!(!at("x").exists() && std::fs::read_dir(at("real")).expect("reads").next().is_none());
    }
}
