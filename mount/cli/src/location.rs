//! Decides what a command's path arguments mean: which login to use, and which remote paths.

mod account;
mod folder_sync;
mod origin;
mod renames;
pub mod spelling;

pub use folder_sync::FolderSync;
pub use origin::Origin;

use anyhow::{Context, Result, ensure};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::{quoted, shown};
use kfs_client::connect::{Access, Login, load_config};
use kfs_client::lending;
use kfs_config::Config;
use kfs_engines::arguments::JOBS_IN_FLIGHT;
use kfs_engines::remote::{Remote, RemoteError, Tree, check_length};
use kfs_engines::report::Reporter;
use kfs_sys::socket::Channel;
use kfs_sys::{control, mountinfo};
use proto::Position;
use spelling::Intent;
use std::cell::OnceCell;
use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

pub struct Location {
    access: Access,
    origin: Option<Origin>,
    arguments: Vec<Argument>,
    /// The arguments as the user wrote them.
    given: Vec<OsString>,
    intent: Intent,
    /// Loaded once, because its file may be a pipe.
    config: OnceCell<Config>,
}

/// The rest of a login.
pub struct Connecting {
    pub tree: LocalBoxFuture<'static, Result<Tree>>,
    /// Completes if the command has lost its only way to the server.
    pub lost: LocalBoxFuture<'static, anyhow::Error>,
}

impl Connecting {
    fn own(tree: impl Future<Output = Result<Tree>> + 'static) -> Connecting {
        Connecting { tree: Box::pin(tree), lost: Box::pin(std::future::pending()) }
    }
}

struct Argument {
    remote: OsString,
    /// The same name from the remote root, in case a synced folder has never had it.
    fallback: Option<OsString>,
}

impl Location {
    /// Without connection flags, uses the mount or synced folder that holds the paths, or else the working directory.
    /// All other paths are remote.
    pub fn find(access: &Access, paths: &[OsString]) -> Result<Location> {
        paths.iter().try_for_each(|path| check_length(path))?;
        let Some(timeout) = access.timeout else { return Location::resolve(access, paths) };
        // A lookup in a stalled mount blocks its thread.
        let (access, paths) = (access.clone(), paths.to_vec());
        let (sender, resolved) = std::sync::mpsc::sync_channel::<Result<Location>>(1);
        std::thread::Builder::new()
            .spawn(move || sender.send(Location::resolve(&access, &paths)).is_ok())
            .context("cannot start a thread")?;
        resolved
            .recv_timeout(timeout)
            .ok()
            .context("timed out looking up the path; see `kfs status`, or raise --timeout")?
    }

    fn resolve(access: &Access, paths: &[OsString]) -> Result<Location> {
        let mut arguments = Vec::from_iter(paths.iter().map(|path| Argument { remote: path.clone(), fallback: None }));
        if has_connection_flags(access) {
            return Ok(Location {
                access: access.clone(),
                origin: None,
                arguments,
                given: paths.to_vec(),
                intent: Intent::Read,
                config: OnceCell::new(),
            });
        }
        let mounts = mountinfo::read().context("cannot read the mount table")?;
        let mut selected: Option<Origin> = None;
        for (path, argument) in paths.iter().map(Path::new).zip(&mut arguments) {
            ensure!(!path.as_os_str().is_empty(), "the path is empty; name a file or directory");
            let Some((origin, remote)) = Origin::of_path(&mounts, path)? else {
                ensure!(
                    path.is_absolute() || Origin::of_working_dir(&mounts)?.is_none(),
                    "{} leads out of this mount or synced folder; start a remote path with /",
                    shown(path)
                );
                continue;
            };
            ensure!(
                selected.is_none_or(|other| other.is_same(&origin)),
                "the paths are in different mounts or synced folders; run one command for each"
            );
            let is_bare = path.components().all(|part| matches!(part, Component::Normal(_)));
            let may_be_remote = is_bare && matches!(origin, Origin::Folder { .. }) && path.symlink_metadata().is_err();
            *argument = Argument { remote: remote.into(), fallback: may_be_remote.then(|| from_root(path).into()) };
            selected = Some(origin);
        }
        let origin = if selected.is_some() { selected } else { Origin::of_working_dir(&mounts)? };
        Ok(Location {
            access: access.clone(),
            origin,
            arguments,
            given: paths.to_vec(),
            intent: Intent::Read,
            config: OnceCell::new(),
        })
    }

