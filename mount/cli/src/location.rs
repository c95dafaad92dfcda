//! Decides what a command's path arguments mean: which login to use, and which remote paths.
//!
//! A path that leads into a mount or synced folder is the file that the shell means. Any other starts at the remote
//! root, and so does every path with `kfs://` or a connection flag.

mod ambiguity;
mod argument;
mod folder_sync;
mod local_places;
mod login;
mod origin;
mod renames;
mod spellings;

pub use argument::as_url;
pub use folder_sync::FolderSync;
pub use login::Connecting;
pub use origin::Origin;
pub use spellings::Spellings;

use argument::{Argument, Start, url};
use kfs_base::escape::shown;
use kfs_client::connect::{Access, load_config};
use kfs_config::Config;
use kfs_engines::error::{Error, Result, ensure};
use kfs_engines::remote::{Tree, check_length};
use kfs_sys::mountinfo;
use std::cell::OnceCell;
use std::ffi::OsString;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default of `--timeout`. The configuration is not loaded yet, because its place depends on the paths.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Location {
    access: Access,
    /// The mount or synced folder whose login the command uses.
    origin: Option<Origin>,
    arguments: Vec<Argument>,
    /// One remote path for each argument.
    paths: Vec<OsString>,
    intent: Intent,
    /// The command does not take a mount's files for the current ones, so the mount may have `at=`.
    allows_past_mount: bool,
    /// The arguments at or below which the command may delete everything.
    removed: Range<usize>,
    /// The target is spelled like a source, so it may repeat a path in the home directory.
    mirrors_home: bool,
    /// The command only shows what it would do, so it starts no sync.
    is_preview: bool,
    /// Loaded once, because its file may be a pipe.
    config: OnceCell<Config>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    Read,
    /// A read that decides what is deleted, published or changed later.
    Select,
    /// A change that cannot be meant for an existing file, such as `mkdir`.
    Create,
    /// A change that creates or replaces its target.
    Write,
    /// A change of what exists. Also purging and sharing.
    Change,
}

impl Intent {
    pub fn is_change(self) -> bool {
        matches!(self, Intent::Create | Intent::Write | Intent::Change)
    }
}

impl Location {
    /// Uses the login of the paths' mount or synced folder, or else the user's own. For a user who has none, that of
    /// the working directory stands in.
    pub fn find(access: &Access, paths: &[OsString], intent: Intent) -> Result<Location> {
        Location::resolve(access, paths, intent)?.with_any_login()
    }

    /// [`Location::find`] for a command about versions or shares, to which a final slash or dot means nothing.
    pub fn for_history(access: &Access, paths: &[OsString]) -> Result<Location> {
        ensure!(paths.iter().all(|path| !path.is_empty()), "the path is empty; name a file or directory");
        let mut location = Location::find(access, paths, Intent::Read)?.allowing_past_mount();
        for (path, _) in location.paths.iter_mut().zip(&location.arguments).filter(|(_, it)| it.is_local()) {
            *path = from_root(&path).into();
        }
        Ok(location)
    }

    /// [`Location::for_history`] for the working directory, unless a path is given.
    pub fn for_history_or_default(access: &Access, path: Option<OsString>) -> Result<Location> {
        Location::for_history(access, &[path.unwrap_or_else(|| default_path(access))])
    }

    /// For a command whose path, by default the working directory, only selects the login.
    pub fn for_account(access: &Access, path: Option<OsString>) -> Result<Location> {
        Ok(Location { arguments: Vec::new(), paths: Vec::new(), ..Location::for_history_or_default(access, path)? })
    }

