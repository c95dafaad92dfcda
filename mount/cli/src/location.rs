//! Decides what a command's path arguments mean: which login to use, and which remote paths.
//!
//! In a mount or synced folder, a relative path is the file that the shell means. Elsewhere, or with a connection flag,
//! it starts at the remote root.

mod ambiguity;
mod folder_sync;
mod login;
mod origin;
mod renames;
mod spellings;

pub use ambiguity::explain_missing;
pub use folder_sync::FolderSync;
pub use login::Connecting;
pub use origin::Origin;
pub use spellings::Spellings;

use anyhow::{Context, Result, ensure};
use kfs_base::escape::shown;
use kfs_client::connect::{Access, load_config};
use kfs_config::Config;
use kfs_engines::remote::{Tree, check_length, join, means_directory};
use kfs_sys::mountinfo;
use std::cell::OnceCell;
use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

pub struct Location {
    access: Access,
    origin: Option<Origin>,
    /// The arguments as the user wrote them.
    given: Vec<OsString>,
    /// One remote path for each argument.
    paths: Vec<OsString>,
    subject: Subject,
    intent: Intent,
    /// Loaded once, because its file may be a pipe.
    config: OnceCell<Config>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    /// The current files. An absolute path is remote, so that a backup can mirror local paths.
    Files,
    /// Versions or shares. Any path that leads into a mount or synced folder is local.
    History,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    Read,
    /// A read that decides which local files are deleted.
    Mirror,
    /// A read that decides what is published or changed later.
    Select,
    /// A change that cannot be meant for an existing file, such as `mkdir`.
    Create,
    /// Also purging and sharing.
    Change,
}

impl Intent {
    pub fn is_change(self) -> bool {
        matches!(self, Intent::Create | Intent::Change)
    }
}

impl Location {
    /// For a command about versions or shares. It uses the login of the paths' mount or synced folder, or else that of
    /// the working directory.
    pub fn find(access: &Access, paths: &[OsString]) -> Result<Location> {
        Location::within_timeout(access, paths, Subject::History)
    }

    /// For a command about the current files. Without a relative path, it uses the user's own login.
    pub fn of_files(access: &Access, paths: &[OsString], intent: Intent) -> Result<Location> {
        let location = Location::within_timeout(access, paths, Subject::Files)?;
        if intent.is_change() { location.changing(intent) } else { Ok(Location { intent, ..location }) }
    }

    /// [`Location::find`] for the working directory, unless a path is given.
    pub fn find_or_default(access: &Access, path: Option<OsString>) -> Result<Location> {
        Location::find(access, &[path.unwrap_or_else(|| default_path(access))])
    }

    fn within_timeout(access: &Access, paths: &[OsString], subject: Subject) -> Result<Location> {
        paths.iter().try_for_each(|path| check_length(path))?;
        let Some(timeout) = access.timeout else { return Location::resolve(access, paths, subject) };
        // A lookup in a stalled mount blocks its thread.
        let (access, paths) = (access.clone(), paths.to_vec());
        let (sender, resolved) = std::sync::mpsc::sync_channel::<Result<Location>>(1);
        let resolver = std::thread::Builder::new()
            .spawn(move || sender.send(Location::resolve(&access, &paths, subject)).is_ok())
            .context("cannot start a thread")?;
        let location = resolved.recv_timeout(timeout).ok();
        let location = location.context("timed out looking up the path; see `kfs status`, or raise --timeout")?;
        // Loading a configuration may set environment variables, which needs a single thread.
        let _ = resolver.join();
        location
    }

