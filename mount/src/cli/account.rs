//! `kfs login`, `logout`, `passwd` and `devices`.

use super::connection::with_connection;
use crate::program::journal_dir;
use anyhow::{Context, bail, ensure};
use kfs_client::connect::{Access, Login, SavedLogin, load_config, user_of};
use kfs_client::{AccountError, Client, ConnectError, Secret, try_login, unheld_journals};
use proto::config::{Config, Options};
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::Device;
use proto::outln;
use server::cli::devices::DeviceArgs;
use std::path::{Path, PathBuf};

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Register this device, so that commands and mounts need no password or connection flags.
    Login {
        #[command(flatten)]
        access: Access,
        /// Short for --user and --brokers.
        #[arg(value_name = "[USER@]HOST:PORT", conflicts_with = "brokers")]
        address: Option<String>,
        /// This device's name in `kfs devices` [default: the host name].
        #[arg(long, value_name = "NAME", value_parser = device_name)]
        device: Option<String>,
        /// The cluster has moved to this address: update the saved login and the folders that use it.
        #[arg(long)]
        moved: bool,
    },
    /// Revoke this device and delete its saved login. Mounts that use it lose access.
    Logout {
        #[command(flatten)]
        access: Access,
        /// Delete the saved login even if the device cannot be revoked now.
        #[arg(long)]
        force: bool,
    },
    /// Change your password. Devices stay logged in; mounts that use the old password lose access.
    Passwd {
        #[command(flatten)]
        access: Access,
        /// A file with the new password on its first line, or - for stdin [default: prompt].
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
    },
    /// List your devices, or revoke one.
    Devices {
        #[command(flatten)]
        access: Access,
        #[command(flatten)]
        args: DeviceArgs,
    },
}

pub(super) fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Login { access, address, device, moved } => {
            login(&with_address(access.options(), address)?, device, moved)
        }
        Command::Logout { access, force } => logout(&access.options(), force),
        Command::Passwd { access, new_password_file } => passwd(&access.options(), new_password_file.as_deref()),
        Command::Devices { access, args } => devices(&access.options(), &args),
    }
}

fn login(options: &Options, name: Option<String>, has_moved: bool) -> anyhow::Result<()> {
    // New brokers must not inherit the prefix of a saved login.
    let given = Config::load(options)?;
    let config = match given.brokers {
        Some(_) => SavedLogin::with_earlier_file(options, given)?,
        None => load_config(options)?,
    };
    let config = without_credential(config)?;
    let user = user_of(&config)?;
    let saved = SavedLogin::prepare(options, &config, user.as_str(), has_moved).context("cannot log in")?;
    let file = saved.credential();
    let valid = valid_device(&config, &file)?;
    if let Some((old, new)) = valid.as_ref().zip(name.as_ref()) {
        ensure!(old == new, "this device is already logged in as {old:?}; run `kfs logout` first");
    }
    let finish = |device: &str| {
        saved.save()?;
        Ok(outln!("logged in as {user} at {}; this device is {}", saved.brokers, device.escape_debug())?)
    };
    // A password that is given is always checked.
    if let Some(device) = valid.as_ref().filter(|_| config.password_file.is_none()) {
        return finish(device);
    }
    with_client(saved.with_broker_cache(Login::from_config(&config)?), async |client| {
        if let Some(device) = &valid {
            return finish(device);
        }
        let devices = client.devices().await?;
        let is_free = |name: &String| devices.iter().all(|device| device.name != *name);
        let device = match name {
            Some(name) if is_free(&name) => name,
            Some(name) => bail!("{user} already has a device {name}; revoke it, or choose another name"),
            None => default_names().find(is_free).context("no device name is free; give one with --device")?,
        };
        let brokers = Some(saved.brokers.clone());
        let credential = DeviceCredential { user: user.to_string(), device, secret: DeviceSecret::random(), brokers };
        // If an invalid credential cannot be removed, the write reports it.
        let _ = std::fs::remove_file(&file);
        // Write the credential before registering it, so that the next `kfs login` finds it after an interruption.
        credential.write(&file)?;
        client.add_device(&credential).await.context("cannot register this device")?;
        finish(&credential.device)
    })
}

fn logout(options: &Options, force: bool) -> anyhow::Result<()> {
    let (saved, config) = SavedLogin::find(options)?.context("not logged in")?;
    let revoked = Login::from_config(&config).and_then(|login| {
        let device = device_of(&login).context("the saved login has no device")?;
        with_client(login, async |client| {
            if let Some(dir) = journal_dir().filter(|dir| unheld_journals(dir).is_ok_and(|left| !left.is_empty())) {
                proto::errln!("kfs: unsent changes stay in {}; to send them, log in and mount again", dir.display());
            }
            Ok(revoke(client, &device, true).await?)
        })
    });
    match revoked.err() {
        Some(error) if is_rejected(&error) && !force && is_declined(&config) => bail!(
            "cannot revoke this device while its user is disabled; ask the administrator to revoke it. --force deletes \
             the saved login anyway"
        ),
        // A rejected login is not authenticated, so it does not prove an earlier revocation.
        Some(error) if is_rejected(&error) => {
            proto::errln!("kfs: the server rejects this device; confirm with `kfs devices` that it is revoked");
        }
        Some(error) if force => proto::errln!("kfs: the device was not revoked: {error:#}; use `kfs devices revoke`"),
        Some(error) => bail!("cannot revoke this device: {error:#}; --force deletes the saved login anyway"),
        None => {}
    }
    saved.remove()?;
    Ok(outln!("logged out {} at {}", saved.user, saved.brokers)?)
}