    /// [`Location::find`] for a command that chooses its login itself.
    pub fn resolve(access: &Access, given: &[OsString], intent: Intent) -> Result<Location> {
        given.iter().try_for_each(|path| check_length(path))?;
        let found = match has_connection_flags(access) {
            true => given.iter().map(|path| (Argument::remote(path), None)).collect(),
            false => argument::look_up(given, access.timeout.unwrap_or(LOOKUP_TIMEOUT))?,
        };
        let (arguments, origins): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        let mut origins = origins.into_iter().flatten();
        let origin = origins.next();
        ensure!(
            origin.as_ref().is_none_or(|first| origins.all(|other| first.is_same(&other))),
            "the paths are in different mounts or synced folders; run one command for each, or give remote paths"
        );
        let location = Location {
            access: access.clone(),
            origin,
            paths: arguments.iter().map(|argument| argument.remote.clone()).collect(),
            arguments,
            intent,
            allows_past_mount: false,
            removed: 0..0,
            mirrors_home: false,
            is_preview: false,
            config: OnceCell::new(),
        };
        if intent.is_change() { location.changing(intent) } else { Ok(location) }
    }

    /// Lets the login of the working directory's mount or synced folder stand in, if the user has none.
    pub fn with_any_login(mut self) -> Result<Location> {
        if self.origin.is_some() || has_connection_flags(&self.access) {
            return Ok(self);
        }
        let Some(here) = working_origin() else { return Ok(self) };
        let is_read_only = matches!(&here, Origin::Mount(mount) if mount.is_read_only());
        if has_login(self.config()?) || is_read_only && self.intent.is_change() {
            return Ok(self);
        }
        if matches!(here, Origin::Folder { .. }) {
            self.config.take();
        }
        Ok(Location { origin: Some(here), ..self })
    }

    pub fn allowing_past_mount(self) -> Location {
        Location { allows_past_mount: true, ..self }
    }

    pub fn mirroring_home(self) -> Location {
        Location { mirrors_home: true, ..self }
    }

    pub fn previewing(self, is_preview: bool) -> Location {
        Location { is_preview, ..self }
    }

    pub fn is_preview(&self) -> bool {
        self.is_preview
    }

    /// Names the arguments at or below which the command may delete everything.
    pub fn removing(self, removed: Range<usize>) -> Location {
        Location { removed, ..self }
    }

    /// The remote paths. Call [`Location::check`] before you use them on the server.
    pub fn paths(&self) -> &[OsString] {
        &self.paths
    }

    pub fn spellings(&self) -> Spellings {
        let typed = |it: &Argument| if it.is_local() { it.given.clone().into() } else { it.remote.clone() };
        Spellings::new(&self.paths, &Vec::from_iter(self.arguments.iter().map(typed)))
    }

    pub fn intent(&self) -> Intent {
        self.intent
    }

    /// The arguments that name another file than they would from the root, each with its remote path.
    pub fn translated(&self) -> impl Iterator<Item = (&Path, &Path)> {
        self.arguments.iter().filter(|it| it.is_translated()).map(|it| (it.given.as_path(), Path::new(&it.remote)))
    }

    /// The arguments that start at the root without saying so.
    pub fn rooted(&self) -> impl Iterator<Item = &Path> {
        self.arguments.iter().filter(|it| it.start == Start::Root).map(|it| it.given.as_path())
    }

    /// Whether a shell pattern can have matched both the first argument and this local path.
    pub fn may_be_beside(&self, local: &Path) -> bool {
        match (&self.arguments[0].start, &self.origin) {
            (Start::Url, _) => false,
            (Start::Entrance(entrance), _) => local.starts_with(entrance),
            (Start::WorkingDir, Some(origin)) => local.is_relative() || local.starts_with(origin.dir()),
            _ => true,
        }
    }

    pub fn folder_sync(&self) -> FolderSync {
        FolderSync::of(self.origin.as_ref())
    }

    /// [`Location::folder_sync`], or else that of the working directory, for a command whose result sync could undo.
    pub fn nearest_folder_sync(&self) -> FolderSync {
        if self.origin.is_some() || has_connection_flags(&self.access) {
            return self.folder_sync();
        }
        FolderSync::of(working_origin().as_ref())
    }