    fn resolve(access: &Access, given: &[OsString], subject: Subject) -> Result<Location> {
        let mut location = Location {
            access: access.clone(),
            origin: None,
            given: given.to_vec(),
            paths: given.to_vec(),
            subject,
            intent: Intent::Read,
            config: OnceCell::new(),
        };
        let has_relative = given.iter().any(|path| Path::new(path).is_relative());
        if has_connection_flags(access) || subject == Subject::Files && !has_relative {
            return Ok(location);
        }
        let mounts = mountinfo::read().context("cannot read the mount table")?;
        let here = || Origin::of_working_dir(&mounts);
        if subject == Subject::Files && std::env::current_dir().is_ok() && here()?.is_none() {
            return Ok(location);
        }
        for (path, resolved) in given.iter().map(Path::new).zip(&mut location.paths) {
            ensure!(!path.as_os_str().is_empty(), "the path is empty; name a file or directory");
            if subject == Subject::Files && path.is_absolute() {
                continue;
            }
            let Some((origin, remote)) = Origin::of_path(&mounts, path)? else {
                ensure!(
                    path.is_absolute() || here()?.is_none(),
                    "{} leads out of this mount or synced folder; start a remote path with /",
                    shown(path)
                );
                continue;
            };
            ensure!(
                location.origin.is_none_or(|other| other.is_same(&origin)),
                "the paths are in different mounts or synced folders; run one command for each"
            );
            ensure!(
                !matches!(origin, Origin::Mount(_)) || remote.iter().all(|name| name != ambiguity::HISTORY_DIR),
                "{} is in {}, which commands do not enter; name the current path, and add --at WHEN",
                shown(path),
                ambiguity::HISTORY_DIR
            );
            *resolved = match subject {
                Subject::Files if remote == from_root(path) => path.into(),
                Subject::Files => with_ending(remote.into(), path.as_os_str()),
                Subject::History => remote.into(),
            };
            location.origin = Some(origin);
        }
        if location.origin.is_none() {
            location.origin = here()?;
        }
        Ok(location)
    }

    /// The remote paths. Call [`Location::check`] before you use them on the server.
    pub fn paths(&self) -> &[OsString] {
        &self.paths
    }

    pub fn spellings(&self) -> Spellings {
        Spellings::new(&self.paths, &self.given)
    }

    /// Whether relative paths start at the working directory.
    pub fn is_local(&self) -> bool {
        self.origin.is_some()
    }

    pub fn intent(&self) -> Intent {
        self.intent
    }

    /// The relative arguments that name another file than they would from the root, each with its remote path.
    pub fn moved(&self) -> impl Iterator<Item = (&Path, &Path)> {
        self.relative().filter(|(given, remote)| given != remote)
    }

    fn relative(&self) -> impl Iterator<Item = (&Path, &Path)> {
        let pairs = self.given.iter().map(Path::new).zip(self.paths.iter().map(Path::new));
        pairs.filter(|(given, _)| given.is_relative())
    }

    pub fn folder_sync(&self) -> FolderSync {
        FolderSync::of(self.origin.as_ref())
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
        let Some(origin) = &self.origin else {
            return ambiguity::refuse_local(self.relative().map(|(given, _)| given), self.intent).await;
        };
        origin.check_account(home)?;
        if self.subject == Subject::Files && self.intent != Intent::Read {
            ambiguity::refuse_rooted(home, self).await?;
        }
        if !matches!(self.intent, Intent::Read | Intent::Mirror) {
            let is_local = |path: &&Path| self.subject == Subject::History || path.is_relative();
            renames::check(home, self.given.iter().map(Path::new).filter(is_local)).await?;
        }
        Ok(())
    }

    /// See [`explain_missing`].
    pub fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let is_explained = self.subject == Subject::Files || has_connection_flags(&self.access);
        if is_explained { explain_missing(error, &self.given) } else { error }
    }
}

/// The path of a command that is given none: the working directory where relative paths start there, or else the root.
pub fn default_path(access: &Access) -> OsString {
    if !has_connection_flags(access) && is_inside() { "." } else { "/" }.into()
}

/// Whether the working directory is in a mount or synced folder.
pub fn is_inside() -> bool {
    mountinfo::read().is_ok_and(|mounts| matches!(Origin::of_working_dir(&mounts), Ok(Some(_))))
}

/// The absolute form of a remote path.
pub fn from_root(path: impl AsRef<Path>) -> PathBuf {
    Path::new("/").join(path).components().collect()
}

/// Keeps a final slash or dot, by which commands tell a directory's content from the directory.
fn with_ending(remote: OsString, given: &OsStr) -> OsString {
    if Path::new(given).file_name().is_none() || given.as_bytes().ends_with(b"/.") {
        join(&remote, Component::CurDir.as_os_str())
    } else if means_directory(given) {
        join(&remote, "".as_ref())
    } else {
        remote
    }
}

fn has_connection_flags(access: &Access) -> bool {
    let Access { brokers, user, password_file, credential, config, prefix, timeout: _ } = access;
    [brokers, user, prefix].into_iter().any(Option::is_some)
        || [password_file, credential, config].into_iter().any(Option::is_some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_path_ends_as_the_argument_does() {
        let ended = ["a", "a/", ".", "./", "..", "a/."].map(|given| with_ending("/d".into(), given.as_ref()));
        assert_eq!(ended, ["/d", "/d/", "/d/.", "/d/.", "/d/.", "/d/."]);
    }
}
