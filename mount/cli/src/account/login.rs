//! `kfs login`. It tests Kafka before it asks for a password, and saves no login until the server has the device.

use super::attempt::{Attempt, Settings};
use super::{change_password, device_of, is_rejected, with_client};
use kfs_base::escape::{quoted, shown};
use kfs_base::{errln, outln};
use kfs_client::connect::{Access, Login, SavedLogin, user_of};
use kfs_client::{Client, Secret};
use kfs_config::{Config, Options, exposes_secret, is_world_readable, kafka_table};
use kfs_engines::error::{Cause, Context, Error, Kind, Result, bail, ensure};
use kfs_kafka::admin::doctor;
use kfs_sys::options::Source;
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{AccountRefusal, Device, UserName};
use std::io::{IsTerminal, stdin};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use zeroize::Zeroizing;

/// How long the server may be silent before the user is told.
const QUIET_WAIT: Duration = Duration::from_secs(3);
const PASSWORD_PROMPTS: usize = 3;
/// How many machines with one host name can log in at the same time.
const NAMES_TRIED: usize = 64;

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    access: Access,
    /// An invitation from your administrator, or else your user name and a Kafka broker.
    #[arg(value_name = "FILE|[USER@]HOST:PORT", conflicts_with = "brokers")]
    address: Option<PathBuf>,
    /// This device's name in `kfs devices` [default: the host name].
    #[arg(long, value_name = "NAME", value_parser = device_name)]
    device: Option<String>,
    /// The cluster has moved to this address: update the saved login and the folders that use it.
    #[arg(long)]
    moved: bool,
}

pub fn run(args: &Args) -> Result<()> {
    let (flags, file) = with_address(args.access.options(), args.address.as_deref())?;
    let attempt = Attempt::new(&flags, file)?;
    attempt.record();
    let Settings { options, config, invitation } = attempt.settings(&flags)?;
    let user = user_of(&config)?;
    let exposed = config.files.iter().map(PathBuf::as_path).filter(|file| exposes_secret(file));
    for file in exposed.chain(file.filter(|file| is_world_readable(file))) {
        errln!("kfs: warning: other users can read the secrets in {}; run `chmod o-r {}`", shown(file), quoted(file));
    }
    test_kafka(&config).map_err(|error| match error.kind() {
        Kind::Login(Cause::LoginRefused) if invitation.is_some() => {
            error.context("the invitation's Kafka settings do not work; ask your administrator for a new invitation")
        }
        _ => error,
    })?;
    let (saved, valid) = await_server(&config, || {
        let saved = SavedLogin::prepare(&options, &config, user.as_str(), args.moved).context("cannot log in")?;
        valid_device(&config, &saved.credential()).map(|valid| (saved, valid))
    })?;
    if let Some((old, new)) = valid.as_ref().zip(args.device.as_ref()) {
        ensure!(old == new, "this device is already logged in as {old:?}; run `kfs logout` first");
    }
    let finish = |device: &str| {
        saved.save_with_settings(&config, invitation.as_ref().map(|given| kafka_table(&given.kafka)).as_deref())?;
        Attempt::forget();
        if invitation.is_some() && !saved.is_default() {
            errln!(
                "kfs: warning: commands will not use this login, because your settings name another cluster or user; \
                 remove `brokers`, `prefix`, `user` and `credential` from {:?} and the KFS_ variables",
                config.files
            );
        }
        Ok(outln!("logged in as {user} at {}; this device is {}", saved.brokers, device.escape_debug())?)
    };
    let log_in = |login: Login| {
        let login = Login { kafka: saved.with_broker_cache(login.kafka), ..login };
        let work = async |client: &Client| match &valid {
            Some(device) => finish(device),
            None => finish(&register(client, &saved, &user, args.device.clone()).await?),
        };
        await_server(&config, || with_client(login, work))
    };
    let first_password = invitation.as_ref().and_then(|given| given.password.clone());
    if let Some((password, file)) = first_password.zip(file).filter(|_| flags.password_file.is_none())
        && (valid.is_none() || stdin().is_terminal())
    {
        let login = Login::with_secret(&config, user.clone(), Secret::Password(Zeroizing::new(password)))?;
        match log_in(login.clone()) {
            Ok(()) => return replace_first_password(login, file),
            Err(error) if !is_rejected(&error) => return Err(error),
            Err(_) if valid.is_none() => errln!(
                "kfs: the invitation's first password no longer works; use your own, or if you have never chosen one, \
                 ask your administrator"
            ),
            Err(_) => {}
        }
    }
    match &valid {
        // A password that is given is always checked.
        Some(device) if config.password_file.is_none() => finish(device),
        _ => log_in(Login::from_config(&config)?),
    }
}

