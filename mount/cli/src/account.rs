//! `kfs login`, `logout`, `passwd` and `devices`.

pub(super) mod attempt;
mod login;

use super::connection::with_connection;
use kfs_base::escape::quoted;
use kfs_base::{consent, outln};
use kfs_client::connect::{Access, Login, SavedLogin, load_config};
use kfs_client::{AccountError, Client, Secret, try_login, unheld_journals};
use kfs_config::{Config, Options};
use kfs_daemon::program::journal_dir;
use kfs_engines::error::{Cause, Context, Error, Kind, Result, bail, ensure};
use proto::login::DeviceCredential;
use server::cli::devices::DeviceArgs;
use std::path::{Path, PathBuf};

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Register this device, so that commands and mounts need no password or connection flags.
    Login(login::Args),
    /// Revoke this device and delete its saved login. Mounts that use it lose access.
    Logout {
        #[command(flatten)]
        access: Access,
        /// Delete the saved login even if the device cannot be revoked now.
        #[arg(long)]
        force: bool,
        /// Confirm that a mount from `kfs autostart` loses its login.
        #[arg(short, long)]
        yes: bool,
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

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Login(args) => login::run(&args),
        Command::Logout { access, force, yes } => logout(&access.options(), force, yes),
        Command::Passwd { access, new_password_file } => passwd(&access.options(), new_password_file.as_deref()),
        Command::Devices { access, args } => devices(&access.options(), &args),
    }
}

fn logout(options: &Options, force: bool, has_yes: bool) -> Result<()> {
    let (saved, config) = SavedLogin::find(options)?.context("not logged in")?;
    for dir in super::autostart::boot_mounts(&saved, &config) {
        let dir = quoted(dir);
        let effect = format!("the mount on {dir} uses this login, and would fail now and at boot");
        let remedy = format!("run `sudo kfs autostart mount {dir} --remove` first, or add --yes");
        consent::require(has_yes, &effect, &remedy).context("you are still logged in")?;
    }
    let revoked = Login::from_config(&config).map_err(Error::from).and_then(|login| {
        let device = device_of(&login).context("the saved login has no device")?;
        with_client(login, async |client| {
            if let Some(dir) = journal_dir().filter(|dir| unheld_journals(dir).is_ok_and(|left| !left.is_empty())) {
                kfs_base::errln!("kfs: unsent changes stay in {}; to send them, log in and mount again", dir.display());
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
            kfs_base::errln!("kfs: the server rejects this device; confirm with `kfs devices` that it is revoked");
        }
        Some(error) if force => {
            kfs_base::errln!("kfs: the device was not revoked: {error:#}; use `kfs devices revoke`")
        }
        Some(error) => bail!("cannot revoke this device: {error:#}; --force deletes the saved login anyway"),
        None => {}
    }
    saved.remove()?;
    Ok(outln!("logged out {} at {}", saved.user, saved.brokers)?)
}

fn passwd(options: &Options, new_file: Option<&Path>) -> Result<()> {
    let login = Login::from_config(&without_credential(load_config(options)?)?)?;
    ensure!(
        new_file.is_some() || std::io::IsTerminal::is_terminal(&std::io::stdin()),
        "no new password: stdin is not a terminal; use --new-password-file"
    );
    let new = server::cli::read_password("kfs", new_file, &format!("New password for {}", login.user))?;
    change_password(login, &new)
}

fn change_password(login: Login, new: &[u8]) -> Result<()> {
    let user = login.user.clone();
    let new = std::str::from_utf8(new).context("the new password is not valid UTF-8")?;
    with_client(login, async |client| {
        client.account().change_password(new).await.context("cannot change the password")
    })?;
    Ok(outln!("changed the password of {user}; devices stay logged in")?)
}

fn devices(options: &Options, args: &DeviceArgs) -> Result<()> {
    let login = Login::from_config(&load_config(options)?)?;
    let (current, user) = (device_of(&login), login.user.clone());
    with_client(login, async |client| {
        let devices = client.account().devices().await.context("cannot list the devices")?;
        let Some(name) = &args.device else { return Ok(args.print(&devices, current.as_deref())?) };
        // A device that revokes itself must fetch its recorded actions first, while it still has access.
        let own_actions = if args.device == current { Some(client.account().device_actions(name).await) } else { None };
        // Revoke even an unknown name, because that waits for a revocation that an interrupted command has started.
        revoke(client, name, args.device == current).await.with_context(|| format!("cannot revoke {name:?}"))?;
        let actions = match own_actions {
            Some(actions) => actions,
            None => client.account().device_actions(name).await,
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
        Ok(DeviceArgs::print_actions(&user, actions.map_err(Into::into))?)
    })
}

async fn revoke(client: &Client, device: &str, is_own: bool) -> Result<(), AccountError> {
    client
        .account()
        .revoke_device(device)
        .await
        .or_else(|error| if is_own && error.is_revoked() { Ok(()) } else { Err(error) })
}

fn with_client(login: Login, work: impl AsyncFnOnce(&Client) -> Result<()>) -> Result<()> {
    let config = login.connect()?;
    with_connection(
        async { Ok(Client::connect_with_state(config, journal_dir()).await.map_err(kfs_client::kafka::root_cause)?) },
        work,
        Client::close,
    )
}

/// Removes the device credential from `config` for a password login, but keeps the credential's user and brokers.
fn without_credential(mut config: Config) -> Result<Config> {
    if let Some(file) = config.credential.take().filter(|_| config.user.is_none() || config.brokers.is_none()) {
        let credential = DeviceCredential::read(&file)?;
        config.user.get_or_insert(credential.user);
        config.brokers = config.brokers.or(credential.brokers);
    }
    Ok(config)
}

fn is_rejected(error: &Error) -> bool {
    error.kind() == Kind::Login(Cause::WrongLogin)
}

/// Whether the server refuses a credential that is still registered.
fn is_declined(config: &Config) -> bool {
    let probe = || -> Result<bool> {
        let config = Login::from_config(config)?.connect()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(try_login(&config, config.timeout))?.is_none())
    };
    probe().unwrap_or(false)
}

fn device_of(login: &Login) -> Option<String> {
    match &login.secret {
        Secret::Device(credential) => Some(credential.device.clone()),
        _ => None,
    }
}