fn passwd(options: &Options, new_file: Option<&Path>) -> anyhow::Result<()> {
    let login = Login::from_config(&without_credential(load_config(options)?)?)?;
    let user = login.user.clone();
    ensure!(
        new_file.is_some() || std::io::IsTerminal::is_terminal(&std::io::stdin()),
        "no new password: stdin is not a terminal; use --new-password-file"
    );
    let new = server::cli::read_password("kfs", new_file, &format!("New password for {user}"))?;
    let new = std::str::from_utf8(&new).context("the new password is not valid UTF-8")?;
    with_client(login, async |client| client.change_password(new).await.context("cannot change the password"))?;
    Ok(outln!("changed the password of {user}; devices stay logged in, and `kfs devices` lists them")?)
}

fn devices(options: &Options, args: &DeviceArgs) -> anyhow::Result<()> {
    let login = Login::from_config(&load_config(options)?)?;
    let (current, user) = (device_of(&login), login.user.clone());
    with_client(login, async |client| {
        let devices = client.devices().await.context("cannot list the devices")?;
        let Some(name) = &args.device else { return args.print(&devices, current.as_deref()) };
        // A device that revokes itself must fetch its recorded actions first, while it still has access.
        let own_actions = if args.device == current { Some(client.device_actions(name).await) } else { None };
        // Revoke even an unknown name, because that waits for a revocation that an interrupted command has started.
        revoke(client, name, args.device == current).await.with_context(|| format!("cannot revoke {name:?}"))?;
        let actions = match own_actions {
            Some(actions) => actions,
            None => client.device_actions(name).await,
        };
        if devices.iter().any(|device| device.name == *name) {
            outln!("revoked the device {}", name.escape_debug())?;
        } else {
            ensure!(
                actions.as_ref().is_ok_and(|actions| !actions.is_empty()),
                "no device is named {name:?}; see `kfs devices`"
            );
            outln!("the device {} was already revoked", name.escape_debug())?;
        }
        DeviceArgs::print_actions(&user, actions.map_err(Into::into))
    })
}

async fn revoke(client: &Client, device: &str, is_own: bool) -> Result<(), AccountError> {
    client.revoke_device(device).await.or_else(|error| if is_own && error.is_revoked() { Ok(()) } else { Err(error) })
}

fn with_client(login: Login, work: impl AsyncFnOnce(&Client) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let config = login.connect()?;
    with_connection(
        async { Ok(Client::connect_with_state(config, journal_dir()).await.map_err(kfs_client::kafka::root_cause)?) },
        work,
        Client::close,
    )
}

/// The name of the device in `file`, if the server accepts it.
fn valid_device(config: &Config, file: &Path) -> anyhow::Result<Option<String>> {
    let Ok(login) = Login::from_config(&Config { credential: Some(file.to_owned()), ..config.clone() }) else {
        return Ok(None);
    };
    let device = device_of(&login);
    match with_client(login, async |_| Ok(())) {
        Err(error) if is_rejected(&error) => Ok(None),
        result => result.map(|()| device),
    }
}

/// Removes the device credential from `config` for a password login, but keeps the credential's user and brokers.
fn without_credential(mut config: Config) -> anyhow::Result<Config> {
    if let Some(file) = config.credential.take().filter(|_| config.user.is_none() || config.brokers.is_none()) {
        let credential = DeviceCredential::read(&file)?;
        config.user.get_or_insert(credential.user);
        config.brokers = config.brokers.or(credential.brokers);
    }
    Ok(config)
}

fn with_address(mut options: Options, address: Option<String>) -> anyhow::Result<Options> {
    let Some(address) = address else { return Ok(options) };
    let source = kfs_sys::options::Source::parse(address.as_ref())?;
    ensure!(!address.contains('/'), "a login has no path; write [USER@]HOST:PORT");
    ensure!(source.user.is_none() || options.user.is_none(), "the user is given twice; omit --user");
    (options.user, options.brokers) = (source.user.or(options.user.take()), Some(source.brokers.join(",")));
    Ok(options)
}

fn is_rejected(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ConnectError::WrongLogin { .. }))
}

/// Whether the server refuses a credential that is still registered.
fn is_declined(config: &Config) -> bool {
    let probe = || -> anyhow::Result<bool> {
        let config = Login::from_config(config)?.connect()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(try_login(&config, config.timeout))?.is_none())
    };
    probe().unwrap_or(false)
}

fn device_of(login: &Login) -> Option<String> {
    match &login.secret {
        Secret::Device(credential) => Some(credential.device.clone()),
        Secret::Password(_) => None,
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
