//! Logs a command in: through its mount or running sync where that lends its login, or else by itself.

use super::{Location, Origin, has_connection_flags, has_login};
use futures_util::future::LocalBoxFuture;
use kfs_base::escape::{quoted, shown};
use kfs_client::connect::{Access, Login, SavedLogin, load_config, load_config_offline, overlap};
use kfs_client::lending;
use kfs_config::Config;
use kfs_engines::error::{self, Context, Error, Result, bail, ensure};
use kfs_engines::remote::{Remote, Tree};
use kfs_sys::control::{self, ControlError};
use kfs_sys::mountinfo::{self, MountEntry};
use kfs_sys::options::Source;
use kfs_sys::socket::Channel;
use proto::login::DeviceCredential;
use std::time::Duration;

/// The rest of a login.
pub struct Connecting {
    pub remote: LocalBoxFuture<'static, Result<Remote>>,
    /// Completes if the command has lost its only way to the server.
    pub lost: LocalBoxFuture<'static, Error>,
}

impl Location {
    /// Does the blocking part of the login, including a password prompt, and returns the rest.
    pub fn connect(&self) -> Result<Connecting> {
        match &self.origin {
            Some(Origin::Mount(mount)) => self.connect_through(mount).map_err(|error| self.explain_entrance(error)),
            Some(Origin::Folder { dir, .. }) => {
                // A running sync exits if a change removes its root.
                let Some(channel) = (!self.intent.is_change()).then(|| kfs_sync::status::borrow(dir)).flatten() else {
                    return log_in(self.config()?);
                };
                let dir = dir.clone();
                self.borrow(channel, move || kfs_sync::status::borrow(&dir))
            }
            None => match self.mount_instead_of_login()? {
                Some(mount) => self.connect_through(&mount),
                None => log_in(self.config()?),
            },
        }
    }

    /// For a user without a login, the writable mount of the working directory or the home directory. A home on kfs
    /// hides the login that it was mounted with.
    fn mount_instead_of_login(&self) -> Result<Option<MountEntry>> {
        if has_login(self.config()?) || has_connection_flags(&self.access) {
            return Ok(None);
        }
        let dirs = std::env::current_dir().into_iter().chain(std::env::home_dir());
        let is_usable = |mount: &MountEntry| mount.is_kfs() && !mount.is_read_only();
        Ok(dirs.filter_map(|dir| mountinfo::holding(&dir)).find(is_usable))
    }

    /// Whether the user's own login names another user or cluster than `home`.
    pub(super) fn has_other_login(&self, home: &Tree) -> bool {
        let Ok(own) = load_config_offline(&self.access.options()) else { return false };
        let device = own.credential.as_deref().and_then(|file| DeviceCredential::read(file).ok());
        let Some(brokers) = own.brokers.or_else(|| device.as_ref()?.brokers.clone()) else { return false };
        let user = own.user.or_else(|| Some(device?.user.clone()));
        let used = home.session.client().status();
        user.is_some_and(|user| user != used.user) || own.prefix != used.prefix || !overlap(&brokers, &used.brokers)
    }

    /// Connects with the user's own login, without a prompt.
    pub(super) async fn connect_own(&self) -> Result<Remote> {
        let connect = async {
            let own = load_config_offline(&self.access.options())?;
            ensure!(own.credential.is_some() || own.password_file.is_some(), "it needs a password");
            let start = move || error::ok(lending::borrow_or_connect(Login::from_config(&own)?)?);
            error::ok(Remote::connect(tokio::task::spawn_blocking(start).await??).await?)
        };
        let advice = "run the command in the mount or synced folder, or start a remote path with kfs:///";
        let failure = "nothing was changed: cannot check whether your own login has that path too";
        connect.await.context(failure).map_err(|error| error.with_advice(advice))
    }

    fn connect_through(&self, mount: &MountEntry) -> Result<Connecting> {
        let connection = control::connect_within(mount, self.timeout()).context("cannot use the mount's login")?;
        let dir = mount.mountpoint.clone();
        if !self.allows_past_mount && connection.hello().options.contains_key("at") {
            bail!("the mount on {} shows an earlier state; add --at WHEN, or give a remote path", shown(&dir));
        }
        if !connection.hello().is_this_release() {
            let why = format!("runs another release of kfs until you run `kfs-mount --replace {}`", quoted(&dir));
            return log_in_as_user_of(mount, &self.access, &why);
        }
        let is_change = self.intent.is_change();
        match connection.into_loan(is_change) {
            Ok(channel) => self.borrow(channel, move || control::connect_for(&dir).ok()?.into_loan(is_change).ok()),
            Err(ControlError::Refused { .. }) => log_in_as_user_of(mount, &self.access, "belongs to root"),
            Err(error) => Err(error).context("cannot use the mount's login; pass --brokers and --user"),
        }
    }

    /// How long the command waits for a mount, whose own setting it does not know yet.
    pub(super) fn timeout(&self) -> Duration {
        self.access.timeout.unwrap_or(kfs_config::DEFAULT_TIMEOUT)
    }

    fn borrow(
        &self,
        channel: Channel,
        again: impl Fn() -> Option<Channel> + Send + Sync + 'static,
    ) -> Result<Connecting> {
        let (start, lost) = lending::borrow_from(channel, again, self.access.timeout)?;
        let remote = Box::pin(async { Ok(Remote::connect(start).await?) });
        Ok(Connecting { remote, lost: Box::pin(async { lost.await.into() }) })
    }
}

fn log_in(config: &Config) -> Result<Connecting> {
    let start = lending::borrow_or_connect(Login::from_config(config)?)?;
    let remote = Box::pin(async { Ok(Remote::connect(start).await?) });
    Ok(Connecting { remote, lost: Box::pin(std::future::pending()) })
}

/// Uses the saved login of the mount's user. `why` completes "the mount on DIR" with the reason why it lends none.
fn log_in_as_user_of(mount: &MountEntry, flags: &Access, why: &str) -> Result<Connecting> {
    let user = control::connect_to(mount)?.user()?;
    let brokers = Source::parse(&mount.source)?.brokers;
    let Some(saved) = SavedLogin::access_for(&user.name, &user.prefix, &brokers)? else {
        bail!(
            "the mount on {} {why}, so this command needs a login of your own; run `kfs login {} --prefix {}`",
            shown(&mount.mountpoint),
            quoted(format!("{}@{}", user.name, brokers.join(","))),
            quoted(&user.prefix)
        );
    };
    log_in(&load_config(&Access { timeout: flags.timeout, ..saved }.options())?)
}