    /// Without a path, uses the working directory where local paths apply, and else the remote root.
    pub fn find_or_default(access: &Access, path: Option<OsString>) -> Result<Location> {
        match path {
            Some(path) => Location::find(access, &[path]),
            None => Ok(Location { given: Vec::new(), ..Location::find(access, &[".".into()])? }),
        }
    }

    /// Never takes a name in a synced folder for one at the remote root.
    pub fn without_fallback(mut self) -> Location {
        self.arguments.iter_mut().for_each(|argument| argument.fallback = None);
        self
    }

    pub fn folder_sync(&self) -> FolderSync {
        FolderSync::of(self.origin.as_ref())
    }

    /// Commands act on the server, which does not know the recent changes of a folder whose sync is stopped.
    pub fn warn_if_stopped(&self, reporter: &dyn Reporter) {
        if let Some(Origin::Folder { dir, .. }) = &self.origin
            && !kfs_sync::status::is_running(dir)
        {
            reporter.notice(format!(
                "sync is not running in {}, and this command acts on the server; run `kfs sync --once` on the folder before and after it",
                shown(dir)
            ));
        }
    }

    /// Refuses a read-only mount, and makes [`Location::remote_paths`] refuse ambiguous arguments.
    pub fn writable(mut self) -> Result<Location> {
        self.intent = Intent::Change;
        if let Some(Origin::Mount(mount)) = &self.origin {
            let is_read_only = mount.options.split(',').any(|option| option == "ro");
            let dir = shown(&mount.mountpoint);
            ensure!(!is_read_only, "the mount on {dir} is read-only; run this command in a writable mount");
        }
        Ok(self)
    }

    /// Keeps the mount busy, so that a clean unmount cannot abort the command.
    pub fn hold_mount(&self) -> Option<OwnedFd> {
        let Some(Origin::Mount(mount)) = &self.origin else { return None };
        mountinfo::open_mountpoint(&mount.mountpoint).ok()
    }

    /// The configuration of the synced folder, or else of the flags.
    pub fn config(&self) -> Result<&Config> {
        if let Some(config) = self.config.get() {
            return Ok(config);
        }
        let config = load_config(&match &self.origin {
            Some(Origin::Folder { pairing, .. }) => pairing.access(&self.access).options(),
            _ => self.access.options(),
        })?;
        Ok(self.config.get_or_init(|| config))
    }

    /// Does the blocking part of the login, including a password prompt, and returns the rest.
    pub fn connect(&self) -> Result<Connecting> {
        let login = match &self.origin {
            None => log_in_with(self.config()?)?,
            Some(Origin::Folder { dir, .. }) => {
                // A running sync exits if a change removes its root.
                if let Intent::Read = self.intent
                    && let Some(channel) = kfs_sync::status::borrow(dir)
                {
                    let dir = dir.clone();
                    return borrow(channel, move || kfs_sync::status::borrow(&dir), self.access.timeout);
                }
                log_in_with(self.config()?)?
            }
            Some(Origin::Mount(mount)) => {
                let me = rustix::process::geteuid();
                if !me.is_root() && mount.user_id() != Some(me.as_raw()) {
                    return account::connect(mount, &self.access, "belongs to root");
                }
                let connection = control::connect_for(&mount.mountpoint)?;
                if !connection.hello().is_this_release() {
                    let why = format!(
                        "runs another release of kfs until you run `kfs-mount --replace {}`",
                        quoted(&mount.mountpoint)
                    );
                    return account::connect(mount, &self.access, &why);
                }
                let is_change = matches!(self.intent, Intent::Change);
                let channel = connection
                    .into_loan(is_change)
                    .context("cannot use the mount's login; pass --brokers and --user")?;
                let dir = mount.mountpoint.clone();
                return borrow(
                    channel,
                    move || control::connect_for(&dir).ok()?.into_loan(is_change).ok(),
                    self.access.timeout,
                );
            }
        };
        Ok(Connecting::own(async { Ok(Tree::clone(&*login.await?)) }))
    }