/// Adds an address to the flags, or returns the invitation. What parses as an address is one.
fn with_address(mut options: Options, given: Option<&Path>) -> Result<(Options, Option<&Path>)> {
    let Some(given) = given else { return Ok((options, None)) };
    let (source, text) = (Source::parse(given.as_os_str()), given.to_string_lossy());
    if source.is_err() && (given.exists() || !text.contains([':', '@'])) {
        let has_flags = options.user.is_some() || options.prefix.is_some() || options.config.is_some();
        ensure!(!has_flags || !given.exists(), "an invitation has all settings; omit --user, --prefix and --config");
        ensure!(given.exists(), "{} does not exist; give an invitation file, or [USER@]HOST:PORT", shown(given));
        return Ok((options, Some(given)));
    }
    let source = source?;
    ensure!(!text.contains('/'), "a login has no path; write [USER@]HOST:PORT");
    ensure!(source.user.is_none() || options.user.is_none(), "the user is given twice; omit --user");
    (options.user, options.brokers) = (source.user.or(options.user.take()), Some(source.brokers.join(",")));
    Ok((options, None))
}

fn test_kafka(config: &Config) -> Result<()> {
    let mut kafka = config.kafka_settings()?.with_client_name("kfs-cli");
    if let Some(saved) = SavedLogin::nearest(config) {
        kafka = saved.with_broker_cache(kafka);
    }
    Ok(doctor::test_connection(&kafka, &|notice| errln!("kfs: {notice}"))?)
}

/// Runs `work`, and says what it waits for if that takes long.
fn await_server<T>(config: &Config, work: impl FnOnce() -> T) -> T {
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            if ended.recv_timeout(QUIET_WAIT) == Err(RecvTimeoutError::Timeout) {
                errln!(
                    "kfs: waiting up to {} s for a kfs-server with the prefix {:?}",
                    config.mount.timeout.as_secs(),
                    config.prefix
                );
            }
        });
        let _running = running;
        work()
    })
}

/// Returns the new device's name.
async fn register(client: &Client, saved: &SavedLogin, user: &UserName, name: Option<String>) -> Result<String> {
    let devices = client.account().devices().await?;
    let is_free = |name: &String| devices.iter().all(|device| device.name != *name);
    let names = match name {
        Some(name) if is_free(&name) => vec![name],
        Some(name) => bail!("{user} already has a device {name}; revoke it, or choose another name"),
        None => default_names().filter(is_free).take(NAMES_TRIED).collect(),
    };
    for device in names {
        let brokers = Some(saved.brokers.clone());
        let credential = DeviceCredential { user: user.to_string(), device, secret: DeviceSecret::random(), brokers };
        // If an invalid credential cannot be removed, the write reports it.
        let _ = std::fs::remove_file(saved.credential());
        // Write the credential before registering it, so that the next `kfs login` finds it after an interruption.
        credential.write(&saved.credential())?;
        match client.account().add_device(&credential).await {
            // Another machine has just taken the name.
            Err(error) if error.refusal() == Some(AccountRefusal::NameTaken) => {}
            added => return added.map(|()| credential.device.clone()).context("cannot register this device"),
        }
    }
    bail!("cannot register this device, because its name is in use; give another one with --device")
}

fn replace_first_password(login: Login, invitation: &Path) -> Result<()> {
    let advice = format!("run `kfs login {}` on a terminal to choose your own", quoted(invitation));
    if !stdin().is_terminal() {
        errln!("kfs: the invitation's password stays valid, so keep the file private; {advice}");
        return Ok(());
    }
    errln!("kfs: choose a password; it replaces the one in the invitation");
    let Secret::Password(first) = &login.secret else { unreachable!("an invitation has no device") };
    for _ in 0..PASSWORD_PROMPTS {
        match server::cli::read_password("kfs", None, &format!("New password for {}", login.user)).map_err(Error::from)
        {
            Ok(new) if *new == first.as_bytes() => errln!("kfs: that is the invitation's password; choose another"),
            Ok(new) => {
                let unsure =
                    || format!("you are logged in, but the invitation's password may still be valid; {advice}");
                return change_password(login, &new).with_context(unsure);
            }
            // Ctrl-C, or the end of the input.
            Err(error) if error.kind().is_local() => break,
            Err(error) => errln!("kfs: {error:#}"),
        }
    }
    bail!("you are logged in, but the invitation's password is still valid; {advice}")
}

/// The name of the device in `file`, if the server accepts it.
fn valid_device(config: &Config, file: &Path) -> Result<Option<String>> {
    let Ok(login) = Login::from_config(&Config { credential: Some(file.to_owned()), ..config.clone() }) else {
        return Ok(None);
    };
    let device = device_of(&login);
    match with_client(login, async |_| Ok(())) {
        Err(error) if is_rejected(&error) => Ok(None),
        result => result.map(|()| device),
    }
}

fn device_name(name: &str) -> Result<String, &'static str> {
    let rule = "a device name is 1 to 64 of a-z A-Z 0-9 . _ - and does not start with - or .";
    Device::is_valid_name(name).then(|| name.to_owned()).ok_or(rule)
}

/// `HOST`, `HOST-2` and so on.
fn default_names() -> impl Iterator<Item = String> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let host = device_name(&format!("{:.60}", host.trim())).unwrap_or_else(|_| "device".to_owned());
    std::iter::once(host.clone()).chain((2..1000).map(move |number| format!("{host}-{number}")))
}