    /// Refuses a read-only mount, and makes [`Location::check`] refuse ambiguous arguments.
    pub fn changing(self, intent: Intent) -> Result<Location> {
        if let Some(Origin::Mount(mount)) = &self.origin {
            let dir = shown(&mount.mountpoint);
            ensure!(!mount.is_read_only(), "the mount on {dir} is read-only; run this command in a writable mount");
        }
        Ok(Location { intent, ..self })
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

    /// [`Location::config`], unless it is faulty. A mount's login needs none, and any other login reports the fault.
    pub fn usable_config(&self) -> Result<Option<Config>> {
        match self.origin {
            Some(Origin::Mount(_)) => Ok(self.config().ok().cloned()),
            _ => self.config().cloned().map(Some),
        }
    }

    /// Adapts the configuration to the traffic that the command expects.
    pub fn tuned(mut self, tune: impl FnOnce(Config) -> Config) -> Result<Location> {
        if let Some(config) = self.usable_config()? {
            self.config = OnceCell::from(tune(config));
        }
        Ok(self)
    }

    /// Fails unless the remote paths in `home` are the files that the user means.
    pub async fn check(&self, home: &Tree) -> Result<()> {
        if has_connection_flags(&self.access) {
            ambiguity::refuse_local(self.rooted(), self.intent).await?;
        } else if self.intent != Intent::Read {
            local_places::refuse_idle_working_dir(self)?;
        }
        if let Some(origin) = &self.origin {
            origin.check_account(home, self.timeout())?;
            ambiguity::refuse_remote(self, home).await?;
            if self.intent != Intent::Read {
                ambiguity::refuse_two_logins(self, home)?;
                ambiguity::refuse_local_beside_entrance(self)?;
                ambiguity::refuse_whole_entrance(self, home)?;
                renames::check(home, self.arguments.iter().filter(|it| it.is_local()).map(|it| it.given.as_path()))
                    .await?;
            }
        }
        if self.intent != Intent::Read {
            local_places::refuse_copy(self, home).await?;
        }
        Ok(())
    }

    /// Adds advice to an error that a misread path may have caused.
    pub fn explain(&self, error: Error) -> Error {
        ambiguity::explain_missing(error, self.rooted())
    }

    /// Adds advice to a failure to reach the mount or synced folder that an argument enters.
    fn explain_entrance(&self, error: Error) -> Error {
        let Some(argument) = self.arguments.iter().find(|it| matches!(it.start, Start::Entrance(_))) else {
            return error;
        };
        let advice = format!(
            "to use your own login, write {} for that file, or {} for a remote path",
            url(&argument.remote),
            url(&argument.given)
        );
        error.with_advice(advice)
    }
}

/// The path of a command that is given none: the working directory where relative paths start there, or else the root.
pub fn default_path(access: &Access) -> OsString {
    if has_connection_flags(access) { "/" } else { default_target() }.into()
}

/// With a connection flag, `.` is refused as ambiguous below the top of a mount or synced folder.
pub fn default_target() -> &'static str {
    if is_inside() || local_places::idle_mountpoint_here().is_some() { "." } else { "/" }
}

/// Whether the working directory is in a mount or synced folder.
pub fn is_inside() -> bool {
    working_origin().is_some()
}

fn working_origin() -> Option<Origin> {
    Origin::of_working_dir(&mountinfo::read().ok()?).ok()?
}

/// The absolute form of a remote path.
pub fn from_root(path: impl AsRef<Path>) -> PathBuf {
    Path::new("/").join(path).components().collect()
}

fn has_login(Config { brokers, credential, user, .. }: &Config) -> bool {
    brokers.is_some() || credential.is_some() || user.is_some()
}

fn has_connection_flags(access: &Access) -> bool {
    let Access { brokers, user, password_file, credential, config, prefix, timeout: _ } = access;
    [brokers, user, prefix].into_iter().any(Option::is_some)
        || [password_file, credential, config].into_iter().any(Option::is_some)
}