    /// One remote path for each argument.
    pub async fn remote_paths(&self, home: &Tree, reporter: &dyn Reporter) -> Result<Vec<OsString>> {
        self.check_account(home).await?;
        if has_connection_flags(&self.access) {
            spelling::check(home, &self.given, self.intent, reporter).await?;
        } else if let Intent::Change = self.intent {
            renames::check(home, self.given.iter().map(Path::new)).await?;
        }
        let choose = async |Argument { remote, fallback }: &Argument| match fallback {
            Some(other) if !has_existed(home, remote).await? && has_existed(home, other).await? => {
                reporter.notice(format!("{} does not exist; using {} instead", shown(remote), shown(other)));
                Ok(other.clone())
            }
            _ => Ok(remote.clone()),
        };
        stream::iter(&self.arguments).map(&choose).buffered(JOBS_IN_FLIGHT).try_collect().await
    }

    /// See [`spelling::explain_missing`].
    pub fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        if has_connection_flags(&self.access) { spelling::explain_missing(error, &self.given) } else { error }
    }

    /// The configuration may now lead to another cluster with a user of the same name.
    async fn check_account(&self, home: &Tree) -> Result<()> {
        if let Some(Origin::Folder { dir, pairing }) = &self.origin
            && let Some(fingerprint) = &pairing.fingerprint
        {
            ensure!(
                home.session.own_key().fingerprint() == *fingerprint,
                "{} was synced with another account or cluster; log in to that one, or restart its sync if your \
                 password was reset",
                shown(dir)
            );
        }
        Ok(())
    }
}

/// [`Location::connect`] for commands that take only remote paths.
pub fn log_in_with(config: &Config) -> Result<impl Future<Output = Result<Remote>> + use<>> {
    let start = lending::borrow_or_connect(Login::from_config(config)?)?;
    Ok(async { Ok(Remote::connect(start).await?) })
}

fn log_in(access: &Access) -> Result<impl Future<Output = Result<Remote>> + use<>> {
    log_in_with(&load_config(&access.options())?)
}

/// Whether a remote path could be mistaken for one in the working directory.
pub fn looks_local(path: &OsStr) -> bool {
    Path::new(path).is_relative()
        && mountinfo::read().is_ok_and(|mounts| matches!(Origin::of_working_dir(&mounts), Ok(Some(_))))
}

/// The absolute form of a remote path.
pub fn from_root(path: impl AsRef<Path>) -> PathBuf {
    Path::new("/").join(path).components().collect()
}

fn borrow(
    channel: Channel,
    again: impl Fn() -> Option<Channel> + Send + Sync + 'static,
    timeout: Option<Duration>,
) -> Result<Connecting> {
    let (start, lost) = lending::borrow_from(channel, again, timeout)?;
    let tree = Box::pin(async { Ok(Tree::clone(&*Remote::connect(start).await?)) });
    Ok(Connecting { tree, lost: Box::pin(async { lost.await.into() }) })
}

fn has_connection_flags(access: &Access) -> bool {
    let Access { brokers, user, password_file, credential, config, prefix, timeout: _ } = access;
    [brokers, user, prefix].into_iter().any(Option::is_some)
        || [password_file, credential, config].into_iter().any(Option::is_some)
}

/// Whether the path exists now or in history.
async fn has_existed(home: &Tree, path: &OsStr) -> Result<bool, RemoteError> {
    let entered = match home.enter(path).await {
        Err(RemoteError::NotFound { .. } | RemoteError::OutsideShares { .. }) => return Ok(false),
        entered => entered?,
    };
    // Versions from before a folder was shared stay in the user's own history.
    Ok(entered.find(path).await?.is_some()
        || has_versions(&entered, path).await?
        || entered.root != home.root && has_versions(home, path).await?)
}

async fn has_versions(tree: &Tree, path: &OsStr) -> Result<bool, RemoteError> {
    let mut from = Position::default();
    loop {
        match tree.versions(path, from).await? {
            (versions, Some(next)) if versions.is_empty() => from = next,
            (versions, _) => return Ok(!versions.is_empty()),
        }
    }
}
